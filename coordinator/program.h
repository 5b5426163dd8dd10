/* What the parents of an unchanged program tell about it, as values with reserved names. They
 * repeat each state every second, so a restarted coordinator learns it too. Pure. */
#ifndef VIADUCT_COORDINATOR_PROGRAM_H
#define VIADUCT_COORDINATOR_PROGRAM_H

#include "lib/net/msg.h"
#include "lib/report/report.h"

struct program {
    double loss, lr;      /* the newest that it has logged; NAN: none */
    bool is_starting;     /* this start has made no step yet */
    uint64_t starting_ms; /* when that was last heard */
    struct awaited_rank {
        uint32_t rank;
        uint64_t until_ms;
    } awaited[SITES_LIMIT];
};

/* What endangers the result, from viaduct/torchrun/parent/alarms.py. An empty text: nothing. */
struct alarms {
    char nan[64], uncopied[200];
    uint64_t nan_step;
};

/* Records a notice that is an alarm. False: it is none. */
bool alarms_take(struct alarms *a, const struct msg_notice *m);

/* Records a value that is a state of the program. False: it is none. */
bool program_take(struct program *p, unsigned site, const struct given_value *v, uint64_t now_ms);
/* Moves the loss and the learning rate from the values into their line. */
void program_fill_line(struct program *p, struct metric_values *values, struct metric *line);
/* Returns the lowest rank of that site for which others wait, or -1. */
int64_t program_awaited_rank(const struct program *p, unsigned site, uint64_t now_ms);

#endif
