/* What the checks collect, and the printers show. */
#ifndef VIADUCT_AUDIT_FINDINGS_H
#define VIADUCT_AUDIT_FINDINGS_H

#include "run/audit/audit.h"
#include "lib/base/base.h"
#include "jobs/jobs.h"

#define PATH_BYTES (PATH_MAX + 320)

enum topic {
    TOPIC_LOG,
    TOPIC_DATA,
    TOPIC_STORAGE,
    TOPIC_LINKS,
    TOPIC_PORTS,
    TOPIC_FILES,
    TOPIC_ACCESS,
    TOPICS
};
extern const struct words {
    const char *key, *title; /* for programs, and for people */
} topic_words[TOPICS], result_words[FINDING_RESULTS];
extern const char *const audit_limits[]; /* what no report shows; ends with NULL */

struct finding {
    enum topic topic;
    enum finding_result result;
    char *text;
};

enum logged_field { LOGGED_AT, LOGGED_ACTION, LOGGED_WHO, LOGGED_SITE, LOGGED_TEXT, LOGGED_FIELDS };
extern const char *const logged_keys[LOGGED_FIELDS];
struct logged {
    struct audit_head head;
    bool verified; /* the chain is whole up to here */
    char *field[LOGGED_FIELDS];
};

struct audit {
    struct rundir run;
    struct job job;
    const struct job_spec *spec; /* NULL: it cannot be read */
    char at[32], by[AUDIT_WHO_BYTES];
    char head[100];    /* of a log that verifies; else empty */
    bool is_joined;    /* the folder of a joined site */
    bool log_is_whole; /* it verifies, begins with the run, and has no known gap */
    enum topic topic;  /* of the next findings */
    struct finding *finding;
    struct logged *entry;
    unsigned finding_count, entry_count;
};

void finding_add(struct audit *a, enum finding_result result, const char *fmt, ...)
    __attribute__((format(printf, 3, 4)));
const char *audit_path(const struct audit *a, const char *name, char out[PATH_BYTES]);
const char *audit_verdict(const struct audit *a);
bool logged_is(const struct logged *e, enum audit_action action);

void audit_check_log(struct audit *a, const struct audit_head *kept);
void audit_check_data(struct audit *a);
void audit_check_storage(struct audit *a);
void audit_check_links(struct audit *a);
void audit_check_ports(struct audit *a);
void audit_check_files(struct audit *a);
void audit_check_access(struct audit *a);

#endif
