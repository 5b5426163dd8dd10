/* Lists the files that a joining site gets. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/jobs.h"
#include "coordinator/plan/plan_private.h"

#define SHOWN_FILES 20
#define QUOTED_BYTES 1500

enum { CODE, OTHERS, STAYING, LARGE };
static const char *const kinds[PLAN_SENT_KINDS] = {"code", "configuration", "staying", "large"};
static const char *const headings[PLAN_SENT_KINDS] = {
    "  code: ", "  other files: ", "these stay here, unless worker.inputs names them: ",
    "large inputs, which travel only to a site with `via: ssh`: "};

static const char *next_name(const char *name)
{
    return name + strlen(name) + 1;
}

static bool has_name(const char *list, const char *wanted)
{
    while (*list && strcmp(list, wanted) != 0)
        list = next_name(list);
    return *list;
}

static bool is_code(const char *name)
{
    const char *dot = strrchr(name, '.');
    return dot && (strcmp(dot, ".py") == 0 || strcmp(dot, ".sh") == 0);
}

/* Lists the names of the code, or of the other files; malloc. The second image has the code for the
 * working folder. A file that is in both is listed once. */
static char *list_of(const char *first, const char *second, bool wants_code)
{
    char *list = NULL;
    size_t size = 0;
    FILE *f = open_memstream(&list, &size);
    CHECK(f != NULL);
    for (const char *name = first; *name && wants_code; name = next_name(name))
        fprintf(f, "%s%c", name, '\0');
    for (const char *name = second; *name; name = next_name(name))
        if (is_code(name) == wants_code && !has_name(first, name))
            fprintf(f, "%s%c", name, '\0');
    CHECK(fclose(f) == 0);
    return list;
}

void plan_sent_files(struct run_plan *p, const struct job_spec *spec)
{
    struct worker_files files;
    bool has_joining_site = false;
    for (uint32_t i = 0; i < spec->site_count; i++)
        has_joining_site |= spec->sites[i].via == VIA_JOIN;
    if (!has_joining_site || !spec->worker.program)
        return;
    if (worker_pack(spec, &files, &p->sent_error) < 0)
        return;
    char *first = worker_pack_names(files.code, files.code_bytes),
         *second = worker_pack_names(files.configuration, files.configuration_bytes);
    p->sent[CODE] = list_of(first, second, true);
    p->sent[OTHERS] = list_of(first, second, false);
    p->sent[STAYING] = files.staying, files.staying = NULL;
    p->sent[LARGE] = worker_large_inputs(spec);
    free(first);
    free(second);
    worker_files_free(&files);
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
        if (i >= STAYING && !*p->sent[i])
            continue;
        fputs(headings[i], out);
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
