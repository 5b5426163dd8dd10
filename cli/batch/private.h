#ifndef VIADUCT_CLI_BATCH_PRIVATE_H
#define VIADUCT_CLI_BATCH_PRIVATE_H

#include "cli/batch/batch.h"

#define WORD_BYTES 16384
#define NAME_LETTERS "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_"

/* A word is text with these marks. */
#define MARK_UNKNOWN '\1'
#define MARK_NAME '\2' /* a variable of the user's shell, up to MARK_END */
#define MARK_END '\3'
#define MARK_NEXT '\4' /* between the elements of an array */

/* ---- batch.c ---- */
char *batch_text(struct batch *b, const char *format, ...) __attribute__((format(printf, 2, 3)));
/* Replaces an item of that place and name. */
void batch_put(struct batch *b, enum batch_place place, const char *name, const char *value,
               unsigned line);
unsigned batch_count(const char *word); /* 0: it is no number from 1 to a million */
bool batch_is_among(const char *word, const char *choices); /* choices: "a|b" */

/* ---- bash.c ---- */
struct bash_state {
    struct batch *batch;
    char *const *args;
    struct {
        const char *name, *value;
    } variable[BATCH_ITEMS_MAX];
    unsigned variable_count;
    bool has_unseen; /* variables from another file, or from --export */
};

struct bash_reader {
    struct bash_state *state;
    const char *at;
    unsigned line;
    bool is_directive; /* sbatch knows quotes and comments, but no variables and no operators */
    bool is_chained;   /* the next command follows && or || */
    const char *document_end;
};

struct bash_command {
    const char *word[BATCH_WORDS_MAX];
    unsigned count, line;
    bool is_chained, redirects;
};

bool bash_next(struct bash_reader *r, struct bash_command *c); /* false: no command is left */
const char *bash_value(const struct bash_state *s, const char *name); /* NULL: not assigned */
void bash_assign(struct bash_state *s, const char *name, const char *value);
size_t bash_name_length(const char *word); /* of NAME=... or NAME+=...; 0: no assignment */

/* ---- sbatch.c ---- */
/* 0: not given. */
struct resources {
    unsigned nodes, tasks, node_tasks, task_cpus, gpu_cpus;
    unsigned gpus, node_gpus, task_gpus;
    const char *gpu_type;
    bool has_gres; /* slurm.gres requests the GPUs */
    unsigned gpu_line, cpu_line, task_line;
};

/* `--name=value`, `--name value`, `-n value` or `-nvalue`. */
struct sbatch_option {
    const char *name, *value; /* name: the long one; value NULL: none */
};

/* Parses the next option of sbatch or srun, and moves *index behind it. */
struct sbatch_option sbatch_next(struct batch *b, const struct bash_command *c, unsigned *index);
void sbatch_read(struct bash_state *s, const char *text, struct resources *r);
/* Returns whether it is an option that counts nodes, tasks, GPUs or cores. */
bool sbatch_count(struct batch *b, struct sbatch_option o, unsigned line, struct resources *r);
unsigned sbatch_nodes(const struct resources *r);
unsigned sbatch_node_tasks(const struct resources *r);
unsigned sbatch_node_gpus(const struct resources *r);
void sbatch_finish(struct batch *b, const struct resources *r);

/* ---- bash_follow.c ---- */
void bash_follow(struct bash_state *s, const char *text, const struct resources *r);

/* ---- starter.c ---- */
unsigned starter_likelihood(const struct bash_command *c); /* that it trains; 0: none */
void starter_read(struct bash_state *s, const struct bash_command *c, const struct resources *r);
/* Exports a variable to the program, if the spec can have it. */
void starter_export(struct batch *b, const char *name, const char *value, unsigned line);

#endif
