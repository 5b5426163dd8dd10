/* Checks that the ranks of a model give each element once, without an exchange of all their parts.
 *
 * Each border between indexes gets a random number. A box counts as the product, over its
 * dimensions, of the differences between its two borders. Like a volume, this adds up when boxes
 * are joined. Unlike a volume, it depends on the place. */
#include "lib/base/base.h"
#include "collectives/transport.h"

static uint64_t border(uint32_t tensor, uint32_t dim, uint64_t index)
{
    const uint64_t key[] = {tensor, dim, index};
    return xxh64_of(key, sizeof key, 0);
}

/* What this rank gives of tensors [first, end), less the whole tensors on a model's first rank. */
static uint64_t balance(const struct coll_config *c, uint32_t first, uint32_t end)
{
    uint64_t sum = 0;
    for (uint32_t i = first; i < end; i++) {
        const struct tensor_desc *t = &c->layout->tensors[i];
        const struct tensor_part *p = &c->parts[i];
        uint64_t whole = border(i, TENSOR_DIMS_MAX, 0) | 1, part = whole;
        for (uint32_t d = 0; d < t->dim_count; d++) {
            whole *= border(i, d, t->dims[d]) - border(i, d, 0);
            part *= border(i, d, p->first[d] + p->count[d]) - border(i, d, p->first[d]);
        }
        sum += (p->gives ? part : 0) - (c->rank % c->model_ranks ? 0 : whole);
    }
    return sum;
}

static int sum_by_model(struct coll *c, uint64_t mine, uint64_t sum[LANES_MAX], struct err *err)
{
    uint64_t all[LANES_MAX];
    TRY(coll_exchange(c, mine, all, err));
    for (unsigned r = 0, together = c->cfg.model_ranks; r < c->cfg.ranks; r++)
        sum[r / together] = (r % together ? sum[r / together] : 0) + all[r];
    return 0;
}

static int name_tensor(struct coll *c, unsigned model, struct err *err)
{
    uint64_t sum[LANES_MAX];
    uint32_t first = 0;
    for (uint32_t end = c->cfg.layout->tensor_count; end - first > 1;) {
        uint32_t middle = first + (end - first) / 2;
        TRY(sum_by_model(c, balance(&c->cfg, first, middle), sum, err));
        *(sum[model] ? &end : &first) = middle;
    }
    const struct tensor_desc *t = &c->cfg.layout->tensors[first];
    TRY(sum_by_model(c, c->cfg.parts[first].gives ? c->cfg.parts[first].elems : 0, sum, err));
    return err_set(err, ERR_JOB,
                   "the ranks of a model must give each element of tensor '%s' exactly once; "
                   "they give %llu of %llu elements, so check first, count and gives of each part",
                   t->name, (unsigned long long)sum[model], (unsigned long long)t->elems);
}

int coll_check_parts(struct coll *c, struct err *err)
{
    uint64_t sum[LANES_MAX];
    unsigned models = c->cfg.ranks / coll_model_ranks(&c->cfg);
    if (models == c->cfg.ranks)
        return 0;
    TRY(sum_by_model(c, !c->cfg.parts, sum, err));
    for (unsigned m = 0; m < models; m++)
        if (sum[m])
            return 0;
    TRY(sum_by_model(c, balance(&c->cfg, 0, c->cfg.layout->tensor_count), sum, err));
    for (unsigned m = 0; m < models; m++)
        if (sum[m])
            return name_tensor(c, m, err);
    return 0;
}
