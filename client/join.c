/* How a training program becomes a rank of a run, and leaves it. */
#include "client/client.h"
#include "jobs/launch/launch.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static int declare(struct viaduct *v, const struct viaduct_config *c, struct err *err)
{
    TRY(config_declare(c, &v->declaration, err));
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

static int make_parts(struct viaduct *v, const struct viaduct_config *c, struct err *err)
{
    struct group_config group = {.member = v->member,
                                 .layout = &v->layout,
                                 .parts = v->parts,
                                 .transport = c->transport,
                                 .device = v->on_gpu ? c->device : NULL,
                                 .model_ranks = c->model_ranks,
                                 .lanes_at_once = c->lanes_at_once,
                                 .device_reserve_bytes = c->device_reserve_bytes};
    TRY(group_new(&group, &v->group, err));
    struct embedded_config embedded = {.member = v->member,
                                       .declaration = &v->declaration,
                                       .group = v->group,
                                       .has_gpu = v->on_gpu,
                                       .answer = client_membership_ops.slot_message,
                                       .arg = v};
    TRY(embedded_new(&embedded, &v->embedded, err));
    TRY(snapshots_new(v->member, c->model_ranks, v->layout.elems, &v->snapshots, err));
    return group_listen(v->group, err);
}

static int join(struct viaduct *v, const struct viaduct_config *c, struct err *err)
{
    v->init = c->init;
    v->init_arg = c->arg;
    v->samples_per_pass = c->samples_per_pass;
    v->every = c->every > 1 ? c->every : 0;
    snprintf(v->kernels, sizeof v->kernels, "%s", c->kernels ? c->kernels : "");
    v->on_gpu = c->device && *c->device && strcmp(c->device, "cpu") != 0;
    v->model_ranks = c->model_ranks;
    TRY(check_model_ranks(c, err));
    struct membership_place place = {c->run_dir, c->site, c->rank, c->incarnation};
    TRY(membership_open(place, &v->member, err));
    v->is = membership_standing(v->member);
    TRY(declare(v, c, err));
    TRY(make_parts(v, c, err));
    struct membership_offer offer = {&v->declaration, false, &client_membership_ops, v};
    return membership_join(v->member, offer, err);
}

int viaduct_join(const struct viaduct_config *config, struct viaduct **out,
                 struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct viaduct_config c;
    *out = NULL;
    if (config_take(config, &c, &err) < 0)
        return client_error(error, &err);
    struct viaduct *v = calloc(1, sizeof *v);
    if (!v)
        return err_set(&err, ERR_NO_MEMORY, "no memory to join a run"), client_error(error, &err);
    /* a script does not know that mpirun started it */
    const char *transport = c.transport ? c.transport : launch_variables_read().transport;
    c.transport = transport && *transport ? transport : NULL;
    /* mpirun ends its ranks by SIGTERM */
    if (!c.transport || strcmp(c.transport, "mpi") != 0)
        /* the coordinator decides when the run ends, and this process may hold what is to be
         * saved */
        process_outlive_signals();
    process_flush_at_end_signal();
    int rc = join(v, &c, &err);
    if (rc < 0) {
        viaduct_leave(v);
        return client_error(error, &err);
    }
    *out = v;
    return 0;
}

void viaduct_leave(struct viaduct *v)
{
    if (!v)
        return;
    if (v->member && v->in_step) {
        membership_lock(v->member);
        if (v->is->stopping) /* the other ranks wait for this one's gradients */
            group_abort(v->group);
        membership_unlock(v->member);
    }
    membership_leave(v->member, v->step.finished);
    embedded_finish_writing(v->embedded);
    membership_unlink(v->member);
    client_close_memory(v);
    embedded_free(v->embedded);
    snapshots_free(v->snapshots);
    membership_close(v->member);
    declaration_fini(&v->declaration);
    free(v->parts);
    free(v->held);
    free(v->block);
    free(v->seed);
    free(v->encoded);
    free(v->settings.group);
    free(v);
}
