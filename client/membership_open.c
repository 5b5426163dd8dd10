/* Who a rank is, and the lock that guards it. */
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

#include "client/membership_private.h"
#include "jobs/launch/launch.h"

int client_error(struct viaduct_error *out, const struct err *err)
{
    if (out) {
        out->code = err->code;
        snprintf(out->text, sizeof out->text, "%s", err->text);
    }
    return err->code;
}

static int number_from(const char *name, struct launch_number told, int64_t given, uint32_t *out,
                       struct err *err)
{
    if (given < 0 && (!told.set || told.value < 0))
        return err_set(err, ERR_USAGE, "%s is not set; start this program with `viaduct run`",
                       name);
    *out = given >= 0 ? (uint32_t)given : (uint32_t)told.value;
    return 0;
}

/* A site of several hosts: its agents say which of them this is. */
static int find_host(struct standing *is, struct launch_number told, struct err *err)
{
    if (told.set && (told.value < 0 || told.value >= NODES_LIMIT))
        return err_set(err, ERR_USAGE, "VIADUCT_HOST_INDEX is not the number of a host below %u",
                       NODES_LIMIT);
    is->host_index = told.set ? (uint16_t)told.value : 0;
    return 0;
}

static int identify(struct membership *m, struct membership_place place, struct err *err)
{
    const struct launch_variables told = launch_variables_read();
    const char *run = place.run_dir ? place.run_dir : told.run;
    const char *site = place.site ? place.site : told.site;
    struct standing *is = &m->is;
    uint32_t rank = 0, incarnation = 0;
    char name[100], who[80];
    if (!run || !site)
        return err_set(err, ERR_USAGE,
                       "VIADUCT_RUN and VIADUCT_SITE are not set; start this program with "
                       "`viaduct run`");
    TRY(number_from("VIADUCT_RANK", told.rank, place.rank, &rank, err));
    TRY(number_from("VIADUCT_INCARNATION", told.incarnation, place.incarnation, &incarnation, err));
    TRY(rundir_open(&is->run, run, err));
    m->shm = shm_hold(is->run.job, is->run.sockets);
    snprintf(is->site, sizeof is->site, "%s", site);
    int index = rundir_site(&is->run, site);
    if (index < 0)
        return err_set(err, ERR_USAGE, "%s has no site '%s'", is->run.path, site);
    snprintf(name, sizeof name, "worker-%s-%u", site, rank);
    snprintf(who, sizeof who, "worker %s/%u", site, rank);
    is->who = (struct process_id){ROLE_WORKER, (uint8_t)index, (uint16_t)rank, incarnation};
    m->hello = hello_from(is->who, is->run.job);
    TRY(rundir_begin(&is->run, name, who, &m->log, err));
    TRY(find_host(is, told.host_index, err));
    return node_key_load(told.node_key, is->run.path, site, ROLE_WORKER, &is->identity, err);
}

int membership_open(struct membership_place place, struct membership **out, struct err *err)
{
    struct membership *m = *out = calloc(1, sizeof *m);
    if (!m)
        return err_set(err, ERR_NO_MEMORY, "no memory to join a run");
    m->is.log = &m->log;
    pthread_mutex_init(&m->lock, NULL);
    pthread_mutex_init(&m->letters_lock, NULL);
    pthread_condattr_t monotonic; /* deadlines, whatever becomes of the host's clock */
    pthread_condattr_init(&monotonic);
    pthread_condattr_setclock(&monotonic, CLOCK_MONOTONIC);
    pthread_cond_init(&m->wake, &monotonic);
    pthread_condattr_destroy(&monotonic);
    return identify(m, place, err);
}

void membership_unlink(struct membership *m)
{
    if (!m || !m->is.loop)
        return;
    loop_free(m->is.loop);
    m->is.loop = NULL;
    ps_member_close(m->member);
    ps_peers_close(m->peers);
}

void membership_close(struct membership *m)
{
    if (!m)
        return;
    membership_unlink(m);
    shm_let_go(&m->shm);
    identity_free(m->is.identity);
    letters_free(m);
    free(m->declaration_bytes);
    log_close(&m->log);
    pthread_mutex_destroy(&m->lock);
    pthread_mutex_destroy(&m->letters_lock);
    pthread_cond_destroy(&m->wake);
    free(m);
}

const struct standing *membership_standing(const struct membership *m)
{
    return &m->is;
}

void membership_lock(struct membership *m)
{
    pthread_mutex_lock(&m->lock);
}

void membership_unlock(struct membership *m)
{
    pthread_mutex_unlock(&m->lock);
}

void membership_wait(struct membership *m)
{
    pthread_cond_wait(&m->wake, &m->lock);
}

void membership_wake(struct membership *m)
{
    pthread_cond_broadcast(&m->wake);
}

void membership_progress(struct membership *m)
{
    atomic_fetch_add(&m->progress, 1);
}

void membership_say_finished(struct membership *m, bool whole)
{
    struct err err = ERR_INIT;
    const struct standing *is = &m->is;
    if (rundir_say_finished(&is->run, is->site, is->who.index, is->who.instance, whole, &err) < 0)
        log_warn(&m->log, "%s", err.text);
}
