/* Runs seeds of one kind, and prints a summary with the excuses that they needed. Exit 1: a
 * violation, whose seed is in the first line. Exit 3: too many excuses, or too few situations.
 * Without arguments: TAP. */
#include <inttypes.h>
#include <malloc.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "lib/base/base.h"
#include "tests/sim/sim.h"

#define USAGE                                                                                  \
    "usage: sim [--seeds N] [--from S] [--lanes | --script | --hub | --takeover | --store |\n" \
    "           --quorum | --local] [--verbose] [--keep-going] [--decisions FILE]\n"

enum { EXIT_VIOLATED = 1, EXIT_USAGE, EXIT_EXCUSES };

static const char *const kind_flags[SIM_KINDS] = {"--lanes", "--script", "--hub",  "--takeover",
                                                  "--store", "--quorum", "--local"};

struct campaign {
    uint64_t from, seeds;
    enum sim_kind kind;
    bool verbose, keep_going;
};

struct sums {
    uint64_t seeds, events, rounds, faults, violated, excused[EXCUSES], seen[SITUATIONS];
};

/* D1, in some of the seeds: a digest says all that its entries say. */
static void compare_with_whole_log(uint64_t seed, enum sim_kind kind, struct sim_result *r)
{
    struct sim_result whole;
    if (r->violated || seed % (kind == SIM_LOCAL ? 49 : 7))
        return;
    sim_run(seed, kind, false, false, NULL, &whole);
    r->violated = whole.events != r->events || whole.rounds != r->rounds ||
                  whole.end_us != r->end_us || whole.violated;
    snprintf(r->text, sizeof r->text, "D1: the run goes another way without digests");
}

/* Q4, in some of the seeds: a second run gets the record in place of the faults. */
static void replay(uint64_t seed, bool verbose, struct sim_result *r)
{
    struct sim_result again;
    if (r->violated || seed % 5 || !record_can_be_replayed(&r->last))
        return;
    sim_run(seed, SIM_LOCAL, true, verbose, &r->last, &again);
    r->seen |=
        again.seen & (1U << SEEN_REPLAY | 1U << SEEN_REPLAYED_ENTRY | 1U << SEEN_REPLAYED_RESUME);
    r->violated = again.violated || !again.last.final;
    snprintf(r->text, sizeof r->text, "%.380s (replay)",
             again.violated ? again.text : "Q4: the run gives up");
}

static double now_s(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (double)t.tv_sec + (double)t.tv_nsec * 1e-9;
}

static int run_campaign(const struct campaign *c, const char *prefix)
{
    struct sums sums = {0};
    double start_s = now_s();
    for (; sums.seeds < c->seeds && (c->keep_going || !sums.violated); sums.seeds++) {
        uint64_t seed = c->from + sums.seeds;
        struct sim_result r;
        decided_seed(seed);
        sim_run(seed, c->kind, true, c->verbose, NULL, &r);
        compare_with_whole_log(seed, c->kind, &r);
        replay(seed, c->verbose, &r);
        sums.events += r.events;
        sums.rounds += r.rounds;
        sums.faults += r.faults;
        sums.violated += r.violated;
        for (unsigned i = 0; i < EXCUSES; i++)
            sums.excused[i] += r.excuses >> i & 1;
        for (unsigned i = 0; i < SITUATIONS; i++)
            sums.seen[i] += r.seen >> i & 1;
        if (r.violated)
            printf("%sseed %" PRIu64 ": %s\n", prefix, seed, r.text);
    }
    printf("%s%" PRIu64 " seeds, %" PRIu64 " faults, %" PRIu64 " rounds, %" PRIu64
           " events, %.1f s\n",
           prefix, sums.seeds, sums.faults, sums.rounds, sums.events, now_s() - start_s);
    bool bounded = excuses_report(c->kind, sums.excused, sums.seeds, prefix);
    if (c->kind == SIM_LOCAL)
        bounded = local_report(sums.seen, sums.seeds, prefix) && bounded;
    return sums.violated ? EXIT_VIOLATED : bounded ? 0 : EXIT_EXCUSES;
}

static int tap(void)
{
    const char *seed = getenv("VIADUCT_TEST_SEED");
    uint64_t fresh = 1000 * (1 + (seed ? strtoull(seed, NULL, 10) : 1));
    const struct campaign all[] = {
        {.kind = SIM_LANES, .from = 1, .seeds = 1500},
        {.kind = SIM_LANES, .from = fresh, .seeds = 700},
        {.kind = SIM_SCRIPT, .from = fresh, .seeds = 1000},
        {.kind = SIM_HUB, .from = fresh, .seeds = 500},
        {.kind = SIM_TAKEOVER, .from = fresh, .seeds = 300},
        {.kind = SIM_STORE, .from = fresh, .seeds = 400},
        {.kind = SIM_QUORUM, .from = fresh, .seeds = 400},
        {.kind = SIM_LOCAL, .from = fresh, .seeds = 1000},
    };
    bool all_ok = true;
    printf("1..%zu\n", ARRAY_LEN(all));
    for (size_t i = 0; i < ARRAY_LEN(all); i++) {
        bool ok = run_campaign(&all[i], "# ") == 0;
        printf("%s %zu - sim %s --seeds %" PRIu64 " --from %" PRIu64 "\n", ok ? "ok" : "not ok",
               i + 1, kind_flags[all[i].kind], all[i].seeds, all[i].from);
        all_ok = all_ok && ok;
    }
    return all_ok ? 0 : EXIT_VIOLATED;
}

static bool parse_kind(const char *flag, enum sim_kind *kind)
{
    for (unsigned i = 0; i < SIM_KINDS; i++)
        if (!strcmp(flag, kind_flags[i])) {
            *kind = (enum sim_kind)i;
            return true;
        }
    return false;
}

int main(int argc, char **argv)
{
    struct campaign c = {.kind = SIM_LANES, .from = 1, .seeds = 1000};
    const char *decisions = NULL;
    setvbuf(stdout, NULL, _IOLBF, 0);
    /* Else each seed gets new pages from the kernel, which takes a third of the time. */
    mallopt(M_MMAP_THRESHOLD, 32 << 20);
    mallopt(M_TRIM_THRESHOLD, 256 << 20);
    if (argc == 1)
        return tap();
    for (int i = 1; i < argc; i++) {
        if (!strcmp(argv[i], "--seeds") && i + 1 < argc)
            c.seeds = strtoull(argv[++i], NULL, 10);
        else if (!strcmp(argv[i], "--from") && i + 1 < argc)
            c.from = strtoull(argv[++i], NULL, 10);
        else if (!strcmp(argv[i], "--decisions") && i + 1 < argc)
            decisions = argv[++i];
        else if (!strcmp(argv[i], "--verbose"))
            c.verbose = true;
        else if (!strcmp(argv[i], "--keep-going"))
            c.keep_going = true;
        else if (!parse_kind(argv[i], &c.kind)) {
            fputs(USAGE, stderr);
            return EXIT_USAGE;
        }
    }
    if (decisions && !decisions_open(decisions)) {
        perror(decisions);
        return EXIT_USAGE;
    }
    int code = run_campaign(&c, "");
    if (!decisions_close()) {
        perror(decisions);
        return EXIT_USAGE;
    }
    return code;
}
