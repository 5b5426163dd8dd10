/* Finds NaN and infinity in the checkpoint of a script's model. The training loss does not show
 * such a value in a tensor that only inference uses. python/viaduct/compress/finite.py applies the
 * same rule to a saved file, and tests/fixtures/finite.txt has the cases of both. */
#include <math.h>
#include <regex.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/base.h"
#include "export/stage.h"

/* The names that PyTorch's layers and reparametrizations give their parameters. */
#define PARAMETER                             \
    "(^|\\.)((in|[qkv])_proj_)?(weight|bias)" \
    "(_(ih|hh|hr)(_l[0-9]+)?(_reverse)?)?(_[gkv]|_orig|\\.original[0-9]*)?$"

static const char *key_of(const char *name)
{
    const char *dot = strrchr(name, '.');
    return dot ? dot + 1 : name;
}

static bool is_parameter(const char *name)
{
    regex_t expression;
    CHECK(regcomp(&expression, PARAMETER, REG_EXTENDED | REG_NOSUB) == 0);
    const bool matches = regexec(&expression, name, 0, NULL, 0) == 0;
    regfree(&expression);
    return matches;
}

bool finite_is_broken(const char *name, bool has_counter, struct finite_counts c)
{
    const char *key = key_of(name);
    if (c.finite == c.total)
        return false;
    if (has_counter && (strcmp(key, "running_mean") == 0 || strcmp(key, "running_var") == 0))
        return true;
    if (!c.finite)
        return strcmp(key, "weight") == 0 || (c.nan && is_parameter(name));
    /* An embedding may have a row for padding, which a normalization has turned into NaN. */
    return c.nan > c.per_row && is_parameter(name);
}

/* PyTorch's norm layers count their batches. Other buffers may be masks or placeholders. */
static bool has_counter(const struct layout *l, const struct tensor_desc *d)
{
    static const char counter[] = "num_batches_tracked";
    char sibling[TENSOR_NAME_MAX + sizeof counter];
    snprintf(sibling, sizeof sibling, "%.*s%s", (int)(key_of(d->name) - d->name), d->name, counter);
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
                        const struct tensor_desc *d, float *block, struct finite_counts *c,
                        struct err *err)
{
    const bool wide = m->meta.script_json && d->type == TENSOR_FP64;
    const uint32_t stride = wide ? sizeof(double) : 1;
    *c = (struct finite_counts){0};
    for (uint32_t b = d->first_block; b < d->first_block + d->block_count; b++) {
        TRY(ckpt_reader_block(r, b, block, err));
        for (uint32_t i = 0; i + stride <= m->layout.blocks[b].elems; i += stride) {
            const double number = number_at(block + i, wide);
            c->total++;
            c->finite += isfinite(number) != 0;
            c->nan += isnan(number) != 0;
        }
    }
    c->per_row = c->total / (d->dim_count ? MAX(d->dims[0], (uint64_t)1) : 1);
    return 0;
}

int finite_scan(struct ckpt_reader *r, const struct ckpt_manifest *m, struct script_tensors *out,
                struct err *err)
{
    const struct layout *l = &m->layout;
    float *block = malloc(BLOCK_ELEMS * sizeof *block);
    CHECK(block != NULL);
    int rc = 0;
    uint64_t nan = 0, total = 0, tensors = 0;
    out->spoiled[0] = 0;
    out->doubtful_count = 0;
    for (uint32_t t = 0; t < l->tensor_count && rc == 0 && !out->spoiled[0]; t++) {
        const struct tensor_desc *d = &l->tensors[t];
        struct finite_counts c;
        if ((rc = count_tensor(r, m, d, block, &c, err)) < 0)
            break;
        nan += c.nan;
        total += c.total;
        tensors += c.total > 0;
        if (c.finite < c.total && finite_is_broken(d->name, has_counter(l, d), c))
            text_shorten(out->spoiled, sizeof out->spoiled, d->name);
        else if (c.nan && out->doubtful_count++ == 0)
            text_shorten(out->doubtful, sizeof out->doubtful, d->name);
    }
    /* One placeholder may be larger than the model, and small ones may outnumber its tensors. */
    if (!out->spoiled[0] && 2 * (uint64_t)out->doubtful_count > tensors && 2 * nan > total)
        text_shorten(out->spoiled, sizeof out->spoiled, out->doubtful);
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
