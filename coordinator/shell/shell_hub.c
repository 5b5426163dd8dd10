/* The shell of a hub. It fetches the last checkpoint from the site that the core names, over the
 * link of that site's agent: the manifest, then the files. A later attempt keeps what has come. */
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "coordinator/shell/shell.h"

#define WINDOW_PIECES 64        /* under way: 16 MiB, which fill 2 Gbit/s at 50 ms */
#define SPARE_BYTES (16U << 20) /* of the disk, so that the log can still say what happened */
#define PATH_BYTES 700

static_assert(FILE_NAME_BYTES == CKPT_FILE_NAME_MAX, "a question can name each file");

/* The next piece of the checkpoint. */
struct place {
    uint32_t index;
    struct ckpt_file file;
    uint64_t offset_bytes;
    bool at_end;
};

struct shell_fetch {
    enum { FETCH_IDLE, FETCH_MANIFEST, FETCH_FILES, FETCH_PUBLISHING } stage;
    struct msg_saved source;
    uint64_t link; /* the member's number */
    uint32_t turn;
    char folder[PATH_BYTES];
    uint32_t keep;
    char *manifest;
    size_t manifest_bytes;
    struct ckpt_incoming *incoming;
    struct place asked, got;
    unsigned under_way;
    bool resumed; /* some bytes are of an earlier attempt, and may not have reached the disk */
    struct work_thread *thread;
    struct err err; /* of that thread */
};

/* ---- the start ---- */
int shell_hub_check_log(const struct shell *s, bool damaged, struct err *err)
{
    struct metric newest;
    bool trained = metrics_newest(s->run.path, &newest);
    if (!trained || (!damaged && coordinator_generation(s->run.path) > 0))
        return 0;
    return err_set(err, ERR_NOT_FOUND,
                   "%s/log/decisions.db is missing or damaged, and only that log tells a hub which "
                   "site has the newest checkpoint. Restore it, or go on without a hub: viaduct "
                   "run SPEC --resume --from CHECKPOINT --dir ANOTHER",
                   s->run.path);
}

void shell_hub_find_base(struct shell *s)
{
    struct own_checkpoint newest = core_own_checkpoint(s->core);
    const struct takeover *t = &s->config.takeover;
    if (s->fresh && t->leader && core_view(s->core)->number == 0) {
        char text[80];
        snprintf(text, sizeof text, "as coordinator number %u", t->leader);
        shell_event_at(s, "took over", "coordinator", t->step, text);
        s->config.checkpoint.step = t->step; /* the metrics begin behind it */
    }
    if (!s->fresh || !s->config.placement.hub || !newest.have)
        return;
    s->config.checkpoint.have = true;
    s->config.checkpoint.step = newest.step;
    shell_event_at(s, "resumed", "coordinator", newest.step, "from the checkpoints of the sites");
}

/* ---- the last checkpoint ---- */
static void reset(struct shell_fetch *f)
{
    free(f->manifest);
    ckpt_incoming_close(f->incoming);
    f->manifest = NULL;
    f->incoming = NULL;
    f->manifest_bytes = f->under_way = 0;
    f->stage = FETCH_IDLE;
    f->turn++;
}

/* Ends a fetch, and tells the core. why NULL: the hub has the checkpoint. */
static void finish(struct shell *s, const char *why, bool site_failed)
{
    struct msg_saved m = s->fetch->source;
    m.ok = !why;
    snprintf(m.text, sizeof m.text, "%.*s", (int)sizeof m.text - 1, why ? why : "");
    reset(s->fetch);
    core_on_fetched(s->core, loop_now_ms(s->loop), &m, site_failed, s->out);
    shell_run(s);
}

static void ask(struct shell *s, struct link *link, const char *name, uint64_t offset_bytes)
{
    struct shell_fetch *f = s->fetch;
    struct msg_fetch m = {.turn = f->turn, .step = f->source.step, .offset_bytes = offset_bytes};
    struct err err = ERR_INIT;
    snprintf(m.name, sizeof m.name, "%s", name);
    f->under_way++;
    if (link_send(link, MSG_FETCH, core_view(s->core)->number, &m, NULL, 0, &err) < 0)
        shell_refuse(s, link, "does not read what the hub asks for");
}

/* Moves `p` to the first byte from here on that has not come. */
static void skip_whole_files(const struct ckpt_incoming *in, struct place *p)
{
    while (!p->at_end && p->offset_bytes >= p->file.size_bytes)
        p->at_end = !ckpt_incoming_file(in, p->index++, &p->file, &p->offset_bytes);
}

static size_t piece_bytes(const struct place *p)
{
    return (size_t)MIN(p->file.size_bytes - p->offset_bytes, (uint64_t)FETCH_PIECE_BYTES);
}

static void advance(const struct ckpt_incoming *in, struct place *p)
{
    p->offset_bytes += piece_bytes(p);
    skip_whole_files(in, p);
}

static void publish_work(void *arg)
{
    struct shell_fetch *f = ((struct shell *)arg)->fetch;
    const struct ckpt_keep keep = {.count = f->keep, .always = UINT64_MAX};
    struct err ignored = ERR_INIT;
    if (ckpt_incoming_publish(f->incoming, &f->err) == 0)
        (void)ckpt_prune(&fs_real, f->folder, keep, &ignored);
}

static void on_published(void *arg)
{
    struct shell *s = arg;
    struct shell_fetch *f = s->fetch;
    bool corrupt = f->err.code == ERR_CORRUPT;
    if (s->ending || (corrupt && f->resumed))
        reset(f);
    else
        finish(s, f->err.code ? f->err.text : NULL, corrupt);
}

static void go_on(struct shell *s, struct link *link)
{
    struct shell_fetch *f = s->fetch;
    struct err err = ERR_INIT;
    for (; !f->asked.at_end && f->under_way < WINDOW_PIECES; advance(f->incoming, &f->asked))
        ask(s, link, f->asked.file.name, f->asked.offset_bytes);
    if (!f->got.at_end)
        return;
    f->stage = FETCH_PUBLISHING;
    f->err = (struct err)ERR_INIT;
    if ((!f->thread && work_thread_open(s->loop, &f->thread, &err) < 0) ||
        work_thread_ask(f->thread, publish_work, on_published, s, &err) < 0)
        finish(s, err.text, false);
}

static void begin_files(struct shell *s, struct link *link)
{
    struct shell_fetch *f = s->fetch;
    struct err err = ERR_INIT;
    struct ckpt_file file;
    uint64_t all_bytes = 0, have_bytes = 0, one_bytes = 0;
    const struct ckpt_wanted last = {s->run.job, f->source.generation, f->source.step, SPARE_BYTES};
    if (ckpt_incoming_open(f->folder, &last, f->manifest, f->manifest_bytes, &f->incoming, &err) <
        0) {
        finish(s, err.text, err.code == ERR_CORRUPT);
        return;
    }
    for (uint32_t i = 0; ckpt_incoming_file(f->incoming, i, &file, &one_bytes); i++) {
        all_bytes += file.size_bytes;
        have_bytes += one_bytes;
    }
    shell_event(s, "fetching", "coordinator", 0,
                "the last checkpoint from site %s: %llu of its %llu bytes",
                s->job.spec.sites[f->source.site].name,
                (unsigned long long)(all_bytes - have_bytes), (unsigned long long)all_bytes);
    f->resumed = have_bytes > 0;
    f->stage = FETCH_FILES;
    f->got = (struct place){0};
    skip_whole_files(f->incoming, &f->got);
    f->asked = f->got;
    go_on(s, link);
}

static void take_manifest(struct shell *s, struct link *link, struct bytes data)
{
    struct shell_fetch *f = s->fetch;
    if (f->manifest_bytes + data.size > CKPT_MANIFEST_BYTES_MAX) {
        finish(s, "its manifest is too large", true);
        return;
    }
    char *longer = realloc(f->manifest, f->manifest_bytes + data.size + 1);
    CHECK(longer != NULL);
    f->manifest = longer;
    if (data.size)
        memcpy(f->manifest + f->manifest_bytes, data.data, data.size);
    f->manifest_bytes += data.size;
    if (data.size == FETCH_PIECE_BYTES)
        ask(s, link, CKPT_MANIFEST_NAME, f->manifest_bytes);
    else
        begin_files(s, link);
}

static void take_piece(struct shell *s, struct link *link, struct bytes data)
{
    struct shell_fetch *f = s->fetch;
    struct err err = ERR_INIT;
    if (data.size != piece_bytes(&f->got)) {
        err_set(&err, ERR_CORRUPT, "%s has another size than its manifest says", f->got.file.name);
        finish(s, err.text, true);
    } else if (ckpt_incoming_write(f->incoming, f->got.file.name, f->got.offset_bytes, data.data,
                                   data.size, &err) < 0) {
        finish(s, err.text, false);
    } else {
        advance(f->incoming, &f->got);
        go_on(s, link);
    }
}

const char *shell_hub_piece(struct shell *s, const struct member *from, const struct msg_piece *m,
                            struct bytes data)
{
    struct shell_fetch *f = s->fetch;
    if (!f || from->who.role != ROLE_AGENT)
        return "sends a piece of a checkpoint that nobody has asked for";
    if (m->turn == f->turn && from->number == f->link && f->under_way > 0) {
        f->under_way--;
        if (m->text[0])
            finish(s, m->text, true);
        else
            (f->stage == FETCH_MANIFEST ? take_manifest : take_piece)(s, from->link, data);
    }
    /* The agent's own heartbeats wait behind the pieces. */
    core_on_heartbeat(s->core, loop_now_ms(s->loop), &(struct msg_heartbeat){.who = from->who},
                      s->out);
    return NULL;
}

static struct shell_fetch *fetch_of(struct shell *s)
{
    if (s->fetch)
        return s->fetch;
    struct shell_fetch *f = s->fetch = calloc(1, sizeof *f);
    CHECK(f != NULL);
    snprintf(f->folder, sizeof f->folder, "%s/ckpt/%s", s->run.path, s->job.spec.sites[0].name);
    f->keep = s->job.spec.checkpoint_keep;
    return f;
}

void shell_hub_tick(struct shell *s)
{
    struct msg_saved source;
    if (s->ending || !core_hub_source(s->core, &source))
        return;
    struct shell_fetch *f = fetch_of(s);
    const struct member *agent =
        shell_member(s, (struct process_id){.role = ROLE_AGENT, .site = source.site});
    if (!agent || f->stage == FETCH_PUBLISHING)
        return;
    /* One that is under way goes on, also if an earlier site has saved since. */
    const struct member *before =
        shell_member(s, (struct process_id){.role = ROLE_AGENT, .site = f->source.site});
    if (f->stage != FETCH_IDLE && before && before->number == f->link &&
        f->source.generation == source.generation && source.site <= f->source.site)
        return;
    reset(f);
    f->source = source;
    f->link = agent->number;
    f->stage = FETCH_MANIFEST;
    ask(s, agent->link, CKPT_MANIFEST_NAME, 0);
}

void shell_hub_close(struct shell *s)
{
    if (!s->fetch)
        return;
    work_thread_close(s->fetch->thread);
    reset(s->fetch);
    free(s->fetch);
    s->fetch = NULL;
}
