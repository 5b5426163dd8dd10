/* Which version trains next. Only a start changes that, so a kill at any moment leaves all sites
 * with one version. tests/unit/base/versions_test.c tries all orders of events, and
 * tests/sim/unchanged/changes.py runs these functions under kills.
 *
 * - A scheduler's start keeps the version if its spec and `--attempt` are those of its last start.
 *   A reboot must neither undo an `apply` nor ship an edit.
 * - The copy from before an `apply` has a mark of its own, which `ckpt keep` replaces. The next
 *   `apply` and `clean` may release that copy, but never one that a person has kept.
 * - `script_outdated` compares a site's files with the version, and not with the disk. An edit that
 *   is not applied is in no site's training.
 * - A hub that has taken over has no versions. Its spec has the overrides of one site, which the
 *   other sites must not get.
 * - A replaced proposal is lost only when the later one has an answer, or another version has
 *   started. A start may have chosen it already, and `apply` would report a failure of a version
 *   that trains.
 * - The start after a pause withdraws only the proposal that it has seen. A script may apply the
 *   next change as soon as a failed `apply` has ended. */
#include "lib/base/rundir/versions.h"

bool versions_is_on_trial(const struct version_facts *f)
{
    /* A kill may have come between the outcome and the end of the trial. */
    return f->now.fallback && f->of_current != VERSION_TRAINS;
}

bool versions_must_return(const struct version_facts *f)
{
    return f->now.fallback && f->of_current == VERSION_FAILED;
}

bool versions_is_pending(const struct version_facts *f)
{
    return f->proposal.number && f->proposal.base == f->now.current && !versions_must_return(f) &&
           (f->of_proposal == VERSION_OPEN || f->of_proposal == VERSION_AGREED);
}

bool versions_is_asked(const struct version_facts *f, uint32_t number)
{
    return versions_is_pending(f) && f->of_proposal == VERSION_OPEN && f->proposal.number == number;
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
    const uint32_t fallback = versions_is_on_trial(f) ? f->now.fallback : 0;
    if (versions_must_return(f))
        return (struct versions){.current = fallback};
    if (is_agreed(f)) /* a version that has never trained is nothing to return to */
        return (struct versions){f->proposal.number, fallback ? fallback : f->now.current};
    return (struct versions){f->now.current, fallback};
}

bool versions_admit(uint64_t run_id, uint64_t site_id)
{
    return site_id == run_id;
}

enum version_verdict versions_verdict(const struct version_facts *f, uint32_t number,
                                      enum version_outcome outcome)
{
    if (outcome == VERSION_TRAINS)
        return VERDICT_TRAINS;
    if (outcome == VERSION_REFUSED)
        return VERDICT_REFUSED;
    if (f->now.current == number)
        return VERDICT_NONE;
    /* It waits for the whole return, so that the next command finds the version before. */
    if (outcome == VERSION_FAILED)
        return f->proposal.number == number ? VERDICT_NONE : VERDICT_RETURNED;
    if (f->proposal.number == number && versions_is_pending(f))
        return VERDICT_NONE;
    /* A start may have chosen it already. That is ruled out once a coordinator has answered the
     * later proposal. */
    if (versions_is_asked(f, f->proposal.number))
        return VERDICT_NONE;
    return VERDICT_OVERTAKEN;
}
