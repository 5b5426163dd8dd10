/* The calls of an own-loop rank. Each rank is on its own: its lane is its site. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/declare.h"
#include "client/link_private.h"
#include "jobs/launch/launch.h"

/* For early sums a server adds twice. A smaller contribution gains too little by them. */
#define EARLY_ELEMS_MIN ((uint64_t)4 << 20)

static int result(int rc, const struct err *err, struct viaduct_error *error)
{
    return rc < 0 ? client_error(error, err) : rc;
}

/* Locked. Why a wait has ended without what it waited for. */
static int interrupted(struct viaduct_link *l, struct err *err)
{
    if (l->is->end.code < 0)
        return *err = l->is->end, err->code;
    if (l->left)
        return err_set(err, ERR_USAGE, "this rank has left the run");
    if (!l->finished)
        membership_say_finished(l->member, l->is->stop_why == STOP_FINISHED);
    l->finished = true;
    return VIADUCT_LINK_STOPPED + l->is->stop_why;
}

static bool goes_on(const struct viaduct_link *l)
{
    return membership_goes_on(l->member) && !l->left;
}

/* ---- joining and leaving ---- */
static int declare(struct viaduct_link *l, const struct viaduct_link_tensor *from, uint32_t count,
                   struct err *err)
{
    struct viaduct_tensor *tensor = calloc(MAX(count, 1u), sizeof *tensor);
    if (!tensor)
        return err_set(err, ERR_NO_MEMORY, "no memory for %u tensors", count);
    for (uint32_t i = 0; i < count; i++)
        tensor[i] = (struct viaduct_tensor){.name = from[i].name,
                                            .dim_count = 1,
                                            .dims = {from[i].elems},
                                            .flags = from[i].exact ? VIADUCT_STATE : 0};
    struct viaduct_config config = {.tensor = tensor, .tensor_count = count};
    int rc = config_declare(&config, &l->declaration, err);
    free(tensor);
    TRY(rc);
    uint32_t blocks = l->declaration.layout.block_count;
    l->held = calloc(blocks, sizeof *l->held);
    return l->held ? 0 : err_set(err, ERR_NO_MEMORY, "no memory for %u blocks", blocks);
}

static int join(struct viaduct_link *l, struct viaduct_link_place *place, struct err *err)
{
    const char *transport = launch_variables_read().transport;
    /* The coordinator decides when the run ends. But mpirun ends its ranks by SIGTERM. */
    if (!transport || strcmp(transport, "mpi") != 0)
        process_outlive_signals();
    TRY(membership_open((struct membership_place){.rank = -1, .incarnation = -1}, &l->member, err));
    l->is = membership_standing(l->member);
    struct membership_offer offer = {&l->declaration, true, &link_membership_ops, l};
    int rc = membership_join(l->member, offer, err);
    membership_lock(l->member);
    while (rc == 0 && goes_on(l) && l->generation == 0)
        membership_wait(l->member);
    if (!goes_on(l))
        rc = interrupted(l, err);
    *place = (struct viaduct_link_place){
        .site = l->is->who.site, .generation = l->generation, .encoding = l->is->plan.encoding};
    snprintf(place->job, sizeof place->job, "%s", l->is->run.job);
    membership_unlock(l->member);
    return rc;
}

int viaduct_link_open(const struct viaduct_link_tensor *tensor, uint32_t tensor_count,
                      uint32_t own_first, uint32_t own_count, struct viaduct_link **out,
                      struct viaduct_link_place *place, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct viaduct_link *l = calloc(1, sizeof *l);
    *out = NULL;
    if (!l)
        return result(err_set(&err, ERR_NO_MEMORY, "no memory to join a run"), &err, error);
    int rc = declare(l, tensor, tensor_count, &err);
    if (rc == 0)
        rc = boxes_open(&l->declaration.layout, own_first, own_count, &l->boxes, &err);
    if (rc == 0)
        rc = join(l, place, &err);
    if (rc == 0)
        rc = boxes_open_codebox(l->boxes, (enum encoding)place->encoding, &err);
    if (rc == 0) {
        *out = l;
        return 0;
    }
    membership_leave(l->member, l->finished);
    viaduct_link_free(l);
    return result(rc, &err, error);
}

void viaduct_link_leave(struct viaduct_link *l)
{
    membership_lock(l->member);
    bool finished = l->finished;
    l->left = true;
    membership_wake(l->member);
    membership_unlock(l->member);
    membership_leave(l->member, finished);
    membership_lock(l->member);
    membership_stop(l->member); /* no STOP can come any more */
    membership_wake(l->member);
    membership_unlock(l->member);
}

void viaduct_link_free(struct viaduct_link *l)
{
    membership_close(l->member);
    boxes_close(l->boxes);
    declaration_fini(&l->declaration);
    free(l->held);
    free(l);
}

/* ---- rounds ---- */
float *viaduct_link_outbox(const struct viaduct_link *l, uint32_t tensor)
{
    return boxes_outbox(l->boxes, tensor);
}

float *viaduct_link_inbox(const struct viaduct_link *l, uint32_t tensor)
{
    return boxes_inbox(l->boxes, tensor);
}

uint8_t *viaduct_link_codebox(const struct viaduct_link *l, uint32_t tensor, uint64_t *size_bytes)
{
    return boxes_codebox(l->boxes, tensor, size_bytes);
}

uint64_t viaduct_link_received(const struct viaduct_link *l, uint32_t tensor)
{
    return boxes_received(l->boxes, tensor);
}

static bool has_version(const struct viaduct_link *l)
{
    return rank_level(&l->core) && !rank_other_lanes(&l->core);
}

/* Locked. One version, from the core's target on. */
static int take_version(struct viaduct_link *l, struct err *err)
{
    if (!goes_on(l))
        return interrupted(l, err);
    rank_wait(&l->core);
    loop_post(l->is->loop, link_go_on, l); /* if not now, then at a tick */
    while (goes_on(l) && !has_version(l))
        membership_wait(l->member);
    if (l->is->end.code < 0 || !has_version(l))
        return interrupted(l, err);
    rank_vote(&l->core, false);
    rank_compute(&l->core);
    l->version = l->core.target;
    return 0;
}

int viaduct_link_wait(struct viaduct_link *l, uint64_t at_least, uint64_t *version,
                      struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    membership_lock(l->member);
    /* A contribution is offered until its round is over, however far the caller looks. */
    bool given = l->core.contributed;
    int rc = given ? take_version(l, &err) : 0;
    if (rc == 0 && (!given || l->version < at_least)) {
        rank_seek(&l->core, at_least);
        rc = take_version(l, &err);
    }
    *version = l->version;
    membership_unlock(l->member);
    return result(rc, &err, error);
}

static int take_totals(const struct viaduct_link_totals *from, struct totals *out, struct err *err)
{
    if (!(from->weight >= 0) || isinf(from->weight))
        return err_set(err, ERR_USAGE, "the loss has the weight %g", from->weight);
    unsigned flags = OWN_PRESENT | (from->meets ? OWN_MEETS : 0) | (from->last ? OWN_LAST : 0) |
                     (from->offered ? OWN_OFFERS : 0);
    *out = (struct totals){.loss_sum = from->loss_sum,
                           .samples = from->samples,
                           .weight = from->weight,
                           .lr = isfinite(from->lr) ? from->lr : 0,
                           .own = {from->step, from->pass, (uint8_t)flags},
                           .offered = from->offered};
    return 0;
}

static int give(struct viaduct_link *l, uint64_t round, const struct viaduct_link_used *used,
                uint32_t used_count, const struct viaduct_link_totals *totals, bool raw,
                struct err *err)
{
    if (!goes_on(l) || round < l->version) /* the next wait says what has happened */
        return 0;
    if (l->core.contributed)
        return err_set(err, ERR_USAGE, "round %llu: wait for the sum of round %llu first",
                       (unsigned long long)round, (unsigned long long)l->core.target - 1);
    if (round >= l->is->plan.rounds)
        return err_set(err, ERR_USAGE, "a run has no round %llu", (unsigned long long)round);
    TRY(take_totals(totals, &l->totals, err));
    boxes_begin(l->boxes, raw);
    uint64_t elems = 0;
    for (uint32_t i = 0; i < used_count; i++) {
        TRY((used[i].is_encoded ? boxes_use_code : boxes_use)(l->boxes, used[i].tensor,
                                                              used[i].elems, err));
        elems += used[i].elems;
    }
    rank_give(&l->core, round);
    const bool trains = !totals->meets || totals->step > 0;
    l->given = (struct msg_progress){.version = round,
                                     .generation = l->generation,
                                     .steps = totals->merges,
                                     .lanes = trains,
                                     .contributed = totals->has_quorum || !trains};
    l->is_given_told = false;
    if (elems >= EARLY_ELEMS_MIN)
        rank_fetch_early(&l->core);
    loop_post(l->is->loop, link_go_on, l); /* if not now, then at the next tick */
    return 0;
}

int viaduct_link_give(struct viaduct_link *l, uint64_t round, const struct viaduct_link_used *used,
                      uint32_t used_count, const struct viaduct_link_totals *totals, bool raw,
                      struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    failpoint(FAIL_WORKER_REDUCE);
    membership_lock(l->member);
    int rc = give(l, round, used, used_count, totals, raw, &err);
    membership_unlock(l->member);
    return result(rc, &err, error);
}

void viaduct_link_hold_from(struct viaduct_link *l, uint32_t tensor)
{
    membership_lock(l->member);
    boxes_hold_from(l->boxes, tensor);
    l->is_filling = boxes_outbox(l->boxes, tensor) != NULL;
    if (goes_on(l))
        loop_post(l->is->loop, link_send_more, l); /* if not now, then at the next tick */
    membership_unlock(l->member);
}

void viaduct_link_arrived_once(struct viaduct_link *l, bool *is_once)
{
    membership_lock(l->member);
    boxes_stored_once(l->boxes, is_once);
    membership_unlock(l->member);
}

uint64_t viaduct_link_peek(struct viaduct_link *l, uint32_t tensor, void *to, uint64_t room_bytes)
{
    membership_lock(l->member);
    uint64_t size_bytes = boxes_received(l->boxes, tensor) * sizeof(float);
    if (size_bytes && room_bytes)
        memcpy(to, boxes_inbox(l->boxes, tensor), MIN(size_bytes, room_bytes));
    membership_unlock(l->member);
    return size_bytes;
}

/* ---- checkpoints and the end ---- */
static bool has_order(const struct viaduct_link *l)
{
    return l->keep.generation == l->generation && !l->keep_taken;
}

bool viaduct_link_order(struct viaduct_link *l, uint64_t *version, uint64_t *step)
{
    membership_lock(l->member);
    while (goes_on(l) && !has_order(l))
        membership_wait(l->member);
    bool ordered = goes_on(l);
    l->keep_taken = true;
    *version = l->keep.version;
    *step = l->keep.step;
    membership_unlock(l->member);
    return ordered;
}

int viaduct_link_saved(struct viaduct_link *l, uint64_t step, bool final, const char *why_not,
                       const char *summary_json, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct msg_saved m = {.site = l->is->who.site,
                          .generation = l->generation,
                          .step = step,
                          .final = final,
                          .ok = !*why_not};
    letter_text(l->is->run.path, m.text, why_not);
    if (m.ok) /* for the report of a hub, which has no manifest */
        snprintf(m.text, sizeof m.text, "%s", summary_json);
    return result(membership_letter(l->member, MSG_SAVED, &m, &err), &err, error);
}

int viaduct_link_finish(struct viaduct_link *l, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    int rc = 0;
    membership_lock(l->member);
    while (goes_on(l) && !l->acknowledged)
        membership_wait(l->member);
    if (!l->acknowledged) {
        rc = interrupted(l, &err);
    } else if (!l->finished) {
        l->finished = true;
        membership_say_finished(l->member, true);
    }
    membership_unlock(l->member);
    /* Enough other sites have saved the last step. */
    return rc == VIADUCT_LINK_STOPPED + STOP_FINISHED ? 0 : result(rc, &err, error);
}

void viaduct_link_fail(struct viaduct_link *l, int code, const char *text)
{
    membership_lock(l->member);
    membership_fail(l->member, code, l->totals.own.step, text, FAIL_PATIENCE_MS);
    membership_unlock(l->member);
}

/* ---- beside the protocol ---- */
int viaduct_link_sealed(struct viaduct_link *l, uint64_t step, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    const struct msg_progress m = {.generation = l->generation,
                                   .saved = (uint32_t)MIN(step, (uint64_t)UINT32_MAX)};
    return result(membership_letter(l->member, MSG_PROGRESS, &m, &err), &err, error);
}

int viaduct_link_value(struct viaduct_link *l, const char *name, double value, uint64_t step,
                       struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    membership_lock(l->member);
    int rc = membership_value(l->member, name, step, value, !name || !value_name_is_reserved(name),
                              &err);
    membership_unlock(l->member);
    return result(rc, &err, error);
}

int viaduct_link_notice(struct viaduct_link *l, const char *kind, uint64_t step, const char *text,
                        struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    return result(membership_notice(l->member, kind, step, text, &err), &err, error);
}

bool viaduct_link_has_secret(struct viaduct_link *l, const char *text)
{
    char masked[TEXT_LIMIT];
    letter_text(l->is->run.path, masked, text);
    return strcmp(masked, text) != 0;
}

int viaduct_link_waits_for(struct viaduct_link *l, const char *text, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct msg_notice wait = {.kind = NOTICE_WAITS_FOR};
    letter_text(l->is->run.path, wait.text, text);
    return result(membership_letter(l->member, MSG_NOTICE, &wait, &err), &err, error);
}

bool viaduct_link_server(struct viaduct_link *l, uint32_t slot, uint32_t public_sites,
                         struct viaduct_link_server *out)
{
    static_assert(sizeof out->address >= ADDRESS_LIMIT, "any address fits");
    const struct standing *is = l->is;
    if (slot >= is->plan.slot_count)
        return false;
    membership_lock(l->member);
    out->site = is->plan.slot_site[slot];
    const struct view_gang *gang = &is->view.gang[out->site];
    bool takes_part = gang->ranks == 0 || gang->lanes.lo < gang->lanes.hi;
    out->instance = is->view.slot[slot].instance;
    /* those of joined sites come last */
    out->is_public = slot < is->plan.shard_count || public_sites >> out->site & 1;
    for (unsigned s = 0; s < is->view.shard_count; s++) /* a small model has fewer shards */
        out->is_public = out->is_public || is->view.shard[s].copy[0].slot == slot;
    out->is_expected = goes_on(l) && (out->site == is->who.site || (out->is_public && takes_part));
    snprintf(out->site_name, sizeof out->site_name, "%s", is->plan.site_name[out->site]);
    snprintf(out->address, sizeof out->address, "%s",
             ps_peers_address(membership_peers(l->member), (uint8_t)slot));
    membership_unlock(l->member);
    return true;
}

void viaduct_link_sent(struct viaduct_link *l, uint64_t size_bytes)
{
    membership_lock(l->member);
    l->posted_bytes = MAX(l->posted_bytes, size_bytes);
    membership_unlock(l->member);
}

void viaduct_link_times(struct viaduct_link *l, uint64_t step, float compute_s, float sums_s,
                        float seals_s, float link_s)
{
    const struct step_times t = {.round = step,
                                 .seconds = {[TIME_COMPUTE] = compute_s,
                                             [TIME_INSIDE] = sums_s,
                                             [TIME_BETWEEN] = link_s,
                                             [TIME_DATA] = -1,
                                             [TIME_CHECKPOINT] = seals_s}};
    membership_times(l->member, &t);
}

void viaduct_link_progress(struct viaduct_link *l)
{
    membership_progress(l->member);
}
