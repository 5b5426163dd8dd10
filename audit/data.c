/* Residency of the data against the log's entries, and the masks of personal data. */
#include <string.h>

#include "audit/findings.h"
#include "base/patterns.h"

static void check_masks(struct audit *a)
{
    const struct secrets *s = &a->job.secrets;
    for (unsigned i = 0; i < s->count; i++)
        if (pattern_name(&s->item[i]))
            finding_add(a, FINDING_NOTE, "The pattern '%s' masks its matches in logs and reports.",
                        pattern_name(&s->item[i]));
    finding_add(a, FINDING_UNCHECKED, "Logs may contain personal data%s.",
                a->spec->mask_count ? " that no pattern matches, or from before a pattern was set"
                                    : ", because no pattern masks it (log.mask)");
}

void audit_check_data(struct audit *a)
{
    finding_add(a, FINDING_UNCHECKED, "The settings restrict no data to certain sites.");
    check_masks(a);
}
