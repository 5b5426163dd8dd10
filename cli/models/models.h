/* Between the files of `viaduct models`. */
#ifndef VIADUCT_CLI_MODELS_H
#define VIADUCT_CLI_MODELS_H

#include "cli/cli.h"
#include "export/export.h"

/* A command on an open registry. a->positional[1] is the model. */
struct models_command {
    const struct args *a;
    const char *root;
    struct registry *r;
};

int models_integer(const char *what, const char *text, int64_t least, int64_t *out,
                   struct err *err);
/* Prints the warning of a version's export, if there was one. */
void models_repeat_warning(struct registry *r, const char *model, int64_t version);

/* models_promote.c */
int models_promote(const struct models_command *c, struct err *err);
int models_rollout(const struct models_command *c, struct err *err);
int models_rollback(const struct models_command *c, struct err *err);

/* models_live.c: the number of running servers. out: gets a line for each, or NULL. */
unsigned models_servers(const struct models_command *c, FILE *out);

/* models_copies.c */
int models_replicate(const struct models_command *c, struct err *err);
int models_clone(const struct models_command *c, struct err *err);
int models_restore(const struct models_command *c, struct err *err);
int models_sync(const struct models_command *c, struct err *err);
/* Parses and checks the argument COPY of the first three. */
int models_check_copy(const struct args *a, struct registry_copy *copy, struct err *err);
/* Checks that a copy exists, before `clone` or `restore` creates a registry from it. */
int models_check_origin(const char *root, const struct registry_copy *copy, struct err *err);
void models_warn_of_copies(struct registry *r);

/* models_roles.c, models_open.c */
int models_grant(const struct models_command *c, struct err *err);
int models_roles(const struct models_command *c, struct err *err);
int models_open(const struct models_command *c, struct err *err);

/* models_python.c: these two become verbs of python/viaduct/serve, and return only on failure. */
int models_serve(const struct models_command *c, struct err *err);
int models_deploy(const struct models_command *c, struct err *err);
/* Asks Python for a verdict on a version. verb: "limits", "canary" or "loaded". */
int models_ask(const struct models_command *c, const char *verb, int64_t version,
               struct registry_verdict *out, struct err *err);

#endif
