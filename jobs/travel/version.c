#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "jobs/travel/pack.h"

#define MARK "viaduct-version-1"

static const char *const part_files[VERSION_PARTS] = {"spec.yaml", SECRETS_FILE, VERSION_BACK_FILE,
                                                      "state/script", "state/configuration"};

static const char *path_of(const char *dir, const char *name, char out[PATH_MAX])
{
    CHECK(snprintf(out, PATH_MAX, "%s/%s", dir, name) < PATH_MAX);
    return out;
}

void version_free(struct version *v)
{
    if (v->image)
        explicit_bzero(v->image, v->size);
    free(v->image);
    *v = (struct version){0};
}

struct reader version_files(const struct version *v, enum version_part part)
{
    char mark[PACK_NAME_BYTES];
    struct reader r = reader_over(v->part[part].data, v->part[part].size);
    if (v->part[part].size)
        get_str(&r, mark, sizeof mark);
    return r;
}

static bool is_code_sound(const struct version *v)
{
    struct packed_file f;
    struct reader r = version_files(v, PART_CODE);
    for (unsigned count = 0; !r.bad && !reader_done(&r); count++)
        if (count == PACK_FILES_MAX || !pack_get(&r, &f))
            return false;
    return !r.bad;
}

int version_decode(const void *image, size_t size, struct version *out, struct err *err)
{
    char mark[sizeof MARK];
    *out = (struct version){.image = malloc(size + 1), .size = size};
    CHECK(out->image != NULL);
    if (size)
        memcpy(out->image, image, size);
    struct reader r = reader_over(out->image, size);
    get_str(&r, mark, sizeof mark);
    for (unsigned i = 0; i < VERSION_PARTS; i++) {
        out->part[i].size = get_count(&r, WORKER_PACK_BYTES);
        out->part[i].data = get_bytes(&r, out->part[i].size);
    }
    const struct version_bytes *files = &out->part[PART_CONFIGURATION];
    if (!r.bad && reader_done(&r) && strcmp(mark, MARK) == 0 && is_code_sound(out) &&
        (!files->size || configuration_is_sound(files->data, files->size)))
        return 0;
    version_free(out);
    return err_set(err, ERR_CORRUPT, "the version is damaged, or is of a later release");
}

uint64_t version_id(const struct version *v)
{
    uint8_t digest[SHA256_BYTES];
    sha256_of(v->image, v->size, digest);
    struct reader r = reader_over(digest, sizeof digest);
    return get_u64(&r) | 2;
}

/* ---- folders ---- */
int version_write_part(const char *dir, enum version_part part, const void *data, size_t size,
                       struct err *err)
{
    char path[PATH_MAX];
    TRY(fs_mkdirs(&fs_real, path_of(dir, "state", path), err));
    path_of(dir, part_files[part], path);
    if (size)
        return fs_publish_secret(&fs_real, path, data, size, err);
    unlink(path);
    return 0;
}

int version_store(const struct job *job, const char *dir, struct err *err)
{
    struct worker_files f;
    TRY(worker_pack(&job->spec, &f, err));
    int rc = version_write_part(dir, PART_CODE, f.code, f.code_bytes, err);
    if (rc == 0)
        rc = version_write_part(dir, PART_CONFIGURATION, f.configuration, f.configuration_bytes,
                                err);
    worker_files_free(&f);
    return rc < 0 ? rc : job_store(job, dir, part_files[PART_SPEC], err);
}

static int put_part(struct writer *w, const char *dir, enum version_part part, struct err *err)
{
    char path[PATH_MAX];
    void *data = NULL;
    size_t size = 0;
    path_of(dir, part_files[part], path);
    if (part == PART_SPEC || part == PART_CODE || access(path, F_OK) == 0)
        TRY(fs_read_file(&fs_real, path, WORKER_PACK_BYTES, &data, &size, err));
    put_u32(w, (uint32_t)size);
    if (size)
        put_bytes(w, data, size);
    free(data);
    return 0;
}

int version_read(const char *spec_dir, const char *files_dir, struct version *out, struct err *err)
{
    uint8_t *image = malloc(VERSION_IMAGE_BYTES);
    CHECK(image != NULL);
    struct writer w = writer_over(image, VERSION_IMAGE_BYTES);
    int rc = 0;
    *out = (struct version){0};
    put_str(&w, MARK);
    for (unsigned i = 0; i < VERSION_PARTS && rc == 0; i++)
        rc = put_part(&w, i < PART_CODE ? spec_dir : files_dir, (enum version_part)i, err);
    if (rc == 0)
        rc = version_decode(image, w.pos, out, err);
    free(image);
    return rc;
}

int version_load(const struct version *v, const char *scratch, const char *const *overrides,
                 unsigned override_count, struct job *job, struct err *err)
{
    char path[PATH_MAX];
    int rc = 0;
    for (unsigned i = 0; i < PART_CODE && rc == 0; i++)
        rc = version_write_part(scratch, (enum version_part)i, v->part[i].data, v->part[i].size,
                                err);
    if (rc == 0)
        rc = job_load(job, path_of(scratch, part_files[PART_SPEC], path), overrides, override_count,
                      false, err);
    for (unsigned i = 0; i < PART_CODE; i++)
        unlink(path_of(scratch, part_files[i], path));
    if (rc < 0 && job->problems.count)
        err_set(err, rc, "%s: %s", job->problems.item[0].path, job->problems.item[0].text);
    return rc;
}

/* ---- differences ---- */
struct version_bytes version_find(const struct version *v, enum version_part part,
                                  const struct packed_file *like)
{
    struct packed_file f;
    for (struct reader r = version_files(v, part); pack_get(&r, &f);)
        if (strcmp(f.name, like->name) == 0 && (part == PART_CODE || f.flags == like->flags))
            return (struct version_bytes){f.bytes, f.size};
    return (struct version_bytes){0};
}

bool version_bytes_equal(struct version_bytes a, struct version_bytes b)
{
    return a.data && b.data && a.size == b.size && memcmp(a.data, b.data, a.size) == 0;
}

static unsigned compare_part(const struct version *before, const struct version *after,
                             enum version_part part, version_visitor *visit, void *arg)
{
    unsigned count = 0;
    struct packed_file f;
    for (unsigned removed = 0; removed < 2; removed++)
        for (struct reader r = version_files(removed ? before : after, part); pack_get(&r, &f);) {
            const struct version_change c = {f.name, part == PART_CODE, f.flags,
                                             version_find(before, part, &f),
                                             version_find(after, part, &f)};
            if (removed ? c.after.data != NULL : version_bytes_equal(c.before, c.after))
                continue;
            count++;
            if (visit)
                visit(arg, &c);
        }
    return count;
}

unsigned version_compare(const struct version *before, const struct version *after,
                         version_visitor *visit, void *arg)
{
    const unsigned code = compare_part(before, after, PART_CODE, visit, arg);
    return code + compare_part(before, after, PART_CONFIGURATION, visit, arg);
}
