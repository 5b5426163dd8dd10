/* Reads the new lines of a rank's output, masked and with their ages, for the coordinator. */
#ifndef VIADUCT_AGENT_TAIL_H
#define VIADUCT_AGENT_TAIL_H

#include "lib/base/output.h"
#include "lib/base/security/secrets.h"
#include "lib/net/msg.h"

/* A line without an end, such as a progress bar, is sent as it stands after this time. */
enum { TAIL_OPEN_LINE_MS = 15000 };

struct tail {
    struct printed_place sent;
    uint64_t read_end;      /* beyond sent.end by states of a bar that later ones have replaced */
    uint64_t open_since_ms; /* an unfinished line has waited; 0: none does */
    bool has_skipped;       /* read_end may be inside a line */
    /* in the rank's file of times: the next entry, and the one before it */
    uint64_t times_offset, timed_end, timed_ms;
};

struct tail_source {
    const char *stem; /* the path of the rank's files, without .out and .times */
    const struct secrets *masks;
    uint64_t now_ms; /* since 1970 */
};

struct tail tail_at(struct printed_place place);
/* Skips to the last kept_bytes if more than most_bytes are unread. Returns the file's size. */
uint64_t tail_limit(struct tail *t, const char *stem, uint64_t most_bytes, uint64_t kept_bytes);
/* Puts lines into w, which has room for OUTPUT_BATCH_BYTES; they lead up to t->sent.
 * is_last: an unfinished line does not wait. False: there are none. */
bool tail_read(struct tail *t, const struct tail_source *source, bool is_last, struct writer *w);

#endif
