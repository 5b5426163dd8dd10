/* Finds the modules and the words that a text names. Any bytes are valid input. No I/O. */
#ifndef VIADUCT_JOBS_NAMES_H
#define VIADUCT_JOBS_NAMES_H

#include <stddef.h>

#define NAME_BYTES 1024 /* a longer name is left out */

enum text_kind {
    TEXT_PYTHON,   /* imports, and strings that are no prose */
    TEXT_SHELL,    /* words outside comments, and the imports of inline Python */
    TEXT_SETTINGS, /* words outside comments */
    TEXT_ARGUMENTS /* all words; a NUL ends each argument */
};

enum name_kind {
    NAME_IMPORT,  /* dotted, and relative if it begins with a dot; its last part may be no module */
    NAME_STARTED, /* the module after -m */
    NAME_WORD,    /* perhaps a path, or the fixed part of a computed one */
    NAME_MENTION, /* a word that the text does not seem to read */
    NAME_PATTERN, /* a word before a star */
    NAME_OWN_SUFFIX /* a suffix that follows __file__ in a line */
};

/* Ways in which a text finds further files. */
enum { EXTENDS_PATH = 1, IMPORTS_BY_NAME = 2, USES_HYDRA = 4 };

typedef void name_visitor(void *arg, enum name_kind kind, const char *name);
/* Returns those ways. */
unsigned names_scan(enum text_kind kind, const char *text, size_t size, name_visitor *visit,
                    void *arg);

#endif
