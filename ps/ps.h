/* ps: the sharded parameter server. Public face: the process, and the host of one shard copy, which
 * embedded ranks use too. */
#ifndef VIADUCT_PS_PS_H
#define VIADUCT_PS_PS_H

#include "lib/base/training/declaration.h"
#include "lib/base/log.h"
#include "lib/base/rundir/rundir.h"
#include "ckpt/ckpt.h"
#include "lib/device/device.h"
#include "lib/net/net.h"
#include "ps/shard.h"
#include "ps/spool.h"

/* Of a message that carries many: 4 MiB. Both ends of each link keep memory for a few of them. */
#define PS_BLOCKS_AT_ONCE 16
/* so many times the model may wait for one process: NAMES_AT_ONCE, and as much of a view that is
 * over */
#define PS_QUEUE_MODELS 16

/* `viaduct ps --run DIR --site NAME --slot S --instance I` */
int ps_main(int argc, char **argv);

/* ---- host: one copy of one shard with its data: executes what the shard core decides. All calls
 * in the loop's thread. ---- */
struct ps_host_config {
    struct loop *loop;
    /* one a process reads and writes checkpoint parts: HDF5 allows no second thread */
    struct work_thread *disk;
    struct log *log;
    const struct msg_plan *plan;
    const struct declaration *declaration;
    const char *run_dir, *job;
    uint8_t site, slot, shard;
    /* of a message to a copy; 0: PS_BLOCKS_AT_ONCE */
    uint32_t instance, blocks_at_once;
    /* Sends to the process that holds `slot` (PS_TO_COORDINATOR: to the coordinator); what cannot
     * be sent now is dropped, the core sends it again. */
    void (*send)(void *arg, uint8_t slot, enum msg_type type, const void *m,
                 const struct bytes *payload, unsigned pieces);
    /* Answers a pull or a contribution; peer is what came with it. */
    void (*reply)(void *arg, void *peer, const struct msg_pullreply *m, const struct bytes *payload,
                  unsigned pieces);
    /* Answers an offer. */
    void (*wanted)(void *arg, void *peer, const struct msg_wanted *m);
    /* replies to it are still on their way out; NULL: never */
    bool (*busy)(void *arg, void *peer);
    /* Enough waits for it; ps_host_drained follows. NULL: never. */
    bool (*full)(void *arg, void *peer);
    void (*fail)(void *arg, int code, uint64_t step, const char *text); /* the job cannot go on */
    /* Called for each block while a step of a large model keeps the loop; NULL: nobody minds. */
    void (*works)(void *arg);
    /* embedded ranks: a private segment that keeps the two newest versions; NULL: none */
    struct ps_ram *ram;
    void *arg;
};
#define PS_TO_COORDINATOR 255

struct ps_host;
int ps_host_open(const struct ps_host_config *config, struct ps_host **out, struct err *err);
void ps_host_close(struct ps_host *h);
void ps_host_view(struct ps_host *h, const struct view *view);
/* Any message of the protocol for this shard. from_slot, from_instance: of the sending ps; peer:
 * whom reply answers. */
void ps_host_message(struct ps_host *h, uint8_t from_slot, uint32_t from_instance, void *peer,
                     enum msg_type type, const void *m, const uint8_t *payload,
                     size_t payload_size);
/* a link to that slot, or to the coordinator, opened anew */
void ps_host_linked(struct ps_host *h, uint8_t slot);
void ps_host_forget(struct ps_host *h, void *peer); /* its waiting pulls go */
/* the link to that slot has not taken all yet */
void ps_host_busy(struct ps_host *h, uint8_t slot);
void ps_host_drained(struct ps_host *h);
void ps_host_tick(struct ps_host *h);
uint64_t ps_host_version(const struct ps_host *h);
/* For how long a checkpoint held this loop up, and in which step; each told once. False: no
 * more. */
bool ps_host_held(struct ps_host *h, struct step_times *out);
/* Bytes of checkpoints written and read by this copy so far: a slow disk is not a dead one. */
uint64_t ps_host_saved(const struct ps_host *h);
/* Parts that this copy wrote, for each new link to the coordinator. */
unsigned ps_host_parts(const struct ps_host *h, struct msg_part *out, unsigned max);

/* Sets config.ram of a host that was opened without one. Saves the present version if it is due. */
void ps_host_use_ram(struct ps_host *h, struct ps_ram *ram);
/* From now on, only ps_host_save_ram writes the RAM segment. */
void ps_host_ram_on_request(struct ps_host *h);
void ps_host_save_ram(struct ps_host *h); /* the present version, if it is published */

/* ---- an embedded shard on a device ----
 * Weights, slots and the contribution of all blocks that are not frozen lie in device memory. Pulls
 * with `moving` get no payload. The memories `sum` and `to` begin at the shard's first block and
 * have the arena's padding. Copies follow the calls on their streams and are complete on return. */
struct ps_device_bytes {
    size_t device, pinned; /* device 0: the shard has nothing to optimize */
};
struct ps_device_bytes ps_host_device_bytes(const struct ps_host *h);
/* Once, before the first contribution. Both memories are zeroed, and stay the caller's.
 * ps_host_close does not touch them. After an error the shard stays in host memory. */
int ps_host_use_device(struct ps_host *h, struct memory on_device, void *pinned, struct err *err);
/* Replaces MSG_CONTRIBUTE. m has all lanes and all blocks. settings: the end of its payload. */
void ps_host_give_sum(struct ps_host *h, void *peer, const struct msg_contribute *m,
                      struct memory sum, const void *settings);
/* Replaces the payload of a reply. False: that version is gone, or the device has failed. */
bool ps_host_copy_weights(struct ps_host *h, uint64_t version, struct memory to);
/* NULL, or why the device failed. The shard then sends and saves nothing new: end the process. */
const struct err *ps_host_fault(const struct ps_host *h);

/* Floats of a shard's state: weights and every optimizer slot. */
uint64_t ps_state_floats(const struct msg_plan *plan, const struct declaration *d, uint32_t shard);
/* The blocks of a shard, ascending layout indices: a contiguous run. */
void ps_shard_blocks(const struct layout *l, uint32_t shards, uint32_t shard, uint32_t *first,
                     uint32_t *count);

/* ---- member: a process's standing with the coordinator and its agent ---- */
struct ps_member;
struct ps_member_config {
    struct loop *loop;
    const struct rundir *run;
    const struct identity *identity;
    const struct msg_hello *hello;
    struct log *log;
    /* at each new link; who is filled in already */
    void (*fill_join)(void *arg, struct msg_join *join, struct bytes *payload);
    void (*linked)(void *arg); /* JOIN was sent over a new link */
    void (*message)(void *arg, enum msg_type type, void *m, const uint8_t *payload,
                    size_t payload_size);
    void (*heartbeat)(void *arg, struct msg_heartbeat *m);
    /* This process has no place any more: the coordinator refused it or is gone for a minute, or
     * the agent is gone for 10 s. Once. */
    void (*over)(void *arg, const struct err *why);
    void *arg;
};
/* Dials the coordinator named in the run directory again and again, joins, sends a heartbeat each
 * second; holds on to the agent's door (environment VIADUCT_AGENT_SOCKET, when set). */
int ps_member_open(const struct ps_member_config *config, struct ps_member **out, struct err *err);
/* after loop_free, which closes its link and timers */
void ps_member_close(struct ps_member *m);
/* Dropped while there is no link: the protocol sends everything again. */
void ps_member_send(struct ps_member *m, enum msg_type type, uint32_t view, const void *msg,
                    const struct bytes *payload, unsigned pieces);
/* While the loop is busy, a thread of its own sends the heartbeats (pulse.h). This tells it that a
 * piece of work is done, which may then go on for any time. Cheap: for every block. */
void ps_member_works(struct ps_member *m);
/* A heartbeat each second again, also if the coordinator has asked for fewer (MSG_CADENCE). */
void ps_member_beat_often(struct ps_member *m);
/* For an event, when that link ended because nothing passed. */
void ps_member_silence(struct ps_member *m, struct process_id to, const struct link *link);

/* ---- peers: links to the processes that hold slots, as the view names them ---- */
struct ps_peers;
struct ps_peers_config {
    struct loop *loop;
    const struct rundir *run; /* knows the sites' names */
    const struct identity *identity;
    const struct msg_hello *hello;
    struct log *log;
    uint8_t own_slot; /* never dialled; 255: none */
    /* of our site: only its first has servers with local sockets */
    bool other_host;
    void (*opened)(void *arg, uint8_t slot);
    void (*message)(void *arg, uint8_t slot, uint32_t instance, enum msg_type type, void *m,
                    const uint8_t *payload, size_t payload_size);
    /* the link to that slot is no longer ps_peers_full; or NULL */
    void (*drained)(void *arg, uint8_t slot);
    /* link_silence says why. Once until a link to that process opens again. */
    void (*silent)(void *arg, struct process_id to, const struct link *link);
    void *arg;
};
int ps_peers_open(const struct ps_peers_config *config, struct ps_peers **out, struct err *err);
void ps_peers_close(struct ps_peers *p); /* after loop_free */
/* As many bytes may have to wait for one slot: what is sent at once, and sent again from its
 * beginning when its end was refused, must fit. */
void ps_peers_expect(struct ps_peers *p, uint64_t bytes);
void ps_peers_view(struct ps_peers *p, const struct msg_view *view);
/* From now on only these slots are dialled, a bit for each. At first all are. */
void ps_peers_only(struct ps_peers *p, uint32_t slots);
bool ps_peers_send(struct ps_peers *p, uint8_t slot, enum msg_type type, uint32_t view,
                   const void *msg, const struct bytes *payload, unsigned pieces);
/* A process that nobody can dial (its site is visiting) has dialled us: what goes to it goes over
 * that link, too. For the link's `closed`: the other one. */
void ps_peers_adopt(struct ps_peers *p, uint8_t slot, uint32_t instance, struct link *link);
void ps_peers_closed(struct ps_peers *p, const struct link *link);
/* For routes_to_site; "": the slot is down, or cannot be dialled from here. */
const char *ps_peers_address(const struct ps_peers *p, uint8_t slot);
bool ps_peers_linked(const struct ps_peers *p, uint8_t slot);
/* bytes, over the present link */
uint64_t ps_peers_received(const struct ps_peers *p, uint8_t slot);
size_t ps_peers_queued(const struct ps_peers *p, uint8_t slot); /* bytes on their way to it */
/* Enough waits for that link to keep it busy: a sender that has more waits for `drained`. */
bool ps_peers_full(const struct ps_peers *p, uint8_t slot);
/* Asked each second or so: those of the slots `needed` that nothing has passed to or from for some
 * seconds, though something waits; *ms: for how long. */
uint32_t ps_peers_stuck(struct ps_peers *p, uint32_t needed, uint32_t *ms);
/* Have `bytes` come over the present link to a slot at another site, and as many gone (MSG_WARM)?
 * The first call for a link begins that; message() tells of each piece that comes. True where there
 * is nothing to learn: inside a site, and with a process that does not know this. */
bool ps_peers_warmed(struct ps_peers *p, uint8_t slot, size_t bytes);
/* what a shard sends when it is asked for them */
int ps_warm(struct link *link, size_t bytes, struct err *err);
uint64_t ps_peers_wan_bytes(const struct ps_peers *p); /* sent to other sites since the start */

/* ---- RAM segment: the two newest versions of an embedded shard in shared memory, so that a
 * relaunched gang starts there ---- */
struct ps_ram;
/* Makes or keeps the POSIX segment `name` for `floats` floats a version. One that belongs to
 * another layout or size is made anew. Opening, saving and loading call `works` (or NULL) every few
 * milliseconds; see ps_host_config.works. */
int ps_ram_open(const char *name, uint64_t layout_hash, uint64_t floats, void (*works)(void *arg),
                void *arg, struct ps_ram **out, struct err *err);
/* the segment stays: its site's agent removes it */
void ps_ram_close(struct ps_ram *r);
/* What a segment holds whole, as JOIN tells it: version + 1, 0 for none. Zeros when there is no
 * such segment or it is of another layout. */
void ps_ram_peek(const char *name, uint64_t layout_hash, uint64_t version[2],
                 uint32_t generation[2]);
/* Reads the whole segment. A version that does not match its checksum is there no longer. Returns
 * how many there were. */
unsigned ps_ram_drop_damaged(const char *name);
void ps_ram_save(struct ps_ram *r, uint64_t version, uint32_t generation, struct ckpt_past past,
                 const float *weights, uint64_t weight_count, const float *slots,
                 uint64_t slot_count);
/* false: not there whole. */
bool ps_ram_load(const struct ps_ram *r, uint64_t version, uint32_t generation,
                 struct ckpt_past *past, float *weights, uint64_t weight_count, float *slots,
                 uint64_t slot_count);

#endif
