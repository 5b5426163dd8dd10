/* What a person at a joined site sees; run.h has the part that commands use. */
#ifndef VIADUCT_RUN_JOINED_H
#define VIADUCT_RUN_JOINED_H

#include "run/run.h"

/* ---- joined.c ---- */
/* Whether the agent has left that note, as when it is accepted, drained, or told to end. */
bool joined_has_note(const char *dir, const char *agent, const char *note);
void joined_forget_notes(const char *dir, const char *agent);
/* Removes the stored status, unless it tells of a lost coordinator. Call it while no agent runs. */
void joined_forget_contact(const char *dir, bool was_told_to_end);
/* Returns how long the coordinator has been silent; -1: it answers, or was never heard. */
int64_t joined_silence_s(const char *dir);
/* Prints that the coordinator is silent, and what a person can do. */
void joined_print_silence(const char *dir, FILE *out);

/* ---- join_line.c: the live line of `viaduct join` ---- */
#define JOIN_LINE_OFF "NO_JOIN_LINE" /* in the environment */
struct join_line {
    bool has_contact, is_lost;
    uint64_t look_ms, plain_ms; /* when to read the status; when a log gets its next line */
    char printed[512];
    struct echo *echo;
};
/* Sleeps, with the line on the screen. So others may print at any other time.
 * works: the site is accepted, and does not end. */
void join_line_pause(struct join_line *l, const char *dir, bool works);

#endif
