/* Messages between processes as plain structs, their limits, and their codec. Those that the
 * decision log stores, too, are in lib/net/decision.h. Bulk data (blocks) follows the body as the
 * frame's payload, in the order that the body states. The membership version is called view; epoch
 * means a training pass everywhere. */
#ifndef VIADUCT_NET_MSG_H
#define VIADUCT_NET_MSG_H

#include <stdint.h>
#include "lib/base/cursor.h"
#include "lib/base/host.h"
#include "lib/base/training/lanes.h"
#include "lib/base/value_name.h"
#include "lib/net/decision.h"
#include "lib/net/mail.h"
#include "lib/net/printed.h"

enum {
    NAMES_LIMIT = 2 * LANES_MAX, /* names held side by side by one shard in one round */
    RECORDS_LIMIT = 16,          /* in one message */
    HOSTS_LIMIT = LANES_MAX,     /* of one site with lanes: ranks are not more */
    RANKS_LIMIT = 4096,          /* of one site of an own-loop run */
    NODES_LIMIT = 512,           /* likewise */
    INSITE_LIMIT = 1 << 24,      /* elements in one message between ranks */
    ADDRESS_LIMIT = ADDRESS_BYTES,
    TEXT_LIMIT = 600,
    TIMES_LIMIT = 64,       /* steps in one message */
    VALUES_LIMIT = 128,     /* of trainers, in one message */
    VALUE_NAMES_LIMIT = 64, /* of one run */
};

/* ---- who ---- */
enum role {
    ROLE_NONE,
    ROLE_COORDINATOR,
    ROLE_AGENT,
    ROLE_WORKER,
    ROLE_PS,
    ROLE_EXPORT,
    ROLE_CLI,
    ROLE_JOIN,
    ROLE_VIEWER /* only looks: in certificates, never in a message */
};
/* a process, or one launch of it: a restarted one has another instance and no role */
struct process_id {
    uint8_t role;      /* enum role */
    uint8_t site;      /* index in the plan */
    uint16_t index;    /* worker: rank in its gang; ps: slot */
    uint32_t instance; /* worker: gang incarnation; ps: launch number of the slot; else 0 */
};

/* ---- messages ---- */
enum msg_type {
    MSG_HELLO = 1, /* both ways, first on every link */
    MSG_JOIN,
    MSG_PLAN,
    MSG_VIEW,
    MSG_HEARTBEAT,
    MSG_LEAVE,
    MSG_CONTRIBUTE,
    MSG_REPLICATE,
    MSG_BLOCK,
    MSG_ACK,
    MSG_PREPARED,
    MSG_SUM,
    MSG_COMMIT,
    MSG_PULL,
    MSG_PULLREPLY,
    MSG_SEED,
    MSG_PART,
    MSG_MANIFEST,
    MSG_PUBLISHED,
    MSG_EXITED,
    MSG_LAUNCH,
    MSG_STOP,
    MSG_FAILED,
    MSG_STATUS,
    MSG_STATUSREPLY,
    MSG_ENROL,
    MSG_ENROLLED,
    MSG_DRAIN,
    MSG_GANG,
    MSG_INSITE,
    MSG_TIMES,
    MSG_BRINGS,
    MSG_READY,
    MSG_WARM,
    MSG_SILENT,
    MSG_STUCK,
    MSG_SAVE,
    MSG_OFFER,
    MSG_WANTED,
    MSG_VALUES,
    MSG_PROGRESS,
    MSG_RDMA,
    MSG_SAVED,
    MSG_KEEP,
    MSG_NOTICE,
    MSG_FETCH,
    MSG_PIECE,
    MSG_MIRROR,
    MSG_CADENCE,
    MSG_RENEW,
    MSG_RENEWED,
    MSG_ACCESS,
    MSG_COMMAND,
    MSG_OUTPUT,
    MSG_MAIL,
    MSG_PRINTED,
    MSG_TYPES
};
const char *msg_type_name(enum msg_type type);

struct msg_join { /* process -> coordinator, after HELLO */
    struct process_id who;
    uint64_t layout_hash;      /* worker: of the layout in the payload (the encoded layout), and */
    uint64_t samples_per_pass; /* agent: 1 if this process has joined before */
    uint32_t every;            /* worker: local steps of a round at most; 0: none */
    /* embedded worker: versions held whole in its RAM segment, + 1; 0: none */
    uint64_t ram_version[2];
    uint32_t ram_generation[2];
    char data_sha256[65];
    char kernels[16]; /* worker: the instruction set that its gradients depend on, or "" */
    /* ps: where it listens; worker: where ranks on other hosts reach it, or "" */
    char address_unix[ADDRESS_LIMIT], address_tls[ADDRESS_LIMIT];
    uint16_t host;        /* worker: index of its host in its site */
    uint16_t alive_count; /* agent: what it supervises already (an adopting restart) */
    struct process_id alive[SLOTS_LIMIT + LANES_MAX];
};

struct msg_view { /* coordinator -> all */
    struct view view;
    char address_unix[SLOTS_LIMIT][ADDRESS_LIMIT], address_tls[SLOTS_LIMIT][ADDRESS_LIMIT];
};

/* rank -> primary, and in-sync copies at its own site; payload: the blocks' sums, concatenated,
 * without those of frozen tensors */
struct msg_contribute {
    uint32_t view, generation;
    uint64_t round;
    uint8_t shard;
    struct name name;
    struct totals totals;              /* of the whole name */
    uint32_t block_first, block_count; /* indices in the shard's own block order */
};

/* rank -> primary or in-sync copy: which of these names' blocks do you lack? */
struct msg_offer {
    uint32_t view, generation;
    uint8_t shard;
    uint64_t round;
    uint32_t turn; /* of the question: the answer repeats it */
    uint32_t block_first, block_count;
    uint16_t name_count;
    struct name name[LANE_NODES_MAX];
};
struct msg_wanted {
    uint32_t view, generation;
    uint8_t shard;
    uint64_t round;
    uint32_t turn, names; /* names: a bit for each that is lacking */
};

/* primary -> in-sync and copying copies; payload: for each name with data, these blocks, as
 * CONTRIBUTE has them */
struct msg_replicate {
    uint32_t view, generation;
    uint8_t shard;
    uint32_t turn;       /* counts these messages of a primary, all pieces of one as one */
    uint64_t version;    /* the primary's: applied records */
    uint64_t stable;     /* every in-sync copy holds the records below it */
    uint64_t synced;     /* the coordinator's log is synced below it */
    uint16_t name_count; /* contributions to round `version` */
    struct name name[NAMES_LIMIT];
    struct totals totals[NAMES_LIMIT];
    uint64_t with_data[2];             /* bit i: blocks of name i are in the payload */
    uint32_t block_first, block_count; /* which; a large shard's come in several messages */
    uint8_t record_count;              /* consecutive */
    struct record record[RECORDS_LIMIT];
};

/* primary -> copying, or in sync and without its base; payload: weights, then each optimizer slot,
 * of that block; of version 0 only weights: its slots are zero */
struct msg_block {
    uint32_t view, generation;
    uint8_t shard;
    uint64_t version;
    uint32_t block; /* index in the shard's own block order */
};

struct msg_ack { /* copy -> primary */
    uint32_t view, generation;
    uint8_t shard;
    uint32_t turn;             /* of the newest REPLICATE that was taken in this view */
    uint64_t version, records; /* records: holds all below */
    bool complete;
    uint16_t name_count; /* held whole, of round `version` */
    struct name name[NAMES_LIMIT];
};

/* primary -> coordinator; from these reports a round is committed; payload: double
 * norms2[norm_count], per block of the shard, then uint32_t bins[bin_count] */
struct msg_prepared {
    uint32_t view, generation;
    uint8_t shard;
    uint64_t version;
    uint16_t name_count; /* held by all in-sync copies */
    struct name name[NAMES_LIMIT];
    uint16_t cover_count; /* 0: none complete; its sum is what the norms are of */
    struct name cover[COVER_LIMIT];
    struct totals totals;              /* of the cover */
    uint64_t nonfinite;                /* values in the sum */
    uint32_t nonfinite_block;          /* first such block (layout index), when nonfinite > 0 */
    struct lane_range nonfinite_lanes; /* of the name in the cover that has it, likewise */
    /* with settings of the trainer's own: rounds below this version that changed nothing */
    uint64_t skipped;
    uint32_t norm_count;
    /* at a ramp round of phase prune, with a cover: MAGNITUDE_BINS, the histogram of the prunable
     * weights of this version; else 0 */
    uint32_t bin_count;
    uint8_t complete_mask; /* bit i: copy i of the view's shard is a complete copy */
    uint8_t record_count;  /* not yet known to be synced */
    struct record record[RECORDS_LIMIT];
};

struct msg_sum {
    uint32_t view, generation;
    uint8_t shard;
    uint64_t version;
    uint16_t cover_count;
    struct name cover[COVER_LIMIT];
};

/* coordinator -> in-sync copies: write this version aside; it is the newest */
struct msg_save {
    uint32_t view, generation;
    uint8_t shard;
    uint64_t version;
};

struct msg_commit { /* coordinator -> primary */
    uint32_t view, generation;
    uint8_t shard;
    uint64_t synced; /* log synced below this round */
    uint8_t record_count;
    struct record record[RECORDS_LIMIT];
};

/* rank -> primary or in-sync copy: answered when the version is published */
struct msg_pull {
    uint32_t view, generation;
    uint8_t shard;
    uint64_t version;
    uint32_t block_first, block_count;
    bool moving; /* without blocks of frozen tensors, which who asks has */
    /* Until the version is published, PULL_EARLY brings these blocks in their order, as all sites
     * give them. Then PULL_OK comes, without blocks. */
    bool early;
};

/* PULL_EARLY: not committed; `record` has only the cover that was added up */
enum pull_status { PULL_OK, PULL_NEED_SEED, PULL_EARLY };
struct msg_pullreply { /* payload: weights of the parameter and state blocks asked for */
    uint32_t view, generation;
    uint8_t shard, status; /* enum pull_status */
    uint64_t version;
    struct record record; /* that made the version; round = UINT64_MAX when none (a base) */
    uint32_t block_first, block_count;
    bool moving; /* as asked */
};

/* rank -> primary: initial weights of version 0; payload as PULLREPLY */
struct msg_seed {
    uint32_t view, generation;
    uint8_t shard;
    uint32_t block_first, block_count;
};

struct msg_published {
    uint8_t site;
    uint32_t generation;
    uint64_t step;
    bool ok;
    char text[TEXT_LIMIT];
};

struct msg_exited { /* agent -> coordinator: a child is gone */
    struct process_id who;
    int32_t code, signal;
    char text[TEXT_LIMIT]; /* last error line the child reported */
};

enum launch_what { LAUNCH_EXPORT };
struct msg_launch {
    uint8_t what;
    uint32_t attempt;
    uint64_t step;
    uint32_t generation;
};

/* drained: this site alone; requested: the run, which may be resumed */
enum stop_why { STOP_FINISHED, STOP_REQUESTED, STOP_FAILED, STOP_DRAINED };
/* coordinator -> all: end; cli, agent -> coordinator: save and stop */
struct msg_stop {
    uint8_t why;
};
/* anyone -> coordinator: the job cannot go on */
struct msg_failed {
    struct process_id who;
    int32_t code;
    uint64_t step;
    char text[TEXT_LIMIT];
};
/* wan: to other sites, since start */
struct msg_heartbeat {
    struct process_id who;
    uint64_t version, wan_sent_bytes;
    /* Rises while the process gets on with something that may take hours: bytes of checkpoint parts
     * that it wrote, calls of a trainer in its step. Of an agent: 1 if its scripts have computed
     * or printed since its last heartbeat. */
    uint64_t progress;
};
/* coordinator -> ranks and agents of a large site: the time between heartbeats over this link */
struct msg_cadence {
    uint16_t seconds;
};
struct msg_leave {
    struct process_id who;
}; /* an orderly end: not a death */
struct msg_status {
    uint8_t what;
}; /* cli -> coordinator: 0 */
/* role join -> coordinator: a token's secret, good once; payload: a signing request */
struct msg_enrol {
    char site[64], secret[80];
};
/* the job's name; payload: the files of a run directory for that site, see coordinator/enrol.c */
struct msg_enrolled {
    char name[128];
};
/* agent of a visiting site -> coordinator, before JOIN: its gang is an MPI world of this size */
struct msg_brings {
    uint16_t ranks;
};
/* agent of a visiting site, or cli -> coordinator: it leaves */
struct msg_drain {
    uint8_t site;
    bool gives_up; /* cli: a hub no longer waits for the site's checkpoints */
};
struct msg_statusreply {
    uint8_t phase;
}; /* payload: one JSON object, see report/ */

/* coordinator -> each rank of a gang, once all of the incarnation have joined */
struct msg_gang {
    uint8_t site;
    uint32_t incarnation;
    uint16_t rank_count;
    uint16_t host[LANES_MAX];
    char address_tls[LANES_MAX][ADDRESS_LIMIT];
};

/* Rank -> rank of the same gang on another host: in-site sums. A gang is opened anew when its lanes
 * change (turn, from 1); since then one operation has one round number, from 0. */
enum insite_kind {
    INSITE_OPEN, /* value: hash of what the gang is; to every rank */
    /* payload: count lane totals of the sender's lanes, first the first lane */
    INSITE_TOTALS,
    /* payload: for each maximal node of the sender's host, elements [first, first + count) of the
     * receiver's run */
    INSITE_SUMS,
    INSITE_READY,   /* the sender has all its weights */
    INSITE_WEIGHTS, /* payload: elements [first, first + count) of the sender's run */
    INSITE_VALUE,   /* value: of an exchange */
};
struct msg_insite {
    uint8_t site;
    uint32_t incarnation, turn;
    uint64_t round;
    uint8_t kind;
    uint64_t first;
    uint32_t count;
    uint64_t value;
};

/* Where the time of a step went, as one rank (checkpoint: one copy of a shard) measured it. Told
 * beside the protocol: nothing waits for it, what is lost stays lost. */
enum time_part { TIME_COMPUTE, TIME_INSIDE, TIME_BETWEEN, TIME_DATA, TIME_CHECKPOINT, TIME_PARTS };
struct step_times {
    uint64_t round; /* of an own loop: the step, from 1 */
    float seconds[TIME_PARTS];
}; /* -1: not measured here */
struct msg_times {
    uint32_t generation;
    uint8_t count;
    struct step_times step[TIMES_LIMIT];
};

/* rank -> coordinator: how far it is in the round of local steps that begins
 * with this version. An own loop reports a contribution, or else the step of a seal as `saved`. */
struct msg_progress {
    uint64_t version;
    uint32_t generation;
    uint32_t steps, saved; /* sums over its lanes: steps made, and steps in snapshots */
    uint16_t lanes;
    bool contributed;
};

/* Values that a trainer gives itself (viaduct_value), beside the protocol like the times. */
struct given_value {
    uint64_t round; /* under way when it was given */
    char name[VALUE_NAME_BYTES];
    double value; /* finite */
};
struct msg_values {
    uint32_t generation;
    uint8_t count;
    struct given_value value[VALUES_LIMIT];
};

/* A rank without lanes says that its links to all primaries are open, and warm (MSG_WARM). */
struct msg_ready {
    struct process_id who;
};

/* Rank -> shard at another site, and back: bytes that mean nothing, so that TCP knows what the link
 * takes before a round waits for it. One way after the other: data that comes makes the
 * acknowledgements of data that goes late, which looks like a full link. */
/* from a rank: bytes that the shard shall send, WARM_BYTES_MAX at most; from a shard: that still
 * come */
struct msg_warm {
    uint32_t back;
};
#define WARM_BYTES_MAX (4u << 20)
#define WARM_PIECE_BYTES 65536u

/* Two messages that name the silent links of a process, beside the protocol. */
struct msg_silent { /* a connection between them was dead; who dials dials again */
    struct process_id who, to;
    char text[TEXT_LIMIT];
};
/* With each heartbeat, as long as it is so: shards that the process needs and that nothing has
 * reached for `ms`. A link that is only slow is not named. */
struct msg_stuck {
    struct process_id who;
    uint32_t slots, ms; /* bit per slot; of the longest */
};

/* Own-loop runs. Rank 0 of a site -> coordinator, again on each new link: its checkpoint of that
 * step is published and verified, or `text` says why not. The coordinator sends a final one back to
 * all ranks of the site. */
struct msg_saved {
    uint8_t site;
    uint32_t generation;
    uint64_t step;
    bool final, ok;
    char text[TEXT_LIMIT];
};
/* coordinator -> all ranks of an own-loop run: commits have ended; save the seal of that step */
struct msg_keep {
    uint32_t generation;
    uint64_t version, step;
};

/* coordinator of a hub -> first agent of a site: FETCH_PIECE_BYTES of a file of its checkpoint */
#define FETCH_PIECE_BYTES (256u << 10)
#define FILE_NAME_BYTES 128
struct msg_fetch {
    uint32_t turn; /* the answer repeats it */
    uint64_t step, offset_bytes;
    char name[FILE_NAME_BYTES];
};
/* The answers, in order. payload: the bytes, fewer at the file's end; or `text` says why not */
struct msg_piece {
    uint32_t turn;
    char text[TEXT_LIMIT];
};

/* coordinator of an own loop -> agents of joined sites: where its log stands.
 * After its JOIN, such an agent sends the last one to a hub that has taken over. */
struct msg_mirror {
    uint32_t generation;
    uint64_t step; /* committed and sealed; 0: as said before */
};

/* rank -> coordinator: something that the user should read once */
#define NOTICE_KIND_BYTES 32
/* This kind is only for the status: what the site waits for now, or "". It replaces the last. */
#define NOTICE_WAITS_FOR "waits for"
struct msg_notice {
    char kind[NOTICE_KIND_BYTES];
    uint64_t step;
    char text[TEXT_LIMIT];
};

/* Between the two ends of a link, if both have FEATURE_RDMA (lib/net/link_rdma.c). The owner of the
 * link never sees it. */
enum rdma_step { RDMA_ENDPOINT, RDMA_READY, RDMA_DECLINE };
/* In rising order of preference. Both ends need the same. */
enum rdma_fabric { FABRIC_ROCE1, FABRIC_ROCE2_IPV6, FABRIC_ROCE2_IPV4, FABRIC_INFINIBAND };
#define RDMA_NUMBER_MAX 0xffffffu
#define RDMA_MTU_MAX 5
struct rdma_address {
    uint8_t fabric; /* enum rdma_fabric */
    uint8_t mtu;    /* 128 << mtu bytes; 1 to RDMA_MTU_MAX */
    bool global;    /* packets need a global route header */
    uint16_t lid;
    uint8_t gid[16];
};
struct rdma_endpoint {
    struct rdma_address address;
    uint32_t qp, psn; /* numbers of the queue pair and its first packet, to RDMA_NUMBER_MAX */
};
struct msg_rdma {
    uint8_t step;                  /* enum rdma_step */
    struct rdma_endpoint endpoint; /* with RDMA_ENDPOINT */
    char reason[TEXT_LIMIT];       /* with RDMA_DECLINE */
};

/* person, or first agent of a joined site -> coordinator; payload: a signing request */
struct msg_renew {
    uint64_t until_s; /* when its certificates expire; the coordinator's clock decides */
};
struct msg_renewed { /* payload: new certificates, if they were due */
    uint32_t again_ms;
};
/* coordinator -> all; payload: the access list, as far as it concerns sites */
struct msg_access {
    uint8_t version; /* 0 */
};
/* person -> coordinator, which answers with MSG_OUTPUT or MSG_FAILED */
struct msg_command {
    uint8_t action; /* enum access_action */
    bool json;
    bool follow;    /* logs */
    char level[8];  /* logs */
    char name[200]; /* a site or a holder; logs: --who */
    char key[72];   /* revoke */
};
struct msg_output { /* payload: text */
    bool last;
};

/* What a link is for, or what its end has chosen. Both ends have the same release, so no bit says
 * which messages an end knows. lib/base/rundir/versions.h has one more. */
enum feature {
    FEATURE_RDMA = 128,
    /* Of a coordinator: it takes such links. Of others: this link carries only the heartbeats of a
     * process that has joined over another (ps/pulse.h). */
    FEATURE_PULSE = 512,
    FEATURE_ACCESS = 65536,     /* the first message is MSG_RENEW */
    FEATURE_NODE_KEY = 1048576, /* this link only asks for the certificate of a node's key */
    FEATURE_MAIL = 4194304,     /* this link carries only MSG_MAIL */
};
/* Of a coordinator and an agent: these bits of crypt_key_id(). 0: it does not encrypt. */
#define FEATURE_KEY_BITS 0xffffffff00000000ULL
struct msg_hello {
    uint16_t version_min, version_max;
    uint64_t features; /* bits of enum feature */
    struct process_id who;
    char job[40], build[48];
};

/* The largest encoded body of any message. */
#define MSG_BODY_MAX 65536

/* Any message by type: encodes m (of the type's struct) into w / decodes into m (msg_struct_size
 * bytes). The only dispatch there is. */
bool msg_encode(enum msg_type type, const void *m, struct writer *w);
/* false: truncated, over a limit, an unknown enum value, or bytes left */
bool msg_decode(enum msg_type type, struct reader *r, void *m);
size_t msg_struct_size(enum msg_type type);

#endif
