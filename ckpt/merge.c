/* The weighted mean of checkpoints. Only one block of each source is in memory at a time. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "ckpt/ckpt.h"

#define PART_ELEMS ((uint64_t)1 << 28) /* as in own.c */
#define SAME_MODEL "only checkpoints of one model can be merged"

struct merging {
    const struct ckpt_source *source;
    unsigned count;
    struct ckpt_reader *reader[CKPT_SOURCES_MAX];
    double share[CKPT_SOURCES_MAX];
    double dot[CKPT_SOURCES_MAX], squares[CKPT_SOURCES_MAX]; /* dot: with the first source */
    struct ckpt_manifest manifest;
    uint32_t first_block; /* of the part under way */
    bool *differs;        /* by tensor */
    struct err err;       /* of floats_of */
    float *in;            /* BLOCK_ELEMS of each source */
    float out[BLOCK_ELEMS];
};

/* ---- the same model ---- */
/* Schedules and moments of a trainer with lanes are no part of the model (weights.c). */
static bool is_of_model(const struct ckpt_manifest *m, const struct tensor_desc *t)
{
    return m->meta.script_json || t->kind != TENSOR_STATE || strncmp(t->name, "viaduct.", 8) != 0 ||
           strncmp(t->name, "viaduct.ema.", 12) == 0;
}

#define FORM_BYTES (TENSOR_NAME_MAX + 300)
static void form_of(const struct ckpt_manifest *m, const struct tensor_desc *t,
                    char out[FORM_BYTES])
{
    uint32_t dims = t->dim_count - (m->meta.script_json && ckpt_own_item_bytes(t->type));
    size_t n = (size_t)snprintf(out, FORM_BYTES, "a %s of %s [",
                                t->kind == TENSOR_STATE ? "buffer" : "parameter",
                                tensor_type_name((enum tensor_type)t->type));
    for (uint32_t k = 0; k < dims; k++)
        n += (size_t)snprintf(out + n, FORM_BYTES - n, "%s%llu", k ? ", " : "",
                              (unsigned long long)t->dims[k]);
    snprintf(out + n, FORM_BYTES - n, "]%s%s", t->alias ? " tied to " : "",
             t->alias ? m->layout.tensors[t->alias - 1].name : "");
}

static int check_contained(const struct ckpt_source *a, const struct ckpt_source *b,
                           struct err *err)
{
    const struct layout *l = &a->manifest->layout, *other = &b->manifest->layout;
    char here[FORM_BYTES], there[FORM_BYTES];
    for (const struct tensor_desc *t = l->tensors; t < l->tensors + l->tensor_count; t++) {
        if (!is_of_model(a->manifest, t))
            continue;
        int at = layout_find(other, t->name);
        if (at < 0)
            return err_set(err, ERR_USAGE, "%s has the tensor '%s', and %s has not; " SAME_MODEL,
                           a->dir, t->name, b->dir);
        form_of(a->manifest, t, here);
        form_of(b->manifest, &other->tensors[at], there);
        if (strcmp(here, there) != 0)
            return err_set(err, ERR_USAGE, "'%s' is %s in %s, and %s in %s; " SAME_MODEL, t->name,
                           here, a->dir, there, b->dir);
    }
    return 0;
}

static int check_pair(const struct ckpt_source *a, const struct ckpt_source *b, struct err *err)
{
    const struct ckpt_meta *first = &a->manifest->meta, *other = &b->manifest->meta;
    if (ckpt_is_folder(a->manifest))
        return err_set(err, ERR_USAGE,
                       "%s is a copy of checkpoint.folder, whose files only the program can read",
                       a->dir);
    if (!first->script_json != !other->script_json)
        return err_set(err, ERR_USAGE,
                       "only one of %s and %s was made with `parallel: script`; " SAME_MODEL,
                       a->dir, b->dir);
    TRY(check_contained(a, b, err));
    return check_contained(b, a, err);
}

static int lay_out(struct merging *g, struct err *err)
{
    const struct ckpt_manifest *first = g->source[0].manifest;
    const struct layout *from = &first->layout;
    struct tensor_desc *kept = calloc(from->tensor_count + 1, sizeof *kept);
    uint32_t *place = calloc(from->tensor_count + 1, sizeof *place), count = 0; /* 1 + index */
    CHECK(kept != NULL && place != NULL);
    for (uint32_t i = 0; i < from->tensor_count; i++)
        if (is_of_model(first, &from->tensors[i])) {
            kept[count] = from->tensors[i];
            kept[count].alias = kept[count].alias ? place[kept[count].alias - 1] : 0;
            place[i] = ++count;
        }
    int rc = layout_init(&g->manifest.layout, kept, count, err);
    free(kept);
    free(place);
    return rc;
}

/* ---- one block ---- */
/* How numbers lie in a block: 1 for values, else as so many bytes, one in each element. 0: they
 * have no mean of their own type. */
static unsigned elems_per_number(const struct merging *g, const struct tensor_desc *t)
{
    if (t->type == TENSOR_FP64)
        return g->manifest.meta.script_json ? sizeof(double) : 1;
    if (t->type == TENSOR_COMPLEX64)
        return sizeof(float);
    return t->type == TENSOR_FP32 || t->type == TENSOR_FP16 || t->type == TENSOR_BF16;
}

static double number_at(const float *elems, unsigned width)
{
    union {
        uint8_t bytes[sizeof(double)];
        double wide;
        float narrow;
    } number = {0};
    if (width == 1)
        return *elems;
    for (unsigned k = 0; k < width; k++)
        number.bytes[k] = (uint8_t)elems[k];
    return width == sizeof(double) ? number.wide : number.narrow;
}

static void put_number(double value, unsigned width, float *elems)
{
    uint8_t bytes[sizeof(double)];
    float narrow = (float)value;
    *elems = narrow;
    memcpy(bytes, width == sizeof value ? (void *)&value : (void *)&narrow, width);
    for (unsigned k = 0; width > 1 && k < width; k++)
        elems[k] = bytes[k];
}

static const float *block_of(const struct merging *g, unsigned source)
{
    return g->in + (size_t)source * BLOCK_ELEMS;
}

/* Buffers may hold infinities, as masks do. Equal values stay as they are. */
static int average(struct merging *g, const struct tensor_desc *t, uint32_t elems, unsigned width)
{
    bool matrix = t->kind == TENSOR_PARAMETER && t->dim_count - (width > 1) >= 2;
    for (uint32_t i = 0; i + width <= elems; i += width) {
        double first = number_at(block_of(g, 0) + i, width), sum = 0;
        bool same = true;
        unsigned bad = g->count;
        for (unsigned s = 0; s < g->count; s++) {
            double value = number_at(block_of(g, s) + i, width);
            same = same && (value == first || (isnan(value) && isnan(first)));
            bad = isfinite(value) ? bad : s;
            sum += g->share[s] * value;
            g->dot[s] += matrix ? value * first : 0;
            g->squares[s] += matrix ? value * value : 0;
        }
        if (bad < g->count && (!same || (t->kind == TENSOR_PARAMETER && isnan(first))))
            return err_set(&g->err, ERR_USAGE,
                           "'%s' of %s contains NaN or infinity; leave that checkpoint out",
                           t->name, g->source[bad].dir);
        put_number(same ? first : sum, width, g->out + i);
    }
    return 0;
}

static int merge_block(struct merging *g, const struct block_desc *b)
{
    const struct tensor_desc *t = &g->manifest.layout.tensors[b->tensor];
    unsigned width = elems_per_number(g, t);
    for (unsigned s = 0; s < g->count; s++) {
        const struct layout *l = &g->source[s].manifest->layout;
        TRY(ckpt_reader_block(g->reader[s],
                              l->tensors[layout_find(l, t->name)].first_block + b->index,
                              g->in + (size_t)s * BLOCK_ELEMS, &g->err));
        if (width || memcmp(block_of(g, s), block_of(g, 0), b->elems * sizeof(float)) == 0)
            continue;
        if (t->kind == TENSOR_PARAMETER || t->type > TENSOR_BOOL)
            return err_set(&g->err, ERR_USAGE,
                           "'%s' differs between %s and %s, and weights of the type %s cannot be "
                           "averaged; merge checkpoints from before the quantization",
                           t->name, g->source[0].dir, g->source[s].dir,
                           tensor_type_name((enum tensor_type)t->type));
        g->differs[b->tensor] = true;
    }
    if (width)
        return average(g, t, b->elems, width);
    memcpy(g->out, block_of(g, 0), b->elems * sizeof(float));
    return 0;
}

static const float *floats_of(void *arg, uint32_t i, uint32_t column)
{
    struct merging *g = arg;
    (void)column;
    return merge_block(g, &g->manifest.layout.blocks[g->first_block + i]) < 0 ? NULL : g->out;
}

/* ---- all ---- */
static int write_parts(const struct fs *fs, const char *dir, struct merging *g, struct err *err)
{
    struct ckpt_manifest *m = &g->manifest;
    const struct layout *l = &m->layout;
    uint32_t *block = calloc(l->block_count, sizeof *block);
    int rc = 0;
    m->part_of_block = calloc(l->block_count, sizeof *m->part_of_block);
    CHECK(block != NULL && m->part_of_block != NULL);
    for (uint32_t b = 0; b < l->block_count; b++)
        block[b] = b;
    m->part_count = (uint32_t)MIN(1 + l->elems / PART_ELEMS, CKPT_PARTS_MAX);
    layout_shards(l, m->part_count, m->part_of_block);
    for (uint32_t p = 0; p < m->part_count && rc == 0; p++) {
        struct ckpt_part_data data = {.layout = l, .floats = floats_of, .arg = g};
        layout_shard(l, m->part_count, p, &g->first_block, &data.block_count);
        data.block = block + g->first_block;
        rc = ckpt_part_write(fs, dir, m->meta.generation, m->meta.step, p, &data, &m->meta,
                             &m->part[p], err);
    }
    free(block);
    if (!g->err.code)
        return rc;
    *err = g->err;
    return err->code;
}

static void sum_up(const struct merging *g, struct ckpt_merged *out)
{
    const struct layout *l = &g->manifest.layout;
    *out = (struct ckpt_merged){0};
    for (uint32_t t = 0; t < l->tensor_count; t++) {
        out->averaged += !l->tensors[t].alias && elems_per_number(g, &l->tensors[t]);
        if (g->differs[t] && out->copied++ == 0)
            memcpy(out->first_copied, l->tensors[t].name, sizeof out->first_copied);
    }
    for (unsigned s = 0; s < g->count; s++) {
        double lengths = sqrt(g->squares[s] * g->squares[0]);
        out->cosine[s] = lengths > 0 ? g->dot[s] / lengths : NAN;
    }
}

static int merge(const struct fs *fs, const char *dir, struct merging *g, struct err *err)
{
    const struct ckpt_manifest *first = g->source[0].manifest;
    double all = 0;
    for (unsigned s = 0; s < g->count; s++) {
        TRY(check_pair(&g->source[0], &g->source[s], err));
        TRY(ckpt_reader_open(g->source[s].dir, g->source[s].manifest, &g->reader[s], err));
        all += g->source[s].weight;
    }
    for (unsigned s = 0; s < g->count; s++)
        g->share[s] = g->source[s].weight / all;
    TRY(lay_out(g, err));
    g->differs = calloc(g->manifest.layout.tensor_count, sizeof *g->differs);
    g->in = calloc((size_t)g->count * BLOCK_ELEMS, sizeof *g->in);
    g->manifest.empty = calloc(first->empty_count + 1, sizeof *first->empty);
    CHECK(g->differs != NULL && g->in != NULL && g->manifest.empty != NULL);
    for (; g->manifest.empty_count < first->empty_count; g->manifest.empty_count++)
        g->manifest.empty[g->manifest.empty_count] = first->empty[g->manifest.empty_count];
    TRY(write_parts(fs, dir, g, err));
    return ckpt_publish(fs, dir, &g->manifest, err);
}

int ckpt_merge(const struct fs *fs, const char *dir, const struct ckpt_source *source,
               unsigned count, const struct ckpt_meta *meta, struct ckpt_merged *out,
               struct err *err)
{
    struct merging *g = calloc(1, sizeof *g);
    CHECK(g != NULL && count > 0 && count <= CKPT_SOURCES_MAX);
    g->source = source;
    g->count = count;
    g->manifest.meta = *meta;
    g->manifest.meta.slot_count = 0;
    int rc = merge(fs, dir, g, err);
    if (rc == 0)
        sum_up(g, out);
    for (unsigned s = 0; s < count; s++)
        if (g->reader[s])
            ckpt_reader_close(g->reader[s]);
    ckpt_manifest_fini(&g->manifest);
    free(g->differs);
    free(g->in);
    free(g);
    return rc;
}
