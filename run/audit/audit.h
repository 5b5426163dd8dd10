/* audit: verifies the audit log of a run, checks its configuration, and prints the report. It only
 * reads files, and opens no connection.
 *
 * A check passes only what it has seen, and all else is "not checked". It needs no key. A finding
 * is written for a reader who does not know Viaduct. */
#ifndef VIADUCT_AUDIT_AUDIT_H
#define VIADUCT_AUDIT_AUDIT_H

#include <stdio.h>
#include "lib/base/security/audit.h"

enum finding_result { /* the worst first */
                      FINDING_DAMAGED,
                      FINDING_ATTENTION,
                      FINDING_UNCHECKED,
                      FINDING_PASSED,
                      FINDING_NOTE, /* a fact, without a judgement */
                      FINDING_RESULTS
};

struct audit;
/* Runs all checks. kept: a head from an earlier report, which the log must contain; or NULL. */
int audit_run(const char *run_dir, const struct audit_head *kept, struct audit **out,
              struct err *err);
void audit_free(struct audit *a);
unsigned audit_count(const struct audit *a, enum finding_result result);

void audit_print_text(const struct audit *a, FILE *out);
void audit_print_json(const struct audit *a, FILE *out);
void audit_print_html(const struct audit *a, FILE *out);

#endif
