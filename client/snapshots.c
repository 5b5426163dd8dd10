/* Snapshots of lanes, as files in shared memory that outlive the rank. snapshot_core.h decides.
 *
 * The files are written and not mapped: a full file system is then an error and no SIGBUS. A header
 * is cleared before its data change, and written after them. The checksum covers a replaced rank
 * that still writes. */
#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "client/client.h"

#define MAGIC 0x32504e5344414956ull /* changes with struct header */
#define CHUNK_BYTES (256u << 10)    /* stays in the cache between checksum and copy */
#define TELL_STEPS_MS 500           /* often enough for a person who watches */

struct header {
    uint64_t magic;
    uint64_t start_id; /* a resume may change schedule and lanes, and nodes keep their files */
    struct snapshot_label label;
    uint64_t size_bytes, checksum;
};

static bool computes(const struct viaduct *v, uint32_t lane)
{
    return v && v->in_step && pace_is_local(v->plan.pace) && lane >= v->lanes.lo &&
           lane < v->lanes.hi;
}

/* ---- files ---- */
static void name_of(const struct viaduct *v, uint32_t lane, unsigned slot, char out[SHM_NAME_BYTES])
{
    unsigned part = v->hello.who.index % MAX(v->model_ranks, 1u);
    size_t n = shm_snapshot_prefix(out, v->run.job, v->site);
    snprintf(out + n, SHM_NAME_BYTES - n, "%u-%u-%u", lane, part, slot);
}

static int open_slot(const struct viaduct *v, uint32_t lane, unsigned slot, int flags)
{
    char name[SHM_NAME_BYTES];
    name_of(v, lane, slot, name);
    return shm_file(name, flags);
}

static void remove_slot(const struct viaduct *v, uint32_t lane, unsigned slot)
{
    char name[SHM_NAME_BYTES];
    name_of(v, lane, slot, name);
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

static struct slots read_slots(const struct viaduct *v, uint32_t lane)
{
    struct slots s = {0};
    for (unsigned i = 0; i < SNAPSHOT_SLOTS; i++) {
        struct header *h = &s.header[i];
        struct stat st;
        int fd = open_slot(v, lane, i, O_RDONLY);
        if (fd < 0)
            continue;
        if (pread(fd, h, sizeof *h, 0) == sizeof *h && h->magic == MAGIC && fstat(fd, &st) == 0 &&
            h->start_id == v->start_id && h->size_bytes <= (uint64_t)st.st_size &&
            h->label.steps <= v->step.local_steps)
            s.label[i] = h->label;
        close(fd);
    }
    return s;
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
static uint64_t lanes_on_host(const struct viaduct *v)
{
    uint64_t ranks = 0;
    for (unsigned r = 0; r < v->gang.rank_count; r++)
        ranks += v->gang.host[r] == v->host_index;
    return MAX(ranks, 1u) * (v->lanes.hi - v->lanes.lo);
}

/* Snapshots must not take the memory that training needs. NULL, or why there is no room. */
static const char *lacks_room(struct viaduct *v, int fd, uint64_t size_bytes)
{
    struct stat st;
    if (fstat(fd, &st) == 0 && (uint64_t)st.st_size >= size_bytes)
        return NULL;
    /* The ranks make a new segment for weights and gradients when their lanes change. */
    pthread_mutex_lock(&v->lock);
    uint64_t lanes = lanes_on_host(v), segment = (1 + lanes) * v->layout.elems * sizeof(float);
    pthread_mutex_unlock(&v->lock);
    if (shm_room(shm_dir()) < size_bytes + segment)
        return "shared memory is too small";
    /* once: later, the snapshots themselves have taken some of the memory */
    if (!v->plan.ram_every && !atomic_exchange(&v->snapshots_fit, true) &&
        SNAPSHOT_SLOTS * lanes * size_bytes > machine_free_bytes() / 2)
        return "they need more than half of the free memory; set checkpoint.ram_every to take "
               "them anyway";
    return NULL;
}

static void turn_off(struct viaduct *v, const char *why)
{
    if (!atomic_exchange(&v->snapshots_off, true))
        log_warn(&v->log, "takes no snapshots in %s, so a restart repeats the whole round: %s",
                 shm_dir(), why);
}

/* ---- rounds ---- */
static void remove_lane(struct viaduct *v, uint32_t lane)
{
    for (unsigned slot = 0; slot < SNAPSHOT_SLOTS; slot++)
        remove_slot(v, lane, slot);
    v->lane[lane].has_files = false;
}

void snapshots_begin_round(struct viaduct *v)
{
    v->origin = v->core.origin;
    atomic_store(&v->steps_done, 0);
    atomic_store(&v->steps_saved, 0);
    for (uint32_t l = 0; pace_is_local(v->plan.pace) && l < v->plan.lanes; l++) {
        bool moved = l < v->core.lanes.lo || l >= v->core.lanes.hi;
        if (v->lane[l].has_files && (moved || atomic_load(&v->snapshots_off)))
            remove_lane(v, l);
        v->lane[l].steps = v->lane[l].saved_steps = 0;
        v->lane[l].saved_ms = v->lane[l].due_ms = 0;
    }
}

void snapshots_tell(struct viaduct *v, bool again)
{
    struct msg_progress m = {.version = v->origin.version,
                             .generation = v->origin.generation,
                             .steps = atomic_load(&v->steps_done),
                             .saved = atomic_load(&v->steps_saved),
                             .lanes = (uint16_t)(v->step.lane_hi - v->step.lane_lo),
                             .contributed = v->core.contributed};
    uint64_t now_ms = clock_now_ms();
    bool moved = m.steps != v->told.steps && now_ms - v->told_ms >= TELL_STEPS_MS;
    bool news = m.version != v->told.version || moved || m.saved != v->told.saved ||
                m.contributed != v->told.contributed;
    if (!pace_is_local(v->plan.pace) || !m.generation || v->step.finished || !(news || again))
        return;
    v->told = m;
    v->told_ms = now_ms;
    ps_member_send(v->member, MSG_PROGRESS, v->view.view.number, &m, NULL, 0);
}

static void note_steps(struct viaduct *v, uint32_t lane, uint32_t steps)
{
    atomic_fetch_add(&v->steps_done, steps - v->lane[lane].steps);
    v->lane[lane].steps = steps;
}

static void note_saved(struct viaduct *v, uint32_t lane, uint32_t steps)
{
    note_steps(v, lane, steps);
    atomic_fetch_add(&v->steps_saved, steps - v->lane[lane].saved_steps);
    v->lane[lane].saved_steps = steps;
    v->lane[lane].saved_ms = clock_now_ms();
}

/* ---- viaduct.h ---- */
bool viaduct_snapshot_due(struct viaduct *v, uint32_t lane, uint32_t steps)
{
    if (!computes(v, lane) || steps > v->step.local_steps)
        return false;
    struct lane_progress *p = &v->lane[lane];
    if (!p->cost.ms)
        p->cost = snapshot_cost_guess(v->layout.elems * sizeof(float));
    note_steps(v, lane, steps);
    failpoint(FAIL_WORKER_STEP);
    p->due_ms = clock_now_ms();
    p->saved_ms = p->saved_ms ? p->saved_ms : p->due_ms;
    struct snapshot_moment now = {.every = v->plan.ram_every,
                                  .steps = steps,
                                  .round_steps = (uint32_t)v->step.local_steps,
                                  .saved_steps = p->saved_steps,
                                  .unsaved_ms = p->due_ms - p->saved_ms,
                                  .cost_ms = p->cost.ms};
    return !atomic_load(&v->snapshots_off) && snapshot_due(&now);
}

/* NULL, or why the snapshot was not written. */
static const char *write_slot(struct viaduct *v, int fd, uint32_t steps,
                              const struct viaduct_buffer *part, uint32_t count)
{
    struct header h = {MAGIC, v->start_id, snapshot_label(&v->origin, steps), bytes_of(part, count),
                       0};
    const char *why = lacks_room(v, fd, h.size_bytes);
    if (why)
        return why;
    if (!write_header(fd, &(struct header){0}) || !transfer(fd, true, part, count, &h))
        return strerror(errno);
    failpoint(FAIL_WORKER_SNAPSHOT);
    return write_header(fd, &h) ? NULL : strerror(errno);
}

void viaduct_snapshot_save(struct viaduct *v, uint32_t lane, uint32_t steps,
                           const struct viaduct_buffer *part, uint32_t count)
{
    if (!computes(v, lane) || !part || !steps || steps > v->step.local_steps ||
        atomic_load(&v->snapshots_off))
        return;
    struct lane_progress *p = &v->lane[lane];
    struct slots s = read_slots(v, lane);
    unsigned slot = snapshot_target(&v->origin, s.label);
    int fd = open_slot(v, lane, slot, O_RDWR | O_CREAT);
    const char *why = fd < 0 ? strerror(errno) : write_slot(v, fd, steps, part, count);
    p->has_files = true;
    if (fd >= 0)
        close(fd);
    if (why) {
        remove_slot(v, lane, slot);
        turn_off(v, why);
        return;
    }
    note_saved(v, lane, steps);
    /* The first snapshot in a slot also allocates its pages, so it does not count. */
    if (p->due_ms && s.header[slot].magic == MAGIC)
        snapshot_cost_add(&p->cost, p->saved_ms - p->due_ms + 1);
}

uint32_t viaduct_snapshot_find(struct viaduct *v, uint32_t lane, uint32_t max_steps,
                               uint64_t *size_bytes)
{
    struct slots s = computes(v, lane) ? read_slots(v, lane) : (struct slots){0};
    int slot = v ? snapshot_newest(&v->origin, s.label, max_steps) : -1;
    if (size_bytes)
        *size_bytes = slot < 0 ? 0 : s.header[slot].size_bytes;
    return slot < 0 ? 0 : s.label[slot].steps;
}

static bool read_slot(struct viaduct *v, uint32_t lane, unsigned slot, const struct header *saved,
                      const struct viaduct_buffer *part, uint32_t count)
{
    struct header h = *saved;
    int fd = open_slot(v, lane, slot, O_RDWR);
    /* An inherited snapshot gets this generation, so that it survives the next restart too. */
    h.label = snapshot_label(&v->origin, saved->label.steps);
    bool ok = fd >= 0 && part && bytes_of(part, count) == h.size_bytes &&
              transfer(fd, false, part, count, &h) && h.checksum == saved->checksum &&
              write_header(fd, &h);
    if (fd >= 0)
        close(fd);
    return ok;
}

bool viaduct_snapshot_load(struct viaduct *v, uint32_t lane, uint32_t steps,
                           const struct viaduct_buffer *part, uint32_t count)
{
    if (!computes(v, lane))
        return false;
    struct slots s = read_slots(v, lane);
    int slot = snapshot_newest(&v->origin, s.label, steps);
    bool ok = slot >= 0 && s.label[slot].steps == steps &&
              read_slot(v, lane, (unsigned)slot, &s.header[slot], part, count);
    uint32_t kept = ok ? steps : 0;
    /* Steps that are made again may give other bits, which must not mix with the old ones. */
    for (unsigned i = 0; i < SNAPSHOT_SLOTS; i++)
        if (snapshot_steps(&v->origin, s.label[i]) > kept)
            remove_slot(v, lane, i);
    note_saved(v, lane, kept);
    v->lane[lane].has_files = true;
    if (ok)
        log_info(&v->log, "lane %u continues from its snapshot of step %llu", lane,
                 (unsigned long long)v->step.step + steps);
    else if (steps)
        log_warn(&v->log, "the snapshot of lane %u is damaged; the lane repeats its round", lane);
    return ok;
}
