/* An optimizer's settings: one struct from the spec over the plan to the shards and the built-in
 * engine. The rate of a step stands in its record. */
#ifndef VIADUCT_BASE_OPTIMIZER_H
#define VIADUCT_BASE_OPTIMIZER_H

/* the numbers stand in plans; the words of train.optimizer.name have the same order */
enum optim_kind { OPTIM_SGD, OPTIM_ADAMW, OPTIM_ADAM };
struct optim_config {
    enum optim_kind kind;
    float weight_decay, beta1, beta2, eps, momentum;
    bool nesterov;
    /* moving average of TENSOR_STATE blocks, new = (1 - m) * old + m * mean */
    float state_momentum;
};
#define STATE_MOMENTUM 0.1f /* PyTorch's */

/* What all elements of one step share. optim_factors_of computes it for the CPU and the GPU. */
struct optim_factors {
    float inverse;   /* 1 / samples */
    float scale;     /* inverse * clip */
    float keep;      /* AdamW: 1 - lr * weight_decay */
    float step_size; /* Adam and AdamW: lr / (1 - beta1^step) */
    float root;      /* Adam and AdamW: sqrt(1 - beta2^step) */
};

/* Local steps: how a lane's state is converted from and to the form that the run holds. */
enum local_rule {
    LOCAL_CHANGE,       /* factor * (a - b) */
    LOCAL_LOG_CHANGE,   /* factor * (log(a) - b); a: a second moment */
    LOCAL_SECOND_MOMENT /* max(exp(a), factor * b * b); b: the first moment */
};
/* Of a second moment the run holds the logarithm: a codec rounds its small changes, and the
 * smallest elements, through whose root the step is divided, keep their digits. The logarithm is
 * piecewise linear (Mitchell 1962): the bits of a float, read as an integer, are that. So every
 * machine gets the same value back. */
#define MOMENT_SMALLEST 1e-16f   /* has the logarithm 0; far below the square of Adam's eps */
#define MOMENT_OCTAVE 8388608.0f /* floats between two powers of two */
#define MOMENT_LOG_MAX 150.0f

#endif
