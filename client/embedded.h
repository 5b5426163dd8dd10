/* Embedded: the shard that a rank holds itself, because the run has no parameter servers. In other
 * runs it is never opened, and its calls do nothing.
 *
 * Calls come in the loop's thread with the membership's lock, unless stated. */
#ifndef VIADUCT_CLIENT_EMBEDDED_H
#define VIADUCT_CLIENT_EMBEDDED_H

#include "client/group.h"

struct embedded;

struct embedded_config {
    struct membership *member;
    const struct declaration *declaration;
    struct group *group;
    bool has_gpu;
    /* The shard's answers, as a slot's messages come: locked, and never inside embedded_send. */
    void (*answer)(void *arg, uint8_t slot, enum msg_type type, void *m, const uint8_t *payload,
                   size_t size);
    void *arg;
};

/* ---- before the rank joins, and after it has left; not locked ---- */
/* *out is for embedded_free, also after an error. */
int embedded_new(const struct embedded_config *config, struct embedded **out, struct err *err);
void embedded_finish_writing(struct embedded *e); /* while the loop still exists */
void embedded_free(struct embedded *e);

/* ---- the coordinator ---- */
void embedded_fill_join(const struct embedded *e, struct msg_join *join); /* not locked */
void embedded_linked(struct embedded *e);                                 /* not locked */
void embedded_planned(struct embedded *e); /* opens it, or ends the job */
void embedded_viewed(struct embedded *e);
void embedded_message(struct embedded *e, enum msg_type type, const void *m, const uint8_t *payload,
                      size_t size);
void embedded_tick(struct embedded *e);                  /* a fault of the GPU ends the rank */
uint64_t embedded_saved_bytes(const struct embedded *e); /* see ps_host_saved */
bool embedded_held(struct embedded *e, struct step_times *out); /* see ps_host_held */

/* ---- the rank ---- */
/* False: not this shard's slot, or no memory; the round protocol sends it again. */
bool embedded_send(struct embedded *e, uint8_t slot, enum msg_type type, const void *m,
                   const struct bytes *payload, unsigned pieces);
/* The trainer's thread. The gang has its shared memory now, so the RAM copy may take the rest. */
int embedded_gang_opened(struct embedded *e, struct err *err);

/* ---- on a GPU ---- */
void embedded_place(struct embedded *e); /* before each contribution; the first one decides */
bool embedded_on_gpu(const struct embedded *e);
/* In place of MSG_CONTRIBUTE: the group's sum of that node, for all blocks. */
void embedded_give_sum(struct embedded *e, const struct msg_contribute *m, unsigned node,
                       const void *settings);
/* For a reply without payload. False: the weights were not stored. */
bool embedded_take_weights(struct embedded *e, uint64_t version);
/* The trainer's thread, on all ranks at the start of a step. It releases the lock meanwhile. */
int embedded_vote_on_ram(struct embedded *e, uint64_t version, struct err *err);

#endif
