/* The live line of a run that this process supervises. */
#ifndef VIADUCT_RUN_LIVE_H
#define VIADUCT_RUN_LIVE_H

#include "lib/net/net.h"
#include "run/run.h"

struct live;
int live_open(struct loop *loop, const struct rundir *run, struct live **out, struct err *err);
/* Shows the output of that site's first rank from now on. */
void live_show_output(struct live *l, const char *site);
void live_close(struct live *l); /* ends the line */
void live_tick(struct live *l);  /* four times a second */
/* Asks the coordinator, and each one that restarts after it, to save and stop. who: for the report
 * ("SIGTERM to viaduct run"). */
void live_want_stop(struct live *l, const char *who);
uint64_t live_heard_ms(const struct live *l);     /* when the coordinator answered last; 0: never */
void live_clear(struct live *l);                  /* so that another line may be printed */
void live_note(struct live *l, const char *text); /* a line of its own, above the live line */

/* live_times.c: lines of the summary. */
struct json_t;
void live_print_times(FILE *out, const struct json_t *report);

#endif
