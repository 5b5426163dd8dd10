/* `viaduct top`: what it knows of a run (top_read.c), and how that looks (top_draw.c, pure). */
#ifndef VIADUCT_CLI_TOP_H
#define VIADUCT_CLI_TOP_H

#include <stddef.h>
#include "lib/base/rundir/rundir.h"
#include "lib/report/report.h"

#define TOP_TAIL 512 /* steps */
#define TOP_EVENTS 64

struct top_event {
    char time[16], event[24], who[60], text[300];
    unsigned long long step;
};
struct top_state {
    /* phase: "" when no coordinator answers; status: of report.json */
    char name[100], phase[24], status[24];
    bool lives;                        /* the run goes on, although no coordinator answers */
    uint64_t quiet;                    /* unanswered_lives */
    double round, rounds, local_steps; /* with local steps, else NAN or 0 */
    double step, steps, epoch, epochs, loss, lr, rate, eta, wan_rate; /* NAN: not known */
    bool has_copy_age;
    bool is_own_loop; /* or an unchanged program: their servers hold no shards of a model */
    double copy_age_s;
    unsigned site_count, restarts;
    struct {
        char name[80];
        char waits_for[WAITS_FOR_BYTES];
        char activity[40]; /* with local steps; of an own loop: whether it is missed */
        unsigned ranks, up, shards, shards_up, local_step;
        double sent;
    } site[REPORT_SITES_MAX];
    struct time_split split; /* of a script */
    struct metric tail[TOP_TAIL];
    unsigned tail_count;
    struct metric_values own;           /* what the program measured itself, newest of each name */
    struct top_event event[TOP_EVENTS]; /* oldest first */
    unsigned event_count;
};
/* out: zero, or what the call before left. */
void top_read(const struct rundir *run, struct top_state *out);
/* One JSON object as MSG_STATUSREPLY carries it, into the state. */
void top_take_status(const char *json, struct top_state *out);

/* height 0: as long as it gets */
struct top_look {
    unsigned width, height;
    bool unicode, colour;
};
/* Lines with '\n' between them, none wider than width; *text: malloc. */
void top_draw(const struct top_state *s, const struct top_look *look, char **text);

#endif
