/* A gateway with processes that register with it, and clients that dial them. */
#ifndef VIADUCT_TESTS_UNIT_NET_FRONT_DOOR_BENCH_H
#define VIADUCT_TESTS_UNIT_NET_FRONT_DOOR_BENCH_H

#include <sys/wait.h>

#include "lib/net/net.h"
#include "tests/unit/unit.h"

#define LIMIT_MS 60000 /* sanitizers on a shared machine */
#define STRANGERS 200
struct bench;

struct guest {
    struct bench *b;
    struct link *link;
    unsigned opened, messages, closed, answered_by;
    uint64_t opened_ns;
    struct err why;
};

struct bench {
    struct loop *loop;
    struct log log;
    char dir[64], passing[96], address[ADDRESS_LIMIT];
    struct identity *worker, *ps;
    struct front_door *door;
    struct guest guest[8];
    int raw[STRANGERS * 2];
    unsigned raw_count, wanted;
    bool (*over)(struct bench *b);
    bool timed_out;
};

/* ---- bench ---- */
static inline int set_up(void **state)
{
    struct bench *b = calloc(1, sizeof *b);
    struct err e = ERR_INIT;
    char tls[96], path[96];
    snprintf(b->dir, sizeof b->dir, "/tmp/viaduct-front-XXXXXX");
    assert_non_null(mkdtemp(b->dir));
    snprintf(tls, sizeof tls, "%s/tls", b->dir);
    snprintf(path, sizeof path, "%s/log", b->dir);
    snprintf(b->passing, sizeof b->passing, "unix:%s/d", b->dir);
    assert_ok(loop_new(&b->loop, &e));
    assert_ok(log_open(&b->log, path, "test", "job-a"));
    b->log.stderr_level = LOG_ERROR;
    assert_ok(identity_make_ca(tls, "job-a", &e));
    assert_ok(identity_issue(tls, "job-a", "here", ROLE_WORKER, &e));
    assert_ok(identity_issue(tls, "job-a", "here", ROLE_PS, &e));
    assert_ok(identity_load(tls, "here", ROLE_WORKER, &b->worker, &e));
    assert_ok(identity_load(tls, "here", ROLE_PS, &b->ps, &e));
    for (unsigned i = 0; i < ARRAY_LEN(b->guest); i++)
        b->guest[i].b = b;
    assert_ok(front_door_open(b->loop, &b->log, "tls:127.0.0.1:0", b->passing, &b->door, &e));
    snprintf(b->address, sizeof b->address, "%s", front_door_address(b->door));
    *state = b;
    return 0;
}

static inline int tear_down(void **state)
{
    struct bench *b = *state;
    char command[128];
    for (unsigned i = 0; i < b->raw_count; i++)
        close(b->raw[i]);
    loop_free(b->loop);
    identity_free(b->worker);
    identity_free(b->ps);
    log_close(&b->log);
    snprintf(command, sizeof command, "rm -rf '%s'", b->dir);
    assert_int_equal(system(command), 0);
    free(b);
    return 0;
}

static inline void on_check(void *arg)
{
    struct bench *b = arg;
    if (b->over(b))
        loop_stop(b->loop);
}

static inline void on_limit(void *arg)
{
    struct bench *b = arg;
    b->timed_out = true;
    loop_stop(b->loop);
}

static inline void run_until(struct bench *b, bool (*over)(struct bench *b))
{
    b->over = over;
    struct timer *limit = timer_start(b->loop, LIMIT_MS, 0, on_limit, b),
                 *check = timer_start(b->loop, 2, 2, on_check, b);
    loop_run(b->loop);
    assert_false(b->timed_out);
    timer_stop(limit);
    timer_stop(check);
}

static inline struct front_door_counts counts(const struct bench *b)
{
    return front_door_counts(b->door);
}

/* ---- processes and those who dial them ---- */
static inline void serve_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    (void)arg, (void)link, (void)peer;
}

static inline void serve_message(void *arg, struct link *link, enum msg_type type, void *msg,
                                 const uint8_t *payload, size_t size)
{
    struct err e = ERR_INIT;
    (void)arg;
    assert_ok(link_send(link, type, 0, msg, &(struct bytes){payload, size}, 1, &e));
}

static inline void serve_closed(void *arg, struct link *link, const struct err *why)
{
    (void)arg, (void)link, (void)why;
}

static const struct link_ops serve_ops = {serve_opened, serve_message, serve_closed};

static inline struct msg_hello hello_of(enum role role, unsigned index)
{
    const struct process_id who = {.role = (uint8_t)role, .index = (uint16_t)index};
    return hello_from(who, "job-a");
}

static inline struct listener *serve(struct bench *b, const char *name, unsigned index)
{
    struct err e = ERR_INIT;
    struct listener *s;
    struct msg_hello h = hello_of(ROLE_PS, index);
    char address[ADDRESS_LIMIT * 2];
    const struct door_place place = {.address = b->address, .passing = b->passing, .name = name};
    assert_ok(net_listen_at_door(b->loop, &place, b->ps, &h, &serve_ops, NULL, &s, &e));
    snprintf(address, sizeof address, "%s/%s", b->address, name);
    assert_string_equal(listener_address(s), address);
    return s;
}

static inline void say(struct guest *g)
{
    struct err e = ERR_INIT;
    assert_ok(link_send(g->link, MSG_STATUS, 0, &(struct msg_status){.what = 1},
                        &(struct bytes){"hello", 5}, 1, &e));
}

static inline void guest_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct guest *g = arg;
    (void)link;
    g->opened++;
    g->opened_ns = clock_now_ns();
    g->answered_by = peer->who.index;
    say(g);
}

static inline void guest_message(void *arg, struct link *link, enum msg_type type, void *msg,
                                 const uint8_t *payload, size_t size)
{
    struct guest *g = arg;
    (void)link, (void)type, (void)msg;
    assert_int_equal(size, 5);
    assert_memory_equal(payload, "hello", 5);
    g->messages++;
}

static inline void guest_closed(void *arg, struct link *link, const struct err *why)
{
    struct guest *g = arg;
    (void)link;
    g->link = NULL;
    g->closed++;
    g->why = *why;
}

static const struct link_ops guest_ops = {guest_opened, guest_message, guest_closed};

static inline void dial(struct bench *b, unsigned i, const char *name)
{
    struct err e = ERR_INIT;
    char address[ADDRESS_LIMIT * 2];
    struct msg_hello h = hello_of(ROLE_WORKER, i);
    snprintf(address, sizeof address, "%s/%s", b->address, name);
    assert_ok(
        net_dial(b->loop, address, b->worker, &h, &guest_ops, &b->guest[i], &b->guest[i].link, &e));
}

/* ---- what a test waits for ---- */
static inline bool registered(struct bench *b)
{
    return counts(b).registered == b->wanted;
}

static inline bool spoke(struct bench *b)
{
    for (unsigned i = 0; i < b->wanted; i++)
        if (b->guest[i].messages == 0)
            return false;
    return true;
}

static inline bool strange(struct bench *b)
{
    return counts(b).strange >= b->wanted;
}

static inline void wait_for(struct bench *b, bool (*over)(struct bench *b), unsigned wanted)
{
    b->wanted = wanted;
    run_until(b, over);
}

static inline bool passed(struct bench *b)
{
    return counts(b).passed == b->wanted;
}

#endif
