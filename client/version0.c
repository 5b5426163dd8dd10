#include "client/version0.h"

#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/layout.h"

/* Linux maps nothing at lower addresses, and no viaduct_config is that large. */
#define POINTER_MIN 4096
#define SET_SIZE "set viaduct_config.size to sizeof(struct viaduct_config)"

/* Version 0's config is the present one from run_dir to arg. Its step and totals end early. */
#define CONFIG0_FIRST offsetof(struct viaduct_config, run_dir)
#define CONFIG0_END offsetof(struct viaduct_config, kernels)
#define STEP0_BYTES offsetof(struct viaduct_step, skipped)
#define TOTALS0_BYTES offsetof(struct viaduct_totals, weight)

/* Counts of tokens and sums of class weights. Stray pointers and integers are far smaller. */
#define WEIGHT_MEANT_MIN 1e-9
#define WEIGHT_MEANT_MAX 1e15

#define NAME0_BYTES 128 /* version 0 cut longer names, and its checkpoints have them so */

struct tensor0 {
    const char *name;
    bool state;
    uint32_t dim_count;
    uint64_t dims[8];
};

static bool is_pointer(int64_t word)
{
    return word >= POINTER_MIN;
}

/* Without `size` all members lie one word earlier. So a binary has run_dir in place of size,
 * transport in place of incarnation (-1, or from 1 on), and its tensors in place of transport. */
enum caller caller_of(const struct viaduct_config *config)
{
    if (config->size > 0 && config->size < POINTER_MIN)
        return CALLER_SIZED;
    bool shifted = config->transport && (!config->incarnation || is_pointer(config->incarnation));
    return shifted ? CALLER_BINARY : CALLER_SOURCE;
}

static bool asks_for_more(const struct viaduct_config *c)
{
    return c->kernels || c->optimizer || c->group_count || c->nesterov || c->skip_nonfinite ||
           c->momentum || c->drafts || c->model_ranks || c->lanes_at_once || c->every ||
           c->device || c->part || c->device_reserve_bytes;
}

/* Later members that were never set hold anything, and do not count. Values that make sense were
 * probably meant: training without them would give a wrong result. */
static int check_source_tensor(const struct viaduct_tensor *t, uint32_t index, struct err *err)
{
    bool initialized = t->reserved[0] <= 1 && !t->reserved[1] && !t->reserved[2] &&
                       !t->reserved[3] && t->flags < 2 * VIADUCT_ROUNDED &&
                       t->type <= VIADUCT_BOOL && t->group < TENSOR_GROUPS_MAX && t->alias <= index;
    if (initialized && (t->flags || t->type || t->group || t->alias))
        return err_set(err, ERR_USAGE,
                       "tensor %u has flags, a type, a group or an alias: " SET_SIZE, index);
    /* {"name", false, 2, {4, 32}} compiles, and puts the 2 into dims */
    if (initialized && t->dim_count <= 1 && t->dims[t->dim_count])
        return err_set(err, ERR_USAGE,
                       "tensor %u has more dims than dim_count says; initialize viaduct_tensor by "
                       "the names of its members, and set unused dims to 0",
                       index);
    return 0;
}

static int take_tensor(enum caller caller, const struct viaduct_tensor *all, uint32_t index,
                       struct viaduct_tensor *out, char name[NAME0_BYTES], struct err *err)
{
    struct tensor0 t;
    if (caller == CALLER_BINARY) {
        memcpy(&t, (const char *)all + index * sizeof t, sizeof t);
    } else {
        const struct viaduct_tensor *from = &all[index];
        TRY(check_source_tensor(from, index, err));
        t = (struct tensor0){
            .name = from->name, .state = from->state, .dim_count = from->dim_count};
        memcpy(t.dims, from->dims, sizeof t.dims);
    }
    snprintf(name, NAME0_BYTES, "%s", t.name ? t.name : "");
    *out = (struct viaduct_tensor){
        .name = name, .dim_count = t.dim_count, .flags = t.state ? VIADUCT_STATE : 0};
    memcpy(out->dims, t.dims, sizeof t.dims);
    return 0;
}

int version0_config(enum caller caller, const struct viaduct_config *from,
                    struct viaduct_config *out, struct viaduct_tensor **tensors, struct err *err)
{
    *tensors = NULL;
    if (caller == CALLER_SOURCE && from->size == 0 && asks_for_more(from))
        return err_set(err, ERR_USAGE, "viaduct_config has members behind `arg`: " SET_SIZE);
    *out = (struct viaduct_config){.size = sizeof *out};
    memcpy((char *)out + CONFIG0_FIRST,
           (const char *)from + (caller == CALLER_BINARY ? 0 : CONFIG0_FIRST),
           CONFIG0_END - CONFIG0_FIRST);
    if (!out->tensor || out->tensor_count == 0 || out->tensor_count > LAYOUT_TENSORS_MAX)
        return 0; /* refused like any other caller's */
    *tensors = calloc(out->tensor_count, sizeof **tensors + NAME0_BYTES);
    if (!*tensors)
        return err_set(err, ERR_NO_MEMORY, "no memory for %u tensors", out->tensor_count);
    char (*names)[NAME0_BYTES] = (void *)(*tensors + out->tensor_count);
    for (uint32_t i = 0; i < out->tensor_count; i++)
        TRY(take_tensor(caller, out->tensor, i, &(*tensors)[i], names[i], err));
    out->tensor = *tensors;
    return 0;
}

int caller_totals(enum caller caller, const struct viaduct_totals *all, unsigned i,
                  struct viaduct_totals *out, struct err *err)
{
    size_t stride = caller == CALLER_BINARY ? TOTALS0_BYTES : sizeof *out;
    *out = (struct viaduct_totals){0};
    memcpy(out, (const char *)all + i * stride,
           caller == CALLER_SIZED ? sizeof *out : TOTALS0_BYTES);
    /* As for tensors: a weight that makes sense was probably meant. */
    if (caller == CALLER_SOURCE && !all[i].reserved[0] && !all[i].reserved[1] &&
        all[i].weight >= WEIGHT_MEANT_MIN && all[i].weight <= WEIGHT_MEANT_MAX)
        return err_set(err, ERR_JOB, "viaduct_totals has a weight: " SET_SIZE);
    return 0;
}

void caller_give_step(enum caller caller, const struct viaduct_step *step, struct viaduct_step *out)
{
    memcpy(out, step, caller == CALLER_BINARY ? STEP0_BYTES : sizeof *step);
}
