/* A checkpoint as safetensors files, tensor by tensor: memory does not grow with the model. */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "export/parts.h"

#define SUFFIX ".safetensors"

/* ---- types ---- */
static uint32_t bits_of(float f)
{
    uint32_t bits;
    memcpy(&bits, &f, sizeof bits);
    return bits;
}

static float float_of(uint32_t bits)
{
    float f;
    memcpy(&f, &bits, sizeof f);
    return f;
}

/* Halves are rounded to even, as PyTorch does. */
static uint16_t half_of(float f)
{
    uint32_t x = bits_of(f), sign = x >> 16 & 0x8000;
    x &= 0x7fffffff;
    if (x > 0x7f800000)
        return (uint16_t)(sign | 0x7e00); /* NaN */
    if (x >= 0x477ff000)                  /* 65520 and above */
        return (uint16_t)(sign | 0x7c00);
    if (x < 0x38800000) /* below 2^-14: the addition shifts and rounds */
        return (uint16_t)(sign | (bits_of(float_of(x) + 0.5f) - bits_of(0.5f)));
    x += 0xc8000fff + (x >> 13 & 1); /* exponent - 112, and half of the last place */
    return (uint16_t)(sign | x >> 13);
}

static uint16_t bfloat_of(float f)
{
    uint32_t x = bits_of(f);
    if ((x & 0x7fffffff) > 0x7f800000)
        return 0x7fc0;
    return (uint16_t)((x + 0x7fff + (x >> 16 & 1)) >> 16);
}

static void put_fp32(const float *from, uint32_t n, void *to)
{
    memcpy(to, from, n * sizeof *from);
}

static void put_fp16(const float *from, uint32_t n, void *to)
{
    uint16_t *out = to;
    for (uint32_t i = 0; i < n; i++)
        out[i] = half_of(from[i]);
}

static void put_bf16(const float *from, uint32_t n, void *to)
{
    uint16_t *out = to;
    for (uint32_t i = 0; i < n; i++)
        out[i] = bfloat_of(from[i]);
}

static void put_fp64(const float *from, uint32_t n, void *to)
{
    double *out = to;
    for (uint32_t i = 0; i < n; i++)
        out[i] = from[i];
}

/* Integers that fp32 does not hold exactly lie in the arena as their bytes, one an element. */
static void put_integers(const float *from, uint32_t n, void *to)
{
    uint8_t *out = to;
    for (uint32_t i = 0; i < n; i++)
        out[i] = (uint8_t)from[i];
}

/* by enum tensor_type; put NULL: only its bytes can be held */
static const struct type {
    const char *dtype; /* in a safetensors header */
    unsigned bytes;
    void (*put)(const float *from, uint32_t n, void *to);
} types[] = {[TENSOR_FP32] = {"F32", 4, put_fp32},    [TENSOR_FP16] = {"F16", 2, put_fp16},
             [TENSOR_BF16] = {"BF16", 2, put_bf16},   [TENSOR_FP64] = {"F64", 8, put_fp64},
             [TENSOR_INT64] = {"I64", 8, NULL},       [TENSOR_INT32] = {"I32", 4, NULL},
             [TENSOR_INT16] = {"I16", 2, NULL},       [TENSOR_INT8] = {"I8", 1, NULL},
             [TENSOR_UINT8] = {"U8", 1, NULL},        [TENSOR_BOOL] = {"BOOL", 1, NULL},
             [TENSOR_COMPLEX64] = {"C64", 8, NULL},   [TENSOR_FP8_E4M3] = {"F8_E4M3", 1, NULL},
             [TENSOR_FP8_E5M2] = {"F8_E5M2", 1, NULL}};
#define ITEM_BYTES_MAX 8

/* As a trainer of integers declares them: a last dimension of the item's size. */
static bool is_bytes(const struct ckpt_manifest *m, const struct tensor_desc *d)
{
    if (m->meta.script_json)
        return ckpt_own_item_bytes(d->type) != 0;
    return !types[d->type].put && d->rules & TENSOR_DELTA && d->dim_count > 0 &&
           d->dims[d->dim_count - 1] == types[d->type].bytes;
}

/* Of other integers the arena has the values. */
static enum tensor_type type_in_file(const struct ckpt_manifest *m, const struct tensor_desc *d,
                                     const struct conversion *how)
{
    if (!types[d->type].put)
        return is_bytes(m, d) ? d->type : TENSOR_FP32;
    return how->one_type ? how->type : d->type;
}

/* ---- which tensor goes into which file ---- */
/* files: index of the first tensor of each, and one past the last */
struct plan {
    struct safetensor *item;
    uint32_t count, *file, file_count;
    uint64_t bytes;
};

static void plan_free(struct plan *p)
{
    free(p->item);
    free(p->file);
}

/* A tied weight stands in the file under each of its names: so it loads into the model that it is
 * from, and into one that does not tie. */
static void add_tensor(struct plan *p, const struct ckpt_manifest *m, uint32_t t,
                       const struct conversion *how)
{
    uint32_t stored = m->layout.tensor_count;
    const struct tensor_desc *d = t < stored ? &m->layout.tensors[t] : &m->empty[t - stored];
    const struct type *type = &types[type_in_file(m, d, how)];
    bool as_bytes = t < stored && is_bytes(m, d);
    struct safetensor *s = &p->item[p->count++];
    *s =
        (struct safetensor){.dtype = type->dtype,
                            .dim_count = d->dim_count - as_bytes,
                            .bytes = d->elems / (as_bytes ? types[d->type].bytes : 1) * type->bytes,
                            .tensor = d->alias ? d->alias - 1 : t};
    snprintf(s->name, sizeof s->name, "%s", d->name);
    memcpy(s->dims, d->dims, s->dim_count * sizeof *s->dims);
    p->bytes += s->bytes;
}

/* In the order of the declaration, so that the layers of a file lie together. */
static int make_plan(const struct ckpt_manifest *m, const struct conversion *how, struct plan *p,
                     struct err *err)
{
    const struct layout *l = &m->layout;
    uint32_t count = l->tensor_count + m->empty_count;
    uint64_t used = 0;
    *p = (struct plan){.item = calloc(count, sizeof *p->item),
                       .file = calloc(count + 1, sizeof *p->file)};
    if (!p->item || !p->file)
        return err_set(err, ERR_NO_MEMORY, "no memory for %u tensors", count);
    for (uint32_t t = 0; t < count; t++) {
        uint32_t at = p->count;
        if (!m->meta.script_json &&
            strncmp(l->tensors[t].name, TRAINER_PREFIX, sizeof TRAINER_PREFIX - 1) == 0)
            continue;
        add_tensor(p, m, t, how);
        uint64_t bytes = p->item[at].bytes;
        if (at == 0 || (how->file_bytes && used + bytes > how->file_bytes)) {
            p->file[p->file_count++] = at;
            used = 0;
        }
        used += bytes;
    }
    p->file[p->file_count] = p->count;
    return p->count ? 0 : err_set(err, ERR_NOT_FOUND, "the checkpoint contains no model tensors");
}

/* ---- files ---- */
struct sink {
    int fd;
    uint64_t at;
    const char *path;
};

static int put(struct sink *s, const void *p, size_t n, struct err *err)
{
    for (size_t done = 0; done < n;) {
        ssize_t k =
            fs_real.pwrite(fs_real.state, s->fd, (const char *)p + done, n - done, (off_t)s->at);
        if (k <= 0)
            return err_errno(err, k ? (int)-k : ENOSPC, "cannot write %s", s->path);
        done += (size_t)k;
        s->at += (uint64_t)k;
    }
    return 0;
}

/* In place: the bytes of doubles become floats. Returns how many. */
static uint32_t narrow(float *block, uint32_t n)
{
    size_t count = n / sizeof(double);
    for (size_t i = 0; i < count; i++) {
        double value;
        put_integers(block + i * sizeof value, sizeof value, &value);
        block[i] = (float)value;
    }
    return (uint32_t)count;
}

static int put_tensors(struct sink *s, const struct ckpt_manifest *m, struct ckpt_reader *r,
                       const struct safetensor *item, uint32_t count, struct err *err)
{
    float *block = malloc(BLOCK_ELEMS * sizeof *block);
    void *out = malloc((size_t)BLOCK_ELEMS * ITEM_BYTES_MAX);
    int rc = block && out ? 0 : err_set(err, ERR_NO_MEMORY, "no memory for one block");
    for (uint32_t i = 0; i < count && rc == 0; i++) {
        if (item[i].bytes == 0)
            continue;
        const struct tensor_desc *d = &m->layout.tensors[item[i].tensor];
        bool same_type = strcmp(types[d->type].dtype, item[i].dtype) == 0;
        struct type type = types[TENSOR_FP32];
        for (unsigned k = 0; k < ARRAY_LEN(types); k++)
            if (strcmp(types[k].dtype, item[i].dtype) == 0)
                type = types[k];
        if (is_bytes(m, d) && same_type)
            type = (struct type){.bytes = 1, .put = put_integers};
        for (uint32_t b = d->first_block; b < d->first_block + d->block_count && rc == 0; b++) {
            uint32_t n = m->layout.blocks[b].elems;
            rc = ckpt_reader_block(r, b, block, err);
            if (rc == 0) {
                if (is_bytes(m, d) && !same_type)
                    n = narrow(block, n);
                type.put(block, n, out);
                rc = put(s, out, (size_t)n * type.bytes, err);
            }
        }
    }
    free(block);
    free(out);
    return rc;
}

static int write_file(const char *path, const struct ckpt_manifest *m, struct ckpt_reader *r,
                      struct safetensor *item, uint32_t count, struct err *err)
{
    struct page header = {0}, metadata = {0};
    page_add(&metadata, ",\"viaduct.step\":\"%llu\"", (unsigned long long)m->meta.step);
    uint64_t bytes = safetensors_header(item, count, &metadata, &header), length = header.used;
    struct sink s = {.path = path};
    int rc =
        header.failed ? err_set(err, ERR_NO_MEMORY, "no memory for the header of %s", path) : 0;
    if (rc == 0) {
        s.fd = fs_real.open(fs_real.state, path, O_WRONLY | O_CREAT | O_TRUNC, 0644);
        rc = s.fd < 0 ? err_errno(err, -s.fd, "cannot write %s", path) : 0;
    }
    if (rc == 0) {
        /* a full disk is found out now, not after the first hundred gigabytes */
        int full = fs_reserve(s.fd, sizeof length + length + bytes);
        rc = full ? err_errno(err, full, "cannot write %llu MB to %s",
                              (unsigned long long)(bytes / 1000000), path)
                  : 0;
        if (rc == 0)
            rc = put(&s, &length, sizeof length, err);
        if (rc == 0)
            rc = put(&s, header.at, length, err);
        if (rc == 0)
            rc = put_tensors(&s, m, r, item, count, err);
        int synced = rc == 0 ? fs_real.fsync(fs_real.state, s.fd) : 0;
        if (synced < 0)
            rc = err_errno(err, -synced, "cannot sync %s", path);
        fs_real.close(fs_real.state, s.fd);
    }
    page_free(&header);
    page_free(&metadata);
    return rc;
}

/* "DIR/model-00002-of-00003.safetensors", as Hugging Face names the files of a large model; one
 * file has the name that was asked for. id: of files that are not whole yet, else 0. */
static int file_name(const char *out, uint32_t i, uint32_t count, uint32_t id, char name[PATH_MAX],
                     struct err *err)
{
    char number[32] = "", temporary[16] = "";
    if (count > 1)
        snprintf(number, sizeof number, "-%05u-of-%05u", i + 1, count);
    if (id)
        snprintf(temporary, sizeof temporary, ".tmp-%08x", id);
    return snprintf(name, PATH_MAX, "%.*s%s" SUFFIX "%s", (int)(strlen(out) - (sizeof SUFFIX - 1)),
                    out, number, temporary) < PATH_MAX
               ? 0
               : err_set(err, ERR_USAGE, "the path %s is too long", out);
}

static const char *base_name(const char *path)
{
    const char *slash = strrchr(path, '/');
    return slash ? slash + 1 : path;
}

static int by_name(const void *a, const void *b)
{
    return strcmp(((const struct safetensor *)a)->name, ((const struct safetensor *)b)->name);
}

/* Which file has which tensor, as Hugging Face's loaders want it. */
static int write_index(const char *out, struct plan *p, struct err *err)
{
    struct page index = {0};
    char name[PATH_MAX];
    for (uint32_t f = 0; f < p->file_count; f++)
        for (uint32_t i = p->file[f]; i < p->file[f + 1]; i++)
            p->item[i].tensor = f;
    qsort(p->item, p->count, sizeof *p->item, by_name);
    page_add(&index, "{\n  \"metadata\": {\n    \"total_size\": %llu\n  },\n  \"weight_map\": {",
             (unsigned long long)p->bytes);
    for (uint32_t i = 0; i < p->count; i++) {
        TRY(file_name(out, p->item[i].tensor, p->file_count, 0, name, err));
        page_add(&index, "%s\n    ", i ? "," : "");
        page_quote(&index, p->item[i].name);
        page_add(&index, ": ");
        page_quote(&index, base_name(name));
    }
    page_add(&index, "\n  }\n}\n");
    snprintf(name, sizeof name, "%s.index.json", out);
    int rc = index.failed ? err_set(err, ERR_NO_MEMORY, "no memory for %s", name)
                          : fs_publish_file(&fs_real, name, index.at, index.used, err);
    page_free(&index);
    return rc;
}

/* What an earlier conversion to the same name left, when it made another number of files. */
static bool is_older(const char *name, const char *out, uint32_t count)
{
    unsigned i, of;
    char again[PATH_MAX];
    struct err ignored = ERR_INIT;
    const char *base = base_name(out);
    size_t stem = strlen(base) - (sizeof SUFFIX - 1);
    if (strncmp(name, base, stem) != 0)
        return false;
    if (strcmp(name + stem, SUFFIX) == 0)
        return count > 1;
    if (strcmp(name + stem, SUFFIX ".index.json") == 0)
        return count == 1;
    return sscanf(name + stem, "-%5u-of-%5u", &i, &of) == 2 && of > 1 && of != count &&
           file_name(out, i - 1, of, 0, again, &ignored) == 0 &&
           strcmp(name, base_name(again)) == 0;
}

static void remove_older(const char *out, uint32_t count)
{
    char dir[PATH_MAX], path[2 * PATH_MAX];
    snprintf(dir, sizeof dir, "%.*s", (int)(base_name(out) - out), out);
    DIR *d = opendir(*dir ? dir : ".");
    for (struct dirent *e; d && (e = readdir(d));)
        if (is_older(e->d_name, out, count) &&
            snprintf(path, sizeof path, "%s%s", dir, e->d_name) < (int)sizeof path)
            fs_real.unlink(fs_real.state, path);
    if (d)
        closedir(d);
}

static int write_files(const char *out, uint32_t id, const struct ckpt_manifest *m,
                       struct ckpt_reader *r, struct plan *p, struct err *err)
{
    char path[PATH_MAX];
    for (uint32_t f = 0; f < p->file_count; f++) {
        TRY(file_name(out, f, p->file_count, id, path, err));
        TRY(write_file(path, m, r, p->item + p->file[f], p->file[f + 1] - p->file[f], err));
    }
    return 0;
}

/* Every file is whole before any takes its name; the index comes last. */
static int publish(const char *out, uint32_t id, struct plan *p, struct err *err)
{
    char from[PATH_MAX], to[PATH_MAX];
    for (uint32_t f = 0; f < p->file_count; f++) {
        TRY(file_name(out, f, p->file_count, id, from, err));
        TRY(file_name(out, f, p->file_count, 0, to, err));
        int renamed = fs_real.rename(fs_real.state, from, to);
        if (renamed < 0)
            return err_errno(err, -renamed, "cannot rename %s to its final name", from);
    }
    if (p->file_count > 1)
        TRY(write_index(out, p, err));
    remove_older(out, p->file_count);
    return fs_fsync_parent(&fs_real, out, err);
}

static void remove_temporary(const char *out, uint32_t id, const struct plan *p)
{
    char path[PATH_MAX];
    struct err ignored = ERR_INIT; /* the first error is the one to tell */
    for (uint32_t f = 0; f < p->file_count; f++)
        if (file_name(out, f, p->file_count, id, path, &ignored) == 0)
            fs_real.unlink(fs_real.state, path);
}

int checkpoint_convert(const char *dir, const struct ckpt_manifest *m, const struct conversion *how,
                       struct converted *done, struct err *err)
{
    struct plan p;
    struct ckpt_reader *r = NULL;
    uint32_t id = 0;
    TRY(checkpoint_has_model(m, err));
    while (id == 0)
        random_bytes(&id, sizeof id);
    int rc = make_plan(m, how, &p, err);
    if (rc == 0)
        rc = ckpt_reader_open(dir, m, &r, err);
    if (rc == 0)
        rc = write_files(how->out, id, m, r, &p, err);
    if (rc == 0)
        rc = publish(how->out, id, &p, err);
    if (rc < 0)
        remove_temporary(how->out, id, &p);
    else
        *done = (struct converted){p.count, p.file_count, p.bytes};
    if (r)
        ckpt_reader_close(r);
    plan_free(&p);
    return rc;
}

/* ---- what a person asks for ---- */
static int parse_bytes(const char *text, uint64_t *out, struct err *err)
{
    static const char units[] = "kMGT";
    char *end;
    double v = strtod(text, &end);
    const char *unit = *end ? strchr(units, *end) : NULL;
    for (long i = unit ? unit - units + 1 : 0; i > 0; i--)
        v *= 1000;
    end += unit != NULL;
    if (*end == 'B')
        end++;
    if (end == text || *end || !(v >= 1e6 && v < 1e18))
        return err_set(
            err, ERR_USAGE,
            "'%s' is not a valid file size; write a size of at least 1MB, for example 5GB", text);
    *out = (uint64_t)v;
    return 0;
}

int conversion_parse(const char *out, const char *type, const char *file_bytes,
                     struct conversion *how, struct err *err)
{
    size_t n = strlen(out);
    *how = (struct conversion){.out = out};
    if (n < sizeof SUFFIX || strcmp(out + n - (sizeof SUFFIX - 1), SUFFIX) != 0)
        return err_set(err, ERR_USAGE, "%s: the name of the file must end with " SUFFIX, out);
    how->one_type = type != NULL;
    for (how->type = TENSOR_FP32; type && strcmp(tensor_type_name(how->type), type) != 0;)
        if (++how->type > TENSOR_BF16)
            return err_set(err, ERR_USAGE, "unknown type '%s'; use fp32, fp16 or bf16", type);
    return file_bytes ? parse_bytes(file_bytes, &how->file_bytes, err) : 0;
}
