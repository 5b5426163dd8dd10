/* Where the time of a script's steps goes (times.c), and what to do about it (overhead.c). Pure.
 * Of enum time_part, TIME_CHECKPOINT holds the seals, and TIME_DATA is not measured. */
#ifndef VIADUCT_COORDINATOR_TIMES_H
#define VIADUCT_COORDINATOR_TIMES_H

#include "jobs/jobs.h"
#include "lib/net/msg.h"
#include "lib/report/report.h"

enum { TIMES_OPEN = 1024 }; /* steps; sites are at most a round of local steps apart */
#define TIMES_WINDOW_S 60.0

/* Seconds, summed over steps. */
struct time_sums {
    uint64_t steps;
    double mean[TIME_PARTS], most[TIME_PARTS]; /* over the ranks */
    /* Of the rank that spent the least in Viaduct. The others have waited for that rank. */
    double busiest[TIME_PARTS];
    double waited_for[SITES_LIMIT];                          /* a part of mean[TIME_BETWEEN] */
    double site_all[SITES_LIMIT], site_between[SITES_LIMIT]; /* of each site's ranks together */
};

struct overhead { /* the newest windows in a row in which Viaduct took too long */
    unsigned windows;
    double seconds[TIME_PARTS];
    bool is_told;
};

struct time_book { /* zeroed: empty */
    struct open_step {
        float sum[TIME_PARTS], most[TIME_PARTS], busiest[TIME_PARTS], between[SITES_LIMIT];
        float all[SITES_LIMIT];
        uint32_t told, told_at[SITES_LIMIT]; /* ranks */
    } open[TIMES_OPEN];
    uint64_t closed_step, whole_step; /* the newest in the sums; that all ranks have told */
    struct time_sums all, line, window, window_before;
    struct overhead overhead;
};

/* ---- times.c ---- */
bool times_measures(const struct job_spec *spec, unsigned part);
/* Adds one rank's times to the book. ranks: how many tell each step. */
void times_take(struct time_book *b, const struct job_spec *spec, unsigned site, unsigned ranks,
                const struct step_times *t);
/* Fills the parts of a line, as means per step. Steps that are told late go into the next line. */
void times_of_line(struct time_book *b, const struct job_spec *spec, struct metric *m);
void times_go_back(struct time_book *b, uint64_t step);
/* Returns how a mean step's time is split. recent: of the last one or two windows only. */
struct time_split times_split(const struct time_book *b, const struct job_spec *spec, bool recent);

/* ---- overhead.c ---- */
void overhead_see(struct overhead *o, const struct job_spec *spec, const double window[TIME_PARTS]);
/* Writes a notice if Viaduct takes much of the training's time. Returns true at most once. */
bool overhead_notice(struct overhead *o, const struct job_spec *spec, uint64_t step,
                     char text[TEXT_LIMIT]);

#endif
