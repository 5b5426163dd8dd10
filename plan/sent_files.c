/* Lists the files that a joining site gets. */
#include <stdlib.h>
#include <string.h>

#include "base/base.h"
#include "jobs/jobs.h"
#include "plan/plan_private.h"

#define SHOWN_FILES 20
#define QUOTED_BYTES 1500

static const char *const kinds[PLAN_SENT_KINDS] = {"code", "configuration"};

static const char *next_name(const char *name)
{
    return name + strlen(name) + 1;
}

void plan_sent_files(struct run_plan *p, const struct job_spec *spec)
{
    void *image = NULL;
    size_t size = 0;
    bool has_joining_site = false;
    for (uint32_t i = 0; i < spec->site_count; i++)
        has_joining_site |= spec->sites[i].via == VIA_JOIN;
    if (!has_joining_site || !spec->worker.program)
        return;
    if (worker_pack(spec->worker.program, &image, &size, &p->sent_error) < 0)
        return;
    p->sent[0] = worker_pack_names(image, size);
    free(image);
    configuration_pack(spec, &image, &size);
    p->sent[1] = worker_pack_names(image, size);
    free(image);
}

void plan_sent_files_print(const struct run_plan *p, FILE *out)
{
    if (p->sent_error.code)
        fprintf(out, "a joining site cannot get the script: %s\n", p->sent_error.text);
    if (!p->sent[0])
        return;
    fprintf(out, "a joining site gets:\n");
    for (unsigned i = 0; i < PLAN_SENT_KINDS; i++) {
        unsigned count = 0;
        fprintf(out, "  %s: ", kinds[i]);
        for (const char *name = p->sent[i]; *name; name = next_name(name))
            if (count++ < SHOWN_FILES)
                fprintf(out, "%s%s", count > 1 ? ", " : "", name);
        if (count > SHOWN_FILES)
            fprintf(out, ", and %u more (viaduct plan --json lists all)", count - SHOWN_FILES);
        fprintf(out, "%s\n", count ? "" : "no file");
    }
}

void plan_sent_files_json(const struct run_plan *p, FILE *out)
{
    char quoted[QUOTED_BYTES];
    if (!p->sent[0])
        return;
    for (unsigned i = 0; i < PLAN_SENT_KINDS; i++) {
        fprintf(out, "%s\"%s\":[", i ? "]," : ",\"sent_files\":{", kinds[i]);
        for (const char *name = p->sent[i]; *name; name = next_name(name)) {
            json_quote(quoted, sizeof quoted, name);
            fprintf(out, "%s%s", name == p->sent[i] ? "" : ",", quoted);
        }
    }
    fprintf(out, "]}");
}
