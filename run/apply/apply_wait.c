#include <signal.h>
#include <stdio.h>
#include <time.h>

#include "run/apply/apply.h"

enum { SLOW_MS = 15000, SETTLE_MS = 500 };
enum stage { ASKS, SAVES, STARTS };

static volatile sig_atomic_t is_interrupted;

static void on_interrupt(int signo)
{
    is_interrupted = signo;
}

static void sleep_ms(uint64_t ms)
{
    nanosleep(&(struct timespec){(time_t)(ms / 1000), (long)(ms % 1000) * 1000000}, NULL);
}

static enum stage stage_of(const struct apply_wait *w, const struct version_facts *f)
{
    if (f->now.current == w->number && f->proposal.number != w->number)
        return STARTS;
    return f->proposal.number == w->number && f->of_proposal == VERSION_AGREED ? SAVES : ASKS;
}

static void tell(const struct apply_wait *w, enum stage stage)
{
    if (stage == SAVES) {
        (void)fputs("a Trainer or Lightning is asked to save now; any other program trains on "
                    "until its next save. Ctrl-C withdraws the change\n",
                    stderr);
        return;
    }
    (void)fprintf(stderr, "all ranks start again; waiting for the first step of version %u\n",
                  w->number);
    if (w->starts)
        w->starts(w->arg);
}

static void tell_slow(const struct apply_wait *w, enum stage stage)
{
    static const char *const awaited[] = {"the joined sites to check the change",
                                          "the program's next save", "the first step"};
    (void)fprintf(stderr, "still waiting for %s; `viaduct status %s` shows the run\n",
                  awaited[stage], SHELL_WORD(w->dir));
}

static int interrupt(const struct apply_wait *w, struct apply_sight *s, struct err *err)
{
    w->withdraw(w);
    sleep_ms(SETTLE_MS); /* a start may just be taking it */
    if (w->look(w, s) && s->facts.now.current != w->number && s->facts.proposal.number != w->number)
        return err_set(err, ERR_TEMPORARY, "interrupted; the run keeps version %u",
                       s->facts.now.current);
    return err_set(err, ERR_TEMPORARY,
                   "interrupted, but version %u may be starting already; the report shows whether "
                   "it trains",
                   w->number);
}

/* Turns what was seen into the command's result. Returns 1 while the outcome is open. */
static int judge(const struct apply_wait *w, const struct apply_sight *s, bool lives,
                 struct err *err)
{
    const struct version_facts *f = &s->facts;
    const enum version_verdict verdict = versions_verdict(f, w->number, s->outcome);
    if (verdict == VERDICT_TRAINS) {
        printf("%s\n", s->text);
        return 0;
    }
    if (verdict == VERDICT_REFUSED)
        return err_set(err, ERR_USAGE, "refused, and the run is as it was: %.550s", s->text);
    if (verdict == VERDICT_RETURNED)
        return err_set(err, ERR_JOB,
                       "the run has returned to version %u, because version %u has failed before "
                       "its first step, %.480s",
                       f->now.current, w->number, s->text);
    if (!lives || verdict == VERDICT_NONE)
        return 1;
    w->withdraw(w); /* a return to its base would make it pending again */
    return err_set(err, ERR_CONFLICT,
                   "another change or a resume has come first, so version %u does not train",
                   w->number);
}

int apply_await(const struct apply_wait *w, struct err *err)
{
    struct apply_sight s = {0};
    enum stage stage = ASKS;
    bool has_warned = false;
    uint64_t lived_ms = clock_now_ms(), slow_ms = lived_ms + SLOW_MS;
    sigaction(SIGINT, &(struct sigaction){.sa_handler = on_interrupt}, NULL);
    for (; clock_now_ms() - lived_ms < w->gone_ms; sleep_ms(w->look_ms)) {
        const bool lives = w->look(w, &s);
        lived_ms = lives ? clock_now_ms() : lived_ms;
        if (stage_of(w, &s.facts) > stage) {
            tell(w, stage = stage_of(w, &s.facts));
            slow_ms = clock_now_ms() + SLOW_MS;
        } else if (clock_now_ms() > slow_ms) {
            tell_slow(w, stage);
            slow_ms = UINT64_MAX;
        }
        if (s.outcome == VERSION_AGREED && *s.text && !has_warned)
            has_warned = fprintf(stderr, "warning: %s\n", s.text) > 0;
        const int rc = judge(w, &s, lives, err);
        if (rc <= 0)
            return rc;
        if (is_interrupted)
            return interrupt(w, &s, err);
    }
    return err_set(
        err, ERR_CONFLICT,
        "the run has ended or does not answer, and version %u has made no step so far%s%s",
        w->number, s.outcome == VERSION_FAILED ? "; it has failed " : "",
        s.outcome == VERSION_FAILED ? s.text : "");
}
