/* The embedded shard of a rank that sums on a GPU: when it moves there, how sums and weights reach
 * it, and when the gang copies it to RAM. See docs/design/gpus.md. */
#include <stdlib.h>
#include <string.h>

#include "client/client.h"

#define VARIABLE "VIADUCT_GPU_OPTIMIZER"

int embedded_read_wish(struct viaduct *v, struct err *err)
{
    const char *wish = getenv(VARIABLE);
    if (!wish || !*wish || strcmp(wish, "auto") == 0)
        v->gpu_optimizer = OPTIMIZER_AUTO;
    else if (strcmp(wish, "on") == 0)
        v->gpu_optimizer = OPTIMIZER_ON;
    else if (strcmp(wish, "off") == 0)
        v->gpu_optimizer = OPTIMIZER_OFF;
    else
        return err_set(err, ERR_USAGE, VARIABLE " is '%.40s'; set it to auto, on or off", wish);
    return 0;
}

/* ---- RAM copies ---- */
/* The same on all ranks, wherever their shards lie. Snapshots of local steps need each version. */
static bool votes_on_ram(const struct viaduct *v)
{
    return v->plan.embedded && v->over_nccl && !v->plan.ram_every && !pace_is_local(v->plan.pace);
}

/* Not locked, so the trainer computes meanwhile. The next version needs this thread. */
static void save_ram(void *arg)
{
    struct viaduct *v = arg;
    uint64_t since_ms = clock_now_ms();
    failpoint(FAIL_WORKER_SNAPSHOT);
    ps_host_save_ram(v->host);
    pthread_mutex_lock(&v->lock);
    v->ram_saved_ms = clock_now_ms();
    snapshot_cost_add(&v->ram_cost, v->ram_saved_ms - since_ms);
    pthread_mutex_unlock(&v->lock);
}

/* A copy is useless unless all ranks have the same version, so the slowest rank decides. */
int embedded_vote_on_ram(struct viaduct *v, struct err *err)
{
    uint64_t all[LANES_MAX];
    if (!votes_on_ram(v) || v->core.target >= v->plan.rounds)
        return 0;
    struct snapshot_moment now = {
        .steps = 1, .unsaved_ms = clock_now_ms() - v->ram_saved_ms, .cost_ms = v->ram_cost.ms};
    bool due = v->shard_placed && snapshot_due(&now);
    pthread_mutex_unlock(&v->lock);
    int rc = coll_exchange(v->coll, due, all, err);
    pthread_mutex_lock(&v->lock);
    TRY(rc);
    for (unsigned r = 0; r < v->plan.shard_count; r++)
        due = due && all[r];
    return due && loop_post(v->loop, save_ram, v) < 0
               ? err_set(err, ERR_NO_MEMORY, "no memory to copy the weights")
               : 0;
}

/* ---- the place of the shard ---- */
static int move_to_gpu(struct viaduct *v, struct ps_device_bytes need, struct err *why)
{
    uint64_t free_bytes;
    struct memory on_device;
    void *pinned;
    if (v->gpu_optimizer == OPTIMIZER_OFF)
        return err_set(why, ERR_USAGE, VARIABLE " is off");
    if (!v->over_nccl)
        return err_set(why, ERR_CONFLICT, "the sums are in host memory");
    if (v->gpu_optimizer == OPTIMIZER_AUTO && pace_is_local(v->plan.pace))
        return err_set(why, ERR_CONFLICT, "with local steps it runs only once per round");
    TRY(device_available_bytes(coll_gpu_device(v->gpu), &free_bytes, why));
    /* A longer batch or an evaluation may need more than the first step did. */
    if (v->gpu_optimizer == OPTIMIZER_AUTO && need.device > free_bytes / 2)
        return err_set(why, ERR_NO_MEMORY,
                       "it needs %.1f MB, more than half of the GPU's free %.1f MB; to try anyway, "
                       "set " VARIABLE "=on",
                       (double)need.device / 1e6, (double)free_bytes / 1e6);
    TRY(coll_gpu_lend(v->gpu, need.device, need.pinned, &on_device, &pinned, why));
    return ps_host_use_device(v->host, on_device, pinned, why);
}

/* After the first backward pass: the trainer has its activations then, so free memory is spare. */
static void place_shard(struct viaduct *v)
{
    struct err why = ERR_INIT;
    struct ps_device_bytes need = ps_host_device_bytes(v->host);
    v->shard_placed = true;
    v->ram_saved_ms = clock_now_ms();
    v->ram_cost.last_ms = snapshot_cost_guess(need.device).ms; /* the first copy does not wait */
    if (votes_on_ram(v))
        ps_host_ram_on_request(v->host);
    if (need.device == 0)
        return;
    v->shard_on_gpu = move_to_gpu(v, need, &why) == 0;
    if (v->shard_on_gpu)
        log_info(&v->log, "the optimizer runs on the GPU, in %.1f MB", (double)need.device / 1e6);
    else if (why.code == ERR_NO_MEMORY)
        log_warn(&v->log, "the optimizer runs on the CPU, which is slower: %s", why.text);
    else
        log_info(&v->log, "the optimizer runs on the CPU: %s", why.text);
}

/* ---- a step ---- */
bool embedded_give_sum(struct viaduct *v, const struct rank_action *a)
{
    struct rank_cursor at = {0};
    struct msg_contribute m;
    struct bytes settings = {0};
    if (v->host && v->gpu && !v->shard_placed)
        place_shard(v);
    if (!v->shard_on_gpu || !rank_contribution(&v->core, a, &at, &m))
        return v->shard_on_gpu;
    m.block_count = v->core.config.shard[m.shard].count; /* no message limits the size */
    m.totals = settings_totals(v, &v->sums.totals[at.node]);
    settings_piece(v, &settings);
    failpoint(FAIL_WORKER_CONTRIBUTE);
    ps_host_give_sum(v->host, v, &m, coll_device_sum(v->coll, at.node), settings.data);
    return true;
}

/* ERR_ABORTED, because a new process can continue the job. */
static void end_for_fault(struct viaduct *v, const struct err *fault)
{
    struct err err = ERR_INIT;
    err_set(&err, ERR_ABORTED, "the optimizer on the GPU failed: %s", fault->text);
    client_end(v, &err);
}

bool embedded_take_weights(struct viaduct *v, uint64_t version)
{
    struct err err = ERR_INIT;
    struct memory to;
    if (coll_device_weights(v->coll, &to, &err) == 0)
        return ps_host_copy_weights(v->host, version, to);
    end_for_fault(v, &err);
    return false;
}

void embedded_watch_gpu(struct viaduct *v)
{
    if (v->shard_on_gpu && ps_host_fault(v->host) && v->end.code == 0)
        end_for_fault(v, ps_host_fault(v->host));
}
