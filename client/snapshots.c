/* Snapshots of lanes, as files in shared memory that outlive the rank. snapshot_core.h decides.
 *
 * The files are written and not mapped: a full file system is then an error and no SIGBUS. A header
 * is cleared before its data change, and written after them. The checksum covers a replaced rank
 * that still writes.
 *
 * No fixed interval fits all models, so snapshots take 1 % of the time by default. */
#include <errno.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "client/snapshot_core.h"
#include "client/snapshots.h"

#define MAGIC 0x32504e5344414956ull /* changes with struct header */
#define CHUNK_BYTES (256u << 10)    /* stays in the cache between checksum and copy */
#define TELL_STEPS_MS 500           /* often enough for a person who watches */

struct header {
    uint64_t magic;
    uint64_t start_id; /* a resume may change schedule and lanes, and nodes keep their files */
    struct snapshot_label label;
    uint64_t size_bytes, checksum;
};

/* Of one lane in the open round; only the thread that computes the lane uses it. */
struct lane_progress {
    uint32_t steps, saved_steps;
    uint64_t saved_ms, due_ms; /* when it was last saved, and last asked whether to be */
    struct snapshot_cost cost; /* 0 before the first local step */
    bool has_files;
};

struct snapshots {
    struct membership *member;
    const struct standing *is;
    uint32_t model_ranks;
    uint64_t elems;
    uint64_t start_id; /* hash of rundir_start_token */
    struct snapshot_round round;
    struct lane_progress lane[LANES_MAX];
    atomic_uint steps_done, steps_saved; /* sums over `lane` */
    struct msg_progress told;
    uint64_t told_ms;
    atomic_bool fit, off;
};

int snapshots_new(struct membership *member, uint32_t model_ranks, uint64_t elems,
                  struct snapshots **out, struct err *err)
{
    char start[40];
    struct snapshots *s = *out = calloc(1, sizeof *s);
    if (!s)
        return err_set(err, ERR_NO_MEMORY, "no memory for the state of snapshots");
    s->member = member;
    s->is = membership_standing(member);
    s->model_ranks = model_ranks;
    s->elems = elems;
    if (rundir_start_token(&s->is->run, start) == 0)
        s->start_id = xxh64_of(start, strlen(start), 0);
    return 0;
}

void snapshots_free(struct snapshots *s)
{
    free(s);
}

static bool computes(const struct snapshots *s, uint32_t lane)
{
    return pace_is_local(s->is->plan.pace) && lane >= s->round.lanes.lo && lane < s->round.lanes.hi;
}

/* ---- files ---- */
static void name_of(const struct snapshots *s, uint32_t lane, unsigned slot,
                    char out[SHM_NAME_BYTES])
{
    unsigned part = s->is->who.index % MAX(s->model_ranks, 1u);
    size_t n = shm_snapshot_prefix(out, s->is->run.job, s->is->site);
    snprintf(out + n, SHM_NAME_BYTES - n, "%u-%u-%u", lane, part, slot);
}

static int open_slot(const struct snapshots *s, uint32_t lane, unsigned slot, int flags)
{
    char name[SHM_NAME_BYTES];
    name_of(s, lane, slot, name);
    return shm_file(name, flags);
}

static void remove_slot(const struct snapshots *s, uint32_t lane, unsigned slot)
{
    char name[SHM_NAME_BYTES];
    name_of(s, lane, slot, name);
    shm_remove(name);
}

static bool write_header(int fd, const struct header *h)
{
    return pwrite(fd, h, sizeof *h, 0) == sizeof *h;
}

struct slots {
    struct header header[SNAPSHOT_SLOTS];
    struct snapshot_label label[SNAPSHOT_SLOTS];
};

static struct slots read_slots(const struct snapshots *s, uint32_t lane)
{
    struct slots slots = {0};
    for (unsigned i = 0; i < SNAPSHOT_SLOTS; i++) {
        struct header *h = &slots.header[i];
        struct stat st;
        int fd = open_slot(s, lane, i, O_RDONLY);
        if (fd < 0)
            continue;
        if (pread(fd, h, sizeof *h, 0) == sizeof *h && h->magic == MAGIC && fstat(fd, &st) == 0 &&
            h->start_id == s->start_id && h->size_bytes <= (uint64_t)st.st_size &&
            h->label.steps <= s->round.local_steps)
            slots.label[i] = h->label;
        close(fd);
    }
    return slots;
}

static uint64_t bytes_of(const struct viaduct_buffer *part, uint32_t count)
{
    uint64_t sum = 0;
    for (uint32_t i = 0; i < count; i++)
        sum += part[i].size_bytes;
    return sum;
}

/* Writes or reads the data behind the header, and sets its checksum. False: errno says why. */
static bool transfer(int fd, bool save, const struct viaduct_buffer *part, uint32_t count,
                     struct header *h)
{
    struct xxh64 *sum = xxh64_begin(h->label.version << 16 ^ h->label.steps);
    off_t at = sizeof *h;
    bool ok = sum != NULL;
    for (uint32_t i = 0; ok && i < count; i++)
        for (uint64_t done = 0; ok && done < part[i].size_bytes;) {
            uint8_t *p = (uint8_t *)part[i].data + done;
            size_t want = MIN(part[i].size_bytes - done, (uint64_t)CHUNK_BYTES);
            ssize_t n = save ? pwrite(fd, p, want, at) : pread(fd, p, want, at);
            ok = n > 0 || (n < 0 && errno == EINTR);
            n = MAX(n, 0);
            xxh64_add(sum, p, (size_t)n);
            done += (uint64_t)n;
            at += n;
        }
    h->checksum = sum ? xxh64_end(sum) : 0;
    return ok;
}

/* ---- memory ---- */
/* Snapshots must not take the memory that training needs. NULL, or why there is no room. */
static const char *lacks_room(struct snapshots *s, int fd, uint64_t size_bytes)
{
    struct stat st;
    if (fstat(fd, &st) == 0 && (uint64_t)st.st_size >= size_bytes)
        return NULL;
    /* The ranks make a new segment for weights and gradients when their lanes change. */
    uint64_t lanes = (uint64_t)s->round.ranks_on_host * (s->round.lanes.hi - s->round.lanes.lo);
    uint64_t segment = (1 + lanes) * s->elems * sizeof(float);
    if (shm_room(shm_dir()) < size_bytes + segment)
        return "shared memory is too small";
    /* once: later, the snapshots themselves have taken some of the memory */
    if (!s->is->plan.ram_every && !atomic_exchange(&s->fit, true) &&
        SNAPSHOT_SLOTS * lanes * size_bytes > machine_free_bytes() / 2)
        return "they need more than half of the free memory; set checkpoint.ram_every to take "
               "them anyway";
    return NULL;
}

static void turn_off(struct snapshots *s, const char *why)
{
    if (!atomic_exchange(&s->off, true))
        log_warn(s->is->log, "takes no snapshots in %s, so a restart repeats the whole round: %s",
                 shm_dir(), why);
}

/* ---- rounds ---- */
static void remove_lane(struct snapshots *s, uint32_t lane)
{
    for (unsigned slot = 0; slot < SNAPSHOT_SLOTS; slot++)
        remove_slot(s, lane, slot);
    s->lane[lane].has_files = false;
}

void snapshots_begin_round(struct snapshots *s, const struct snapshot_round *round)
{
    s->round = *round;
    atomic_store(&s->steps_done, 0);
    atomic_store(&s->steps_saved, 0);
    for (uint32_t l = 0; pace_is_local(s->is->plan.pace) && l < s->is->plan.lanes; l++) {
        bool moved = l < round->gang_lanes.lo || l >= round->gang_lanes.hi;
        if (s->lane[l].has_files && (moved || atomic_load(&s->off)))
            remove_lane(s, l);
        s->lane[l].steps = s->lane[l].saved_steps = 0;
        s->lane[l].saved_ms = s->lane[l].due_ms = 0;
    }
}

void snapshots_tell(struct snapshots *s, bool contributed, bool again)
{
    struct msg_progress m = {.version = s->round.origin.version,
                             .generation = s->round.origin.generation,
                             .steps = atomic_load(&s->steps_done),
                             .saved = atomic_load(&s->steps_saved),
                             .lanes = (uint16_t)(s->round.lanes.hi - s->round.lanes.lo),
                             .contributed = contributed};
    uint64_t now_ms = clock_now_ms();
    bool moved = m.steps != s->told.steps && now_ms - s->told_ms >= TELL_STEPS_MS;
    bool news = m.version != s->told.version || moved || m.saved != s->told.saved ||
                m.contributed != s->told.contributed;
    if (!pace_is_local(s->is->plan.pace) || !m.generation || s->round.finished || !(news || again))
        return;
    s->told = m;
    s->told_ms = now_ms;
    membership_send(s->member, MSG_PROGRESS, &m, NULL, 0);
}

static void note_steps(struct snapshots *s, uint32_t lane, uint32_t steps)
{
    atomic_fetch_add(&s->steps_done, steps - s->lane[lane].steps);
    s->lane[lane].steps = steps;
}

static void note_saved(struct snapshots *s, uint32_t lane, uint32_t steps)
{
    note_steps(s, lane, steps);
    atomic_fetch_add(&s->steps_saved, steps - s->lane[lane].saved_steps);
    s->lane[lane].saved_steps = steps;
    s->lane[lane].saved_ms = clock_now_ms();
}

/* ---- a lane ---- */
bool snapshots_due(struct snapshots *s, uint32_t lane, uint32_t steps)
{
    if (!computes(s, lane) || steps > s->round.local_steps)
        return false;
    struct lane_progress *p = &s->lane[lane];
    if (!p->cost.ms)
        p->cost = snapshot_cost_guess(s->elems * sizeof(float));
    note_steps(s, lane, steps);
    failpoint(FAIL_WORKER_STEP);
    p->due_ms = clock_now_ms();
    p->saved_ms = p->saved_ms ? p->saved_ms : p->due_ms;
    struct snapshot_moment now = {.every = s->is->plan.ram_every,
                                  .steps = steps,
                                  .round_steps = (uint32_t)s->round.local_steps,
                                  .saved_steps = p->saved_steps,
                                  .unsaved_ms = p->due_ms - p->saved_ms,
                                  .cost_ms = p->cost.ms};
    return !atomic_load(&s->off) && snapshot_due(&now);
}

/* NULL, or why the snapshot was not written. */
static const char *write_slot(struct snapshots *s, int fd, uint32_t steps,
                              const struct viaduct_buffer *part, uint32_t count)
{
    struct header h = {MAGIC, s->start_id, snapshot_label(&s->round.origin, steps),
                       bytes_of(part, count), 0};
    const char *why = lacks_room(s, fd, h.size_bytes);
    if (why)
        return why;
    if (!write_header(fd, &(struct header){0}) || !transfer(fd, true, part, count, &h))
        return errno_text(errno);
    failpoint(FAIL_WORKER_SNAPSHOT);
    return write_header(fd, &h) ? NULL : errno_text(errno);
}

void snapshots_save(struct snapshots *s, uint32_t lane, uint32_t steps,
                    const struct viaduct_buffer *part, uint32_t count)
{
    if (!computes(s, lane) || !part || !steps || steps > s->round.local_steps ||
        atomic_load(&s->off))
        return;
    struct lane_progress *p = &s->lane[lane];
    struct slots slots = read_slots(s, lane);
    unsigned slot = snapshot_target(&s->round.origin, slots.label);
    int fd = open_slot(s, lane, slot, O_RDWR | O_CREAT);
    const char *why = fd < 0 ? errno_text(errno) : write_slot(s, fd, steps, part, count);
    p->has_files = true;
    if (fd >= 0)
        close(fd);
    if (why) {
        remove_slot(s, lane, slot);
        turn_off(s, why);
        return;
    }
    note_saved(s, lane, steps);
    /* The first snapshot in a slot also allocates its pages, so it does not count. */
    if (p->due_ms && slots.header[slot].magic == MAGIC)
        snapshot_cost_add(&p->cost, p->saved_ms - p->due_ms + 1);
}

uint32_t snapshots_find(struct snapshots *s, uint32_t lane, uint32_t max_steps,
                        uint64_t *size_bytes)
{
    struct slots slots = computes(s, lane) ? read_slots(s, lane) : (struct slots){0};
    int slot = snapshot_newest(&s->round.origin, slots.label, max_steps);
    *size_bytes = slot < 0 ? 0 : slots.header[slot].size_bytes;
    return slot < 0 ? 0 : slots.label[slot].steps;
}

static bool read_slot(struct snapshots *s, uint32_t lane, unsigned slot, const struct header *saved,
                      const struct viaduct_buffer *part, uint32_t count)
{
    struct header h = *saved;
    int fd = open_slot(s, lane, slot, O_RDWR);
    /* An inherited snapshot gets this generation, so that it survives the next restart too. */
    h.label = snapshot_label(&s->round.origin, saved->label.steps);
    bool ok = fd >= 0 && part && bytes_of(part, count) == h.size_bytes &&
              transfer(fd, false, part, count, &h) && h.checksum == saved->checksum &&
              write_header(fd, &h);
    if (fd >= 0)
        close(fd);
    return ok;
}

bool snapshots_load(struct snapshots *s, uint32_t lane, uint32_t steps,
                    const struct viaduct_buffer *part, uint32_t count)
{
    if (!computes(s, lane))
        return false;
    struct slots slots = read_slots(s, lane);
    int slot = snapshot_newest(&s->round.origin, slots.label, steps);
    bool ok = slot >= 0 && slots.label[slot].steps == steps &&
              read_slot(s, lane, (unsigned)slot, &slots.header[slot], part, count);
    uint32_t kept = ok ? steps : 0;
    /* Steps that are made again may give other bits, which must not mix with the old ones. */
    for (unsigned i = 0; i < SNAPSHOT_SLOTS; i++)
        if (snapshot_steps(&s->round.origin, slots.label[i]) > kept)
            remove_slot(s, lane, i);
    note_saved(s, lane, kept);
    s->lane[lane].has_files = true;
    if (ok)
        log_info(s->is->log, "lane %u continues from its snapshot of step %llu", lane,
                 (unsigned long long)s->round.first_step + steps);
    else if (steps)
        log_warn(s->is->log, "the snapshot of lane %u is damaged; the lane repeats its round",
                 lane);
    return ok;
}
