/* Residency of the data against the log's entries, and the masks of personal data. */
#include <string.h>

#include "run/audit/findings.h"
#include "lib/base/security/patterns.h"

static void check_masks(struct audit *a)
{
    const struct secrets *s = &a->job.secrets;
    for (unsigned i = 0; i < s->count; i++)
        if (pattern_name(&s->item[i]))
            finding_add(a, FINDING_NOTE, "The pattern '%s' masks its matches in logs and reports.",
                        pattern_name(&s->item[i]));
    finding_add(a, FINDING_UNCHECKED, "Logs may contain personal data%s.",
                a->spec->mask_count ? " that no pattern matches, or from before a pattern was set"
                                    : ", because no pattern masks it (log.mask)");
}

#define NAMES_BYTES 1024

static void add_name(char names[NAMES_BYTES], const char *name)
{
    size_t used = strlen(names), n = strlen(name);
    for (const char *at = names; *at; at += strspn(at, ", ")) {
        size_t length = strcspn(at, ",");
        if (length == n && memcmp(at, name, n) == 0)
            return;
        at += length;
    }
    snprintf(names + used, NAMES_BYTES - used, "%s%s", used ? ", " : "", name);
}

static void check_source(struct audit *a, const char *name, const struct job_residency *r)
{
    char permitted[NAMES_BYTES] = "", readers[NAMES_BYTES] = "", others[NAMES_BYTES] = "";
    for (unsigned i = 0; i < r->count; i++)
        add_name(permitted, r->site[i]);
    for (unsigned i = 0; i < a->entry_count; i++) {
        char *const *field = a->entry[i].field;
        if (logged_is(&a->entry[i], AUDIT_READ) && strcmp(field[LOGGED_TEXT], name) == 0)
            add_name(job_permits(r, field[LOGGED_SITE]) ? readers : others, field[LOGGED_SITE]);
    }
    if (!r->count)
        finding_add(a, FINDING_NOTE,
                    "Any site may read the data '%s'. The log shows reading at: %s.", name,
                    *readers ? readers : "none");
    else if (*others)
        finding_add(a, FINDING_ATTENTION,
                    "The data '%s' is now restricted to: %s. But the log shows reading at: %s.",
                    name, permitted, others);
    else if (!a->log_is_whole || !*readers)
        finding_add(
            a, FINDING_UNCHECKED, "The data '%s' is restricted to: %s. The log %s.", name,
            permitted,
            a->log_is_whole ? "shows no reading" : "is incomplete, so it cannot confirm that");
    else
        finding_add(a, FINDING_PASSED,
                    "The data '%s' is restricted to: %s. The log shows reading only at: %s.", name,
                    permitted, readers);
}

void audit_check_data(struct audit *a)
{
    const struct job_spec *spec = a->spec;
    if (!spec->worker.program)
        check_source(a, "data.train", &spec->residency);
    for (unsigned i = 0; i < spec->source_count; i++) {
        const struct job_source *source = &spec->sources[i];
        const char *site = job_source_shares_folder(spec, source);
        check_source(a, source->name, &source->residency);
        if (site)
            finding_add(a, FINDING_ATTENTION,
                        "Site %s may not read the data '%s', but shares its folder with a site "
                        "that may. It can see what that site's script prints.",
                        site, source->name);
    }
    if (spec->mode == MODE_TORCHRUN)
        finding_add(a, FINDING_UNCHECKED,
                    "The program opens its data by itself, and can send samples to any site.");
    else if (spec->worker.program)
        finding_add(
            a, FINDING_UNCHECKED, "%s",
            spec->source_count
                ? "Each site reports its own reading. A script can also open data without Viaduct."
                : "The settings name no data (data.sources). The script opens it by itself, at any "
                  "site.");
    finding_add(
        a, FINDING_UNCHECKED,
        "A site is a name. Viaduct does not know in which place or country its machines are.");
    check_masks(a);
}
