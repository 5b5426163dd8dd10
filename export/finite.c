/* Counts NaN and infinity in the checkpoint of a script's model, and applies training/finite.h. The
 * training loss does not show such a value in a tensor that only inference uses. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/training/finite.h"
#include "export/stage.h"

static bool has_counter(const struct layout *l, const struct tensor_desc *d)
{
    static const char counter[] = "num_batches_tracked";
    char sibling[TENSOR_NAME_MAX + sizeof counter];
    const char *dot = strrchr(d->name, '.');
    snprintf(sibling, sizeof sibling, "%.*s%s", dot ? (int)(dot + 1 - d->name) : 0, d->name,
             counter);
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

static int count_tensor(struct ckpt_reader *r, const struct ckpt_manifest *m,
                        const struct tensor_desc *d, float *block, struct finite_tensor *c,
                        struct err *err)
{
    const bool wide = m->meta.script_json && d->type == TENSOR_FP64;
    const uint32_t stride = wide ? sizeof(double) : 1;
    *c = (struct finite_tensor){.name = d->name, .rows = d->dim_count ? d->dims[0] : 0};
    for (uint32_t b = d->first_block; b < d->first_block + d->block_count; b++) {
        TRY(ckpt_reader_block(r, b, block, err));
        for (uint32_t i = 0; i + stride <= m->layout.blocks[b].elems; i += stride) {
            const double number = number_at(block + i, wide);
            c->total++;
            c->nan += isnan(number) != 0;
            c->plus_infinity += isinf(number) && number > 0;
            c->minus_infinity += isinf(number) && number < 0;
        }
    }
    c->has_counter =
        (c->nan || c->plus_infinity || c->minus_infinity) && has_counter(&m->layout, d);
    return 0;
}

int finite_scan(struct ckpt_reader *r, const struct ckpt_manifest *m, struct script_tensors *out,
                struct err *err)
{
    const struct layout *l = &m->layout;
    float *block = malloc(BLOCK_ELEMS * sizeof *block);
    struct finite_tensor *floats = calloc(l->tensor_count + 1, sizeof *floats);
    CHECK(block && floats);
    const struct finite_tensor *broken = NULL;
    size_t count = 0;
    int rc = 0;
    for (uint32_t t = 0; t < l->tensor_count && !broken; t++) {
        const struct tensor_desc *d = &l->tensors[t];
        struct finite_tensor *c = &floats[count];
        if ((rc = count_tensor(r, m, d, block, c, err)) < 0)
            break;
        broken = finite_is_broken(c) ? c : NULL;
        /* Sound integers must not outvote the floats of a model that has diverged. */
        const bool is_integer = d->type >= TENSOR_INT64 && d->type <= TENSOR_BOOL;
        count += c->total && (!is_integer || c->nan);
    }
    broken = broken ? broken : finite_diverged(floats, count);
    text_shorten(out->spoiled, sizeof out->spoiled, broken ? broken->name : "");
    finite_warning(floats, count, out->doubt);
    free(floats);
    free(block);
    return rc;
}

int finite_warn(struct stage *s, struct err *err)
{
    const char *own = s->script.last.doubt;
    char all[FINITE_WARNING_BYTES + sizeof s->verdicts.warning];
    (void)err;
    log_warn(&s->log, "%s", own);
    snprintf(all, sizeof all, "%s%s%s", own, s->verdicts.warning[0] ? " " : "",
             s->verdicts.warning);
    text_shorten(s->verdicts.warning, sizeof s->verdicts.warning, all);
    return 0;
}
