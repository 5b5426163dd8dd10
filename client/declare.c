/* What a trainer says of itself, checked and turned into the declaration of the run. No run is
 * needed for that. */
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/training/pace.h"
#include "lib/base/text/utf8.h"
#include "client/declare.h"
#include "collectives/collectives.h"

/* The header's numbers are the protocol's. */
static_assert((int)VIADUCT_BOOL == (int)TENSOR_BOOL && (int)VIADUCT_FP16 == (int)TENSOR_FP16 &&
                  (int)VIADUCT_BF16 == (int)TENSOR_BF16 && (int)VIADUCT_UINT8 == (int)TENSOR_UINT8,
              "the types of client/viaduct.h are those of lib/base/training/layout.h");
static_assert((int)VIADUCT_ADAMW == (int)DECLARED_ADAMW && (int)VIADUCT_SGD == (int)DECLARED_SGD,
              "the optimizers of client/viaduct.h are those of lib/base/training/declaration.h");

/* The first version 1 ended here. Every field behind it may be missing, and is zero then. */
#define CONFIG_BYTES_MIN offsetof(struct viaduct_config, optimizer)
/* A program that does not set the size may have a pointer in its place. */
#define CONFIG_BYTES_MAX 4096

int config_take(const struct viaduct_config *from, struct viaduct_config *out, struct err *err)
{
    if (from->size < CONFIG_BYTES_MIN || from->size > CONFIG_BYTES_MAX)
        return err_set(err, ERR_USAGE,
                       "viaduct_config.size is %llu: set it to sizeof(struct viaduct_config), and "
                       "compile the program again",
                       (unsigned long long)from->size);
    const unsigned char *bytes = (const unsigned char *)from;
    for (uint64_t i = sizeof *out; i < from->size; i++)
        if (bytes[i])
            return err_set(
                err, ERR_USAGE,
                "this program uses features that its libviaduct.so (Viaduct %s) does not have; "
                "install the version of Viaduct that the program was compiled for",
                VIADUCT_VERSION);
    *out = (struct viaduct_config){0};
    memcpy(out, from, MIN(from->size, sizeof *out));
    if (!out->init)
        return err_set(
            err, ERR_USAGE,
            "viaduct_config.init is not set; it must write the initial value of each tensor");
    if (!out->tensor || out->tensor_count == 0)
        return err_set(err, ERR_USAGE, "viaduct_config.tensor has no tensors");
    if (out->device && *out->device && strcmp(out->device, "cpu") != 0 && out->model_ranks > 1 &&
        !out->part)
        return err_set(err, ERR_USAGE,
                       "viaduct_config.device with model_ranks needs viaduct_config.part, which "
                       "describes this rank's part of each tensor");
    if (out->part && out->model_ranks < 2)
        return err_set(err, ERR_USAGE,
                       "viaduct_config.part needs model_ranks of 2 or more; a rank that has the "
                       "whole model sets it to NULL");
    return 0;
}

static int describe(const struct viaduct_tensor *from, uint32_t index, struct tensor_desc *t,
                    struct err *err)
{
    size_t length = from->name ? strlen(from->name) : 0;
    if (length == 0)
        return err_set(err, ERR_USAGE, "tensor %u (the first is 0) has no name", index);
    if (length >= sizeof t->name)
        return err_set(err, ERR_USAGE,
                       "the name of tensor %u has %zu bytes; at most %zu are allowed: %.100s...",
                       index, length, sizeof t->name - 1, from->name);
    if (!utf8_is_valid(from->name)) /* checkpoints have names as JSON */
        return err_set(err, ERR_USAGE, "the name of tensor %u (the first is 0) is not valid UTF-8",
                       index);
    bool state = from->flags & VIADUCT_STATE, delta = from->flags & VIADUCT_DELTA,
         frozen = from->flags & VIADUCT_FROZEN, spare = false;
    for (unsigned i = 0; i < ARRAY_LEN(from->reserved); i++)
        spare = spare || from->reserved[i];
    const uint32_t known = VIADUCT_STATE | VIADUCT_DELTA | VIADUCT_FROZEN | VIADUCT_ROUNDED;
    if (spare || from->flags & ~known || from->type > TENSOR_BOOL)
        return err_set(err, ERR_USAGE,
                       "tensor '%s' has an unknown type, flag or reserved field; set the struct to "
                       "zero before you fill it",
                       from->name);
    if (from->group >= TENSOR_GROUPS_MAX)
        return err_set(err, ERR_USAGE,
                       "tensor '%s' is in parameter group %u; at most %d groups are allowed",
                       from->name, from->group, TENSOR_GROUPS_MAX);
    if (from->dim_count > TENSOR_DIMS_MAX)
        return err_set(err, ERR_USAGE, "tensor '%s' has %u dimensions; at most %d are allowed",
                       from->name, from->dim_count, TENSOR_DIMS_MAX);
    memcpy(t->name, from->name, length + 1);
    t->kind = state ? TENSOR_STATE : TENSOR_PARAMETER;
    t->rules = (uint8_t)((delta ? TENSOR_DELTA : 0) | (frozen ? TENSOR_FROZEN : 0) |
                         (from->flags & VIADUCT_ROUNDED ? TENSOR_ROUNDED : 0));
    t->type = (uint8_t)from->type;
    t->group = (uint16_t)from->group;
    t->alias = from->alias;
    t->dim_count = from->dim_count;
    memcpy(t->dims, from->dims, t->dim_count * sizeof t->dims[0]);
    return 0;
}

static int lay_out(const struct viaduct_config *c, struct layout *out, struct err *err)
{
    if (c->tensor_count > LAYOUT_TENSORS_MAX)
        return err_set(err, ERR_USAGE, "the model has %u tensors; at most %d are allowed",
                       c->tensor_count, LAYOUT_TENSORS_MAX);
    struct tensor_desc *t = calloc(c->tensor_count, sizeof *t);
    if (!t)
        return err_set(err, ERR_NO_MEMORY, "no memory for %u tensors", c->tensor_count);
    int rc = 0;
    for (uint32_t i = 0; i < c->tensor_count && rc == 0; i++)
        rc = describe(&c->tensor[i], i, &t[i], err);
    if (rc == 0)
        rc = layout_init(out, t, c->tensor_count, err);
    free(t);
    return rc;
}

int config_declare(const struct viaduct_config *c, struct declaration *out, struct err *err)
{
    const char *data = c->data_sha256 ? c->data_sha256 : "";
    struct declaration d = {.optimizer = {.kind = (uint8_t)c->optimizer,
                                          .group_count = c->group_count,
                                          .nesterov = c->nesterov,
                                          .momentum = c->momentum,
                                          .skip_nonfinite = c->skip_nonfinite}};
    if (c->optimizer > VIADUCT_ADAMW)
        return err_set(err, ERR_USAGE,
                       "viaduct_config.optimizer is %u, which is not a known optimizer",
                       c->optimizer);
    if (c->every > PACE_EVERY_MAX)
        return err_set(err, ERR_USAGE, "viaduct_config.every is %u; at most %d steps are allowed",
                       c->every, PACE_EVERY_MAX);
    if (c->every > 1 && c->optimizer == VIADUCT_OPTIMIZER_OF_SPEC)
        return err_set(err, ERR_USAGE,
                       "viaduct_config.every needs viaduct_config.optimizer: with local steps, the "
                       "trainer says how the servers apply the changes");
    if (strlen(data) >= sizeof d.data_sha256)
        return err_set(err, ERR_USAGE,
                       "viaduct_config.data_sha256 is longer than a SHA-256 hash in hexadecimal");
    snprintf(d.data_sha256, sizeof d.data_sha256, "%s", data);
    d.model = strdup(c->model_json ? c->model_json : "");
    if (!d.model)
        return err_set(err, ERR_NO_MEMORY, "no memory for the description of the model");
    int rc = lay_out(c, &d.layout, err);
    if (rc < 0) {
        declaration_fini(&d);
        return rc;
    }
    *out = d;
    return 0;
}

int config_parts(const struct viaduct_config *c, const struct layout *l, struct tensor_part **out,
                 struct err *err)
{
    if (!c->part)
        return *out = NULL, 0;
    struct tensor_part *parts = *out = calloc(l->tensor_count, sizeof *parts);
    if (!parts)
        return err_set(err, ERR_NO_MEMORY, "no memory for %u parts", l->tensor_count);
    for (uint32_t i = 0; i < l->tensor_count; i++) {
        const struct tensor_desc *t = &l->tensors[i];
        const struct viaduct_part *from = &c->part[i];
        if (t->alias)
            continue;
        if (from->reserved[0] || from->reserved[1])
            return err_set(err, ERR_USAGE,
                           "the part of tensor '%s' has a reserved field set; set the struct to "
                           "zero before you fill it",
                           t->name);
        memcpy(parts[i].first, from->first, t->dim_count * sizeof from->first[0]);
        memcpy(parts[i].count, from->count, t->dim_count * sizeof from->count[0]);
        parts[i].gives = from->gives;
    }
    return coll_place_parts(l, parts, err);
}
