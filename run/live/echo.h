/* Shows the output of a site's first rank above the live line. It reads the rank's log, so a slow
 * terminal never holds up the program. Each function takes NULL for a run that shows no output. */
#ifndef VIADUCT_RUN_ECHO_H
#define VIADUCT_RUN_ECHO_H

struct echo;
/* Follows rank 0's log from its present end. NULL: the secrets are unreadable, so nothing shows. */
struct echo *echo_open(const char *run_dir, const char *site);
/* Prints the rest. */
void echo_close(struct echo *e);
/* Prints the newly finished lines. True: there was output, and the live line must be drawn anew. */
bool echo_follow(struct echo *e);
/* On a screen: draws the unfinished lines, such as progress bars, and the live line below them. */
void echo_draw(struct echo *e, const char *live_line);
void echo_erase(struct echo *e);
/* Without a screen: prints the unfinished line, if it has changed. */
void echo_print_open(struct echo *e);

#endif
