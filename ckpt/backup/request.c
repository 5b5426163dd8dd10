/* Answers one request of a site that is about to choose its state.
 * python/viaduct/common/checkpoint/restore.py writes the request, and reads the answer. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "ckpt/backup/private.h"
#include "lib/base/base.h"

#define REQUEST_BYTES 400

static int read_request(const char *path, struct request *out, struct err *err)
{
    void *text;
    size_t size;
    TRY(fs_read_file(&fs_real, path, REQUEST_BYTES, &text, &size, err));
    int rc = request_decode(text, out, err);
    free(text);
    return rc;
}

static void print_text(FILE *f, const char *text)
{
    char quoted[2 * PATH_MAX];
    json_quote(quoted, sizeof quoted, text);
    (void)fputs(quoted, f);
}

static void print_notice(void *arg, const char *kind, uint64_t steps, const char *text)
{
    (void)fprintf(arg, "[\"%s\", %" PRIu64 ", ", kind, steps);
    print_text(arg, text);
    (void)fputs("]\n", arg);
}

static int restore(struct backup_restore *r, const char *path, bool *is_empty, struct err *err)
{
    struct request q = {0};
    struct rundir run;
    struct backup_stores s;
    TRY(read_request(path, &q, err));
    TRY(rundir_look(&run, r->run_dir, err));
    TRY(job_keys(r->spec, &r->keys, err));
    for (unsigned i = 0; i < r->spec->site_count; i++)
        r->sites |= (unsigned)(strcmp(r->spec->sites[i].name, q.site) == 0) << i;
    if (!r->sites)
        return err_set(err, ERR_NOT_FOUND, "the run has no site '%s'", q.site);
    r->oldest = q.oldest;
    r->held = q.held;
    backup_stores_open(&s, r->spec, q.hurry);
    *is_empty = true;
    for (uint32_t i = 0; i < s.count; i++)
        *is_empty = *is_empty && strcmp(s.copy[i].job, run.job) != 0;
    const uint64_t branch = job_has_hub(r->spec) ? BACKUP_ANY : backup_branch(r->run_dir);
    s.count = backup_select_history(s.copy, s.count, run.job, branch, q.generation);
    int rc = backup_restore(&s, r, err);
    if (rc == 0 && s.unread.code) {
        *err = s.unread;
        rc = err->code;
    }
    backup_stores_close(&s);
    return rc;
}

int request_answer(const char *run_dir, const struct job_spec *spec, const char *path,
                   struct err *err)
{
    char answer[PATH_MAX], *text = NULL;
    size_t size = 0;
    struct err why = ERR_INIT;
    bool is_empty = false;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    struct backup_restore r = {.run_dir = run_dir, .spec = spec, .tell = print_notice, .arg = f};
    int rc = restore(&r, path, &is_empty, &why);
    (void)fprintf(f, "{\"newest\": [%" PRIu64 ", %" PRIu64 ", %" PRIu64 "], \"is_empty\": %s",
                  r.newest.generation, r.newest.round, r.newest.steps, is_empty ? "true" : "false");
    (void)fputs(", \"error\": ", f);
    print_text(f, rc < 0 ? why.text : "");
    (void)fputs(", \"damage\": ", f);
    print_text(f, r.damage.text);
    (void)fputs("}\n", f);
    CHECK(fclose(f) == 0);
    (void)snprintf(answer, sizeof answer, "%s.answer", path);
    rc = fs_publish_file(&fs_real, answer, text, size, err);
    free(text);
    return rc;
}
