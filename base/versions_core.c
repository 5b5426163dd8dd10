/* Which version trains next. Only a start changes that, so a kill at any moment leaves all sites
 * with one version. tests/unit/base/versions_test.c tries all orders of events. */
#include "base/versions.h"

bool versions_must_return(const struct version_facts *f)
{
    return f->now.fallback && f->of_current == VERSION_FAILED;
}

bool versions_is_pending(const struct version_facts *f)
{
    return f->proposal.number && f->proposal.base == f->now.current && !versions_must_return(f) &&
           (f->of_proposal == VERSION_OPEN || f->of_proposal == VERSION_AGREED);
}

static bool is_agreed(const struct version_facts *f)
{
    return versions_is_pending(f) && f->of_proposal == VERSION_AGREED;
}

bool versions_want_pause(const struct version_facts *f)
{
    return versions_must_return(f) || is_agreed(f);
}

struct versions versions_next(const struct version_facts *f)
{
    /* A kill may have come between the outcome and the end of the trial. */
    const uint32_t fallback = f->of_current == VERSION_TRAINS ? 0 : f->now.fallback;
    if (versions_must_return(f))
        return (struct versions){.current = fallback};
    if (is_agreed(f)) /* a version that has never trained is nothing to return to */
        return (struct versions){f->proposal.number, fallback ? fallback : f->now.current};
    return (struct versions){f->now.current, fallback};
}
