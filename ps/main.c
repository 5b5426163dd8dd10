/* `viaduct ps`: one process that holds copies of shards. Threads: this loop, and the disk's. */
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "jobs/launch/launch.h"
#include "ps/ps.h"
#include "ps/relay_links.h"

#define TICK_MS 100
#define GUESTS_MAX (1024 + SITES_LIMIT * RANKS_LIMIT)
#define PARTS_TOLD 32
#define FAREWELL_MS 30
#define FULL_BYTES ((size_t)1 << 20)

struct guest {
    struct link *link;
    struct process_id who;
}; /* somebody who dialled us */

struct ps {
    struct loop *loop;
    struct log log;
    struct rundir run;
    const char *site;
    uint16_t slot;
    uint32_t instance;
    struct identity *identity;
    struct msg_hello hello;
    struct work_thread *disk;
    struct ps_member *member;
    struct ps_peers *peers;
    struct relay_links *relay;
    struct listener *listen_unix, *listen_tls;
    bool other_host;             /* than the first of its site */
    char at_door[ADDRESS_LIMIT]; /* of such a one: where the site's gateway forwards from; or "" */
    struct guest guest[GUESTS_MAX];
    unsigned guest_end;                /* no place from here on was ever taken */
    struct log_few strangers, refused; /* anybody may dial */
    uint64_t guest_wan;                /* of guests of other sites whose links are closed */
    bool have_plan, have_view;
    struct msg_plan plan;
    struct declaration declaration;
    struct msg_view view;
    struct ps_host *host[SHARDS_LIMIT];
    /* code < 0: told again over each new link to the coordinator */
    struct msg_failed failed;
    int exit_code;
    struct err end; /* why, when not in good order */
};

static void finish(struct ps *p, int code)
{
    p->exit_code = code;
    loop_stop(p->loop);
}

/* ---- what hosts ask of us ---- */
static void host_send(void *arg, uint8_t slot, enum msg_type type, const void *m,
                      const struct bytes *payload, unsigned pieces)
{
    struct ps *p = arg;
    if (slot == PS_TO_COORDINATOR)
        ps_member_send(p->member, type, p->view.view.number, m, payload, pieces);
    else
        ps_peers_send(p->peers, slot, type, p->view.view.number, m, payload, pieces);
}

static void host_reply(void *arg, void *peer, const struct msg_pullreply *m,
                       const struct bytes *payload, unsigned pieces)
{
    struct ps *p = arg;
    struct err err = ERR_INIT;
    if (link_send(peer, MSG_PULLREPLY, m->view, m, payload, pieces, &err) < 0)
        log_warn(&p->log, "cannot answer a request for weights: %s", err.text);
}

static void host_wanted(void *arg, void *peer, const struct msg_wanted *m)
{
    struct ps *p = arg;
    struct err err = ERR_INIT;
    if (link_send(peer, MSG_WANTED, m->view, m, NULL, 0, &err) < 0)
        log_warn(&p->log, "cannot answer an offer: %s", err.text);
}

static bool host_busy(void *arg, void *peer)
{
    (void)arg;
    return link_under_way(peer) > 0;
}

static bool host_full(void *arg, void *peer)
{
    (void)arg;
    return link_queued(peer) >= FULL_BYTES;
}

static void host_fail(void *arg, int code, uint64_t step, const char *text)
{
    struct ps *p = arg;
    struct msg_failed *m = &p->failed;
    *m = (struct msg_failed){.who = p->hello.who, .code = code, .step = step};
    snprintf(m->text, sizeof m->text, "%.*s", (int)sizeof m->text - 1, text);
    log_error(&p->log, "%s", text);
    ps_member_send(p->member, MSG_FAILED, p->view.view.number, m, NULL, 0);
}

static void host_works(void *arg)
{
    ps_member_works(((struct ps *)arg)->member);
}

static void make_hosts(struct ps *p)
{
    for (unsigned s = 0; s < p->plan.shard_count; s++) {
        struct ps_host_config c = {.loop = p->loop,
                                   .disk = p->disk,
                                   .log = &p->log,
                                   .plan = &p->plan,
                                   .declaration = &p->declaration,
                                   .run_dir = p->run.path,
                                   .job = p->run.job,
                                   .site = p->hello.who.site,
                                   .slot = (uint8_t)p->slot,
                                   .shard = (uint8_t)s,
                                   .instance = p->instance,
                                   .send = host_send,
                                   .reply = host_reply,
                                   .wanted = host_wanted,
                                   .busy = host_busy,
                                   .full = host_full,
                                   .fail = host_fail,
                                   .works = host_works,
                                   .arg = p};
        struct err err = ERR_INIT;
        if (ps_host_open(&c, &p->host[s], &err) < 0) {
            host_fail(p, err.code, 0, err.text);
            return;
        }
    }
}

static void adopt(struct ps *p, const struct guest *g);

static void show_view(struct ps *p)
{
    ps_peers_view(p->peers, &p->view);
    for (unsigned i = 0; i < p->guest_end; i++)
        if (p->guest[i].link)
            adopt(p, &p->guest[i]);
    for (unsigned s = 0; s < SHARDS_LIMIT; s++)
        if (p->host[s])
            ps_host_view(p->host[s], &p->view.view);
}

/* ---- the coordinator ---- */
static void fill_join(void *arg, struct msg_join *join, struct bytes *payload)
{
    struct ps *p = arg;
    (void)payload;
    snprintf(join->address_unix, sizeof join->address_unix, "%s", listener_address(p->listen_unix));
    if (!p->listen_tls)
        return;
    /* Only the own site uses the first address, and other sites cannot reach a visiting one. */
    const char *own = listener_address(p->listen_tls);
    bool visits = launch_variables_read().visiting.set;
    if (visits || p->other_host)
        snprintf(join->address_unix, ADDRESS_LIMIT, "%s", own);
    if (!visits)
        snprintf(join->address_tls, ADDRESS_LIMIT, "%s", *p->at_door ? p->at_door : own);
}

/* They dial at the same moment: as members, and twice to have messages relayed. */
static void expect_ranks(struct ps *p)
{
    unsigned ranks = 0;
    for (unsigned i = 0; i < p->view.view.site_count; i++)
        ranks += p->view.view.gang[i].ranks;
    if (p->listen_tls)
        listener_expect(p->listen_tls, 3 * ranks);
}

static void on_linked(void *arg)
{
    struct ps *p = arg;
    struct msg_part part[PARTS_TOLD];
    if (p->failed.code < 0)
        ps_member_send(p->member, MSG_FAILED, p->view.view.number, &p->failed, NULL, 0);
    for (unsigned s = 0; s < SHARDS_LIMIT; s++) {
        if (!p->host[s])
            continue;
        unsigned n = ps_host_parts(p->host[s], part, PARTS_TOLD);
        for (unsigned i = 0; i < n; i++)
            ps_member_send(p->member, MSG_PART, p->view.view.number, &part[i], NULL, 0);
        ps_host_linked(p->host[s], PS_TO_COORDINATOR);
    }
}

static void on_plan(struct ps *p, const struct msg_plan *m, const uint8_t *payload, size_t size)
{
    struct err err = ERR_INIT;
    if (p->have_plan)
        return;
    if (declaration_decode(&p->declaration, payload, size, &err) < 0) {
        host_fail(p, err.code, 0, err.text);
        return;
    }
    p->plan = *m;
    p->have_plan = true;
    ps_peers_expect(p->peers, PS_QUEUE_MODELS * p->declaration.layout.elems * sizeof(float));
    make_hosts(p);
    if (p->have_view)
        show_view(p);
}

/* Slots that hold other copies of the shards of which this one holds a copy. */
static uint32_t partners(const struct ps *p, bool with_vacant)
{
    uint32_t slots = 0;
    for (unsigned s = 0; s < p->view.view.shard_count; s++) {
        const struct view_shard *vs = &p->view.view.shard[s];
        uint32_t holders = 0;
        for (unsigned i = 0; i < vs->copy_count; i++)
            holders |= vs->copy[i].role == COPY_NONE && !with_vacant ? 0 : 1u << vs->copy[i].slot;
        slots |= holders >> p->slot & 1 ? holders : 0;
    }
    return slots & ~(1u << p->slot);
}

static void heartbeat(void *arg, struct msg_heartbeat *m)
{
    struct ps *p = arg;
    m->version = p->host[0] ? ps_host_version(p->host[0]) : 0;
    m->wan_sent_bytes =
        ps_peers_wan_bytes(p->peers) + p->guest_wan + relay_links_wan_bytes(p->relay);
    for (unsigned s = 0; s < SHARDS_LIMIT; s++)
        m->progress += p->host[s] ? ps_host_saved(p->host[s]) : 0;
    for (unsigned i = 0; i < p->guest_end; i++)
        if (p->guest[i].link && p->guest[i].who.site != p->hello.who.site) {
            uint64_t sent, received;
            link_traffic(p->guest[i].link, &sent, &received);
            m->wan_sent_bytes += sent;
        }
    struct msg_stuck stuck = {.who = p->hello.who};
    stuck.slots = ps_peers_stuck(p->peers, partners(p, false), &stuck.ms);
    if (stuck.slots)
        ps_member_send(p->member, MSG_STUCK, p->view.view.number, &stuck, NULL, 0);
}

static void tell_times(struct ps *p)
{
    struct msg_times m = {.generation = p->view.view.generation};
    for (unsigned s = 0; s < SHARDS_LIMIT; s++)
        m.count += p->host[s] && ps_host_held(p->host[s], &m.step[m.count]);
    if (m.count)
        ps_member_send(p->member, MSG_TIMES, p->view.view.number, &m, NULL, 0);
}

static void on_coordinator(void *arg, enum msg_type type, void *m, const uint8_t *payload,
                           size_t size)
{
    struct ps *p = arg;
    if (type == MSG_PLAN) {
        on_plan(p, m, payload, size);
    } else if (type == MSG_VIEW) {
        const struct msg_view *v = m;
        if (p->have_view && v->view.number < p->view.view.number)
            return;
        p->view = *v;
        p->have_view = true;
        expect_ranks(p);
        ps_peers_only(p->peers, partners(p, true));
        if (p->have_plan)
            show_view(p);
        else
            ps_peers_view(p->peers, &p->view);
    } else if (type == MSG_COMMIT || type == MSG_SAVE || type == MSG_SUM) {
        uint8_t shard = type == MSG_COMMIT ? ((struct msg_commit *)m)->shard
                        : type == MSG_SAVE ? ((struct msg_save *)m)->shard
                                           : ((struct msg_sum *)m)->shard;
        if (shard < SHARDS_LIMIT && p->host[shard])
            ps_host_message(p->host[shard], PS_TO_COORDINATOR, 0, NULL, type, m, payload, size);
    } else if (type == MSG_STOP) {
        struct msg_leave leave = {.who = p->hello.who};
        struct msg_heartbeat last = {.who = p->hello.who};
        heartbeat(p, &last);
        tell_times(p);
        ps_member_send(p->member, MSG_HEARTBEAT, 0, &last, NULL, 0);
        ps_member_send(p->member, MSG_LEAVE, 0, &leave, NULL, 0);
        /* the last words go out first */
        timer_start(p->loop, FAREWELL_MS, 0, (void (*)(void *))loop_stop, p->loop);
    }
}

static void on_over(void *arg, const struct err *why)
{
    struct ps *p = arg;
    p->end = *why;
    finish(p, err_exit_code(why->code));
}

/* ---- other processes ---- */
static struct ps_host *host_of(struct ps *p, enum msg_type type, const void *m)
{
    uint8_t shard = UINT8_MAX;
    switch (type) {
    case MSG_CONTRIBUTE: shard = ((const struct msg_contribute *)m)->shard; break;
    case MSG_OFFER: shard = ((const struct msg_offer *)m)->shard; break;
    case MSG_REPLICATE: shard = ((const struct msg_replicate *)m)->shard; break;
    case MSG_BLOCK: shard = ((const struct msg_block *)m)->shard; break;
    case MSG_ACK: shard = ((const struct msg_ack *)m)->shard; break;
    case MSG_PULL: shard = ((const struct msg_pull *)m)->shard; break;
    case MSG_SEED: shard = ((const struct msg_seed *)m)->shard; break;
    default: break;
    }
    return shard < SHARDS_LIMIT ? p->host[shard] : NULL;
}

/* Its certificate says of which site it is, and the view of which site the slot. Without a view no
 * message changes anything. */
static bool may_hold(const struct ps *p, const struct process_id *who)
{
    return who->role == ROLE_PS && who->index < SLOTS_LIMIT &&
           (!p->have_view || p->view.view.slot[who->index].site == who->site);
}

static void adopt(struct ps *p, const struct guest *g)
{
    if (p->have_view && may_hold(p, &g->who))
        ps_peers_adopt(p->peers, (uint8_t)g->who.index, g->who.instance, g->link);
}

static void guest_drained(void *arg, struct link *link)
{
    struct ps *p = arg;
    (void)link;
    for (unsigned s = 0; s < SHARDS_LIMIT; s++)
        if (p->host[s])
            ps_host_drained(p->host[s]);
}

static void guest_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    struct ps *p = arg;
    if (link_is_tls(link) && rundir_site(&p->run, link_peer_site(link)) != peer->who.site) {
        log_warn_few(&p->log, &p->refused,
                     "a process with a certificate of site '%s' claims to belong to another site; "
                     "connection closed",
                     link_peer_site(link));
        link_close(link);
        return;
    }
    if (peer->features & FEATURE_MAIL) {
        relay_links_adopt(p->relay, link);
        return;
    }
    for (unsigned i = 0; i < GUESTS_MAX; i++)
        if (!p->guest[i].link) {
            p->guest_end = MAX(p->guest_end, i + 1);
            p->guest[i] = (struct guest){link, peer->who};
            adopt(p, &p->guest[i]);
            return;
        }
    log_warn_few(&p->log, &p->refused, "more than %d processes try to connect; refused one",
                 GUESTS_MAX);
    link_close(link);
}

static void guest_message(void *arg, struct link *link, enum msg_type type, void *m,
                          const uint8_t *payload, size_t size)
{
    struct ps *p = arg;
    const struct process_id *who = &link_peer(link)->who;
    bool from_copy = type == MSG_REPLICATE || type == MSG_BLOCK || type == MSG_ACK;
    bool from_rank = type == MSG_CONTRIBUTE || type == MSG_OFFER || type == MSG_PULL ||
                     type == MSG_SEED ||
                     (type == MSG_WARM && ((struct msg_warm *)m)->back <= WARM_BYTES_MAX);
    struct ps_host *h = host_of(p, type, m);
    struct err err = ERR_INIT;
    if ((from_copy && !may_hold(p, who)) || (from_rank && who->role != ROLE_WORKER) ||
        (!from_copy && !from_rank)) {
        log_warn_few(
            &p->log, &p->refused,
            "a %s message from a process that is not allowed to send it; connection closed",
            msg_type_name(type));
        link_close(link);
        return;
    }
    if (type == MSG_PULL && ((struct msg_pull *)m)->early)
        link_on_drain(link, FULL_BYTES, guest_drained);
    if (type == MSG_WARM && ps_warm(link, ((struct msg_warm *)m)->back, &err) < 0)
        log_warn(&p->log, "cannot prepare a connection: %s", err.text);
    if (h)
        ps_host_message(h, (uint8_t)who->index, who->instance, link, type, m, payload, size);
}

static void guest_closed(void *arg, struct link *link, const struct err *why)
{
    struct ps *p = arg;
    ps_member_silence(p->member, link_peer(link)->who, link);
    ps_peers_closed(p->peers, link);
    for (unsigned i = 0; i < p->guest_end; i++)
        if (p->guest[i].link == link) {
            uint64_t sent = 0, received;
            link_traffic(link, &sent, &received);
            p->guest_wan += p->guest[i].who.site != p->hello.who.site ? sent : 0;
            p->guest[i].link = NULL;
        }
    for (unsigned s = 0; s < SHARDS_LIMIT; s++)
        if (p->host[s])
            ps_host_forget(p->host[s], link);
    if (why->code == ERR_CORRUPT || why->code == ERR_DENIED)
        log_warn_few(&p->log, &p->strangers, "%s", why->text);
}

static const struct link_ops guest_ops = {guest_opened, guest_message, guest_closed};

static void peer_silent(void *arg, struct process_id to, const struct link *link)
{
    ps_member_silence(((struct ps *)arg)->member, to, link);
}

static void peer_opened(void *arg, uint8_t slot)
{
    struct ps *p = arg;
    for (unsigned s = 0; s < SHARDS_LIMIT; s++)
        if (p->host[s])
            ps_host_linked(p->host[s], slot);
}

/* Peers send over links of their own; only to a visiting site, which nobody can dial, over those
 * that it dialled. */
static void peer_message(void *arg, uint8_t slot, uint32_t instance, enum msg_type type, void *m,
                         const uint8_t *payload, size_t size)
{
    struct ps *p = arg;
    struct ps_host *h =
        type == MSG_REPLICATE || type == MSG_BLOCK || type == MSG_ACK ? host_of(p, type, m) : NULL;
    if (h)
        ps_host_message(h, slot, instance, NULL, type, m, payload, size);
}

static void on_tick(void *arg)
{
    struct ps *p = arg;
    for (unsigned s = 0; s < SHARDS_LIMIT; s++) {
        for (unsigned slot = 0; p->host[s] && slot < SLOTS_LIMIT; slot++)
            if (ps_peers_queued(p->peers, (uint8_t)slot) > 0)
                ps_host_busy(p->host[s], (uint8_t)slot);
        if (p->host[s])
            ps_host_tick(p->host[s]);
    }
    relay_links_tick(p->relay);
    tell_times(p);
}

/* Where other sites dial us: nowhere at a visiting site; behind the front door of this host, where
 * its agent has one; else at a port of our own, at VIADUCT_HOST_ADDRESS when sites are on other
 * hosts. On another node than the first, that port is also where the door forwards to. */
static int listen_outside(struct ps *p, uint8_t site_index, struct err *err)
{
    char address[ADDRESS_LIMIT], passing[108], name[RUNDIR_SERVER_NAME_BYTES];
    const struct launch_variables told = launch_variables_read();
    const char *host = told.host_address ? told.host_address : "127.0.0.1";
    struct err none = ERR_INIT;
    if (told.visiting.set && !told.mpi_world_spread.set && !told.host_index.set)
        return 0; /* else for its other hosts */
    int rc = rundir_door(&p->run, p->site, address, &none);
    p->other_host = told.host_index.set && told.host_index.value > 0;
    rundir_server_name(&p->run, p->site, p->slot, name);
    if (rc == 0 && p->other_host &&
        snprintf(p->at_door, sizeof p->at_door, "%s/%s", address, name) >= (int)sizeof p->at_door)
        return err_set(err, ERR_USAGE, "%s is too long; use a shorter host name for the gateway",
                       address);
    if (rc == ERR_NOT_FOUND || *p->at_door) {
        if (!host_join("tls:", host, "0", address, sizeof address))
            return err_set(err, ERR_USAGE, "the address of this host is too long: %.80s", host);
        return net_listen(p->loop, address, p->identity, &p->hello, &guest_ops, p, &p->listen_tls,
                          err);
    }
    if (rc < 0)
        return *err = none, rc;
    rundir_door_socket(&p->run, site_index, passing);
    const struct door_place place = {.address = address, .passing = passing, .name = name};
    return net_listen_at_door(p->loop, &place, p->identity, &p->hello, &guest_ops, p,
                              &p->listen_tls, err);
}

static int set_up(struct ps *p, uint8_t site_index, struct err *err)
{
    char path[700];
    TRY(loop_new(&p->loop, err));
    loop_use_rdma(p->loop, p->site, p->run.path, &p->log);
    p->hello =
        hello_from((struct process_id){ROLE_PS, site_index, p->slot, p->instance}, p->run.job);
    TRY(relay_links_open(p->loop, &p->log, p->hello.who, &p->relay, err));
    TRY(node_key_load(launch_variables_read().node_key, p->run.path, p->site, ROLE_PS, &p->identity,
                      err));
    snprintf(path, sizeof path, "unix:%s/ps-%u-%u", p->run.sockets, p->slot, p->instance);
    TRY(net_listen(p->loop, path, p->identity, &p->hello, &guest_ops, p, &p->listen_unix, err));
    TRY(listen_outside(p, site_index, err));
    TRY(work_thread_open(p->loop, &p->disk, err));
    struct ps_peers_config peers = {.loop = p->loop,
                                    .run = &p->run,
                                    .identity = p->identity,
                                    .hello = &p->hello,
                                    .log = &p->log,
                                    .own_slot = (uint8_t)p->slot,
                                    .other_host = p->other_host,
                                    .opened = peer_opened,
                                    .message = peer_message,
                                    .silent = peer_silent,
                                    .arg = p};
    TRY(ps_peers_open(&peers, &p->peers, err));
    failpoint(FAIL_PS_JOIN);
    struct ps_member_config member = {.loop = p->loop,
                                      .run = &p->run,
                                      .identity = p->identity,
                                      .hello = &p->hello,
                                      .log = &p->log,
                                      .fill_join = fill_join,
                                      .linked = on_linked,
                                      .message = on_coordinator,
                                      .heartbeat = heartbeat,
                                      .over = on_over,
                                      .arg = p};
    TRY(ps_member_open(&member, &p->member, err));
    timer_start(p->loop, TICK_MS, TICK_MS, on_tick, p);
    return 0;
}

static int parse(struct ps *p, int argc, char **argv, struct err *err)
{
    const char *run = NULL;
    for (int i = 1; i + 1 < argc; i += 2) {
        if (strcmp(argv[i], "--run") == 0)
            run = argv[i + 1];
        else if (strcmp(argv[i], "--site") == 0)
            p->site = argv[i + 1];
        else if (strcmp(argv[i], "--slot") == 0)
            p->slot = (uint16_t)strtoul(argv[i + 1], NULL, 10);
        else if (strcmp(argv[i], "--instance") == 0)
            p->instance = (uint32_t)strtoul(argv[i + 1], NULL, 10);
    }
    if (!run || !p->site || p->slot >= SLOTS_LIMIT || !p->instance)
        return err_set(err, ERR_USAGE,
                       "ps: --run, --site, --slot and --instance are missing; agents start this "
                       "process automatically");
    return rundir_open(&p->run, run, err);
}

static void tear_down(struct ps *p)
{
    work_thread_close(p->disk); /* parts under way are finished */
    if (p->loop)
        loop_free(p->loop);
    ps_member_close(p->member);
    ps_peers_close(p->peers);
    relay_links_close(p->relay);
    for (unsigned s = 0; s < SHARDS_LIMIT; s++)
        ps_host_close(p->host[s]);
    identity_free(p->identity);
    declaration_fini(&p->declaration);
    log_close(&p->log);
}

int ps_main(int argc, char **argv)
{
    struct err err = ERR_INIT;
    struct ps *p = calloc(1, sizeof *p);
    CHECK(p != NULL);
    int rc = parse(p, argc, argv, &err), site = -1;
    if (rc == 0) {
        char name[100], who[80];
        snprintf(name, sizeof name, "ps-%s-%u", p->site, p->slot);
        snprintf(who, sizeof who, "ps %s/%u", p->site, p->slot);
        site = rundir_site(&p->run, p->site);
        rc = rundir_begin(&p->run, name, who, &p->log, &err);
    }
    if (rc == 0)
        rc = site < 0 ? err_set(&err, ERR_USAGE, "%s has no site '%s'", p->run.path, p->site)
                      : set_up(p, (uint8_t)site, &err);
    if (rc == 0) {
        log_info(&p->log, "slot %u, instance %u, pid %d", p->slot, p->instance, (int)getpid());
        loop_run(p->loop);
        if (p->end.code < 0)
            fprintf(stderr, "viaduct: ps: %s\n", p->end.text);
    } else {
        fprintf(stderr, "viaduct: ps: %s\n", err.text);
        p->exit_code = err_exit_code(rc);
    }
    tear_down(p);
    int code = p->exit_code;
    free(p);
    return code;
}
