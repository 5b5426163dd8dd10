/* Values that only the owner of a run may see. They lie in DIR/state/private, beside a spec that
 * refers to them, and they are masked in what a script prints or reports. */
#ifndef VIADUCT_BASE_SECRETS_H
#define VIADUCT_BASE_SECRETS_H

#include <stddef.h>
#include <stdint.h>
#include "lib/base/err.h"

#define SECRETS_FILE "state/private"
#define SECRETS_BYTES_MAX (8u << 20)
#define SECRETS_MAX 4096
#define SECRET_MASK "mask." /* before a name: the key of a text that is masked */

/* Pairs of key and value, the longest value first. Zero is the empty list; malloc. */
struct secrets {
    unsigned count;
    struct secret {
        char *key, *value;
    } *item;
};

/* Adds a pair. One that is there already, or is beyond SECRETS_MAX, is left out. */
void secrets_add(struct secrets *s, const char *key, const char *value, size_t value_bytes);
const char *secrets_get(const struct secrets *s, const char *key); /* NULL: none */
void secrets_free(struct secrets *s);

/* Adds a file's pairs, each "KEY=VALUE" and a NUL. False: these bytes are no such file. */
bool secrets_decode(struct secrets *s, const char *bytes, size_t size);
/* Adds the pairs of a directory's file. A missing file has none. */
int secrets_read(struct secrets *s, const char *dir, struct err *err);
/* Writes the pairs to a directory's file. Without pairs, it removes the file. */
int secrets_write(const struct secrets *s, const char *dir, struct err *err);

/* ---- what may be a secret ---- */
/* Whether a word of the name is KEY, TOKEN, PASSWORD or the like. */
bool secret_name(const char *name, size_t bytes);
/* Whether a value is empty, a short number, a list of such, or a word for yes or no. */
bool secret_is_trivial(const char *value);
/* Adds masks for the parts of a value that may be secrets. Returns whether it has any. */
bool secrets_note(struct secrets *s, const char *name, const char *value);
/* Does secrets_note for each variable of this process that has the name of a secret. */
void secrets_note_environment(struct secrets *s);

/* ---- masking (mask.c) ---- */
/* Returns the bytes of the longest masked text; 0: there is none. */
size_t secrets_longest_mask(const struct secrets *s);
/* Overwrites each masked text with "[NAME]****" of the same length, so offsets stay valid. Returns
 * whether one was found. */
bool secrets_mask(const struct secrets *s, char *bytes, size_t size);
/* Masks a string, which may have been cut off within a masked text, also with the patterns
 * (patterns.h). Returns it. */
char *secrets_mask_text(const struct secrets *s, char *text);
/* Masks a string with the masks of a run and of this process's environment. */
char *secrets_mask_of_run(const char *run_dir, char *text);
/* Masks a string without the patterns: for the spec, and for a text that a program compares. */
char *secrets_mask_values(const struct secrets *s, char *text);
char *secrets_mask_values_of_run(const char *run_dir, char *text);
void secrets_overwrite(char *at, size_t size, const char *name);
/* Masks a file to which others append; the bytes before `from` were masked already. */
void secrets_mask_file(const struct secrets *s, const char *path, uint64_t from);
/* Passes stdout and stderr through processes that mask them, for a process that is about to become
 * a script. No effect without masks. */
void secrets_mask_output(const struct secrets *s);
/* Copies and masks until the end of the input; secrets_filter is a process that does only that. */
void secrets_mask_stream(const struct secrets *s, int from, int to);
[[noreturn]] void secrets_filter(const struct secrets *s, int from, int to);

#endif
