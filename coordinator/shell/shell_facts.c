/* Compares the facts that ranks tell with those of other ranks and of earlier starts, and says what
 * differs. Facts come as notices of the kind same/NAME. RUN/state/same-NAME has the ones that
 * count, so they outlast the coordinator. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/rundir/versions.h"
#include "coordinator/facts.h"
#include "coordinator/shell/shell.h"
#include "coordinator/shell/shell_versions.h"

#define PREFIX "same/"
#define KNOWN_BYTES 4096
#define PATH_BYTES 700
#define NAME_BYTES 120
#define SOURCE_BYTES (1U << 20)
#define COPY_FILE "%s/state/same-script-%s" /* the facts of a site that has joined */

struct known {
    char start[NAME_BYTES]; /* RUN/state/start, which each resume renews */
    char site[NAME_BYTES], who[NAME_BYTES];
    char warned[SITES_MAX + 1]; /* a digit for each site of this start that has had its notice */
    char facts[KNOWN_BYTES];
};

struct teller {
    char site[NAME_BYTES], who[NAME_BYTES];
    bool later; /* what is known comes from an earlier start */
};

/* Names both sides: "site b" and "site a", two workers of one site, or one worker at two times. */
static void name_both(const struct known *k, const struct teller *t, char now[NAME_BYTES + 8],
                      char then[NAME_BYTES + 32])
{
    bool by_site = t->later || strcmp(k->site, t->site) != 0;
    snprintf(now, NAME_BYTES + 8, "%s%s", by_site ? "site " : "", by_site ? t->site : t->who);
    snprintf(then, NAME_BYTES + 32, "%s%s%s", by_site ? "site " : "", by_site ? k->site : k->who,
             t->later                      ? " before this resume"
             : strcmp(k->who, t->who) == 0 ? " before its restart"
                                           : "");
}

static void list_differences(const struct known *k, const char *told, const char *between,
                             char *out, size_t size)
{
    struct fact_difference d;
    size_t used = 0;
    out[0] = '\0';
    while (used < size && facts_next_difference(k->facts, &told, &d))
        used += (size_t)snprintf(out + used, size - used, "%s%s %s%s%s", used ? ", " : "", d.key,
                                 d.told, between, d.known);
}

static void describe_data(const struct known *k, const struct teller *t,
                          const struct fact_difference *d, struct msg_notice *out)
{
    char now[NAME_BYTES + 8], then[NAME_BYTES + 32], how[80];
    name_both(k, t, now, then);
    /* A loader of the script's own has its name before the key. */
    const char *key = strrchr(d->key, '/') ? strrchr(d->key, '/') + 1 : d->key;
    if (strcmp(key, "length") == 0)
        snprintf(how, sizeof how, "%.20s samples instead of %.20s", d->told, d->known);
    else
        snprintf(how, sizeof how, "%s",
                 strcmp(key, "batch") == 0       ? "collate_fn makes another batch of equal samples"
                 : strstr(key, "shards") != NULL ? "a shard begins with another row"
                                                 : "the same index gives another sample");
    if (t->later) /* a resume may bring new data, as under torchrun */
        snprintf(out->kind, sizeof out->kind, "data_changed");
    else
        snprintf(out->kind, sizeof out->kind, "data_differ");
    snprintf(out->text, sizeof out->text,
             "%.80s has different training data than %.100s: %s. So an epoch may miss some samples "
             "and repeat others, whatever the ledger says. Give all ranks and all starts the same "
             "files, sort lists of files and classes, and seed what splits or shuffles them",
             now, then, how);
}

/* Writes the notice about facts that differ. False: this difference needs no notice. */
static bool describe(const struct job_spec *spec, const char *name, const struct known *k,
                     const struct teller *t, const char *told, struct msg_notice *out)
{
    char now[NAME_BYTES + 8], then[NAME_BYTES + 32], list[260];
    struct fact_difference d;
    const char *rest = told;
    if (!facts_next_difference(k->facts, &rest, &d))
        return false;
    name_both(k, t, now, then);
    list_differences(k, told, " instead of ", list, sizeof list);
    if (strcmp(name, "script") == 0) {
        /* The ranks of one site restart together, so an edit reaches them all, as with torchrun. */
        if (job_training_sites(spec) > 1)
            snprintf(out->kind, sizeof out->kind, "scripts_differ");
        else
            snprintf(out->kind, sizeof out->kind, "files_edited");
        snprintf(out->text, sizeof out->text,
                 "%.80s runs another version of %.90s than %.100s. A restarted rank reads "
                 "the file again, and a machine that has joined keeps its copy in DIR/script. "
                 "%s",
                 now, strcmp(d.key, "the-script") == 0 ? "the script" : d.key, then,
                 job_training_sites(spec) > 1 ? "Give all sites the same version, and resume"
                                              : "The run trains on with the edit");
        return !t->later; /* a resume may mend the script */
    }
    if (strcmp(name, "versions") == 0) {
        snprintf(out->kind, sizeof out->kind, "versions_differ");
        snprintf(out->text, sizeof out->text,
                 "%.80s has other versions than %.100s: %s. They may compute other numbers. For "
                 "reproducible weights, install the same everywhere",
                 now, then, list);
        return true;
    }
    describe_data(k, t, &d, out);
    return true;
}

static void take_line(const char **text, char *out, size_t size)
{
    size_t length = strcspn(*text, "\n");
    snprintf(out, size, "%.*s", (int)length, *text);
    *text += length + ((*text)[length] == '\n');
}

/* Reads stored facts. A file that is missing or damaged leaves some or all of `k` empty. */
static void read_known(const char *path, struct known *k)
{
    struct err none = ERR_INIT;
    void *bytes = NULL;
    size_t size = 0;
    *k = (struct known){0};
    if (fs_read_file(&fs_real, path, sizeof *k + 8, &bytes, &size, &none) < 0)
        return;
    const char *text = bytes;
    take_line(&text, k->start, sizeof k->start);
    take_line(&text, k->site, sizeof k->site);
    take_line(&text, k->who, sizeof k->who);
    take_line(&text, k->warned, sizeof k->warned);
    take_line(&text, k->facts, sizeof k->facts);
    free(bytes);
}

static void write_known(struct shell *s, const char *path, const struct known *k)
{
    char text[sizeof *k + 8];
    struct err err = ERR_INIT;
    int size = snprintf(text, sizeof text, "%s\n%s\n%s\n%s\n%s\n", k->start, k->site, k->who,
                        k->warned, k->facts);
    if (fs_publish_file(&fs_real, path, text, (size_t)size, &err) < 0)
        log_warn(&s->log, "%s", err.text);
}

/* Finds a file that differs on this machine. One that this machine lacks is the site's own. */
static bool find_edited(const struct job_worker *w, const char *facts, char name[FACT_BYTES])
{
    char path[PATH_BYTES], told[FACT_BYTES], own[FACT_BYTES];
    const char *slash = strrchr(w->program, '/');
    while (facts_next_file(&facts, name, told)) {
        void *text = NULL;
        size_t size = 0;
        if (*name == '.' || !slash)
            snprintf(path, sizeof path, "%s/%s", w->folder, name);
        else
            snprintf(path, sizeof path, "%.*s/%s", (int)(slash - w->program), w->program, name);
        if (fs_read_file(&fs_real, path, SOURCE_BYTES, &text, &size, &(struct err)ERR_INIT) < 0)
            continue;
        facts_file_checksum(text, size, own);
        free(text);
        if (strcmp(own, told) != 0)
            return true;
    }
    return false;
}

struct sought_file {
    const char *name, *checksum;
    bool is_known, is_same; /* several configuration files may have that name */
};

static void compare_file(void *arg, const struct version_change *c)
{
    struct sought_file *sought = arg;
    char own[FACT_BYTES];
    if (strcmp(c->name, sought->name) != 0)
        return;
    facts_file_checksum(c->after.data, c->after.size, own);
    sought->is_known = true;
    sought->is_same = sought->is_same || strcmp(own, sought->checksum) == 0;
}

/* Finds a site's file that differs from the version's. An edit on this machine's disk is in no
 * site's training, and in no export, until an apply. */
static bool find_own(const struct version *v, const char *facts, char name[FACT_BYTES])
{
    char told[FACT_BYTES];
    while (facts_next_file(&facts, name, told)) {
        struct sought_file sought = {.name = name + (*name == '.' ? strlen("./") : 0),
                                     .checksum = told};
        version_compare(&(struct version){0}, v, compare_file, &sought);
        if (sought.is_known && !sought.is_same)
            return true;
    }
    return false;
}

/* Tells if a joined site's copy of the script differs. told: new facts of the site, or "". A copy
 * gets one notice in each start. */
static void check_copy(struct shell *s, unsigned site, const char *told)
{
    const struct job_site *at = &s->job.spec.sites[site];
    char path[PATH_BYTES], file[FACT_BYTES];
    const char *rest = told;
    struct known k, start;
    struct fact_difference d;
    if (at->via != VIA_JOIN || !s->job.spec.worker.program)
        return;
    snprintf(path, sizeof path, "%s/state/start", s->run.path);
    read_known(path, &start);
    snprintf(path, sizeof path, COPY_FILE, s->run.path, at->name);
    read_known(path, &k);
    if (strcmp(k.start, start.start) != 0 || facts_next_difference(k.facts, &rest, &d))
        k = start;
    if (facts_add(k.facts, sizeof k.facts, told))
        write_known(s, path, &k);
    const bool follows = s->versions && versions_has_mark(s->run.path, MARK_FOLLOWS, at->name);
    if (*k.warned || !(follows ? *told && find_own(&s->versions->current, told, file)
                               : find_edited(&s->job.spec.worker, k.facts, file)))
        return;
    snprintf(k.warned, sizeof k.warned, "%c", (char)('0' + site));
    write_known(s, path, &k);
    struct msg_notice n = {.kind = "script_outdated", .step = core_step(s->core)};
    if (follows)
        snprintf(n.text, sizeof n.text,
                 "site %.63s trains with its own %.90s, which differs from that of version %u. The "
                 "export will use the version's. If you do not want that, make the two files equal "
                 "and use `viaduct apply --force`",
                 at->name, file, s->versions->facts.now.current);
    else
        snprintf(n.text, sizeof n.text,
                 "%ssite %.63s trains another version of %.90s than the coordinator's machine has, "
                 "and the export will use that machine's. A site keeps the copy that came with its "
                 "token. Undo the edit, or stop and resume the run, copy the new "
                 "state/tokens/%.63s.token to the site, and run there: viaduct join --token "
                 "NEW_TOKEN --dir %s",
                 *told ? "" : "since an edit, ", at->name, file, at->name,
                 s->config.placement.hub ? "OLD_DIR" : "NEW_DIR");
    shell_notice(s, (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)site}, &n);
}

void shell_check_scripts(struct shell *s)
{
    for (unsigned i = 0; s->core && i < s->job.spec.site_count; i++)
        check_copy(s, i, "");
}

/* Whether facts may have that name. There are few names, so that no site can fill the folder. */
static bool is_name(const char *name)
{
    return strcmp(name, "versions") == 0 || strcmp(name, "script") == 0 ||
           (strncmp(name, "data", 4) == 0 && name[4] >= '0' && name[4] <= '9' && !name[5]);
}

bool shell_facts(struct shell *s, struct process_id from, const struct msg_notice *m)
{
    const char *name = m->kind + strlen(PREFIX);
    if (strncmp(m->kind, PREFIX, strlen(PREFIX)) != 0 || !is_name(name))
        return false;
    if (from.site >= s->job.spec.site_count || strchr(m->text, '\n'))
        return true;
    if (strcmp(name, "script") == 0)
        check_copy(s, from.site, m->text);
    char path[PATH_BYTES], site = (char)('0' + from.site);
    struct known k, start;
    struct teller t;
    struct msg_notice notice = {.step = core_step(s->core)};
    snprintf(path, sizeof path, "%s/state/start", s->run.path);
    read_known(path, &start); /* it has the first line only */
    snprintf(path, sizeof path, "%s/state/same-%s", s->run.path, name);
    read_known(path, &k);
    snprintf(t.site, sizeof t.site, "%s", s->job.spec.sites[from.site].name);
    shell_who(s, from, t.who);
    t.later = *k.facts && strcmp(k.start, start.start) != 0;
    bool differs = describe(&s->job.spec, name, &k, &t, m->text, &notice);
    bool news = differs && (t.later || !strchr(k.warned, site));
    if (t.later || !*k.facts) {
        /* This start may have read fewer samples than an earlier one. */
        if (!differs && strncmp(name, "data", strlen("data")) == 0)
            memcpy(start.facts, k.facts, sizeof k.facts);
        k = start;
        memcpy(k.site, t.site, sizeof k.site);
        memcpy(k.who, t.who, sizeof k.who);
    } else if (news && strlen(k.warned) < SITES_MAX) {
        k.warned[strlen(k.warned)] = site;
    }
    /* Facts of a rank that differs must not become those that the others are measured by. */
    if (((!differs || t.later) && facts_add(k.facts, sizeof k.facts, m->text)) || news || t.later)
        write_known(s, path, &k);
    /* A site that was sent away may join again as it was. */
    if (news || (differs && job_notice_effect(&s->job.spec, notice.kind) != NOTICE_INFORMS))
        shell_notice(s, from, &notice);
    return true;
}

void shell_tell_unused(struct shell *s, const struct msg_join *m)
{
    const struct job_spec *spec = &s->job.spec;
    struct job_worker script;
    struct msg_notice n = {.kind = "unused_key"};
    if (spec->mode != MODE_LANES || !job_worker_of(spec, &script))
        return;
    /* The spec's loader has warned of a Python script. A program may start the built-in worker. */
    if (s->declaration.optimizer.kind != DECLARED_OF_SPEC && job_sets_optimizer(spec) &&
        (spec->worker.program ? !job_worker_is_python(&script) : !job_every(spec))) {
        snprintf(n.text, sizeof n.text,
                 "train.optimizer of the spec has no effect: the program has its own optimizer");
        shell_notice(s, m->who, &n);
    }
    if (job_every(spec) && job_every(spec) != m->every) {
        snprintf(n.text, sizeof n.text,
                 "sync.between.every of the spec is %u, and has no effect: the program exchanges "
                 "every %u (viaduct_config.every)",
                 job_every(spec), MAX(m->every, 1u));
        shell_notice(s, m->who, &n);
    }
    if (spec->worker.program && spec->ram_every > 1 && !m->every && spec->sites[0].ps_shards) {
        snprintf(n.text, sizeof n.text,
                 "checkpoint.ram_every of the spec has no effect: without local steps, a restarted "
                 "rank continues from the parameter servers");
        shell_notice(s, m->who, &n);
    }
}
