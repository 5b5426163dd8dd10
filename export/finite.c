/* Finds NaN and infinity in the checkpoint of a script's model. The training loss does not show
 * such a value in a tensor that only inference uses. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/base.h"
#include "export/stage.h"

/* PyTorch's norm layers count their batches. Other buffers may be masks or placeholders.
 * python/viaduct/compress/finite.py has the same rule. */
static bool is_statistic(const struct layout *l, const struct tensor_desc *d)
{
    static const char counter[] = "num_batches_tracked";
    char sibling[TENSOR_NAME_MAX + sizeof counter];
    const char *dot = strrchr(d->name, '.'), *key = dot ? dot + 1 : d->name;
    if (strcmp(key, "running_mean") != 0 && strcmp(key, "running_var") != 0)
        return false;
    snprintf(sibling, sizeof sibling, "%.*s%s", (int)(key - d->name), d->name, counter);
    return layout_find(l, sibling) >= 0;
}

/* wide: the block has doubles, with one byte in each element. */
static double number_at(const float *element, bool wide)
{
    if (!wide)
        return (double)*element;
    uint8_t bytes[sizeof(double)];
    double number;
    for (unsigned i = 0; i < sizeof bytes; i++)
        bytes[i] = element[i] >= 0 && element[i] <= UINT8_MAX ? (uint8_t)element[i] : UINT8_MAX;
    memcpy(&number, bytes, sizeof number);
    return number;
}

static bool block_is_sound(const float *block, uint32_t elems, bool wide, bool may_be_infinite)
{
    uint32_t stride = wide ? sizeof(double) : 1;
    for (uint32_t i = 0; i + stride <= elems; i += stride) {
        double number = number_at(block + i, wide);
        if (may_be_infinite ? isnan(number) : !isfinite(number))
            return false;
    }
    return true;
}

int finite_scan(struct ckpt_reader *r, const struct ckpt_manifest *m, struct script_tensors *out,
                struct err *err)
{
    const struct layout *l = &m->layout;
    float *block = malloc(BLOCK_ELEMS * sizeof *block);
    CHECK(block != NULL);
    int rc = 0;
    const struct tensor_desc *counted = NULL;
    out->spoiled[0] = 0;
    out->doubtful_count = 0;
    for (uint32_t b = 0; b < l->block_count && rc == 0 && !out->spoiled[0]; b++) {
        const struct tensor_desc *d = &l->tensors[l->blocks[b].tensor];
        bool strict = is_statistic(l, d), wide = m->meta.script_json && d->type == TENSOR_FP64;
        if (d == counted)
            continue;
        rc = ckpt_reader_block(r, b, block, err);
        if (rc < 0 || block_is_sound(block, l->blocks[b].elems, wide, !strict))
            continue;
        counted = d;
        if (strict)
            text_shorten(out->spoiled, sizeof out->spoiled, d->name);
        else if (out->doubtful_count++ == 0)
            text_shorten(out->doubtful, sizeof out->doubtful, d->name);
    }
    free(block);
    return rc;
}

int finite_warn(struct stage *s, struct err *err)
{
    const struct script_tensors *last = &s->script.last;
    char others[64] = "", own[400], all[sizeof own + sizeof s->verdicts.warning];
    (void)err;
    if (last->doubtful_count > 1)
        snprintf(others, sizeof others, " In all, %u tensors do.", last->doubtful_count);
    snprintf(own, sizeof own,
             "The tensor '%s' contains NaN.%s Unless these values are placeholders, the model is "
             "broken.",
             last->doubtful, others);
    log_warn(&s->log, "%s", own);
    snprintf(all, sizeof all, "%s%s%s", own, s->verdicts.warning[0] ? " " : "",
             s->verdicts.warning);
    text_shorten(s->verdicts.warning, sizeof s->verdicts.warning, all);
    return 0;
}
