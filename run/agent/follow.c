/* What the agent does to make this node what the coordinator's view says: it starts and ends
 * workers and parameter servers. */
#include <signal.h>
#include <string.h>

#include "run/agent/agent_private.h"
#include "lib/base/text/shell.h"
#include "coordinator/plan/plan.h"

#define STORE_LOOK_MS 20

bool agent_gang_lives(void *arg, uint32_t incarnation)
{
    const struct agent *a = arg;
    for (unsigned i = 0; i < CHILDREN_MAX; i++) {
        const struct child *k = &a->children.child[i];
        if (k->used && k->who.role == ROLE_WORKER && k->who.instance == incarnation)
            return true;
    }
    return false;
}

int agent_own_host(const struct agent *a)
{
    return a->nodes > 1 ? a->node : -1;
}

static void kill_gang(struct agent *a, uint32_t incarnation)
{
    segments_end_gang(a->run.job, a->site, agent_own_host(a), incarnation);
    for (unsigned i = 0; i < CHILDREN_MAX; i++) {
        struct child *k = &a->children.child[i];
        if (k->used && k->who.role == ROLE_WORKER && k->who.instance == incarnation && !k->killed)
            children_dismiss(k);
    }
}

void agent_child_ended(void *arg, const struct msg_exited *m, bool killed)
{
    struct agent *a = arg;
    /* behind its training loop a script ends for itself alone */
    bool rank = m->who.role == ROLE_WORKER,
         finished = rank && a->script.program &&
                    rundir_has_finished(a->run.path, a->site, m->who.index, m->who.instance),
         fell = (m->signal != 0 || m->code != 0) && !finished;
    /* A gang dies whole: one fallen rank takes the others with it, at once; those on other hosts
     * when the coordinator names another launch. */
    if (rank && ((fell && !killed && !a->stopping) || !agent_gang_lives(a, m->who.instance)))
        kill_gang(a, m->who.instance);
    if (rank)
        sender_rank_ended(a, m->who.index);
    if (!killed)
        agent_tell(a, MSG_EXITED, m);
    if (rank)
        endings_rank_ended(a, m, killed);
    agent_follow_view(a); /* a newer instance may have waited for this end */
    agent_end_if_done(a);
}

/* ---- the view decides what runs ---- */
static bool may_launch(const struct agent *a, enum role role, uint16_t index, uint32_t instance)
{
    for (unsigned i = 0; i < CHILDREN_MAX; i++) {
        const struct child *k = &a->children.child[i];
        if (k->used && k->who.role == role && (role == ROLE_WORKER || k->who.index == index) &&
            k->who.instance != instance)
            /* it was killed, and must be gone before another opens its files and memory */
            return false;
    }
    return true;
}

void agent_place_rank(struct agent *a, unsigned rank)
{
    struct torchrun_place place = rendezvous_place(&a->rendezvous, rank);
    if (a->script.spec)
        worker_command_place(&a->worker, &a->script, &place);
}

static void look_again(void *arg)
{
    struct agent *a = arg;
    a->looks_again = NULL;
    agent_follow_view(a);
}

static bool knows_store(struct agent *a, uint32_t incarnation)
{
    if (!a->script.spec || rendezvous_is_ready(&a->rendezvous, incarnation))
        return true;
    if (!a->looks_again)
        a->looks_again = timer_start(a->loop, STORE_LOOK_MS, 0, look_again, a);
    return false;
}

/* A server tells other sites the address of the gateway, which the first node opens. */
static bool knows_door(struct agent *a)
{
    char address[ADDRESS_LIMIT];
    struct err none = ERR_INIT;
    if (!a->node || !a->has_door || rundir_door(&a->run, a->site, address, &none) == 0)
        return true;
    if (!a->looks_again)
        a->looks_again = timer_start(a->loop, STORE_LOOK_MS, 0, look_again, a);
    return false;
}

static bool pauses(struct agent *a)
{
    uint64_t pause_ms = endings_pause_ms(a);
    if (pause_ms && !a->looks_again)
        a->looks_again = timer_start(a->loop, pause_ms, 0, look_again, a);
    return pause_ms > 0;
}

static int launch_gang(struct agent *a, const struct view_gang *gang, struct err *err)
{
    if (!spare_prepare(a->children.spare, (unsigned)(a->end_rank - a->first_rank)) || pauses(a) ||
        !knows_store(a, gang->incarnation))
        return 0;
    TRY(children_mark(&a->children, ROLE_WORKER, 0, gang->incarnation, err));
    if (a->children.mpirun)
        return children_launch_world(
            &a->children,
            (struct process_id){
                .role = ROLE_WORKER, .site = a->site_index, .instance = gang->incarnation},
            gang->ranks, err);
    /* After the mark: no later agent publishes another port for this incarnation. */
    const char *told = launch_variables_read().host_address;
    if (a->script.spec)
        TRY(rendezvous_begin(&a->rendezvous, gang->incarnation,
                             told ? told : a->children.host_address, err));
    for (unsigned r = a->first_rank; r < a->end_rank; r++) {
        struct process_id who = {.role = ROLE_WORKER,
                                 .site = a->site_index,
                                 .index = (uint16_t)r,
                                 .instance = gang->incarnation};
        agent_place_rank(a, r);
        TRY(children_launch(&a->children, who, NULL, err));
        failpoint(FAIL_AGENT_LAUNCH);
    }
    return 0;
}

/* Launched once, not alive, and nobody saw it end: the agent before this one was dead, or died
 * while launching. */
static void note_unseen_death(struct agent *a, enum role role, unsigned index, uint32_t instance)
{
    struct msg_exited m = {.who = {.role = role,
                                   .site = a->site_index,
                                   .index = (uint16_t)index,
                                   .instance = instance},
                           .code = -1,
                           .signal = -1};
    snprintf(m.text, sizeof m.text, "ended while no agent was running");
    children_remember_death(&a->children, &m);
    agent_tell(a, MSG_EXITED, &m);
}

static void check_gang(struct agent *a, const struct view_gang *gang)
{
    unsigned end = a->children.mpirun ? a->first_rank + 1u : a->end_rank, missing = end;
    for (unsigned r = a->first_rank; r < end; r++) {
        struct process_id who = {
            .role = ROLE_WORKER, .index = (uint16_t)r, .instance = gang->incarnation};
        if (children_death(&a->children, who))
            return;
        if (!children_find(&a->children, ROLE_WORKER, who.index, who.instance))
            missing = MIN(missing, r);
    }
    if (missing == end)
        return;
    note_unseen_death(a, ROLE_WORKER, missing, gang->incarnation);
    kill_gang(a, gang->incarnation);
}

/* Nobody can launch an MPI world again: a visiting site goes without it, a run at home ends. */
static int end_without_world(struct agent *a, unsigned ranks, struct err *err)
{
    struct msg_drain m = {.site = a->site_index};
    char words[60];
    mpirun_words(ranks, words, sizeof words);
    if (!agent_is_visiting())
        return err_set(err, ERR_TEMPORARY,
                       "the MPI job of site '%s' has ended; resume with: %s viaduct run "
                       "%s/spec.yaml --resume --dir %s --site %s",
                       a->site, words, SHELL_WORD(a->run.path), SHELL_WORD(a->run.path), a->site);
    log_error(&a->log, "the MPI job of this site has ended; the site leaves the run");
    a->goes_without_world = true;
    if (a->job.spec.mode !=
        MODE_LANES) /* no drain: the others wait, and the seals stay for the next job */
        agent_give_up(a, err_exit_code(ERR_TEMPORARY));
    else if (a->joined)
        agent_tell(a, MSG_DRAIN, &m); /* answered by STOP */
    else
        agent_begin_stop(a, err_exit_code(ERR_TEMPORARY));
    return 0;
}

static int follow_world(struct agent *a, const struct view_gang *gang, struct err *err)
{
    uint32_t invited = world_invited(a->world);
    struct process_id earlier = {.role = ROLE_WORKER, .instance = gang->incarnation};
    if (!gang->wanted || gang->incarnation <= invited || a->goes_without_world)
        return 0;
    /* The scripts of an own loop do not use MPI, so the MPI job can start them again. */
    if ((invited && a->job.spec.mode == MODE_LANES) || world_is_gone(a->world))
        return end_without_world(a, gang->ranks, err);
    if (invited && world_is_ending(a->world))
        return 0;
    if (invited)
        segments_end_gang(a->run.job, a->site, agent_own_host(a), invited);
    /* an earlier world, which nobody saw end */
    if (gang->incarnation <= a->children.gang_launched) {
        if (!children_death(&a->children, earlier))
            note_unseen_death(a, ROLE_WORKER, 0, gang->incarnation);
        return 0;
    }
    TRY(children_mark(&a->children, ROLE_WORKER, 0, gang->incarnation, err));
    return world_invite(a->world, gang->incarnation, err);
}

/* mpirun ends its ranks a second after a signal, and they may hold what is to be saved. Their last
 * version is still in this host's memory, and plain workers take it from there. */
static void save_without_world(struct agent *a, const char *who_asks)
{
    struct err err = ERR_INIT;
    if (rundir_ask_stop(a->run.path, who_asks, &err) < 0)
        log_warn(&a->log, "%s", err.text);
    a->saves_without_world = a->drain = true;
    agent_ask_to_end(a);
}

/* Whether new ranks on this host can save what the world's ranks held. In an own loop that is
 * everything, in seals on their hosts; a script that failed by itself has saved already. */
static bool can_save(const struct agent *a, const struct msg_exited *m)
{
    const char *name = launch_variables_read().mpi_world;
    struct store_board board = {a->run.path, a->site, m->who.instance, name ? name : ""};
    struct store_address store;
    if (a->job.spec.mode == MODE_LANES)
        return m->code < 0 && m->signal < 0;
    return (m->signal != 0 || m->code == err_exit_code(ERR_TEMPORARY)) &&
           store_find(&board, 0, &store) && strcmp(store.host, STORE_LOOPBACK) == 0;
}

void agent_world_gone(void *arg)
{
    struct agent *a = arg;
    struct msg_exited m = {
        .who = {.role = ROLE_WORKER, .site = a->site_index, .instance = world_invited(a->world)}};
    if (a->stopping)
        return;
    bool asked = world_last_words(a->world, &m);
    log_warn(&a->log, "the MPI job of this site ended: rank %u, code %d, signal %d", m.who.index,
             m.code, m.signal);
    /* The supervisor asks for the same, but mpirun may have killed rank 0 before it did. */
    if (asked && agent_is_visiting()) {
        agent_drain(a, SIGTERM);
        return;
    }
    bool nobody_died = m.code < 0 && m.signal < 0;
    if (m.who.instance && !agent_is_visiting() && can_save(a, &m))
        save_without_world(a, nobody_died ? "mpirun, which received a signal to end"
                                          : "mpirun, after the death of a rank");
    if (m.who.instance) {
        children_remember_death(&a->children, &m);
        agent_tell(a, MSG_EXITED, &m);
    }
    if (agent_is_visiting()) {
        struct err none = ERR_INIT;
        end_without_world(a, 0, &none);
    }
    agent_follow_view(a);
}

static int follow_gang(struct agent *a, const struct view_gang *gang, struct err *err)
{
    if (a->world && !a->saves_without_world)
        return follow_world(a, gang, err);
    for (unsigned i = 0; i < CHILDREN_MAX; i++) {
        const struct child *k = &a->children.child[i];
        if (k->used && k->who.role == ROLE_WORKER && !k->killed &&
            (!gang->wanted || k->who.instance < gang->incarnation))
            kill_gang(a, k->who.instance);
    }
    if (!gang->wanted || gang->incarnation < a->children.gang_launched)
        return 0;
    if (gang->incarnation > a->children.gang_launched)
        return may_launch(a, ROLE_WORKER, 0, gang->incarnation) ? launch_gang(a, gang, err) : 0;
    check_gang(a, gang);
    return 0;
}

static int follow_slot(struct agent *a, unsigned s, const struct view_slot *slot, struct err *err)
{
    uint32_t launched = a->children.slot_launched[s];
    struct process_id who = {
        .role = ROLE_PS, .site = a->site_index, .index = (uint16_t)s, .instance = slot->instance};
    if (slot->instance > launched && may_launch(a, ROLE_PS, who.index, who.instance) &&
        knows_door(a)) {
        TRY(children_mark(&a->children, ROLE_PS, who.index, who.instance, err));
        return children_launch(&a->children, who, NULL, err);
    }
    if (slot->instance == launched &&
        !children_find(&a->children, ROLE_PS, who.index, who.instance) &&
        !children_death(&a->children, who))
        note_unseen_death(a, ROLE_PS, s, slot->instance);
    return 0;
}

/* By the view: a joined site may have a spec in which the other sites have other slots. */
unsigned agent_node_of_slot(const struct agent *a, unsigned slot)
{
    unsigned before = 0;
    for (unsigned s = 0; s < slot; s++)
        before += a->view.slot[s].site == a->site_index;
    return placement_server_node(&a->job.spec.sites[a->site_index], before);
}

/* An excluded instance may still run. After a resume with other numbers of servers, its slot may
 * also be gone, or belong to another site. */
static void kill_old_servers(struct agent *a)
{
    for (unsigned i = 0; i < CHILDREN_MAX; i++) {
        struct child *k = &a->children.child[i];
        if (k->used && k->who.role == ROLE_PS && !k->killed &&
            (k->who.index >= a->view.slot_count ||
             k->who.instance < a->view.slot[k->who.index].instance))
            children_kill(k);
    }
}

void agent_follow_view(struct agent *a)
{
    struct err err = ERR_INIT;
    int rc = 0;
    if (a->stopping || !a->have_view)
        return;
    kill_old_servers(a);
    for (unsigned s = 0; s < a->view.slot_count && rc == 0 && !a->embedded; s++)
        if (a->view.slot[s].site == a->site_index && agent_node_of_slot(a, s) == a->node)
            rc = follow_slot(a, s, &a->view.slot[s], &err);
    if (rc == 0)
        rc = follow_gang(a, &a->view.gang[a->site_index], &err);
    if (rc == 0)
        return;
    struct msg_failed m = {.who = a->hello.who, .code = rc};
    snprintf(m.text, sizeof m.text, "%.*s", (int)sizeof m.text - 1, err.text);
    log_error(&a->log, "%s", err.text);
    agent_tell(a, MSG_FAILED, &m);
}
