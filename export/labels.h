/* The names of classes in the file of serve.labels. python/viaduct/serve/labels.py has the same
 * rules for a file that a server is given, and tests/serve/test_labels.py compares the two. */
#ifndef VIADUCT_EXPORT_LABELS_H
#define VIADUCT_EXPORT_LABELS_H

#include <stddef.h>
#include <stdint.h>

#include "lib/base/err.h"
#include "export/serving.h"

#define LABELS_BYTES_MAX (64U << 20)

/* Turns a file's bytes into one name per line. The text is from malloc and ends with a zero byte.
 * classes 0: their number is not known. */
int labels_decode(void **text, size_t *size, int64_t classes, struct err *err);
/* The same of a file; free *names. */
int labels_read(const char *path, int64_t classes, char **names, struct err *err);
/* The last dimension of the model's first output; 0: it is not fixed. */
int64_t labels_classes(const struct served *s);

#endif
