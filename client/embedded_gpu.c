/* The embedded shard of a rank that sums on a GPU: when it moves there, how sums and weights reach
 * it, and when the gang copies it to RAM. See docs/design/lanes.md. */
#include <stdlib.h>
#include <string.h>

#include "client/embedded_private.h"
#include "lib/base/text/size_text.h"

#define VARIABLE "VIADUCT_GPU_OPTIMIZER"

int embedded_read_wish(struct embedded *e, struct err *err)
{
    const char *wish = getenv(VARIABLE);
    if (!wish || !*wish || strcmp(wish, "auto") == 0)
        e->gpu_optimizer = OPTIMIZER_AUTO;
    else if (strcmp(wish, "on") == 0)
        e->gpu_optimizer = OPTIMIZER_ON;
    else if (strcmp(wish, "off") == 0)
        e->gpu_optimizer = OPTIMIZER_OFF;
    else
        return err_set(err, ERR_USAGE, VARIABLE " is '%.40s'; set it to auto, on or off", wish);
    return 0;
}

/* ---- RAM copies ---- */
/* The same on all ranks, wherever their shards lie. Snapshots of local steps need each version. */
static bool votes_on_ram(const struct embedded *e)
{
    return e->is->plan.embedded && group_over_nccl(e->config.group) && !e->is->plan.ram_every &&
           !pace_is_local(e->is->plan.pace);
}

/* Not locked, so the trainer computes meanwhile. The next version needs this thread. */
static void save_ram(void *arg)
{
    struct embedded *e = arg;
    uint64_t since_ms = clock_now_ms();
    failpoint(FAIL_WORKER_SNAPSHOT);
    ps_host_save_ram(e->host);
    membership_lock(e->config.member);
    e->ram_saved_ms = clock_now_ms();
    snapshot_cost_add(&e->ram_cost, e->ram_saved_ms - since_ms);
    membership_unlock(e->config.member);
}

/* A copy is useless unless all ranks have the same version, so the slowest rank decides. */
int embedded_vote_on_ram(struct embedded *e, uint64_t version, struct err *err)
{
    uint64_t all[LANES_MAX];
    if (!votes_on_ram(e) || version >= e->is->plan.rounds)
        return 0;
    struct snapshot_moment now = {
        .steps = 1, .unsaved_ms = clock_now_ms() - e->ram_saved_ms, .cost_ms = e->ram_cost.ms};
    bool due = e->placed && snapshot_due(&now);
    TRY(group_exchange(e->config.group, due, all, err));
    for (unsigned r = 0; r < e->is->plan.shard_count; r++)
        due = due && all[r];
    return due && loop_post(e->is->loop, save_ram, e) < 0
               ? err_set(err, ERR_NO_MEMORY, "no memory to copy the weights")
               : 0;
}

/* ---- the place of the shard ---- */
static int move_to_gpu(struct embedded *e, struct ps_device_bytes need, struct err *why)
{
    uint64_t free_bytes;
    struct memory on_device;
    void *pinned;
    if (e->gpu_optimizer == OPTIMIZER_OFF)
        return err_set(why, ERR_USAGE, VARIABLE " is off");
    if (!group_over_nccl(e->config.group))
        return err_set(why, ERR_CONFLICT, "the sums are in host memory");
    if (e->gpu_optimizer == OPTIMIZER_AUTO && pace_is_local(e->is->plan.pace))
        return err_set(why, ERR_CONFLICT, "with local steps it runs only once per round");
    TRY(device_available_bytes(coll_gpu_device(group_gpu(e->config.group)), &free_bytes, why));
    /* A longer batch or an evaluation may need more than the first step did. */
    if (e->gpu_optimizer == OPTIMIZER_AUTO && need.device > free_bytes / 2)
        return err_set(why, ERR_NO_MEMORY,
                       "it needs %s, more than half of the GPU's free %s; to try anyway, "
                       "set " VARIABLE "=on",
                       SIZE_TEXT(need.device), SIZE_TEXT(free_bytes));
    TRY(coll_gpu_lend(group_gpu(e->config.group), need.device, need.pinned, &on_device, &pinned,
                      why));
    return ps_host_use_device(e->host, on_device, pinned, why);
}

/* After the first backward pass: the trainer has its activations then, so free memory is spare. */
static void place_shard(struct embedded *e)
{
    struct err why = ERR_INIT;
    struct ps_device_bytes need = ps_host_device_bytes(e->host);
    e->placed = true;
    e->ram_saved_ms = clock_now_ms();
    e->ram_cost.last_ms = snapshot_cost_guess(need.device).ms; /* the first copy does not wait */
    if (votes_on_ram(e))
        ps_host_ram_on_request(e->host);
    if (need.device == 0)
        return;
    e->on_gpu = move_to_gpu(e, need, &why) == 0;
    if (e->on_gpu)
        log_info(e->is->log, "the optimizer runs on the GPU, in %s", SIZE_TEXT(need.device));
    else if (why.code == ERR_NO_MEMORY)
        log_warn(e->is->log, "the optimizer runs on the CPU, which is slower: %s", why.text);
    else
        log_info(e->is->log, "the optimizer runs on the CPU: %s", why.text);
}

void embedded_place(struct embedded *e)
{
    if (e->host && e->config.has_gpu && !e->placed)
        place_shard(e);
}

bool embedded_on_gpu(const struct embedded *e)
{
    return e->on_gpu;
}

/* ---- a step ---- */
void embedded_give_sum(struct embedded *e, const struct msg_contribute *m, unsigned node,
                       const void *settings)
{
    ps_host_give_sum(e->host, e, m, coll_device_sum(group_coll(e->config.group), node), settings);
}

/* ERR_ABORTED, because a new process can continue the job. */
static void end_for_fault(struct embedded *e, const struct err *fault)
{
    struct err err = ERR_INIT;
    err_set(&err, ERR_ABORTED, "the optimizer on the GPU failed: %s", fault->text);
    membership_end(e->config.member, &err);
}

bool embedded_take_weights(struct embedded *e, uint64_t version)
{
    struct err err = ERR_INIT;
    struct memory to;
    if (coll_device_weights(group_coll(e->config.group), &to, &err) == 0)
        return ps_host_copy_weights(e->host, version, to);
    end_for_fault(e, &err);
    return false;
}

void embedded_watch_gpu(struct embedded *e)
{
    if (e->on_gpu && ps_host_fault(e->host) && e->is->end.code == 0)
        end_for_fault(e, ps_host_fault(e->host));
}
