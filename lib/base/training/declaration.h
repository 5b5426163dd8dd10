/* Declaration: what the first gang tells everyone about the job when it joins: the tensors, the
 * data, a description of the model that only the training processes understand, and the trainer's
 * own optimizer, if it has one. It rides as payload of JOIN and PLAN and lies beside the plan in
 * the decision log. */
#ifndef VIADUCT_BASE_DECLARATION_H
#define VIADUCT_BASE_DECLARATION_H

#include "lib/base/checksum.h"
#include "lib/base/training/layout.h"

#define DECLARATION_MODEL_MAX ((size_t)1 << 20) /* with its terminator */
#define DECLARATION_BYTES_MAX ((size_t)48 << 20)

enum declared_kind { DECLARED_OF_SPEC, DECLARED_SGD, DECLARED_ADAM, DECLARED_ADAMW };
/* All zero: the spec says which optimizer the servers run, with which settings. Else the trainer
 * gives the settings of each group at each step. */
struct declared_optimizer {
    uint8_t kind;         /* enum declared_kind */
    uint32_t group_count; /* 1 to TENSOR_GROUPS_MAX */
    bool nesterov;
    bool momentum;       /* SGD: keeps a slot for it */
    bool skip_nonfinite; /* a step whose gradient is not finite changes nothing */
};

/* What such a trainer says about one group of tensors for one step. They travel in this form,
 * behind the gradient. */
struct group_settings {
    float lr, weight_decay, beta1 /* of SGD: momentum */, beta2, eps;
};

struct declaration { /* owned by its creator; declaration_fini frees */
    struct layout layout;
    char data_sha256[SHA256_HEX]; /* of the training set; "" when the trainer does not say */
    /* JSON for manifests (model_config_print); NULL or "" for a trainer that does not say */
    char *model;
    struct declared_optimizer optimizer;
};

/* *out: malloc, *size bytes. What earlier versions could declare has the bytes that they gave it.
 * Refuses what no decoder would take. */
int declaration_encode(const struct declaration *d, void **out, size_t *size, struct err *err);
/* ERR_CORRUPT for anything but one whole declaration. */
int declaration_decode(struct declaration *d, const void *bytes, size_t size, struct err *err);
void declaration_fini(struct declaration *d);
/* Do two ranks declare the same tensors and optimizer? If not, true, and `out` names the first
 * difference, in a sentence about `a_name` and `b_name`. */
bool declaration_difference(const struct declaration *a, const char *a_name,
                            const struct declaration *b, const char *b_name, char *out,
                            size_t size);

#endif
