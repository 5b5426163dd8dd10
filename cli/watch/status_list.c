/* `viaduct status FOLDER`: the runs and joined sites in a folder, with their state and disk use. */
#include <dirent.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/text/size_text.h"
#include "lib/base/files/trees.h"
#include "cli/clean/clean.h"
#include "cli/json_fields.h"
#include "run/run.h"

enum { DEPTH = 2 }; /* so that a project's folder shows its runs/NAME */

static int may_be_run(const struct dirent *e)
{
    return e->d_name[0] != '.' &&
           (e->d_type == DT_DIR || e->d_type == DT_LNK || e->d_type == DT_UNKNOWN);
}

/* Whether the folder is a run, or one that waits for its first Slurm job and has no state yet. */
static bool is_run(const char *dir)
{
    struct rundir run;
    const int rc = rundir_look(&run, dir, &(struct err)ERR_INIT);
    return rc == ERR_TEMPORARY || (rc == 0 && !remote_is_login(dir));
}

static void add_entries(const char *folder, struct clean_texts *runs, struct clean_texts *others)
{
    char path[PATH_MAX];
    struct dirent **entry = NULL;
    const int count = scandir(folder, &entry, may_be_run, versionsort);
    for (int i = 0; i < count; i++) {
        (void)snprintf(path, sizeof path, "%s%s%s", folder,
                       folder[strlen(folder) - 1] == '/' ? "" : "/", entry[i]->d_name);
        clean_texts_add(is_run(path) ? runs : others, "%s", path);
        free(entry[i]);
    }
    free((void *)entry);
}

static uint64_t used_bytes(const char *folder, const char *spared)
{
    char inside[PATH_MAX + 2];
    struct tree_count count = {0};
    (void)snprintf(inside, sizeof inside, "%s/.", folder); /* the folder itself may be a link */
    tree_count_add(&count, inside, spared);
    tree_count_free(&count);
    return count.used_bytes;
}

static json_t *describe(const char *dir)
{
    char path[PATH_MAX + 16];
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    (void)snprintf(path, sizeof path, "%s/spec.yaml", dir);
    const bool has_spec = job_load(job, path, NULL, 0, false, &(struct err)ERR_INIT) == 0;
    struct clean_subject s = {.dir = dir, .spec = has_spec ? &job->spec : NULL};
    clean_look(&s);
    (void)snprintf(path, sizeof path, "%s/report.json", dir);
    json_t *report = json_load_file(path, 0, NULL), *steps = json_object_get(report, "steps");
    (void)snprintf(path, sizeof path, "%s", dir);
    json_t *row = json_pack(
        "{s:s, s:s, s:s?, s:O?, s:I, s:o?}", "dir", text_plain(path), "status", text_plain(s.state),
        "site", s.site[0] ? text_plain(s.site) : NULL, "step",
        json_is_integer(steps) ? steps : NULL, "bytes", (json_int_t)used_bytes(dir, s.folder),
        "folder_bytes", s.folder[0] ? json_integer((json_int_t)used_bytes(s.folder, dir)) : NULL);
    json_decref(report);
    job_fini(job);
    free(job);
    return row;
}

static void print_row(const json_t *row, int width)
{
    char step[32] = "-", folder[SIZE_TEXT_BYTES] = "-";
    if (json_is_integer(json_object_get(row, "step")))
        (void)snprintf(step, sizeof step, "%lld", (long long)number_at(row, "step"));
    if (json_is_integer(json_object_get(row, "folder_bytes")))
        size_text((double)number_at(row, "folder_bytes"), folder);
    printf("%-*s  %-11s %9s %9s %9s%s%s\n", width, text_at(row, "dir"), text_at(row, "status"),
           step, SIZE_TEXT(number_at(row, "bytes")), folder,
           *text_at(row, "site") ? "  joined as site " : "", text_at(row, "site"));
}

bool cli_list_runs(const char *folder, bool json)
{
    struct clean_texts runs = {0}, others = {0};
    int width = (int)strlen("RUN");
    if (!*folder || is_run(folder))
        return false;
    clean_texts_add(&others, "%s", folder);
    for (unsigned depth = 0, i = 0; depth < DEPTH; depth++)
        for (const unsigned end = others.count; i < end; i++)
            add_entries(others.text[i], &runs, &others);
    for (unsigned i = 0; i < runs.count; i++)
        width = MAX(width, (int)strlen(runs.text[i]));
    if (runs.count && !json)
        printf("%-*s  %-11s %9s %9s %9s\n", width, "RUN", "STATE", "STEP", "DISK", "SAVES");
    for (unsigned i = 0; i < runs.count; i++) {
        json_t *row = describe(runs.text[i]);
        if (json) {
            putchar(i ? ',' : '[');
            json_dumpf(row, stdout, JSON_COMPACT);
        } else {
            print_row(row, width);
        }
        json_decref(row);
    }
    const bool has_runs = runs.count > 0;
    if (has_runs && json)
        printf("]\n");
    clean_texts_free(&runs);
    clean_texts_free(&others);
    return has_runs;
}

int cli_refuse_empty(const char *folder, struct err *err)
{
    struct rundir run;
    DIR *d = opendir(folder);
    if (!d)
        return 0;
    closedir(d);
    return rundir_look(&run, folder, &(struct err)ERR_INIT) == ERR_NOT_FOUND
               ? err_set(err, ERR_NOT_FOUND, "%s is not a run directory, and has no runs in it",
                         folder)
               : 0;
}
