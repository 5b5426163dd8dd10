/* Pulse: a thread with a link of its own that sends a process's heartbeats while the loop's thread
 * is busy. Once that link is open, it allocates nothing and copies no bulk data. It takes no lock
 * of the loop's, so nothing that the loop does can hold it up.
 *
 * It vouches only for a loop that gets on. One that sleeps in a call is silent at once, and one
 * that only uses the CPU after PULSE_SPIN_MS. So a process that hangs is still found. */
#ifndef VIADUCT_PS_PULSE_H
#define VIADUCT_PS_PULSE_H

#include "lib/base/rundir/rundir.h"
#include "lib/net/net.h"

#define HEARTBEAT_MS 1000
#define PULSE_LOOK_MS 200
#define PULSE_SPIN_MS 120000

/* ---- the decision, a pure function ---- */
struct pulse_signs {  /* of the loop's thread */
    uint64_t beat_ms; /* when it last sent a heartbeat itself, or found none due */
    uint64_t works;   /* pieces of long work that it has finished */
    uint64_t cpu_ns;
};
struct pulse_watch {
    struct pulse_signs vouched; /* as of the last heartbeat of either thread */
    uint64_t sent_ms, progress_ms;
};
/* Whether to send a heartbeat now. */
bool pulse_due(struct pulse_watch *w, uint64_t now_ms, struct pulse_signs signs);

/* ---- the thread. All calls but the last come from the loop's ---- */
struct pulse;
/* What the arguments point to must outlive it. */
int pulse_open(const struct rundir *run, const struct identity *identity,
               const struct msg_hello *hello, struct pulse **out, struct err *err);
void pulse_want(struct pulse *p, bool wanted); /* while the process has joined */
void pulse_beat(struct pulse *p, const struct msg_heartbeat *sent);
void pulse_works(struct pulse *p);
void pulse_close(struct pulse *p);

#endif
