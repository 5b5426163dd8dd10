/* Data files as far as validation can see: existence, IDX header, dimensions, every label. */
#include <errno.h>
#include <limits.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>
#include <zlib.h>

#include "lib/base/base.h"
#include "jobs/check.h"

#define LABELS_AT 8
#define IDX_BYTES_MAX ((uint64_t)8 << 30) /* what the reader of the data room takes */

static struct tree *path_node(const struct tree *root, const char *set, const char *which)
{
    return tree_get(tree_get(tree_get(root, "data"), set), which);
}

/* NULL, or what is wrong with the file as such. */
static const char *unreadable(const char *file)
{
    struct stat st;
    if (stat(file, &st) < 0)
        return strerror(errno);
    if (!S_ISREG(st.st_mode))
        return "it is no regular file"; /* a pipe cannot be read by every rank */
    return access(file, R_OK) < 0 ? strerror(errno) : NULL;
}

static bool dimensions(const uint8_t *head, uint32_t count, uint32_t dims[4])
{
    uint64_t size = 1;
    for (uint32_t d = 0; d < count; d++) {
        const uint8_t *p = head + 4 + 4 * d;
        dims[d] = (uint32_t)p[0] << 24 | (uint32_t)p[1] << 16 | (uint32_t)p[2] << 8 | p[3];
        if (dims[d] == 0 || dims[d] > IDX_BYTES_MAX / size)
            return false;
        size *= dims[d];
    }
    return true;
}

/* A relative path counts from where the command runs. Many expect it to count from the spec, and
 * the file may lie there. */
static const char *relative_hint(struct job *job, const struct tree *t)
{
    const char *slash = t->line ? strrchr(t->file, '/') : NULL;
    char beside[PATH_MAX];
    if (!t->relative)
        return NULL;
    int folder = slash ? (int)(slash - t->file) + 1 : 0;
    if (slash &&
        snprintf(beside, sizeof beside, "%.*s%s", folder, t->file, t->relative) <
            (int)sizeof beside &&
        access(beside, R_OK) == 0)
        return job_text(job, "it is in %.*s: run the command there, or write %s", folder, t->file,
                        beside);
    return "a relative path counts from the folder in which the command runs";
}

/* Images have 3 dimensions, N x H x W, or 4, N x C x H x W; labels have one. Returns their number,
 * or 0 with a problem added. */
static uint32_t header(struct job *job, const struct tree *t, const char *path, const char *file,
                       bool images, uint32_t dims[4])
{
    uint8_t head[FILE_KIND_BYTES] = {0};
    const char *what = images ? "images" : "labels", *why = unreadable(file);
    gzFile f = why ? NULL : gzopen(file, "rbe");
    int got = f ? gzread(f, head, sizeof head) : 0;
    bool ours = !head[0] && !head[1] && head[2] == 8 &&
                (images ? head[3] == 3 || head[3] == 4 : head[3] == 1);
    const char *kind = got > 0 && !ours ? file_kind(head, (size_t)got) : NULL;
    if (f)
        gzclose(f);
    if (!f)
        problem_at(job, t, path, relative_hint(job, t), "cannot open %s: %s", file,
                   why ? why : "no memory");
    else if (kind)
        problem_at(job, t, path, NULL, "%s is no IDX file of %s. It is %s", file, what, kind);
    else if (got < 4 || (ours && got < 4 + 4 * head[3]))
        problem_at(job, t, path, NULL,
                   "%s is no IDX file of %s: it is damaged, or shorter than a header", file, what);
    else if (!ours)
        problem_at(
            job, t, path, NULL,
            "%s is no IDX file of %s: its first bytes are %02x%02x%02x%02x, 0000080%u is needed",
            file, what, head[0], head[1], head[2], head[3], images ? 3 : 1);
    else if (!dimensions(head, head[3], dims))
        problem_at(job, t, path, NULL, "%s holds no %s, or its header says more than %u GiB", file,
                   what, (unsigned)(IDX_BYTES_MAX >> 30));
    else
        return head[3];
    return 0;
}

/* The first label that names no class, or labels that are not there. */
static void check_labels(struct job *job, const struct tree *root, const struct tree *t,
                         const char *path, const char *file, uint32_t count)
{
    uint8_t some[16384], least = UINT8_MAX, most = 0, wrong = 0;
    uint32_t classes = job->spec.model.classes;
    uint64_t at = 0, wrong_at = 0;
    gzFile f = gzopen(file, "rbe");
    int got = f && gzseek(f, LABELS_AT, SEEK_SET) == LABELS_AT ? 1 : 0;
    while (got > 0 && at < count &&
           (got = gzread(f, some, (unsigned)MIN((uint64_t)sizeof some, count - at))) > 0)
        for (int i = 0; i < got; i++, at++) {
            least = MIN(least, some[i]);
            most = MAX(most, some[i]);
            if (classes && some[i] >= classes && !wrong) {
                wrong = some[i];
                wrong_at = LABELS_AT + at;
            }
        }
    if (f)
        gzclose(f);
    if (wrong)
        problem_at(job, t, path,
                   least == 1 && most == classes
                       ? job_text(job,
                                  "no label is 0, so these labels count from 1: subtract 1 from "
                                  "each, or set model.classes to %u",
                                  classes + 1)
                       : NULL,
                   "%s: label %u at byte %llu, and model.classes is %u (%s), so that labels are 0 "
                   "to %u",
                   file, wrong, (unsigned long long)wrong_at, classes,
                   line_of(job, tree_get(tree_get(root, "model"), "classes")), classes - 1);
    else if (at < count)
        problem_at(job, t, path, NULL,
                   "%s ends after %llu of the %u labels that its header tells of", file,
                   (unsigned long long)at, count);
}

/* A path that is none, or holds a variable that was not found, is told of already. */
static bool is_path(const struct tree *t)
{
    double v;
    return t && t->kind == TREE_SCALAR && !tree_is_null(t) && *t->text && !scalar_number(t, &v) &&
           !strstr(t->text, "${");
}

static void check_set(struct job *job, const struct tree *root, const char *set,
                      const struct job_dataset *d)
{
    const struct tree *images = path_node(root, set, "images"),
                      *labels = path_node(root, set, "labels");
    const struct job_model *m = &job->spec.model;
    uint32_t dims[4], count[4];
    char path[64], label_path[64];
    snprintf(path, sizeof path, "data.%s.images", set);
    snprintf(label_path, sizeof label_path, "data.%s.labels", set);
    uint32_t have_images = is_path(images) ? header(job, images, path, d->images, true, dims) : 0;
    bool have_labels = is_path(labels) && header(job, labels, label_path, d->labels, false, count);
    uint32_t channels = have_images == 4 ? dims[1] : 1,
             height = have_images ? dims[have_images - 2] : 0,
             width = have_images ? dims[have_images - 1] : 0;
    if (have_images && m->input_dim_count == 3 &&
        (m->input[0] != channels || m->input[1] != height || m->input[2] != width))
        problem_at(
            job, images, path,
            have_images == 4 && width == m->input[0]
                ? "the channels come before height and width: store the images as N x C x H x W"
                : NULL,
            "%s holds images of %u x %u x %u, and model.input is [%u, %u, %u]", d->images, channels,
            height, width, m->input[0], m->input[1], m->input[2]);
    if (have_images && have_labels && dims[0] != count[0])
        problem_at(job, labels, label_path, NULL, "%u labels for %u images", count[0], dims[0]);
    else if (have_labels)
        check_labels(job, root, labels, label_path, d->labels, count[0]);
}

void check_data_files(struct job *job, const struct tree *root)
{
    check_set(job, root, "train", &job->spec.train);
    if (job->spec.has_eval)
        check_set(job, root, "eval", &job->spec.eval);
}
