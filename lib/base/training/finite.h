/* Decides whether NaN and infinity in a model stop its export, for all modes. No I/O.
 *
 * A save does not say which tensors were trained, and masks and placeholders hold such values on
 * purpose. So only the clear signs of a divergence stop the export, and the others get a warning.
 * export/finite.c counts the numbers of a checkpoint, and compress/finite.py those of a file. */
#ifndef VIADUCT_BASE_FINITE_H
#define VIADUCT_BASE_FINITE_H

#include <stddef.h>
#include <stdint.h>

#define FINITE_WARNING_BYTES 400

/* Matches the names that PyTorch's layers and reparametrizations give their parameters. POSIX and
 * Python read it alike. */
#define FINITE_PARAMETER                      \
    "(^|\\.)((in|[qkv])_proj_)?(weight|bias)" \
    "(_(ih|hh|hr)(_l[0-9]+)?(_reverse)?)?(_[gkv]|_orig|\\.original[0-9]*)?$"

/* Describes a tensor of floats. common/native/finite.py has the same fields. */
struct finite_tensor {
    const char *name;
    uint64_t total, nan, plus_infinity, minus_infinity; /* counts of its numbers */
    uint64_t rows;                                      /* its first dimension, or 0 */
    bool has_counter;                                   /* its layer has num_batches_tracked */
    bool is_trained;   /* that is known whatever its name is, as in an adapter */
    bool has_diverged; /* the training saw its weights become NaN before this save */
};

/* Returns whether this tensor alone stops the export. */
bool finite_is_broken(const struct finite_tensor *t);
/* Returns the tensor with the most NaN if the model as a whole has diverged, and else NULL. */
const struct finite_tensor *finite_diverged(const struct finite_tensor *all, size_t count);
/* Writes a warning about the most doubtful tensor, or "" if none is doubtful. */
void finite_warning(const struct finite_tensor *all, size_t count,
                    char out[static FINITE_WARNING_BYTES]);

#endif
