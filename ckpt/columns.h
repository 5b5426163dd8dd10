/* Reads a checkpoint of a run with lanes as it is stored, with the state of its optimizer. */
#ifndef VIADUCT_CKPT_COLUMNS_H
#define VIADUCT_CKPT_COLUMNS_H

#include "ckpt/ckpt.h"

/* Copies stored floats of a tensor. Column 0 has its values, and column 1 + k the optimizer's slot
 * k. Only parameters have slots. */
int ckpt_reader_column(struct ckpt_reader *r, uint32_t tensor, uint32_t column, uint64_t first,
                       uint64_t count, float *out, struct err *err);

#endif
