/* Worker groups over several simulated nodes: processes with shared memory of their own, connected
 * by links. */
#ifndef VIADUCT_TESTS_UNIT_COLLECTIVES_TCP_GANG_H
#define VIADUCT_TESTS_UNIT_COLLECTIVES_TCP_GANG_H

#include <sys/mman.h>
#include <sys/wait.h>

#include "collectives/collectives.h"
#include "collectives/transport.h"
#include "lib/net/net.h"
#include "tests/unit/unit.h"

#define JOB "testjob"
#define RANKS_LIMIT 8
static struct layout layout;
static char tls[64];
static unsigned turn;

static inline int set_up(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    static const struct tensor_desc t[] = {
        {.name = "a", .kind = TENSOR_PARAMETER, .dim_count = 2, .dims = {300, 500}},
        {.name = "b", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {33}},
        {.name = "c", .kind = TENSOR_STATE, .dim_count = 1, .dims = {270001}}};
    snprintf(tls, sizeof tls, "/tmp/viaduct-tcp-XXXXXX");
    assert_non_null(mkdtemp(tls));
    assert_ok(identity_make_ca(tls, JOB, &e));
    assert_ok(identity_issue(tls, JOB, "here", ROLE_WORKER, &e));
    return layout_init(&layout, t, 3, &e);
}

static inline int tear_down(void **state)
{
    (void)state;
    char command[128];
    snprintf(command, sizeof command, "rm -rf '%s'", tls);
    layout_fini(&layout);
    return system(command);
}

/* ---- a gang ---- */
struct result {
    uint64_t hash;
    double loss;
    int code;
    char text[768];
    struct coll_traffic to[RANKS_LIMIT];
};

struct board { /* shared by the ranks */
    char address[RANKS_LIMIT][ADDRESS_LIMIT];
    volatile bool ready[RANKS_LIMIT], filled[RANKS_LIMIT], asleep;
    struct result result[RANKS_LIMIT];
};
enum fate { LIVE, DIE, PAUSE, ABORT, OTHER_LANES };

struct setting {
    unsigned ranks, lanes, rounds;
    unsigned together; /* ranks that hold one model; 0: one */
    struct lane_range gang;
    uint16_t host[RANKS_LIMIT];
    bool in_weights, twice; /* twice: two reduces in a row */
    unsigned at_once;       /* lanes filled at the same time; 0: as they come */
    /* so often with no lanes before, as a gang is whose lanes change */
    unsigned reopened;
    int victim;
    enum fate fate;
    uint64_t timeout_ms; /* from the round in which the victim meets its fate */
    uint64_t open_timeout_ms;
};

/* Mixed in registers: a sanitizer would spend most of the test on the state of Philox. */
static inline float value(unsigned lane, uint64_t i, unsigned round)
{
    uint64_t bits = i << 32 | (lane * 1000 + round + 1);
    for (unsigned k = 0; k < 3; k++)
        bits = (bits ^ bits >> 31) * 0x9e3779b97f4a7c15;
    return philox_unit((uint32_t)(bits >> 32)) - 0.5f;
}

static inline void meet_fate(struct coll *k, const struct setting *s, struct board *b,
                             unsigned rank, unsigned round)
{
    /* All ranks start a short deadline together, so that only the victim can miss it. */
    if (s->timeout_ms && round == 1) {
        b->filled[rank] = true;
        for (unsigned r = 0; r < s->ranks; r++)
            while (!b->filled[r])
                usleep(1000);
        k->cfg.timeout_ms = s->timeout_ms;
    }
    if (s->fate == LIVE || (int)rank != s->victim || round != 1)
        return;
    if (s->fate == DIE)
        kill(getpid(), SIGKILL);
    if (s->fate == ABORT)
        coll_abort(k);
    if (s->fate == PAUSE) {
        b->asleep = true;
        kill(getpid(), SIGSTOP);
    }
}

static inline int rounds(struct coll *k, const struct setting *s, struct board *b, unsigned rank,
                         struct err *err)
{
    struct lane_range mine = coll_rank_lanes(k);
    for (unsigned round = 0; round < s->rounds; round++) {
        struct lane_totals totals[LANES_MAX];
        struct coll_sums sums;
        for (unsigned l = mine.lo; l < mine.hi; l++) {
            float *g = coll_lane_buffer(k, l);
            unsigned together = s->together ? s->together : 1;
            for (uint64_t i = rank % together, end = layout.elems; i < end; i += together)
                g[i] = i % 97 == 0 ? -0.0f
                       : i % 5     ? (float)((l + 3) * (i % 97)) / 7
                                   : value(l, i, round);
            totals[l - mine.lo] = (struct lane_totals){
                .loss_sum = 0.1 * l, .correct = l, .samples = 1, .weight = 2 * l, .settings = 5};
            if (s->at_once)
                coll_lane_done(k, l);
        }
        meet_fate(k, s, b, rank, round);
        for (unsigned i = 0; i < 1u + s->twice; i++)
            TRY(coll_reduce(k, totals, &sums, err));
        float *w = coll_weights(k);
        const unsigned count = sums.count;
        for (uint64_t i = 0, first = sums.first_offset, end = sums.elems; i < end; i++) {
            float total = -0.0f; /* changes nothing that is added to it */
            for (unsigned n = 0; n < count; n++)
                total += sums.sum[n][i];
            w[first + i] = total;
        }
        b->result[rank].loss = 0;
        for (unsigned n = 0; n < sums.count; n++)
            b->result[rank].loss += sums.totals[n].loss_sum + (double)sums.totals[n].correct;
        TRY(coll_gather(k, err));
    }
    uint64_t hash = 0, all[LANES_MAX];
    for (uint32_t i = 0; i < layout.block_count; i++)
        hash =
            xxh64_of(coll_weights(k) + layout.blocks[i].offset, layout.blocks[i].elems * 4, hash);
    for (unsigned r = 0; r < s->ranks; r++)
        coll_traffic(k, r, &b->result[rank].to[r]);
    TRY(coll_exchange(k, hash, all, err));
    for (unsigned r = 0; r < s->ranks; r++)
        if (all[r] != hash)
            return err_set(err, ERR_CORRUPT, "rank %u has other weights than rank %u", r, rank);
    b->result[rank].hash = hash;
    return 0;
}

static inline int live(const struct setting *s, struct board *b, unsigned rank, const char *segment,
                       struct err *err)
{
    struct coll_port *port = NULL;
    struct coll *k = NULL;
    struct identity *identity = NULL;
    static struct msg_gang where;
    TRY(identity_load(tls, "here", ROLE_WORKER, &identity, err));
    struct coll_port_config p = {.address = "tls:127.0.0.1:0",
                                 .identity = identity,
                                 .job = JOB,
                                 .site_name = "here",
                                 .site = 1,
                                 .rank = (uint16_t)rank,
                                 .incarnation = 7};
    TRY(coll_port_open(&p, &port, err));
    snprintf(b->address[rank], ADDRESS_LIMIT, "%s", coll_port_address(port));
    b->ready[rank] = true;
    for (unsigned r = 0; r < s->ranks; r++)
        while (!b->ready[r])
            usleep(1000);
    where = (struct msg_gang){.site = 1, .incarnation = 7, .rank_count = (uint16_t)s->ranks};
    memcpy(where.host, s->host, sizeof s->host);
    memcpy(where.address_tls, b->address, sizeof b->address);
    struct coll_config c = {.transport = "tcp",
                            .segment = segment,
                            .port = port,
                            .where = &where,
                            .rank = rank,
                            .ranks = s->ranks,
                            .lanes = s->lanes,
                            .model_ranks = s->together,
                            .gang = s->gang,
                            .at_once = s->at_once,
                            .layout = &layout,
                            .sums_in_weights = s->in_weights,
                            .open_timeout_ms = s->open_timeout_ms ? s->open_timeout_ms : 20000,
                            .timeout_ms = 20000};
    if (s->fate == OTHER_LANES && (int)rank == s->victim)
        c.gang.hi--;
    int rc = 0;
    for (unsigned i = 0; i < s->reopened && rc == 0; i++) {
        char before[COLL_SEGMENT_BYTES + 24];
        struct coll_config none = c;
        uint64_t all[LANES_MAX];
        snprintf(before, sizeof before, "%s-before-%u", segment, i);
        none.segment = before;
        none.gang = (struct lane_range){0, 0};
        rc = coll_open(&none, &k, err);
        if (rc == 0)
            rc = coll_exchange(k, rank + i, all, err);
        for (unsigned r = 0; r < s->ranks && rc == 0; r++)
            if (all[r] != r + i)
                rc = err_set(err, ERR_CORRUPT, "rank %u said %u, not %u", r, (unsigned)all[r],
                             r + i);
        coll_close(k);
        k = NULL;
    }
    if (rc == 0)
        rc = coll_open(&c, &k, err);
    if (rc == 0)
        rc = rounds(k, s, b, rank, err);
    coll_close(k);
    coll_port_close(port);
    identity_free(identity);
    return rc;
}

static inline void segment_of(char out[COLL_SEGMENT_BYTES], unsigned host)
{
    char job[32];
    snprintf(job, sizeof job, "test-%d", (int)getpid());
    coll_segment_name(out, job, "here", turn, 0, host);
}

static inline void gang(const struct setting *s, struct result *out)
{
    struct board *b =
        mmap(NULL, sizeof *b, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    char segment[COLL_SEGMENT_BYTES];
    pid_t pid[RANKS_LIMIT];
    turn++;
    for (unsigned r = 0; r < s->ranks; r++) {
        segment_of(segment, s->host[r]);
        fflush(NULL);
        if ((pid[r] = fork()) == 0) {
            struct err e = ERR_INIT;
            b->result[r].code = live(s, b, r, segment, &e);
            memcpy(b->result[r].text, e.text, sizeof e.text);
            _exit(0);
        }
    }
    for (unsigned r = 0; r < s->ranks; r++) {
        int status;
        if (s->fate == PAUSE && (int)r == s->victim)
            continue;
        waitpid(pid[r], &status, 0);
        if (s->fate == DIE && (int)r == s->victim) {
            assert_true(WIFSIGNALED(status));
            segment_of(segment, s->host[r]);
            coll_abort_segment(segment); /* as the agent does */
        } else {
            assert_true(WIFEXITED(status));
        }
    }
    if (s->fate == PAUSE) {
        assert_true(b->asleep);
        kill(pid[s->victim], SIGKILL);
        waitpid(pid[s->victim], NULL, 0);
    }
    memcpy(out, b->result, s->ranks * sizeof *out);
    munmap(b, sizeof *b);
    for (unsigned r = 0; r < s->ranks; r++) {
        char path[COLL_SEGMENT_BYTES + 16];
        segment_of(segment, s->host[r]);
        if (s->fate == PAUSE)
            coll_abort_segment(segment);
        snprintf(path, sizeof path, "/dev/shm%s", segment);
        assert_int_not_equal(access(path, F_OK), 0); /* the last one out removed it */
    }
}

#endif
