/* Standing with the coordinator: a process whose loop is kept by long work still gives signs of
 * life. */
#include "tests/unit/unit.h"

#include "ps/ps.h"

#define LIMIT_MS 60000 /* only a hang meets it */

struct room {
    struct rundir run;
    struct loop *loop;
    struct log log;
    struct msg_hello hello, coordinator;
    struct ps_member *member;
    unsigned beats, asked;
    unsigned early; /* beats before the first regular one */
    bool worked;
};

static void fill_join(void *arg, struct msg_join *join, struct bytes *payload)
{
    (void)arg, (void)join, (void)payload;
}
/* A process may have much to load before its first regular beat. */
static void linked(void *arg)
{
    struct room *r = arg;
    for (uint64_t until = clock_now_ms() + 1500; clock_now_ms() < until;)
        ps_member_works(r->member);
}
static void message(void *arg, enum msg_type type, void *m, const uint8_t *payload, size_t size)
{
    (void)arg, (void)type, (void)m, (void)payload, (void)size;
}
static void heartbeat(void *arg, struct msg_heartbeat *m)
{
    struct room *r = arg;
    m->version = ++r->asked;
}
static void over(void *arg, const struct err *why)
{
    (void)arg;
    fail_msg("%s", why->text);
}

/* The coordinator's end of the link. After the first beat the member works for 2.5 s. */
static void guest_opened(void *arg, struct link *link, const struct msg_hello *hello)
{
    (void)arg, (void)link, (void)hello;
}
static void guest_message(void *arg, struct link *link, enum msg_type type, void *m,
                          const uint8_t *payload, size_t size)
{
    struct room *r = arg;
    (void)link, (void)payload, (void)size;
    if (type != MSG_HEARTBEAT)
        return;
    r->early += ((struct msg_heartbeat *)m)->version == 0;
    r->beats++;
    for (uint64_t until = clock_now_ms() + 2500; !r->worked && clock_now_ms() < until;)
        ps_member_works(r->member);
    r->worked = true;
    if (r->beats >= 3)
        loop_stop(r->loop);
}
static void guest_closed(void *arg, struct link *link, const struct err *why)
{
    (void)arg, (void)link, (void)why;
}
static const struct link_ops guest_ops = {guest_opened, guest_message, guest_closed};

static void on_limit(void *arg)
{
    loop_stop(((struct room *)arg)->loop);
}

/* Lets a member join a coordinator that takes no pulse, until the loop is stopped. */
static void meet(struct room *r)
{
    struct err e = ERR_INIT;
    struct identity *identity;
    struct listener *listener;
    char path[600], command[600], address[200];
    snprintf(r->run.path, sizeof r->run.path, "/tmp/viaduct-test-XXXXXX");
    assert_non_null(mkdtemp(r->run.path));
    snprintf(path, sizeof path, "%s/state/tls", r->run.path);
    assert_ok(fs_mkdirs(&fs_real, path, &e));
    assert_ok(identity_make_ca(path, "job", &e));
    assert_ok(identity_issue(path, "job", "onprem", ROLE_PS, &e));
    assert_ok(identity_issue(path, "job", "onprem", ROLE_COORDINATOR, &e));
    assert_ok(identity_load(path, "onprem", ROLE_COORDINATOR, &identity, &e));
    log_open(&r->log, NULL, "ps", "job");
    assert_ok(loop_new(&r->loop, &e));
    r->hello = hello_from((struct process_id){.role = ROLE_PS, .instance = 1}, "job");
    r->coordinator = r->hello;
    r->coordinator.who = (struct process_id){.role = ROLE_COORDINATOR};
    assert_ok(net_listen(r->loop, "tls:127.0.0.1:0", identity, &r->coordinator, &guest_ops, r,
                         &listener, &e));
    snprintf(address, sizeof address, "%s\n", listener_address(listener));
    snprintf(path, sizeof path, "%s/state/coordinator.addr", r->run.path);
    assert_ok(fs_publish_file(&fs_real, path, address, strlen(address), &e));
    struct identity *own;
    snprintf(path, sizeof path, "%s/state/tls", r->run.path);
    assert_ok(identity_load(path, "onprem", ROLE_PS, &own, &e));
    struct ps_member_config c = {.loop = r->loop,
                                 .run = &r->run,
                                 .identity = own,
                                 .hello = &r->hello,
                                 .log = &r->log,
                                 .fill_join = fill_join,
                                 .linked = linked,
                                 .message = message,
                                 .heartbeat = heartbeat,
                                 .over = over,
                                 .arg = r};
    unsetenv("VIADUCT_AGENT_SOCKET");
    assert_ok(ps_member_open(&c, &r->member, &e));
    timer_start(r->loop, LIMIT_MS, 0, on_limit, r);
    loop_run(r->loop);
    loop_free(r->loop);
    ps_member_close(r->member);
    identity_free(identity);
    identity_free(own);
    log_close(&r->log);
    snprintf(command, sizeof command, "rm -rf '%s'", r->run.path);
    assert_int_equal(system(command), 0);
}

static void long_work_is_no_silence(void **state)
{
    struct room *r = calloc(1, sizeof *r);
    (void)state;
    meet(r);
    /* the others went out of the middle of the work */
    assert_true(r->beats >= 3 && r->asked < r->beats);
    assert_true(r->early >= 1);
    free(r);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(long_work_is_no_silence)};
    return cmocka_run_group_tests_name("member", tests, NULL, NULL);
}
