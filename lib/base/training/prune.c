#include "lib/base/training/prune.h"

#include <string.h>

#include "lib/base/base.h"

static bool has_usual_name(const struct tensor_desc *t)
{
    static const char *const words[] = {"embed", "emb.",    "wte.",     "wpe.",
                                        "_emb",  "lm_head", "cls_token"};
    for (unsigned i = 0; i < ARRAY_LEN(words); i++)
        if (strcasestr(t->name, words[i]))
            return true;
    return false;
}

/* Whether two layers share a tensor. That is, in practice, an embedding that is also the head. */
static bool is_tied(const struct layout *l, uint32_t tensor)
{
    for (uint32_t t = tensor + 1; t < l->tensor_count; t++)
        if (l->tensors[t].alias == tensor + 1)
            return true;
    return false;
}

static bool is_candidate(const struct layout *l, uint32_t tensor)
{
    const struct tensor_desc *t = &l->tensors[tensor];
    return tensor_prunable(t) && !(t->rules & TENSOR_FROZEN) && !has_usual_name(t) &&
           !is_tied(l, tensor);
}

static bool is_last_matrix(const struct layout *l, uint32_t tensor)
{
    for (uint32_t t = tensor + 1; t < l->tensor_count; t++)
        if (l->tensors[t].kind == TENSOR_PARAMETER && l->tensors[t].dim_count >= 2)
            return false;
    return true;
}

bool prune_cuts(const struct layout *l, uint32_t tensor)
{
    if (!is_candidate(l, tensor))
        return false;
    for (uint32_t t = 0; is_last_matrix(l, tensor) && t < tensor; t++)
        if (is_candidate(l, t))
            return false;
    return true;
}

int prune_check(const struct layout *l, struct err *err)
{
    bool any = false;
    for (uint32_t t = 0; t < l->tensor_count; t++) {
        if (strstr(l->tensors[t].name, "lora_"))
            return err_set(err, ERR_JOB,
                           "export.prune would thin out only adapters such as '%.100s', and the "
                           "merged model would stay dense. Remove export.prune, or merge the "
                           "adapters and prune that model in a run of its own",
                           l->tensors[t].name);
        any = any || prune_cuts(l, t);
    }
    return any ? 0
               : err_set(err, ERR_JOB,
                         "export.prune has nothing to prune: each matrix of the model is frozen or "
                         "an embedding. Remove export.prune");
}

double prune_limit(double sparsity)
{
    return (1 + sparsity) / 2;
}

/* Counts a block's magnitudes. Returns the first bin that stays. Bin 0 has the zeros, which are
 * lost already. */
static uint32_t count_block(uint32_t own[MAGNITUDE_BINS], const float *weights, uint32_t count,
                            double limit)
{
    uint64_t allowed = (uint64_t)(limit * count);
    uint32_t bin = 1;
    memset(own, 0, MAGNITUDE_BINS * sizeof *own);
    magnitude_count(own, weights, count);
    for (uint64_t below = own[0]; bin + 1 < MAGNITUDE_BINS && below + own[bin] <= allowed; bin++)
        below += own[bin];
    return bin;
}

float prune_ceiling(const float *weights, uint32_t count, double limit)
{
    uint32_t own[MAGNITUDE_BINS];
    return magnitude_edge(count_block(own, weights, count, limit));
}

void prune_count(uint32_t bins[MAGNITUDE_BINS], const float *weights, uint32_t count, double limit)
{
    uint32_t own[MAGNITUDE_BINS], stays = count_block(own, weights, count, limit);
    for (uint32_t bin = 0; bin < MAGNITUDE_BINS; bin++)
        bins[bin < stays ? bin : MAGNITUDE_BINS - 1] += own[bin];
}
