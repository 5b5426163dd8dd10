/* A new machine in a recovery run lacks the teacher, and fetches it from the coordinator. A later
 * attempt keeps what has come. */
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/rundir/routes.h"
#include "ckpt/ckpt.h"
#include "run/join/joining.h"

enum { PATH_BYTES = PATH_MAX + 160, WINDOW_PIECES = 16, IDLE_TRIES = 30 };

struct fetch {
    struct loop *loop;
    const char *folder;
    uint64_t step;
    char *manifest;
    size_t manifest_bytes;
    struct ckpt_incoming *incoming;
    uint32_t next_index;
    struct ckpt_file file;
    uint64_t asked_bytes, got_bytes; /* of that file */
    bool has_moved, is_whole;
    struct err err;
};

static int ask(struct fetch *f, struct link *link, const char *name, uint64_t offset_bytes)
{
    struct msg_fetch m = {.step = f->step, .offset_bytes = offset_bytes};
    snprintf(m.name, sizeof m.name, "%s", name);
    return link_send(link, MSG_FETCH, 0, &m, NULL, 0, &f->err);
}

static int go_on(struct fetch *f, struct link *link)
{
    while (!f->is_whole && f->got_bytes >= f->file.size_bytes) {
        f->is_whole = !ckpt_incoming_file(f->incoming, f->next_index++, &f->file, &f->got_bytes);
        f->asked_bytes = f->got_bytes;
    }
    const uint64_t window_end = f->got_bytes + ((uint64_t)WINDOW_PIECES * FETCH_PIECE_BYTES);
    for (; f->asked_bytes < MIN(f->file.size_bytes, window_end);
         f->asked_bytes += FETCH_PIECE_BYTES)
        TRY(ask(f, link, f->file.name, f->asked_bytes));
    return 0;
}

static int take_manifest(struct fetch *f, struct link *link, struct bytes data)
{
    struct ckpt_manifest m;
    if (f->manifest_bytes + data.size > CKPT_MANIFEST_BYTES_MAX)
        return err_set(&f->err, ERR_CORRUPT, "its manifest is too large");
    char *longer = realloc(f->manifest, f->manifest_bytes + data.size + 1);
    CHECK(longer != NULL);
    f->manifest = longer;
    if (data.size)
        memcpy(longer + f->manifest_bytes, data.data, data.size);
    f->manifest_bytes += data.size;
    if (data.size == FETCH_PIECE_BYTES)
        return ask(f, link, CKPT_MANIFEST_NAME, f->manifest_bytes);
    TRY(ckpt_manifest_decode(longer, strnlen(longer, f->manifest_bytes), &m, &f->err));
    const struct ckpt_wanted wanted = {m.meta.job_id, m.meta.generation, f->step, 0};
    int rc =
        ckpt_incoming_open(f->folder, &wanted, longer, f->manifest_bytes, &f->incoming, &f->err);
    ckpt_manifest_fini(&m);
    return rc < 0 ? rc : go_on(f, link);
}

static int take_piece(struct fetch *f, struct link *link, struct bytes data)
{
    if (data.size != MIN(f->file.size_bytes - f->got_bytes, (uint64_t)FETCH_PIECE_BYTES))
        return err_set(&f->err, ERR_CORRUPT, "%s has another size than its manifest says",
                       f->file.name);
    TRY(ckpt_incoming_write(f->incoming, f->file.name, f->got_bytes, data.data, data.size,
                            &f->err));
    f->got_bytes += data.size;
    f->has_moved = true;
    return go_on(f, link);
}

static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    if (peer->who.role != ROLE_COORDINATOR || ask(arg, link, CKPT_MANIFEST_NAME, 0) < 0)
        link_close(link);
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *msg,
                       const uint8_t *payload, size_t size)
{
    struct fetch *f = arg;
    const struct msg_piece *m = msg;
    if (type != MSG_PIECE)
        return;
    int rc = m->text[0] ? err_set(&f->err, ERR_NOT_FOUND, "%s", m->text)
                        : (f->incoming ? take_piece : take_manifest)(f, link,
                                                                     (struct bytes){payload, size});
    if (rc < 0 || f->is_whole)
        link_close(link);
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct fetch *f = arg;
    if (!f->is_whole && !f->err.code)
        err_set(&f->err, why->code == ERR_DENIED ? ERR_DENIED : ERR_TEMPORARY, "%s",
                link_cause(link));
    loop_stop(f->loop);
}

static int try_once(const struct joining *j, const struct identity *own, unsigned route,
                    struct fetch *f)
{
    static const struct link_ops ops = {on_opened, on_message, on_closed};
    const struct msg_hello hello = hello_from(
        (struct process_id){.role = ROLE_AGENT, .site = (uint8_t)j->token.index}, j->token.job);
    char address[ADDRESS_LIMIT];
    struct link *link = NULL;
    routes_way(j->address, route, address);
    TRY(loop_new(&f->loop, &f->err));
    if (net_dial(f->loop, address, own, &hello, &ops, f, &link, &f->err) == 0)
        loop_run(f->loop);
    loop_free(f->loop);
    int rc = f->is_whole ? ckpt_incoming_publish(f->incoming, &f->err) : f->err.code;
    ckpt_incoming_close(f->incoming);
    free(f->manifest);
    return rc;
}

static int fetch(const struct joining *j, const char *folder, uint64_t step, struct err *err)
{
    struct identity *own = NULL;
    int rc = ERR_TEMPORARY;
    TRY(identity_load_run(j->dir, j->site, ROLE_AGENT, &own, err));
    for (unsigned idle = 0; rc == ERR_TEMPORARY && idle < IDLE_TRIES;) {
        struct fetch f = {.folder = folder, .step = step, .err = ERR_INIT};
        sleep(idle > 0);
        rc = try_once(j, own, j->route + idle, &f);
        *err = f.err;
        idle = f.has_moved ? 0 : idle + 1;
    }
    identity_free(own);
    return rc;
}

int joining_fetch_teacher(const struct joining *j, const struct job_spec *spec, struct err *err)
{
    char folder[PATH_BYTES], from[PATH_BYTES + 32], to[PATH_BYTES];
    const unsigned long long step = enrol_teacher_step(spec);
    snprintf(to, sizeof to, "%s/../ckpt/%s/step-%08llu", j->dir, j->site, step);
    if (!j->second || !j->token.reusable || !step || access(to, F_OK) == 0)
        return 0;
    fprintf(stderr, "fetching the teacher, the checkpoint of step %llu, from the coordinator\n",
            step);
    /* Only the recovery's own folder names the keys that verify it. */
    snprintf(folder, sizeof folder, "%s/state/teacher", j->dir);
    if (fetch(j, folder, step, err) < 0)
        return err_wrap(err, "cannot fetch the teacher; copy that checkpoint to %s", to);
    snprintf(from, sizeof from, "%s/step-%08llu", folder, step);
    snprintf(folder, sizeof folder, "%s/../ckpt/%s", j->dir, j->site);
    TRY(fs_mkdirs(&fs_real, folder, err));
    if (rename(from, to) < 0)
        return err_errno(err, errno, "cannot move the teacher to %s", to);
    return fs_fsync_parent(&fs_real, to, err);
}
