/* What the program prints stays text, whatever the names in it hold. No caller has to remember it:
 *
 * - stdout and stderr pass each line through text_plain(), so nothing can command a terminal.
 * - In printf and its relatives, a string for these streams is one line, unless it is a literal of
 *   the program. So a name cannot forge a line. console_calls.c receives those calls.
 *
 * tests/lint.sh lists the files that may print a name past these rules. */
#ifndef VIADUCT_BASE_CONSOLE_H
#define VIADUCT_BASE_CONSOLE_H

#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>

/* Replaces stdout and stderr. main() calls it before anything prints. Allocates. */
void console_open(void);
/* Declares that stdout is JSON or YAML with quoted strings from now on. A control character becomes
 * \uXXXX, so that a parser gets the exact name. */
void console_quote_stdout(void);

/* Prints a text whose line breaks are meant. Its writer has made the names in it plain. */
void console_lines(FILE *out, const char *text);
void console_list(FILE *out, const char *title, const char *lines); /* and ends the last line */

/* Prints as fprintf does, and the program's literals may hold commands for a terminal. */
void console_command(FILE *out, const char *format, ...) __attribute__((format(printf, 2, 3)));
/* Prints commands together with text that is plain already. */
void console_raw(FILE *out, const char *text);
/* Returns stdout for a script. As with `ls`, a file or a pipe gets the exact bytes from now on. */
FILE *console_data(void);
/* Prints a command's result, with a line feed. A file or a pipe gets a path in any encoding. */
void console_path(const char *path);

/* Whether what is printed to that stream must be made plain. For console_calls.c. */
bool console_guards(const FILE *out);
int console_print(FILE *out, const char *format, va_list arguments)
    __attribute__((format(printf, 2, 0)));

#endif
