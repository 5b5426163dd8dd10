/* The files in RUN/log that keep the output of a joined site's ranks (base/output.h). Any thread
 * may call these functions, but one at a time. */
#ifndef VIADUCT_COORDINATOR_OUTPUT_STORE_H
#define VIADUCT_COORDINATOR_OUTPUT_STORE_H

#include "lib/base/output.h"
#include "lib/net/net.h"

struct output_rank {
    const char *log_dir, *site;
    unsigned rank;
    uint64_t segment_bytes;
};

/* Returns the size of a segment, so that the files of so many ranks take at most 256 MiB. */
uint64_t output_segment_bytes(unsigned ranks);
int output_store_policy(const char *log_dir, const char *site, enum output_policy policy,
                        struct err *err);
/* Answers PRINTED_ASK in *place, also if it fails. */
int output_store_ask(const struct output_rank *r, const struct msg_printed *m,
                     struct printed_place *place, struct err *err);
/* Stores PRINTED_LINES, after a line about the bytes that are missing before them. */
int output_store_lines(const struct output_rank *r, const struct msg_printed *m, struct bytes lines,
                       uint64_t arrival_ms, struct err *err);

#endif
