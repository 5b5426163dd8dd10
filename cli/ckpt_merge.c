/* `viaduct ckpt merge`. */
#include "cli/ckpt_merge.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "lib/base/security/audit.h"
#include "lib/base/base.h"
#include "lib/base/files/trees.h"
#include "jobs/launch/launch.h"

#define WEIGHT_MAX 1e15
#define OUT_BYTES_MAX 400 /* a run directory, with room for the temporary name */
/* Fine-tunings of one model are near 1, and runs from different first weights near 0. */
#define RELATED_COSINE 0.5
static_assert(CLI_POSITIONALS_MAX - 1 <= CKPT_SOURCES_MAX, "all sources fit");

struct sources {
    unsigned count, opened;
    struct ckpt_source at[CKPT_SOURCES_MAX];
    struct ckpt_manifest manifest[CKPT_SOURCES_MAX];
    char dir[CKPT_SOURCES_MAX][PATH_MAX];
};

static int read_weights(const char *text, struct sources *s, struct err *err)
{
    const char *at = text;
    for (unsigned i = 0; i < s->count; i++) {
        char *end = NULL;
        double weight = s->at[i].weight = text ? strtod(at, &end) : 1;
        if (!text)
            continue;
        if (!(weight > 0 && weight <= WEIGHT_MAX) || *end != (i + 1 < s->count ? ',' : '\0'))
            return err_set(err, ERR_USAGE,
                           "--weights %.100s: give %u numbers above 0 with commas between them, "
                           "one for each source",
                           text, s->count);
        at = end + 1;
    }
    return 0;
}

static int read_out(const char *given, char out[PATH_MAX], struct err *err)
{
    struct stat st;
    size_t length = given ? strlen(given) : 0;
    while (length > 1 && given[length - 1] == '/')
        length--;
    if (!length)
        return err_set(err, ERR_USAGE, "--out DIR is missing; it is the folder to create");
    if (length > OUT_BYTES_MAX || path_is_url(given))
        return err_set(err, ERR_USAGE, "--out must be a local path of at most %d bytes",
                       OUT_BYTES_MAX);
    snprintf(out, PATH_MAX, "%.*s", (int)length, given);
    return lstat(out, &st) < 0
               ? 0
               : err_set(err, ERR_CONFLICT, "%s exists already; choose another --out", out);
}

static int open_sources(const struct args *a, struct sources *s, struct err *err)
{
    for (; s->opened < s->count; s->opened++) {
        unsigned i = s->opened;
        TRY(cli_open_verified(a->positional[i + 1], s->dir[i], &s->manifest[i], err));
        s->at[i].dir = s->dir[i];
        s->at[i].manifest = &s->manifest[i];
    }
    return 0;
}

static void tell(const struct sources *s, const struct ckpt_merged *done, const char *out,
                 const char *checkpoint, bool json)
{
    char path[2 * PATH_MAX], quoted[2][2 * PATH_MAX];
    for (unsigned i = 1; i < s->count; i++)
        if (done->cosine[i] < RELATED_COSINE)
            fprintf(stderr,
                    "viaduct ckpt: warning: the weights of %s and %s are hardly related (cosine "
                    "%.2f). An average of runs that began with different weights is usually "
                    "useless; evaluate it\n",
                    s->dir[0], s->dir[i], done->cosine[i]);
    if (done->copied)
        fprintf(stderr,
                "viaduct ckpt: integers have no average, so the first source gives '%s'%s\n",
                done->first_copied, done->copied > 1 ? " and the others that differ" : "");
    snprintf(path, sizeof path, "%s/%s", out, checkpoint);
    json_quote(quoted[0], sizeof quoted[0], path);
    json_quote(quoted[1], sizeof quoted[1], out);
    if (json)
        printf("{\"averaged\":%u,\"checkpoint\":%s,\"copied\":%u,\"run\":%s,\"sources\":%u}\n",
               done->averaged, quoted[0], done->copied, quoted[1], s->count);
    else
        printf("%s: %u tensors averaged over %u checkpoints\n", path, done->averaged, s->count);
}

/* The folder gets its name when it is whole. */
static int merge(const struct args *a, struct sources *s, struct err *err)
{
    char out[PATH_MAX], draft[PATH_MAX + 16], checkpoint[PATH_MAX];
    struct ckpt_merged done;
    uint32_t id;
    TRY(read_weights(args_value(a, "--weights"), s, err));
    TRY(read_out(args_value(a, "--out"), out, err));
    TRY(open_sources(a, s, err));
    random_bytes(&id, sizeof id);
    snprintf(draft, sizeof draft, "%s.tmp-%08x", out, id);
    int rc = merged_run_make(draft, s->at, s->count, &done, checkpoint, err);
    if (rc == 0 && rename(draft, out) < 0)
        rc = err_errno(err, errno, "cannot create %s", out);
    if (rc < 0) {
        tree_remove(draft);
        return rc;
    }
    TRY(fs_fsync_parent(&fs_real, out, err));
    for (unsigned i = 0; i < s->count; i++)
        audit_note_export(s->at[i].dir, out, false);
    tell(s, &done, out, checkpoint, args_value(a, "--json") != NULL);
    return 0;
}

int cli_ckpt_merge(const struct args *a, struct err *err)
{
    if (a->positional_count < 3)
        return err_set(err, ERR_USAGE,
                       "give at least two checkpoints or runs: viaduct ckpt merge A B --out DIR");
    struct sources *s = calloc(1, sizeof *s);
    CHECK(s != NULL);
    s->count = a->positional_count - 1;
    int rc = merge(a, s, err);
    for (unsigned i = 0; i < s->opened; i++)
        ckpt_manifest_fini(&s->manifest[i]);
    free(s);
    return rc;
}
