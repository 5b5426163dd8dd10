/* What the disk's thread does for a copy of a shard: reads the base of a generation, writes
 * checkpoint parts.
 *
 * Saving needs no pause. The disk thread writes from the live memory, and a step first copies each
 * block that the disk still lacks. `fork()` is fragile with threads and TLS. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "ps/host_private.h"
#include "lib/base/patience.h"

#define SNAPSHOTS_WAITING 4
/* fewer wait when they are larger together, but always the newest */
#define SNAPSHOTS_BYTES ((size_t)256 << 20)
/* of one step: one a site, and sites that the spec had before */
#define FOLDERS_MAX 256

/* ---- bases ---- */
struct load {
    struct ps_host *host;
    uint64_t version;
    uint32_t generation;
    struct load_core core;
    char root[600];
    float *weights, *slots;
    struct ckpt_past past;
    bool waited; /* for a manifest, and logged it */
    struct err err;
};

/* A resume of a large model may read for an hour: it gets on with every piece. */
static ssize_t read_and_tell(void *host, int fd, void *p, size_t n, off_t at)
{
    ssize_t got = fs_real.pread(fs_real.state, fd, p, n, at);
    if (got > 0)
        atomic_fetch_add(&((struct ps_host *)host)->disk_bytes, (unsigned long long)got);
    return got;
}

static bool is_of_another_run(const struct load *l)
{
    return l->version == 0 && l->core.generation == 0;
}

static int read_from(struct load *l, const char *dir, struct err *err)
{
    struct ps_host *h = l->host;
    struct fs fs = fs_real;
    fs.state = h;
    fs.pread = read_and_tell;
    struct ckpt_manifest m;
    TRY(ckpt_open(&fs_real, dir, &m, err));
    uint32_t n = h->block_count;
    uint32_t *block = calloc(n + 1, sizeof *block);
    float **w = calloc(n + 1, sizeof *w), **s = calloc((size_t)n * h->slot_count + 1, sizeof *s);
    int rc = block && w && s ? 0 : err_set(err, ERR_NO_MEMORY, "no memory to read %u blocks", n);
    for (uint32_t i = 0; i < n && rc == 0; i++) {
        block[i] = h->block_first + i;
        w[i] = l->weights + h->start[i];
        for (unsigned k = 0; k < h->slot_count; k++)
            s[(size_t)k * n + i] = l->slots + k * h->floats + h->start[i];
    }
    if (rc == 0 && is_of_another_run(l))
        rc = ckpt_read_weights(&fs, dir, &m, h->layout, h->block_first, n, w, err);
    else if (rc == 0 && (!load_accepts(&l->core, m.meta.generation) ||
                         layout_hash(&m.layout) != layout_hash(h->layout)))
        rc = err_set(err, ERR_NOT_FOUND, "%s is from before a rollback, or of another model", dir);
    else if (rc == 0 && n > 0)
        rc = ckpt_read_blocks(&fs, dir, &m, n, block, w, h->slot_count ? s : NULL, err);
    l->past = is_of_another_run(l) ? (struct ckpt_past){.norm = -1} : m.meta.past;
    free(block);
    free(w);
    free(s);
    ckpt_manifest_fini(&m);
    return rc;
}

static void load_work(void *arg)
{
    struct load *l = arg;
    uint32_t count = 0;
    if (is_of_another_run(l)) { /* one folder, which was whole before the run began */
        load_listed(&l->core, NULL, 0, 0);
        load_read(&l->core, read_from(l, l->root, &l->err));
        return;
    }
    struct ckpt_found *found = calloc(FOLDERS_MAX, sizeof *found);
    int rc = found ? ckpt_list_step(l->root, l->version, found, FOLDERS_MAX, &count, &l->err)
                   : err_set(&l->err, ERR_NO_MEMORY, "no memory to look for checkpoints");
    if (rc == 0)
        err_set(&l->err, ERR_NOT_FOUND,
                "the checkpoint of step %llu is not in any folder of %s; if a disk "
                "is only slow, raise coordinator.silence_seconds",
                (unsigned long long)plan_steps(l->host->config.plan, l->version), l->root);
    load_listed(&l->core, found, count, rc);
    for (const struct ckpt_found *f; (f = load_next(&l->core));) {
        struct err why = ERR_INIT;
        if (load_read(&l->core, read_from(l, f->dir, &why)))
            l->err = why;
    }
    free(found);
}

static void free_load(struct load *l)
{
    const struct ps_host *h = l->host;
    pages_free(l->weights, bytes_of(h->floats + 16));
    pages_free(l->slots, bytes_of(h->floats * h->slot_count + 16));
    free(l);
}

static bool load_is_wanted(const struct load *l)
{
    const struct shard *core = l->host->core;
    return shard_state(core) == SHARD_LOADING && shard_generation(core) == l->generation;
}

void host_drop_load(struct ps_host *h)
{
    if (h->paused_load)
        free_load(h->paused_load);
    h->paused_load = NULL;
}

static void load_done(void *arg)
{
    struct load *l = arg;
    struct ps_host *h = l->host;
    enum load_verdict verdict = load_verdict(&l->core, now(h));
    if (load_is_wanted(l) && verdict == LOAD_AGAIN) {
        if (!l->waited)
            log_info(h->config.log, "waits for the manifest of the checkpoint of step %llu",
                     (unsigned long long)plan_steps(h->config.plan, l->version));
        l->waited = true;
        host_drop_load(h);
        h->paused_load = l;
        return;
    }
    if (load_is_wanted(l)) {
        if (verdict == LOAD_FAILED) {
            host_fail(h, l->core.rc, l->err.text);
        } else {
            float *weights = h->weights, *slots = h->slots;
            h->weights = l->weights;
            h->slots = l->slots;
            l->weights = weights;
            l->slots = slots;
            h->past = l->past;
            shard_loaded(h->core, now(h), l->version, h->out);
            host_run(h);
        }
    }
    free_load(l);
}

static void start_load(struct load *l)
{
    struct err err = ERR_INIT;
    if (work_thread_ask(l->host->config.disk, load_work, load_done, l, &err) < 0) {
        host_fail(l->host, err.code, err.text);
        free_load(l);
    }
}

void host_retry_load(struct ps_host *h)
{
    struct load *l = h->paused_load;
    h->paused_load = NULL;
    if (l && load_is_wanted(l))
        start_load(l);
    else if (l)
        free_load(l);
}

static void load_checkpoint(struct ps_host *h, uint64_t version)
{
    struct load *l = calloc(1, sizeof *l);
    struct err err = ERR_INIT;
    if (!l) {
        host_fail(h, ERR_NO_MEMORY, "no memory to read a checkpoint");
        return;
    }
    uint64_t checkpoint_bytes = bytes_of(h->layout->elems * (1 + h->slot_count));
    *l = (struct load){.host = h, .version = version, .generation = shard_generation(h->core)};
    load_init(&l->core, h->config.plan->site_name[h->config.site], version, h->view.base_generation,
              now(h) + patience_at_least_ms(load_wait_ms(checkpoint_bytes)));
    snprintf(l->root, sizeof l->root, "%s/%s", h->config.run_dir,
             is_of_another_run(l) ? CKPT_FROM_DIR : "ckpt");
    l->weights = pages_alloc(bytes_of(h->floats + 16), &err);
    l->slots = pages_alloc(bytes_of(h->floats * h->slot_count + 16), &err);
    if (!l->weights || !l->slots) {
        host_fail(h, ERR_NO_MEMORY, err.text);
        free_load(l);
        return;
    }
    start_load(l);
}

void host_load_base(struct ps_host *h, uint64_t version)
{
    host_drop_load(h);
    h->measure.have = false;
    h->present = ON_HOST;
    for (uint32_t b = 0; b < h->block_count; b++) {
        host_works(h);
        host_keep(h, b);
    }
    /* nobody wants what stands there, and a checkpoint is read beside it */
    pages_forget(h->weights, bytes_of(h->floats + 16));
    pages_forget(h->slots, bytes_of(h->floats * h->slot_count + 16));
    h->past = (struct ckpt_past){.norm = -1};
    if (h->view.base_from == BASE_SEED)
        return;
    if (h->view.base_from == BASE_CHECKPOINT) {
        load_checkpoint(h, version);
    } else if (!h->config.ram ||
               !ps_ram_load(h->config.ram, version, h->view.base_generation, &h->past, h->weights,
                            h->floats, h->slots, h->floats * h->slot_count)) {
        host_fail(h, ERR_CORRUPT,
                  "the copy of the weights in memory is lost; resume the run from its checkpoint");
    } else {
        /* host_run() tells the core after the actions under way */
        h->base_loaded = true;
    }
}

/* ---- snapshots ----
 * A part is written by the disk's thread, block by block, out of the memory that training goes on
 * in: whoever is about to change a block copies it first if it is not written yet (host_keep). So a
 * snapshot takes only the memory of what the disk has not reached when the next step comes. A disk
 * that cannot follow must not fill the memory: the newest few count ---- */
enum column_state { COLUMN_LIVE, COLUMN_KEPT, COLUMN_WRITTEN };
struct snapshot {
    struct ps_host *host;
    struct snapshot *next;
    struct msg_part part;
    struct ckpt_meta meta;
    char dir[700];
    /* By column, then block, as weights and slots lie in the host. Only what was kept is there. */
    float *memory;
    uint8_t *state; /* enum column_state: [(1 + slots) * blocks]; with the next, under h->keep */
    uint64_t live;  /* columns of blocks that are still the host's */
    float *piece;   /* the one that is being written */
    bool overtaken;
    int rc;
    struct err err;
};

void host_keep(struct ps_host *h, uint32_t b)
{
    struct snapshot *s = h->live;
    if (!s)
        return;
    uint64_t since_ns = clock_now_ns();
    pthread_mutex_lock(&h->keep);
    for (uint32_t c = 0; c <= h->slot_count; c++) {
        uint8_t *state = &s->state[(size_t)c * h->block_count + b];
        if (*state != COLUMN_LIVE)
            continue;
        memcpy(s->memory + c * h->floats + h->start[b], column_of(h, c, b), column_bytes(h, b));
        *state = COLUMN_KEPT;
        s->live--;
    }
    if (s->live == 0)
        h->live = NULL;
    pthread_mutex_unlock(&h->keep);
    h->kept_ns += clock_now_ns() - since_ns;
}

/* The disk's thread: block b of the shard, as it was when the snapshot was cut. */
static const float *column_floats(void *arg, uint32_t b, uint32_t column)
{
    struct snapshot *s = arg;
    struct ps_host *h = s->host;
    const float *floats = s->memory + column * h->floats + h->start[b];
    pthread_mutex_lock(&h->keep);
    uint8_t *state = &s->state[(size_t)column * h->block_count + b];
    if (*state == COLUMN_LIVE) {
        floats = memcpy(s->piece, column_of(h, column, b), column_bytes(h, b));
        s->live--;
    }
    *state = COLUMN_WRITTEN;
    pthread_mutex_unlock(&h->keep);
    return floats;
}

static void column_written(void *arg, uint64_t bytes)
{
    atomic_fetch_add(&((struct snapshot *)arg)->host->disk_bytes, bytes);
}

/* The agent of a slow site copies newer checkpoints from another site, and deletes older folders:
 * also one that a part is still being written into. */
static bool is_overtaken(const struct snapshot *s)
{
    const struct ps_host_config *c = &s->host->config;
    struct ckpt_found *found = calloc(FOLDERS_MAX, sizeof *found);
    struct err none = ERR_INIT;
    char root[600];
    uint32_t count = 0;
    snprintf(root, sizeof root, "%s/ckpt", c->run_dir);
    if (found)
        (void)ckpt_list(root, found, FOLDERS_MAX, &count, &none); /* those that can be found */
    bool newer =
        ckpt_overtaken(found, count, c->plan->site_name[c->site], s->part.step, s->part.generation);
    free(found);
    return newer;
}

static void snapshot_work(void *arg)
{
    struct snapshot *s = arg;
    const struct ps_host *h = s->host;
    uint32_t *block = calloc(h->block_count + 1, sizeof *block);
    struct ckpt_part written;
    for (uint32_t i = 0; i < h->block_count && block; i++)
        block[i] = h->block_first + i;
    struct ckpt_part_data data = {.layout = h->layout,
                                  .block_count = h->block_count,
                                  .block = block,
                                  .slot_count = h->slot_count,
                                  .floats = column_floats,
                                  .arg = s,
                                  .progress = column_written};
    failpoint(FAIL_PS_SNAPSHOT);
    s->rc = !block ? err_set(&s->err, ERR_NO_MEMORY, "no memory to write a checkpoint")
                   : ckpt_part_write(&fs_real, s->dir, s->part.generation, s->part.step,
                                     s->part.shard, &data, &s->meta, &written, &s->err);
    if (s->rc == 0) {
        s->part.size_bytes = written.size_bytes;
        memcpy(s->part.sha256, written.sha256, sizeof s->part.sha256);
    }
    s->overtaken = s->rc == ERR_NOT_FOUND && is_overtaken(s);
    free(block);
    failpoint(FAIL_PS_PART);
}

static void free_snapshot(struct snapshot *s)
{
    struct ps_host *h = s->host;
    if (h->live == s)
        h->live = NULL;
    pages_free(s->memory, bytes_of(h->floats * (1 + h->slot_count) + 16));
    free(s->piece);
    free(s->state);
    free(s);
}

static struct snapshot *oldest_snapshot(struct ps_host *h)
{
    struct snapshot *s = h->waiting;
    if (s)
        h->waiting = s->next;
    return s;
}

static void snapshot_done(void *arg);

static void write_next(struct ps_host *h)
{
    struct snapshot *s = h->writing ? NULL : oldest_snapshot(h);
    if (!s)
        return;
    h->writing = true;
    if (work_thread_ask(h->config.disk, snapshot_work, snapshot_done, s, &s->err) < 0) {
        s->rc = s->err.code;
        snapshot_done(s);
    }
}

static unsigned long long steps_of(const struct snapshot *s)
{
    return plan_steps(s->host->config.plan, s->part.step);
}

static void snapshot_done(void *arg)
{
    struct snapshot *s = arg;
    struct ps_host *h = s->host;
    h->writing = false;
    if (s->overtaken) {
        log_info(h->config.log, "dropped a part of step %llu: this site has a newer checkpoint",
                 steps_of(s));
    } else if (s->rc < 0) {
        err_wrap(&s->err, "checkpoint of step %llu", steps_of(s));
        host_fail(h, s->rc, s->err.text);
    } else {
        h->part[h->part_seen++ % PARTS_KEPT] = s->part;
        h->part_count = MIN(h->part_count + 1, PARTS_KEPT);
        log_info(h->config.log, "wrote part %u of step %llu into %s", s->part.shard, steps_of(s),
                 s->dir);
        h->config.send(h->config.arg, PS_TO_COORDINATOR, MSG_PART, &s->part, NULL, 0);
    }
    free_snapshot(s);
    write_next(h);
}

static void enqueue(struct ps_host *h, struct snapshot *s)
{
    unsigned count = 0;
    struct snapshot **end = &h->waiting;
    for (; *end; end = &(*end)->next)
        count++;
    *end = s;
    size_t each = bytes_of(h->floats * (1 + h->slot_count)) + 1;
    if (count >= MIN(MAX(SNAPSHOTS_BYTES / each, (size_t)1), (size_t)SNAPSHOTS_WAITING)) {
        struct snapshot *old = oldest_snapshot(h);
        log_warn(h->config.log,
                 "the disk is too slow for checkpoint.every; skipped a part of the checkpoint of "
                 "step %llu",
                 steps_of(old));
        free_snapshot(old);
    }
    write_next(h);
}

/* Told beside the protocol: how long a step waited for its checkpoint, or for the copies that the
 * one before it needed. */
static void note_held(struct ps_host *h, uint64_t round, uint64_t ns)
{
    if (h->held_count < ARRAY_LEN(h->held))
        h->held[h->held_count++] =
            (struct step_times){round, {-1, -1, -1, -1, (float)((double)ns / 1e9)}};
}

void host_applied(struct ps_host *h, uint64_t round)
{
    if (h->kept_ns)
        note_held(h, round, h->kept_ns);
    h->kept_ns = 0;
}

bool ps_host_held(struct ps_host *h, struct step_times *out)
{
    if (h->held_count == 0)
        return false;
    *out = h->held[0];
    memmove(h->held, h->held + 1, --h->held_count * sizeof h->held[0]);
    return true;
}

uint64_t ps_host_saved(const struct ps_host *h)
{
    return atomic_load(&h->disk_bytes);
}

static void cut(struct ps_host *h)
{
    uint64_t v = shard_version(h->core), since_ns = clock_now_ns();
    if (!host_fetch(h))
        return;
    struct snapshot *s = calloc(1, sizeof *s);
    if (!s) {
        host_fail(h, ERR_NO_MEMORY, "no memory for a checkpoint");
        return;
    }
    s->host = h;
    s->part = (struct msg_part){.site = h->config.site,
                                .shard = h->config.shard,
                                .generation = shard_generation(h->core),
                                .step = v,
                                .record_round = v - 1};
    s->meta = (struct ckpt_meta){
        .generation = s->part.generation, .step = v, .slot_count = h->slot_count};
    for (unsigned k = 0; k < h->slot_count; k++)
        snprintf(s->meta.slot_name[k], sizeof s->meta.slot_name[k], "%s",
                 optim_slot_name(&h->optim, k));
    snprintf(s->dir, sizeof s->dir, "%s/ckpt/%s/step-%08llu", h->config.run_dir,
             h->config.plan->site_name[h->config.site], (unsigned long long)v);
    s->memory = pages_alloc(bytes_of(h->floats * (1 + h->slot_count) + 16), &s->err);
    s->piece = malloc(bytes_of(BLOCK_ELEMS));
    s->state = calloc((size_t)h->block_count * (1 + h->slot_count) + 1, 1);
    if (!s->memory || !s->piece || !s->state) {
        host_fail(h, ERR_NO_MEMORY, s->memory ? "no memory to write a checkpoint" : s->err.text);
        free_snapshot(s);
        return;
    }
    s->live = (uint64_t)h->block_count * (1 + h->slot_count);
    for (uint32_t b = 0; b < h->block_count; b++) {
        host_works(h);
        host_keep(h, b); /* of an older one of the same version */
        for (uint32_t c = 1; c <= h->slot_count && host_is_state(h, b); c++, s->live--)
            s->state[(size_t)c * h->block_count + b] = COLUMN_WRITTEN; /* it has none */
    }
    h->live = s->live ? s : NULL;
    h->cut = s->part;
    enqueue(h, s);
    note_held(h, v - 1, clock_now_ns() - since_ns);
}

void host_snapshot(struct ps_host *h)
{
    uint64_t v = shard_version(h->core);
    const struct record *r = v ? shard_record(h->core, v - 1) : NULL;
    if (r && r->flags & RECORD_CHECKPOINT)
        cut(h);
}

/* The coordinator asks until it has all parts: one that is being written is not begun again, one
 * that is written may have been told over a link that broke. */
void host_save(struct ps_host *h)
{
    uint64_t v = shard_version(h->core);
    uint32_t generation = shard_generation(h->core);
    for (unsigned i = 0; i < h->part_count; i++)
        if (h->part[i].step == v && h->part[i].generation == generation) {
            h->config.send(h->config.arg, PS_TO_COORDINATOR, MSG_PART, &h->part[i], NULL, 0);
            return;
        }
    if (h->cut.step == v && h->cut.generation == generation)
        return;
    /* the run ends: on a slow disk older ones would take its last minutes */
    host_drop_snapshots(h);
    cut(h);
}

unsigned ps_host_parts(const struct ps_host *h, struct msg_part *out, unsigned max)
{
    unsigned n = MIN(max, h->part_count);
    for (unsigned i = 0; i < n; i++)
        out[i] = h->part[(h->part_seen - n + i) % PARTS_KEPT];
    return n;
}

void host_drop_snapshots(struct ps_host *h)
{
    while (h->waiting)
        free_snapshot(oldest_snapshot(h));
}
