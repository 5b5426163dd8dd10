/* How a training program becomes a rank of a run. */
#include "client/client.h"
#include "launch/launch.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static int number_from(const char *name, struct launch_number told, int64_t given, uint32_t *out,
                       struct err *err)
{
    if (given < 0 && (!told.set || told.value < 0))
        return err_set(err, ERR_USAGE, "%s is not set; start this program with `viaduct run`",
                       name);
    *out = given >= 0 ? (uint32_t)given : (uint32_t)told.value;
    return 0;
}

static int declare(struct viaduct *v, const struct viaduct_config *c, struct err *err)
{
    TRY(config_declare(c, &v->declaration, err));
    TRY(declaration_encode(&v->declaration, &v->declaration_bytes, &v->declaration_size, err));
    v->layout = v->declaration.layout;
    TRY(config_parts(c, &v->layout, &v->parts, err));
    v->held = calloc(v->layout.block_count, sizeof *v->held);
    v->block = calloc(v->layout.block_count, sizeof *v->block);
    if (!v->held || !v->block)
        return err_set(err, ERR_NO_MEMORY, "no memory for %u blocks", v->layout.block_count);
    return 0;
}

/* The plan counts lanes and memory by the spec. A program of --worker has no `parallel`. */
static int check_model_ranks(const struct viaduct_config *c, struct err *err)
{
    const char *parallel = launch_variables_read().parallel;
    unsigned shard, tensor, together = MAX(c->model_ranks, 1);
    if (parallel && sscanf(parallel, "shard=%u,tensor=%u", &shard, &tensor) == 2 &&
        shard * tensor != together)
        return err_set(err, ERR_USAGE,
                       "viaduct_config.model_ranks is %u, but `parallel` of the spec lets %u ranks "
                       "hold one model; change one of them",
                       together, shard * tensor);
    return 0;
}

static int identify(struct viaduct *v, const struct viaduct_config *c, struct err *err)
{
    const struct launch_variables told = launch_variables_read();
    const char *run = c->run_dir ? c->run_dir : told.run, *site = c->site ? c->site : told.site;
    uint32_t rank = 0, incarnation = 0;
    char name[100], who[80];
    if (!run || !site)
        return err_set(err, ERR_USAGE,
                       "VIADUCT_RUN and VIADUCT_SITE are not set; start this program with "
                       "`viaduct run`");
    TRY(number_from("VIADUCT_RANK", told.rank, c->rank, &rank, err));
    TRY(number_from("VIADUCT_INCARNATION", told.incarnation, c->incarnation, &incarnation, err));
    TRY(rundir_open(&v->run, run, err));
    char start[40];
    if (rundir_start_token(&v->run, start) == 0)
        v->start_id = xxh64_of(start, strlen(start), 0);
    v->shm = shm_hold(v->run.job, v->run.sockets);
    snprintf(v->site, sizeof v->site, "%s", site);
    int index = rundir_site(&v->run, site);
    if (index < 0)
        return err_set(err, ERR_USAGE, "%s has no site '%s'", v->run.path, site);
    snprintf(name, sizeof name, "worker-%s-%u", site, rank);
    snprintf(who, sizeof who, "worker %s/%u", site, rank);
    v->hello = hello_from(
        (struct process_id){ROLE_WORKER, (uint8_t)index, (uint16_t)rank, incarnation}, v->run.job);
    TRY(rundir_begin(&v->run, name, who, &v->log, err));
    return identity_load_run(v->run.path, site, ROLE_WORKER, &v->identity, err);
}

/* A site of several hosts: its agents say which of them this is, and at which address the others
 * reach it. */
static int open_port(struct viaduct *v, struct err *err)
{
    const struct launch_variables told = launch_variables_read();
    const char *host = told.host_address ? told.host_address : "127.0.0.1";
    char address[ADDRESS_LIMIT];
    if (!told.host_index.set)
        return 0;
    if (told.host_index.value < 0 || told.host_index.value >= HOSTS_LIMIT)
        return err_set(err, ERR_USAGE, "VIADUCT_HOST_INDEX is not the number of a host below %u",
                       HOSTS_LIMIT);
    v->host_index = (uint16_t)told.host_index.value;
    if (!host_join("tls:", host, "0", address, sizeof address))
        return err_set(err, ERR_USAGE, "VIADUCT_HOST_ADDRESS is too long: %.80s", host);
    struct coll_port_config c = {.address = address,
                                 .identity = v->identity,
                                 .job = v->run.job,
                                 .site_name = v->site,
                                 .run_path = v->run.path,
                                 .log = &v->log,
                                 .site = v->hello.who.site,
                                 .rank = v->hello.who.index,
                                 .incarnation = v->hello.who.instance};
    if (coll_port_open(&c, &v->port, err) < 0)
        return err_wrap(err, "the port for ranks on other hosts");
    return 0;
}

static int join(struct viaduct *v, const struct viaduct_config *c, struct err *err)
{
    v->init = c->init;
    v->init_arg = c->arg;
    v->samples_per_pass = c->samples_per_pass;
    v->every = c->every > 1 ? c->every : 0;
    snprintf(v->kernels, sizeof v->kernels, "%s", c->kernels ? c->kernels : "");
    snprintf(v->transport, sizeof v->transport, "%s", c->transport ? c->transport : "");
    if (c->device && strcmp(c->device, "cpu") != 0)
        snprintf(v->device, sizeof v->device, "%s", c->device);
    v->model_ranks = c->model_ranks;
    v->drafts = c->drafts;
    v->device_reserve_bytes = c->device_reserve_bytes;
    v->lanes_at_once = c->lanes_at_once;
    TRY(check_model_ranks(c, err));
    TRY(identify(v, c, err));
    TRY(declare(v, c, err));
    TRY(client_open_gpu(v, err));
    TRY(open_port(v, err));
    failpoint(FAIL_WORKER_JOIN);
    TRY(client_start(v, err));
    pthread_mutex_lock(&v->lock);
    while (v->end.code == 0 && !v->stopping && !client_is_member(v))
        pthread_cond_wait(&v->wake, &v->lock);
    int rc = v->end.code;
    if (rc < 0)
        *err = v->end;
    else if (v->stopping && !v->have_plan)
        rc = err_set(err, ERR_ABORTED, "the run ended before this rank could join");
    pthread_mutex_unlock(&v->lock);
    return rc;
}

static int join_as(enum caller caller, const struct viaduct_config *config, struct viaduct **out,
                   struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct viaduct_config c;
    if (config_take(config, &c, &err) < 0)
        return client_error(error, &err);
    struct viaduct *v = calloc(1, sizeof *v);
    if (!v)
        return err_set(&err, ERR_NO_MEMORY, "no memory to join a run"), client_error(error, &err);
    v->caller = caller;
    /* a script does not know that mpirun started it */
    const char *transport = c.transport ? c.transport : launch_variables_read().transport;
    c.transport = transport && *transport ? transport : NULL;
    /* mpirun ends its ranks by SIGTERM */
    if (!c.transport || strcmp(c.transport, "mpi") != 0)
        /* the coordinator decides when the run ends, and this process may hold what is to be
         * saved */
        process_outlive_signals();
    pthread_mutex_init(&v->lock, NULL);
    pthread_condattr_t monotonic; /* deadlines, whatever becomes of the host's clock */
    pthread_condattr_init(&monotonic);
    pthread_condattr_setclock(&monotonic, CLOCK_MONOTONIC);
    pthread_cond_init(&v->wake, &monotonic);
    pthread_condattr_destroy(&monotonic);
    int rc = join(v, &c, &err);
    if (rc < 0) {
        viaduct_leave(v);
        return client_error(error, &err);
    }
    log_info(&v->log, "joined as rank %u, incarnation %u, pid %d", v->hello.who.index,
             v->hello.who.instance, (int)getpid());
    *out = v;
    return 0;
}

int viaduct_join(const struct viaduct_config *config, struct viaduct **out,
                 struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct viaduct_config present;
    struct viaduct_tensor *tensors;
    enum caller caller = caller_of(config);
    *out = NULL;
    if (caller == CALLER_SIZED)
        return join_as(caller, config, out, error);
    int rc = version0_config(caller, config, &present, &tensors, &err) < 0
                 ? client_error(error, &err)
                 : join_as(caller, &present, out, error);
    free(tensors);
    return rc;
}
