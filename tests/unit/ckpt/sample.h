/* A small checkpoint for tests: tensors whose blocks are cut in the middle of a row, over two
 * parts, with two optimizer slots. */
#ifndef VIADUCT_TESTS_CKPT_SAMPLE_H
#define VIADUCT_TESTS_CKPT_SAMPLE_H

#include <glob.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "ckpt/ckpt.h"

struct sample {
    struct layout l;
    float *weights, *slot[2];
    uint32_t *shard;
    struct ckpt_meta meta;
};

static inline int sample_open(struct sample *s, uint64_t step, struct err *e)
{
    static const struct tensor_desc tensors[] = {
        /* 65,536 = 65 rows and 471 elements */
        {.name = "fc/weight", .kind = TENSOR_PARAMETER, .dim_count = 2, .dims = {70, 1001}},
        {.name = "conv.weight", .kind = TENSOR_PARAMETER, .dim_count = 4, .dims = {7, 5, 3, 3}},
        {.name = "scale", .kind = TENSOR_PARAMETER, .dim_count = 0},
        {.name = "running_mean", .kind = TENSOR_STATE, .dim_count = 1, .dims = {10}}};
    memset(s, 0, sizeof *s);
    TRY(layout_init(&s->l, tensors, 4, e));
    s->weights = calloc(s->l.elems, 4);
    s->slot[0] = calloc(s->l.elems, 4);
    s->slot[1] = calloc(s->l.elems, 4);
    s->shard = calloc(s->l.block_count, sizeof *s->shard);
    for (uint64_t i = 0; i < s->l.elems; i++) {
        s->weights[i] = (float)i + (float)step;
        s->slot[0][i] = -(float)i;
        s->slot[1][i] = 0.5f * (float)i;
    }
    /* the border lies inside fc/weight, in the middle of row 65 */
    for (uint32_t b = 0; b < s->l.block_count; b++)
        s->shard[b] = b < 1 ? 0 : 1;
    s->meta = (struct ckpt_meta){.job_id = "00112233aabbccdd",
                                 .generation = 1,
                                 .step = step,
                                 .pass = 2,
                                 .position = 512,
                                 .log_position = 77,
                                 .view = 5,
                                 .seed = 1,
                                 .samples_per_pass = 60000,
                                 .phase = "train",
                                 .optimizer = "adamw",
                                 .slot_count = 2,
                                 .slot_name = {"exp_avg", "exp_avg_sq"},
                                 .spec_sha256 = "",
                                 .data_sha256 = "",
                                 .model_json = "{\"a\":1}",
                                 .spec_yaml = "viaduct: v1\n"};
    return 0;
}

static inline void sample_close(struct sample *s)
{
    layout_fini(&s->l);
    free(s->weights);
    free(s->slot[0]);
    free(s->slot[1]);
    free(s->shard);
}

/* Blocks of flat arenas, for ckpt_part_write. */
struct sample_source {
    const struct layout *l;
    const uint32_t *block;
    const float *column[3];
};

static inline const float *sample_floats(void *arg, uint32_t i, uint32_t column)
{
    const struct sample_source *s = arg;
    return s->column[column] + s->l->blocks[s->block[i]].offset;
}

static inline int sample_write(const struct sample *s, const struct fs *fs, const char *dir,
                               struct err *e)
{
    struct ckpt_manifest m = {
        .meta = s->meta, .layout = s->l, .part_count = 2, .part_of_block = s->shard};
    uint32_t *block = calloc(s->l.block_count, sizeof *block);
    int rc = block ? 0 : -1;
    for (uint32_t part = 0; part < 2 && rc == 0; part++) {
        struct sample_source from = {&s->l, block, {s->weights, s->slot[0], s->slot[1]}};
        struct ckpt_part_data data = {&s->l, 0, block, 2, sample_floats, &from, NULL};
        for (uint32_t b = 0; b < s->l.block_count; b++)
            if (s->shard[b] == part)
                block[data.block_count++] = b;
        rc = ckpt_part_write(fs, dir, s->meta.generation, s->meta.step, part, &data, &s->meta,
                             &m.part[part], e);
    }
    free(block);
    return rc < 0 ? rc : ckpt_publish(fs, dir, &m, e);
}

/* The file of part 0 in a checkpoint's folder: its name ends with a hash. */
static inline void sample_part(const char *dir, uint32_t generation, uint64_t step, char *out,
                               size_t size)
{
    glob_t found;
    char pattern[400];
    snprintf(pattern, sizeof pattern, "%s/part-%04u-%08llu-00-*.h5", dir, generation,
             (unsigned long long)step);
    snprintf(out, size, "%s", glob(pattern, 0, NULL, &found) == 0 ? found.gl_pathv[0] : "");
    globfree(&found);
}

#endif
