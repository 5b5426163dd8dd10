/* The output of a joined site's ranks on its way to the coordinator: whether the site sends it, the
 * lines in a message, and the files that keep them. */
#ifndef VIADUCT_BASE_OUTPUT_H
#define VIADUCT_BASE_OUTPUT_H

#include <stddef.h>
#include <stdint.h>
#include "lib/base/cursor.h"
#include "lib/base/err.h"

/* ---- at the site: DIR/state/output ---- */
enum output_choice {
    OUTPUT_UNASKED, /* the folder has joined with an earlier release */
    OUTPUT_DEFAULT,
    OUTPUT_SEND,
    OUTPUT_KEEP,
};
struct output_consent {
    enum output_choice choice;
    uint64_t stream; /* random; each change of the choice draws another */
};
struct output_consent output_consent_read(const char *dir); /* a damaged file: OUTPUT_UNASKED */
/* Stores a site's choice about its output. OUTPUT_DEFAULT replaces no other choice. */
int output_consent_write(const char *dir, enum output_choice choice, struct err *err);
/* Parses the value of --logs. NULL: OUTPUT_DEFAULT. */
int output_choice_parse(const char *word, enum output_choice *out, struct err *err);

/* What follows from the choice. Messages and RUN/log store these numbers. */
enum output_policy {
    OUTPUT_SENT,
    OUTPUT_DECLINED,
    OUTPUT_NOT_AGREED,
    OUTPUT_ENCRYPTED,
    OUTPUT_WITH_MPIRUN,
    OUTPUT_OLD_RELEASE, /* only in the logs that release 0.5.0 has stored */
    OUTPUT_POLICIES
};
enum output_policy output_policy_of(enum output_choice choice, bool encrypts, bool has_mpirun);
const char *output_policy_cause(enum output_policy policy); /* follows "because" */

/* ---- in a message ---- */
enum { OUTPUT_LINE_BYTES = 4000, OUTPUT_BATCH_BYTES = 16384 };
struct output_line {
    uint64_t age_ms; /* the clock of a rented machine may be wrong, so no time travels */
    char text[OUTPUT_LINE_BYTES + 1];
};
bool output_line_put(struct writer *w, uint64_t age_ms, const char *text); /* false: no room */
/* Reads the next line, as one without control characters. False: the end, or r has turned bad. */
bool output_line_get(struct reader *r, struct output_line *out);

/* ---- at the coordinator, in RUN/log ---- */
#define OUTPUT_POLICY_FILE "%s/joined-%s.policy"
/* A rank's lines, as "TIME TEXT". Only its two newest segments stay. */
#define OUTPUT_SEGMENT_FILE "%s/joined-%s-%u.%08u.txt"
struct output_segment {
    char site[64];
    unsigned rank, number;
};
bool output_segment_parse(const char *file_name, struct output_segment *out);
/* Finds the number of a rank's newest segment. False: it has none. */
bool output_segment_newest(const char *log_dir, const char *site, unsigned rank, unsigned *number);
/* Returns the TEXT of a stored line; NULL: it is damaged. */
char *output_stored_text(char *line);
enum output_policy output_policy_read(const char *log_dir, const char *site); /* _POLICIES: none */

/* ---- times as time_text() writes them ---- */
uint64_t output_now_ms(void); /* since 1970 */
void output_time_text(uint64_t time_ms, char out[32]);
uint64_t output_time_parse(const char *text); /* 0: it is none */

#endif
