/* The weights of another run's checkpoint, as the first ones of a new run. Tensors go by name. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "ckpt/ckpt.h"

#define ADVICE "; a run with --from needs the model of that checkpoint"

/* Moments of local steps, the state of a schedule: they are no weights, and begin at zero. */
static bool begins_anew(const struct tensor_desc *t)
{
    return t->kind == TENSOR_STATE && strncmp(t->name, "viaduct.", 8) == 0 &&
           strncmp(t->name, "viaduct.ema.", 12) != 0;
}

static const char *owner_of(const struct layout *l, const struct tensor_desc *t)
{
    return t->alias ? l->tensors[t->alias - 1].name : t->name;
}

static const char *shape_of(const struct tensor_desc *t, char out[200])
{
    size_t n = (size_t)snprintf(out, 200, "[");
    for (uint32_t k = 0; k < t->dim_count; k++)
        n += (size_t)snprintf(out + n, 200 - n, "%s%llu", k ? ", " : "",
                              (unsigned long long)t->dims[k]);
    snprintf(out + n, 200 - n, "]");
    return out;
}

static int check_tensor(const struct layout *from, const struct layout *to,
                        const struct tensor_desc *t, struct err *err)
{
    char was[200], is[200];
    int at = layout_find(from, t->name);
    if (at < 0)
        return err_set(err, ERR_USAGE, "the checkpoint has no tensor '%s'" ADVICE, t->name);
    const struct tensor_desc *stored = &from->tensors[at];
    if (strcmp(shape_of(stored, was), shape_of(t, is)) != 0)
        return err_set(err, ERR_USAGE,
                       "tensor '%s' has the shape %s in the checkpoint and %s in this run" ADVICE,
                       t->name, was, is);
    if (strcmp(owner_of(from, stored), owner_of(to, t)) != 0)
        return err_set(err, ERR_USAGE,
                       "tensor '%s' is tied to other weights than in the checkpoint" ADVICE,
                       t->name);
    return 0;
}

int ckpt_weights_fit(const struct layout *from, const struct layout *to, struct err *err)
{
    for (const struct tensor_desc *t = to->tensors; t < to->tensors + to->tensor_count; t++)
        if (!begins_anew(t))
            TRY(check_tensor(from, to, t, err));
    for (const struct tensor_desc *t = from->tensors; t < from->tensors + from->tensor_count; t++)
        if (t->kind == TENSOR_PARAMETER && layout_find(to, t->name) < 0)
            return err_set(err, ERR_USAGE,
                           "the checkpoint has a tensor '%s', which this run lacks" ADVICE,
                           t->name);
    return 0;
}

int ckpt_read_weights(const struct fs *fs, const char *dir, const struct ckpt_manifest *m,
                      const struct layout *to, uint32_t first, uint32_t count,
                      float *const *weights, struct err *err)
{
    const struct layout *from = &m->layout;
    TRY(ckpt_weights_fit(from, to, err));
    uint32_t *block = calloc(count + 1, sizeof *block), n = 0;
    float **place = calloc(from->block_count + 1, sizeof(float *)); /* by block of `from` */
    bool room = block && place;
    int rc = room ? 0 : err_set(err, ERR_NO_MEMORY, "no memory to read %s", dir);
    for (uint32_t i = 0; i < count && room; i++) {
        const struct block_desc *b = &to->blocks[first + i];
        const struct tensor_desc *t = &to->tensors[b->tensor];
        if (begins_anew(t))
            memset(weights[i], 0, b->elems * sizeof(float));
        else
            place[from->tensors[layout_find(from, t->name)].first_block + b->index] = weights[i];
    }
    for (uint32_t b = 0; b < from->block_count && room; b++)
        if (place[b]) {
            block[n] = b;
            place[n++] = place[b];
        }
    if (n > 0)
        rc = ckpt_read_blocks(fs, dir, m, n, block, place, NULL, err);
    free(block);
    free((void *)place);
    return rc;
}
