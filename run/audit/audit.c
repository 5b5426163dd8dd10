/* Runs the checks, and keeps their findings. */
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "run/audit/findings.h"

const struct words topic_words[TOPICS] = {
    {"log", "Is the audit log intact?"},
    {"data", "Where was the data read?"},
    {"storage", "Are checkpoints and models encrypted?"},
    {"links", "Are connections encrypted?"},
    {"ports", "Which network ports are open?"},
    {"files", "Are the files closed to other users?"},
    {"access", "Who has access?"},
};
const struct words result_words[FINDING_RESULTS] = {
    {"damaged", "Damaged"},
    {"attention", "Needs attention"},
    {"unchecked", "Not checked"},
    {"passed", "Passed"},
    {"note", "Note"},
};
const char *const audit_limits[] = {
    "This report is no certification. It does not show compliance with any law or standard.",
    "Anyone who can write the run directory can replace the whole audit log. Only a head that was "
    "kept elsewhere reveals that.",
    "The log records what was done through Viaduct. It does not record files that a person copied, "
    "or what a training script did by itself.",
    "Names and times come from the machines of the run. An account is not proof of a person.",
    "The checks describe one folder and one machine at the time of the audit. They cover no "
    "firewall, backup or earlier setting.",
    "A trained model, and the updates that sites exchange, can reveal parts of the training data.",
    NULL};

void finding_add(struct audit *a, enum finding_result result, const char *fmt, ...)
{
    char *text = NULL;
    va_list ap;
    va_start(ap, fmt);
    CHECK(vasprintf(&text, fmt, ap) >= 0);
    va_end(ap);
    struct finding *grown = realloc(a->finding, (a->finding_count + 1) * sizeof *grown);
    CHECK(grown != NULL);
    a->finding = grown;
    a->finding[a->finding_count++] = (struct finding){a->topic, result, text_plain(text)};
}

const char *audit_path(const struct audit *a, const char *name, char out[PATH_BYTES])
{
    snprintf(out, PATH_BYTES, "%s/%s", a->run.path, name);
    return out;
}

unsigned audit_count(const struct audit *a, enum finding_result result)
{
    unsigned count = 0;
    for (unsigned i = 0; i < a->finding_count; i++)
        count += a->finding[i].result == result;
    return count;
}

const char *audit_verdict(const struct audit *a)
{
    if (audit_count(a, FINDING_DAMAGED))
        return "The audit log is damaged or was altered. Do not rely on it.";
    if (audit_count(a, FINDING_ATTENTION))
        return "Some findings need attention.";
    return "The checks that could be made found no problem.";
}

int audit_run(const char *run_dir, const struct audit_head *kept, struct audit **out,
              struct err *err)
{
    static void (*const check[TOPICS])(struct audit *) = {
        [TOPIC_DATA] = audit_check_data,   [TOPIC_STORAGE] = audit_check_storage,
        [TOPIC_LINKS] = audit_check_links, [TOPIC_PORTS] = audit_check_ports,
        [TOPIC_FILES] = audit_check_files, [TOPIC_ACCESS] = audit_check_access};
    char path[PATH_BYTES];
    struct rundir run;
    struct err why = ERR_INIT;
    audit_folder(run_dir, path);
    TRY(rundir_look(&run, path, err));
    struct audit *a = calloc(1, sizeof *a);
    CHECK(a != NULL);
    a->run = run;
    time_text(a->at);
    audit_user(geteuid(), a->by);
    a->is_joined = access(audit_path(a, "state/tls/ca.pem", path), F_OK) == 0 &&
                   access(audit_path(a, "state/tls/ca.key", path), F_OK) < 0 &&
                   access(audit_path(a, "log/decisions.db", path), F_OK) < 0;
    if (job_load(&a->job, audit_path(a, "spec.yaml", path), NULL, 0, false, &why) == 0)
        a->spec = &a->job.spec;
    audit_check_log(a, kept);
    if (!a->spec)
        finding_add(a, FINDING_ATTENTION, "The run's settings cannot be read: %s.", why.text);
    for (unsigned topic = TOPIC_DATA; topic < TOPICS; topic++) {
        a->topic = (enum topic)topic;
        if (a->spec)
            check[topic](a);
        else
            finding_add(a, FINDING_UNCHECKED, "This check needs the run's settings.");
    }
    *out = a;
    return 0;
}

void audit_free(struct audit *a)
{
    if (!a)
        return;
    for (unsigned i = 0; i < a->finding_count; i++)
        free(a->finding[i].text);
    for (unsigned i = 0; i < a->entry_count; i++)
        for (unsigned k = 0; k < LOGGED_FIELDS; k++)
            free(a->entry[i].field[k]);
    free(a->finding);
    free(a->entry);
    job_fini(&a->job);
    free(a);
}
