#include "lib/base/training/declaration.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* The longest description that versions without an extension can read; see put_extension. */
#define SHORT_MODEL_MAX 4096

/* flags of the extension */
enum { NESTEROV = 1, MOMENTUM = 2, SKIP_NONFINITE = 4, FLAGS = 7 };

static bool optimizer_is_sound(const struct declared_optimizer *o)
{
    if (o->kind == DECLARED_OF_SPEC)
        return !o->group_count && !o->nesterov && !o->momentum && !o->skip_nonfinite;
    return o->kind <= DECLARED_ADAMW && o->group_count >= 1 && o->group_count <= TENSOR_GROUPS_MAX;
}

/* The first tensor in a group that the optimizer does not have. Without one there is group 0. */
static const struct tensor_desc *without_group(const struct declaration *d)
{
    uint32_t groups = d->optimizer.group_count ? d->optimizer.group_count : 1;
    for (uint32_t i = 0; i < d->layout.tensor_count; i++)
        if (d->layout.tensors[i].group >= groups)
            return &d->layout.tensors[i];
    return NULL;
}

/* Behind what every version reads, and only where there is something to say. A long description
 * stands here, and an empty one in its old place. */
static void put_extension(struct writer *w, const struct declaration *d, const char *model)
{
    const struct declared_optimizer *o = &d->optimizer;
    put_u8(w, o->kind);
    put_u16(w, (uint16_t)o->group_count);
    put_u8(w, (uint8_t)((o->nesterov ? NESTEROV : 0) | (o->momentum ? MOMENTUM : 0) |
                        (o->skip_nonfinite ? SKIP_NONFINITE : 0)));
    put_u32(w, (uint32_t)strlen(model));
    put_bytes(w, model, strlen(model));
}

int declaration_encode(const struct declaration *d, void **out, size_t *size, struct err *err)
{
    const char *model = d->model ? d->model : "";
    size_t model_bytes = strlen(model);
    bool is_long = model_bytes >= SHORT_MODEL_MAX;
    if (model_bytes >= DECLARATION_MODEL_MAX)
        return err_set(err, ERR_USAGE,
                       "the description of the model takes %zu bytes, at most %zu are allowed",
                       model_bytes, DECLARATION_MODEL_MAX - 1);
    if (!optimizer_is_sound(&d->optimizer))
        return err_set(err, ERR_USAGE,
                       "an optimizer in the script needs 1 to %d parameter groups, the optimizer "
                       "of the spec needs none",
                       TENSOR_GROUPS_MAX);
    const struct tensor_desc *lost = without_group(d);
    if (lost)
        return err_set(
            err, ERR_USAGE,
            "tensor '%s' is in parameter group %u (the first is 0), but the optimizer has %u",
            lost->name, lost->group, d->optimizer.group_count);
    size_t room = layout_encoded_bytes(&d->layout) + SHA256_HEX + model_bytes + 32;
    uint8_t *bytes = malloc(room);
    if (!bytes)
        return err_set(err, ERR_NO_MEMORY, "no memory for the description of the model");
    struct writer w = writer_over(bytes, room);
    layout_encode(&d->layout, &w);
    put_str(&w, d->data_sha256);
    put_str(&w, is_long ? "" : model);
    if (is_long || d->optimizer.kind != DECLARED_OF_SPEC)
        put_extension(&w, d, is_long ? model : "");
    if (w.bad || w.pos > DECLARATION_BYTES_MAX) {
        free(bytes);
        return err_set(err, ERR_USAGE,
                       "the names of the model's tensors take more than %zu MB; use shorter names",
                       DECLARATION_BYTES_MAX >> 20);
    }
    *out = bytes;
    *size = w.pos;
    return 0;
}

static char *text_of(const uint8_t *bytes, size_t size)
{
    char *text = malloc(size + 1);
    if (text) {
        memcpy(text, bytes, size);
        text[size] = '\0';
    }
    return text;
}

static void get_extension(struct reader *r, struct declared_optimizer *o, const uint8_t **model,
                          size_t *model_bytes)
{
    o->kind = get_u8(r);
    o->group_count = get_u16(r);
    uint8_t flags = get_u8(r);
    o->nesterov = flags & NESTEROV;
    o->momentum = flags & MOMENTUM;
    o->skip_nonfinite = flags & SKIP_NONFINITE;
    size_t more = get_count(r, DECLARATION_MODEL_MAX - 1);
    const uint8_t *text = get_bytes(r, more);
    if (more > 0 && text) {
        r->bad = r->bad || *model_bytes > 0 || memchr(text, 0, more);
        *model = text;
        *model_bytes = more;
    }
    r->bad = r->bad || flags & ~FLAGS || !optimizer_is_sound(o);
}

int declaration_decode(struct declaration *d, const void *bytes, size_t size, struct err *err)
{
    struct reader r = reader_over(bytes, size);
    char head[SHORT_MODEL_MAX];
    *d = (struct declaration){0};
    TRY(layout_decode(&d->layout, &r, err));
    get_str(&r, d->data_sha256, sizeof d->data_sha256);
    get_str(&r, head, sizeof head);
    const uint8_t *model = (const uint8_t *)head;
    size_t model_bytes = r.bad ? 0 : strlen(head);
    if (reader_left(&r) > 0)
        get_extension(&r, &d->optimizer, &model, &model_bytes);
    bool sound = reader_done(&r) && !without_group(d);
    if (sound && (d->model = text_of(model, model_bytes)))
        return 0;
    declaration_fini(d);
    return sound
               ? err_set(err, ERR_NO_MEMORY, "no memory for the description of the model")
               : err_set(err, ERR_CORRUPT, "the description of the model is truncated or damaged");
}

void declaration_fini(struct declaration *d)
{
    layout_fini(&d->layout);
    free(d->model);
    *d = (struct declaration){0};
}

/* ---- what two ranks declare differently ---- */
static void describe(const struct tensor_desc *t, char out[200])
{
    int n = snprintf(out, 200, "%s [", tensor_type_name((enum tensor_type)t->type));
    for (uint32_t d = 0; d < t->dim_count; d++)
        n += snprintf(out + n, (size_t)(200 - n), "%s%" PRIu64, d ? ", " : "", t->dims[d]);
    snprintf(out + n, (size_t)(200 - n), "]%s", t->kind == TENSOR_STATE ? ", a buffer" : "");
}

static bool same_shape(const struct tensor_desc *a, const struct tensor_desc *b)
{
    return a->kind == b->kind && a->type == b->type && a->dim_count == b->dim_count &&
           memcmp(a->dims, b->dims, a->dim_count * sizeof a->dims[0]) == 0;
}

static bool tensor_difference(const struct tensor_desc *a, const char *a_name,
                              const struct tensor_desc *b, const char *b_name, uint32_t index,
                              char *out, size_t size)
{
    char of_a[200], of_b[200];
    if (strcmp(a->name, b->name) != 0) {
        snprintf(out, size, "tensor %u is '%.120s' at %s and '%.120s' at %s", index, a->name,
                 a_name, b->name, b_name);
        return true;
    }
    if (!same_shape(a, b)) {
        describe(a, of_a);
        describe(b, of_b);
        snprintf(out, size, "tensor '%.200s' is %s at %s and %s at %s", a->name, of_a, a_name, of_b,
                 b_name);
        return true;
    }
    if (a->rules != b->rules) {
        bool at_a = a->rules > b->rules;
        snprintf(out, size, "tensor '%.200s' is %s at %s and not at %s", a->name,
                 (a->rules ^ b->rules) & TENSOR_DELTA    ? "moved by DELTA"
                 : (a->rules ^ b->rules) & TENSOR_FROZEN ? "frozen"
                                                         : "ROUNDED",
                 at_a ? a_name : b_name, at_a ? b_name : a_name);
    } else if (a->group != b->group) {
        snprintf(out, size, "tensor '%.200s' is in parameter group %u at %s and in group %u at %s",
                 a->name, a->group, a_name, b->group, b_name);
    } else if (a->alias != b->alias) {
        snprintf(out, size, "tensor '%.200s' is tied to different tensors at %s and at %s", a->name,
                 a_name, b_name);
    } else {
        return false;
    }
    return true;
}

static bool same_optimizer(const struct declared_optimizer *a, const struct declared_optimizer *b)
{
    return a->kind == b->kind && a->group_count == b->group_count && a->nesterov == b->nesterov &&
           a->momentum == b->momentum && a->skip_nonfinite == b->skip_nonfinite;
}

bool declaration_difference(const struct declaration *a, const char *a_name,
                            const struct declaration *b, const char *b_name, char *out, size_t size)
{
    uint32_t of_a = a->layout.tensor_count, of_b = b->layout.tensor_count;
    for (uint32_t i = 0; i < of_a && i < of_b; i++)
        if (tensor_difference(&a->layout.tensors[i], a_name, &b->layout.tensors[i], b_name, i, out,
                              size))
            return true;
    if (of_a != of_b) {
        const struct layout *more = of_a > of_b ? &a->layout : &b->layout;
        snprintf(out, size, "%s has %u tensors and %s has %u; only one of them has '%.200s'",
                 a_name, of_a, b_name, of_b, more->tensors[of_a < of_b ? of_a : of_b].name);
        return true;
    }
    if (same_optimizer(&a->optimizer, &b->optimizer))
        return false;
    snprintf(out, size,
             "%s and %s have different optimizers or numbers of parameter groups (%u and %u)",
             a_name, b_name, a->optimizer.group_count, b->optimizer.group_count);
    return true;
}
