/* Which version trains: all orders of the writes of `viaduct apply`, the coordinator and
 * `viaduct run`, with a kill between any two of them. */
#include "tests/unit/unit.h"

#include "lib/base/rundir/versions.h"

enum { VERSIONS = 4, DEPTH = 11 };

struct model {
    struct versions now;
    struct proposal proposal;
    enum version_outcome outcome[VERSIONS + 1];
    unsigned made;       /* versions so far */
    unsigned trained;    /* a bit for each version that has made a step */
    unsigned agreed;     /* likewise, for each that the sites have accepted */
    bool starts;         /* a start has named its version, and has not removed the proposal yet */
    unsigned long *seen; /* starts that return to the version before */
};

static struct version_facts facts_of(const struct model *m)
{
    return (struct version_facts){m->now, m->outcome[m->now.current], m->proposal,
                                  m->outcome[m->proposal.number]};
}

static void check(const struct model *m)
{
    const struct version_facts f = facts_of(m);
    const struct versions next = versions_next(&f);
    assert_true(m->agreed >> next.current & 1);
    assert_int_not_equal(m->outcome[next.current], VERSION_FAILED);
    assert_true(m->trained >> (next.fallback ? next.fallback : next.current) & 1);
    /* Otherwise the program would end again and again, or never for an agreed change. */
    assert_int_equal(versions_want_pause(&f), next.current != m->now.current);
    *m->seen += versions_must_return(&f);
}

enum event { PROPOSE, WITHDRAW, AGREE, REFUSE, FAIL, STEP, END_TRIAL, START, BEGIN, EVENTS };

/* False: the event cannot happen now. A kill is any event that another one follows. */
static bool happen(struct model *m, enum event e)
{
    const struct version_facts f = facts_of(m);
    const bool is_open = !m->starts && versions_is_pending(&f) && f.of_proposal == VERSION_OPEN;
    const bool is_tried = !m->starts && f.now.fallback && f.of_current == VERSION_OPEN;
    switch (e) {
    case PROPOSE:
        m->proposal = (struct proposal){.number = ++m->made, .base = m->now.current};
        return m->made <= VERSIONS;
    case WITHDRAW: m->proposal = (struct proposal){0}; return f.proposal.number != 0;
    case AGREE:
        m->outcome[f.proposal.number] = VERSION_AGREED;
        m->agreed |= 1U << f.proposal.number;
        return is_open;
    case REFUSE: m->outcome[f.proposal.number] = VERSION_REFUSED; return is_open;
    case FAIL: m->outcome[f.now.current] = VERSION_FAILED; return is_tried;
    case STEP:
        m->outcome[f.now.current] = VERSION_TRAINS;
        m->trained |= 1U << f.now.current;
        return is_tried;
    case END_TRIAL: m->now.fallback = 0; return f.now.fallback && f.of_current == VERSION_TRAINS;
    case START:
        m->now = versions_next(&f);
        m->starts = true;
        return m->now.current != f.now.current;
    default:
        if (f.of_current == VERSION_AGREED)
            m->outcome[f.now.current] = VERSION_OPEN;
        m->proposal = (struct proposal){0};
        return m->starts && !(m->starts = false);
    }
}

static void explore(const struct model *m, unsigned depth) /* NOLINT(misc-no-recursion) */
{
    check(m);
    for (unsigned e = 0; depth > 0 && e < EVENTS; e++) {
        struct model next = *m;
        if (happen(&next, (enum event)e))
            explore(&next, depth - 1);
    }
}

static void a_start_always_has_a_version_that_trains_or_a_way_back(void **state)
{
    unsigned long returns = 0;
    (void)state;
    explore(&(struct model){.now = {.current = 1},
                            .outcome = {[1] = VERSION_TRAINS},
                            .made = 1,
                            .trained = 2,
                            .agreed = 2,
                            .seen = &returns},
            DEPTH);
    assert_true(returns > 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_start_always_has_a_version_that_trains_or_a_way_back)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
