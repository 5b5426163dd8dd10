/* What a batch script of Slurm asks for, and which program it starts.
 *
 * Nothing of the script runs. These files do no I/O, and do not know which keys a spec allows.
 * `init/init_batch.c` asks the loader, and leaves out what it refuses. A value that only the job
 * knows becomes `CHANGE_ME`. Each line that may matter and is not in the spec gets a note. */
#ifndef VIADUCT_CLI_BATCH_BATCH_H
#define VIADUCT_CLI_BATCH_BATCH_H

#include "lib/base/arena.h"

#define BATCH_BYTES_MAX (256U << 10)
#define BATCH_WORDS_MAX 512
#define BATCH_ITEMS_MAX 256
#define BATCH_UNKNOWN "CHANGE_ME"

enum batch_place { BATCH_SITE, BATCH_SLURM, BATCH_ENV };

/* A key for the spec. */
struct batch_item {
    enum batch_place place;
    const char *name;
    const char *value; /* a word, see batch_written; NULL: it is left out */
    unsigned line;
};

/* Something that the spec lacks, or has in another way. */
struct batch_note {
    unsigned line;
    const char *text;
};

struct batch {
    struct arena arena;
    bool is_too_large;
    const char *(*environment)(const char *name); /* of the user's shell; NULL: not set */
    const char *name;                             /* of the job, or NULL */
    const char *folder;                           /* to which the script changes, or NULL */
    unsigned nodes, ranks;
    unsigned launch_line; /* 0: the script starts no program that could train */
    bool is_module;       /* word[0] is the name for `python3 -m` */
    const char *word[BATCH_WORDS_MAX];
    unsigned word_count;
    struct batch_item item[BATCH_ITEMS_MAX];
    unsigned item_count;
    struct batch_note note[BATCH_ITEMS_MAX]; /* by line */
    unsigned note_count;
};

bool batch_is_script(const char *text);
/* Reads a batch script into `b`, which is zeroed but for `environment`. args: of the script, up to
 * a NULL. Always call batch_fini. */
int batch_read(struct batch *b, const char *text, char *const *args, struct err *err);
void batch_fini(struct batch *b);

/* Return the word with its references to variables of the user's shell as written, or expanded.
 * Both results live as long as `b`. */
const char *batch_written(struct batch *b,
                          const char *word); /* with ${NAME} and $$, as in a spec */
const char *batch_expanded(struct batch *b, const char *word);
bool batch_is_known(const char *word);
void batch_note(struct batch *b, unsigned line, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

#endif
