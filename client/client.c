/* What the membership's events mean for the parts of a rank, and what the trainer may ask. */
#include "client/client.h"

#include <stdio.h>

int client_misused(const struct viaduct *v, struct viaduct_error *out, const char *when)
{
    struct err err = ERR_INIT;
    err_set(&err, ERR_USAGE, "%s",
            v ? when : "no run: call this function after viaduct_join and before viaduct_leave");
    return client_error(out, &err);
}

/* ---- the coordinator ---- */
static void fill_join(void *arg, struct msg_join *join)
{
    const struct viaduct *v = arg;
    join->samples_per_pass = v->samples_per_pass;
    join->every = v->every;
    snprintf(join->data_sha256, sizeof join->data_sha256, "%s", v->declaration.data_sha256);
    snprintf(join->kernels, sizeof join->kernels, "%s", v->kernels);
    group_fill_join(v->group, join);
    embedded_fill_join(v->embedded, join);
}

static void linked(void *arg)
{
    embedded_linked(((struct viaduct *)arg)->embedded);
}

static void planned(void *arg)
{
    embedded_planned(((struct viaduct *)arg)->embedded);
}

static void viewed(void *arg)
{
    struct viaduct *v = arg;
    embedded_viewed(v->embedded);
    rounds_view(v);
}

static void message(void *arg, enum msg_type type, void *m, const uint8_t *payload, size_t size)
{
    struct viaduct *v = arg;
    if (type == MSG_GANG)
        group_take_places(v->group, m);
    else if (type == MSG_STOP)
        group_abort_opening(v->group);
    else if (type == MSG_COMMIT || type == MSG_SUM || type == MSG_SAVE)
        embedded_message(v->embedded, type, m, payload, size);
}

static uint32_t heartbeat(void *arg, struct msg_heartbeat *m)
{
    struct viaduct *v = arg;
    m->version = v->step.finished ? v->is->plan.rounds : v->version;
    m->progress += embedded_saved_bytes(v->embedded);
    snapshots_tell(v->snapshots, v->core.contributed, true);
    return rank_needs(&v->core);
}

static void ended(void *arg)
{
    group_abort(((struct viaduct *)arg)->group);
}

/* ---- shards ---- */
static void slot_linked(void *arg, uint8_t slot)
{
    rounds_linked(arg, slot);
}

static void slot_message(void *arg, uint8_t slot, enum msg_type type, void *m,
                         const uint8_t *payload, size_t size)
{
    if (type == MSG_PULLREPLY)
        rounds_reply(arg, m, payload, size);
    else if (type == MSG_WANTED)
        rounds_wanted(arg, slot, m);
}

static void tick(void *arg)
{
    struct viaduct *v = arg;
    embedded_tick(v->embedded);
    rounds_tick(v);
    snapshots_tell(v->snapshots, v->core.contributed, false);
    times_tell(v);
}

const struct membership_ops client_membership_ops = {.fill_join = fill_join,
                                                     .linked = linked,
                                                     .planned = planned,
                                                     .viewed = viewed,
                                                     .message = message,
                                                     .heartbeat = heartbeat,
                                                     .tick = tick,
                                                     .ended = ended,
                                                     .slot_linked = slot_linked,
                                                     .slot_message = slot_message};

/* ---- viaduct.h ---- */
void viaduct_fail(struct viaduct *v, int code, const char *text)
{
    if (!v)
        return;
    gpu_trust_end();
    if (proof_found_bad_gpu()) /* a notice stays in the report, also if the run is resumed */
        membership_notice(v->member, "gpu_went_bad", v->step.step, text, &(struct err)ERR_INIT);
    membership_lock(v->member);
    /* The shard in this process saves the committed step first. */
    membership_fail(v->member, code, v->version, text,
                    v->is->plan.embedded ? FAIL_PATIENCE_MS : FAIL_FLUSH_MS);
    membership_unlock(v->member);
}

uint64_t viaduct_elements(const struct viaduct *v)
{
    return v ? v->layout.elems : 0;
}
uint64_t viaduct_offset(const struct viaduct *v, uint32_t tensor)
{
    return v && tensor < v->layout.tensor_count ? v->layout.tensors[tensor].offset : UINT64_MAX;
}
uint32_t viaduct_lanes(const struct viaduct *v)
{
    return v ? v->is->plan.lanes : 0;
}
uint32_t viaduct_batch(const struct viaduct *v)
{
    return v ? v->is->plan.batch : 0;
}
uint64_t viaduct_seed(const struct viaduct *v)
{
    return v ? v->is->plan.seed : 0;
}
uint32_t viaduct_api_version(void)
{
    return VIADUCT_API_VERSION;
}
uint64_t viaduct_order(uint64_t seed, uint64_t samples_per_pass, uint32_t pass, uint64_t position)
{
    return samples_per_pass ? sample_at(seed, samples_per_pass, pass, position % samples_per_pass)
                            : 0;
}
uint64_t viaduct_sample(const struct viaduct *v, uint64_t position)
{
    return v ? viaduct_order(v->is->plan.seed, v->is->plan.samples_per_pass, v->step.pass, position)
             : 0;
}
