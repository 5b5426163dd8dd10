/* What --help, the man page and docs/manual/commands.md share. */
#ifndef VIADUCT_CLI_HELP_H
#define VIADUCT_CLI_HELP_H

#include "cli/cli.h"

struct help_entry {
    const char *name, *text;
};
/* Both end with name NULL. The text of a group names its verbs: "init|doctor". */
extern const struct help_entry help_groups[], help_exit_codes[];

#define HELP_OF_OVERRIDES "overrides a key of the spec with a YAML value; null restores its default"

void help_option_name(const struct option *o, char *out, size_t size); /* "--dir RUN" */
void help_option_text(const struct option *o, char *out, size_t size);
/* Continues a line at `column`; further lines begin at `indent`. line_end: what ends each line of a
 * command but its last. NULL: the text is prose. */
void help_print_lines(FILE *out, unsigned column, unsigned indent, const char *text,
                      const char *line_end);
/* "viaduct run SPEC [--dir RUN] ...", in lines that fit a terminal. */
void help_print_synopsis(const struct verb *v, FILE *out);
void help_print_markdown(FILE *out);
void help_print_notices(FILE *out);

#endif
