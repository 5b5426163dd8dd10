/* Checkpoints on a file system that stops at any call: complete or not there. */
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <unistd.h>

#include "tests/unit/ckpt/folder.h"

static int remove_entry(const char *path, const struct stat *status, int kind, struct FTW *place)
{
    (void)status, (void)kind, (void)place;
    return remove(path);
}

static void remove_tree(const char *path)
{
    assert_int_equal(nftw(path, remove_entry, 8, FTW_DEPTH | FTW_PHYS), 0);
}

/* Each image is hashed several times. So with ASan two short tensors replace the two blocks of the
 * first. The other builds keep them, because their files take a few more calls. */
static int crash_sample_open(struct sample *s, uint64_t step, struct err *e)
{
    TRY(sample_open(s, step, e));
#ifdef __SANITIZE_ADDRESS__
    const struct tensor_desc t[] = {
        {.name = "fc/weight", .kind = TENSOR_PARAMETER, .dim_count = 2, .dims = {7, 101}},
        {.name = "fc/bias", .kind = TENSOR_PARAMETER, .dim_count = 1, .dims = {7}},
        s->l.tensors[1],
        s->l.tensors[2],
        s->l.tensors[3]};
    assert_int_equal(s->l.block_count, ARRAY_LEN(t));
    layout_fini(&s->l);
    TRY(layout_init(&s->l, t, ARRAY_LEN(t), e));
#endif
    return 0;
}

/* ---- a file system that stops at its n-th call, and then loses what was not synced ---- */
enum loss { LOSE_NOTHING, LOSE_UNSYNCED, TEAR_UNSYNCED, LOSSES };
#define OPS_MAX 256

struct change {
    enum { MADE, RENAMED, LINKED, UNLINKED } kind;
    char path[300], to[300];
    bool durable;
};
enum lack { LACKS_NOTHING, LACKS_LINKS, LACKS_NOREPLACE_TOO, LACKS };

struct crash_fs {
    enum lack lack;     /* what the file system cannot do, besides failing */
    unsigned calls, at; /* the at-th call and all later ones fail */
    unsigned link_at;   /* the call that asked for a hard link */
    int code;           /* with this errno; only the at-th one when `once` */
    bool once;
    struct {
        int fd;
        char path[300];
        bool dirty, open;
    } file[64];
    struct change change[OPS_MAX];
    unsigned change_count;
};

static bool down(struct crash_fs *c)
{
    c->calls++;
    return c->once ? c->calls == c->at : c->calls >= c->at;
}

static struct change *note(struct crash_fs *c, int kind, const char *path, const char *to)
{
    assert_true(c->change_count < OPS_MAX);
    struct change *k = &c->change[c->change_count++];
    *k = (struct change){.kind = kind};
    snprintf(k->path, sizeof k->path, "%s", path);
    snprintf(k->to, sizeof k->to, "%s", to ? to : "");
    return k;
}

static int crash_open(void *s, const char *path, int flags, int mode)
{
    struct crash_fs *c = s;
    if (down(c))
        return -c->code;
    bool is_new = (flags & O_CREAT) && access(path, F_OK) != 0;
    int fd = fs_real.open(NULL, path, flags, mode);
    if (fd >= 0 && fd < 64) {
        c->file[fd].open = true;
        c->file[fd].dirty = false;
        snprintf(c->file[fd].path, sizeof c->file[fd].path, "%s", path);
        if (is_new)
            note(c, MADE, path, NULL);
    }
    return fd;
}

static ssize_t crash_pwrite(void *s, int fd, const void *p, size_t n, off_t at)
{
    struct crash_fs *c = s;
    if (down(c)) {
        if (c->code != ENOSPC)
            (void)!pwrite(fd, p, n / 2, at); /* a crash may leave half of it */
        c->file[fd].dirty = true;
        return -c->code;
    }
    c->file[fd].dirty = true;
    return fs_real.pwrite(NULL, fd, p, n, at);
}

static ssize_t crash_pread(void *s, int fd, void *p, size_t n, off_t at)
{
    return down(s) ? -((struct crash_fs *)s)->code : fs_real.pread(NULL, fd, p, n, at);
}

static bool in_folder(const char *path, const char *dir)
{
    size_t n = strlen(dir);
    return strncmp(path, dir, n) == 0 && path[n] == '/' && !strchr(path + n + 1, '/');
}

static int crash_fsync(void *s, int fd)
{
    struct crash_fs *c = s;
    if (down(c))
        return -c->code;
    c->file[fd].dirty = false;
    for (unsigned i = 0; i < c->change_count; i++) /* of a folder: the names in it are durable */
        if (in_folder(c->change[i].to[0] ? c->change[i].to : c->change[i].path, c->file[fd].path))
            c->change[i].durable = true;
    /* lose() decides what a crash leaves; a real sync only takes time */
    return 0;
}

static int crash_close(void *s, int fd)
{
    struct crash_fs *c = s;
    bool fails = down(c);
    c->file[fd].open = false;
    if (c->file[fd].dirty) /* remember: closed, not synced */
        note(c, MADE, c->file[fd].path, NULL)->durable = false;
    int rc = fs_real.close(NULL, fd);
    return fails ? -c->code : rc;
}

static int crash_rename(void *s, const char *a, const char *b)
{
    struct crash_fs *c = s;
    if (down(c))
        return -c->code;
    int rc = fs_real.rename(NULL, a, b);
    if (rc == 0)
        note(c, RENAMED, a, b);
    return rc;
}

static int crash_link(void *s, const char *a, const char *b)
{
    struct crash_fs *c = s;
    if (down(c))
        return -c->code;
    c->link_at = c->calls;
    if (c->lack >= LACKS_LINKS)
        return -EPERM;
    int rc = fs_real.link(NULL, a, b);
    if (rc == 0)
        note(c, LINKED, a, b);
    return rc;
}

static int crash_rename_new(void *s, const char *a, const char *b)
{
    struct crash_fs *c = s;
    if (down(c))
        return -c->code;
    if (c->lack >= LACKS_NOREPLACE_TOO)
        return -EINVAL;
    int rc = fs_real.rename_new(NULL, a, b);
    if (rc == 0)
        note(c, RENAMED, a, b);
    return rc;
}

static int crash_unlink(void *s, const char *path)
{
    return down(s) ? -((struct crash_fs *)s)->code : fs_real.unlink(NULL, path);
}

static int crash_mkdir(void *s, const char *path, int mode)
{
    struct crash_fs *c = s;
    if (down(c))
        return -c->code;
    int rc = fs_real.mkdir(NULL, path, mode);
    if (rc == 0)
        note(c, MADE, path, NULL);
    return rc;
}

static int crash_rmdir(void *s, const char *path)
{
    return down(s) ? -((struct crash_fs *)s)->code : fs_real.rmdir(NULL, path);
}

static int64_t crash_size(void *s, const char *path)
{
    return down(s) ? -((struct crash_fs *)s)->code : fs_real.size(NULL, path);
}

static struct fs crash_table(struct crash_fs *c)
{
    return (struct fs){c,           crash_open,   crash_pwrite,    crash_pread,  crash_fsync,
                       crash_close, crash_rename, crash_link,      crash_unlink, crash_mkdir,
                       crash_rmdir, crash_size,   crash_rename_new};
}

/* The machine comes back: names that no folder sync made durable may be gone, bytes that no sync
 * made durable may be torn or gone. */
static void lose(struct crash_fs *c, enum loss loss)
{
    for (int fd = 0; fd < 64; fd++)
        if (c->file[fd].open) {
            if (c->file[fd].dirty && loss == TEAR_UNSYNCED)
                (void)!truncate(c->file[fd].path, 1000);
            if (c->file[fd].dirty && loss == LOSE_UNSYNCED)
                (void)!truncate(c->file[fd].path, 0);
            fs_real.close(NULL, fd);
        }
    if (loss == LOSE_NOTHING)
        return;
    for (unsigned i = c->change_count; i-- > 0;) {
        struct change *k = &c->change[i];
        if (k->durable)
            continue;
        if (k->kind == RENAMED)
            rename(k->to, k->path);
        else if (k->kind == LINKED)
            unlink(k->to);
        else if (k->kind == MADE && loss == LOSE_UNSYNCED && unlink(k->path) < 0 && errno == EISDIR)
            remove_tree(k->path);
    }
}

/* After any crash: either no checkpoint or a right one; the older published one is untouched; a
 * second attempt succeeds. */
/* Where the ways to publish part: what comes before is the same call for call. */
static unsigned first_call(const struct sample *s, const char *dir, enum lack lack)
{
    static struct crash_fs c;
    struct err e = ERR_INIT;
    c = (struct crash_fs){.at = UINT32_MAX, .lack = lack};
    struct fs fs = crash_table(&c);
    assert_ok(sample_write(s, &fs, dir, &e));
    remove_tree(dir);
    return lack == LACKS_NOTHING ? 1 : c.link_at;
}

static void crash_at_every_call(enum lack lack)
{
    struct err e = ERR_INIT;
    struct fs real = quick();
    struct sample s, older;
    char dir[128], old[128];
    snprintf(dir, sizeof dir, "%s/onprem/step-00000400", root);
    snprintf(old, sizeof old, "%s/onprem/step-00000200", root);
    assert_ok(crash_sample_open(&s, 400, &e));
    assert_ok(crash_sample_open(&older, 200, &e));
    assert_ok(sample_write(&older, &fs_real, old, &e));
    unsigned images = 0, total = 0, from = first_call(&s, dir, lack);
    bool over = false;
    for (unsigned at = from; !over; at++) {
        for (int loss = 0; loss < LOSSES; loss++) {
            static struct crash_fs c;
            c = (struct crash_fs){.at = at, .code = EIO, .lack = lack};
            struct fs fs = crash_table(&c);
            int rc = sample_write(&s, &fs, dir, &e);
            over = c.calls < at;
            assert_true(!over || rc == 0);
            /* a published one survives any loss */
            lose(&c, rc == 0 ? LOSE_UNSYNCED : (enum loss)loss);
            struct ckpt_manifest m;
            struct err why = ERR_INIT;
            int opened = ckpt_open(&fs_real, dir, &m, &why);
            if (opened == 0) {
                ckpt_manifest_fini(&m);
                check_right(dir, &s);
            } else {
                assert_int_equal(opened, ERR_NOT_FOUND);
                assert_true(rc != 0);
            }
            check_right(old, &older);
            struct err again = ERR_INIT;
            if (sample_write(&s, &real, dir, &again) < 0)
                fail_msg("after a crash at call %u: %s", at, again.text);
            check_right(dir, &s);
            remove_tree(dir);
            images++;
            total = c.calls;
        }
    }
    fprintf(stderr, "# %u calls, %u crash images\n", total, images);
    assert_true(total > 30 && images >= 3 * (total - from));
    sample_close(&s);
    sample_close(&older);
}

static void test_crash_at_every_call(void **state)
{
    (void)state;
    crash_at_every_call(LACKS_NOTHING);
}

static void test_crash_without_links(void **state)
{
    (void)state;
    crash_at_every_call(LACKS_LINKS);
}

static void test_crash_without_links_and_noreplace(void **state)
{
    (void)state;
    crash_at_every_call(LACKS_NOREPLACE_TOO);
}

/* ---- a writer that stands still while another one publishes ---- */
static struct pause {
    unsigned calls, at;
    struct sample *other;
    const char *dir;
    enum lack lack;
    int rc;
} held;

static void maybe_pause(void)
{
    static struct crash_fs quiet;
    struct err e = ERR_INIT;
    if (++held.calls != held.at)
        return;
    quiet = (struct crash_fs){.at = UINT32_MAX, .lack = held.lack};
    struct fs fs = crash_table(&quiet);
    held.rc = sample_write(held.other, &fs, held.dir, &e);
    assert_true(held.rc == 0 || held.rc == ERR_CONFLICT);
}

static int held_open(void *s, const char *path, int flags, int mode)
{
    maybe_pause();
    return crash_open(s, path, flags, mode);
}

static int held_rename(void *s, const char *a, const char *b)
{
    maybe_pause();
    return crash_rename(s, a, b);
}

static int held_link(void *s, const char *a, const char *b)
{
    maybe_pause();
    return crash_link(s, a, b);
}

static int held_new(void *s, const char *a, const char *b)
{
    maybe_pause();
    return crash_rename_new(s, a, b);
}

static int held_mkdir(void *s, const char *path, int mode)
{
    maybe_pause();
    return crash_mkdir(s, path, mode);
}

static int held_unlink(void *s, const char *path)
{
    maybe_pause();
    return crash_unlink(s, path);
}

/* Whoever publishes first keeps the name, wherever the other one stood still. */
static void test_a_paused_writer_replaces_nothing(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct sample slow, other;
    struct ckpt_manifest m;
    char dir[128];
    unsigned won = 0, lost = 0;
    snprintf(dir, sizeof dir, "%s/onprem/step-00000400", root);
    assert_ok(crash_sample_open(&slow, 400, &e));
    assert_ok(crash_sample_open(&other, 400, &e));
    other.weights[0] += 1;
    other.meta.log_position++;
    /* of the paused one's calls: before it publishes */
    const unsigned from[LACKS] = {1, 20, 20};
    for (enum lack lack = LACKS_NOTHING; lack < LACKS; lack++)
        for (unsigned at = from[lack];; at++) {
            static struct crash_fs c;
            c = (struct crash_fs){.at = UINT32_MAX, .lack = lack};
            held = (struct pause){.at = at, .other = &other, .dir = dir, .lack = lack};
            struct fs fs = crash_table(&c);
            fs.open = held_open, fs.rename = held_rename, fs.link = held_link,
            fs.rename_new = held_new;
            fs.mkdir = held_mkdir, fs.unlink = held_unlink;
            int rc = sample_write(&slow, &fs, dir, &e);
            if (held.calls < held.at) { /* it was through before the other one came */
                remove_tree(dir);
                break;
            }
            assert_int_equal(rc, held.rc == 0 ? ERR_CONFLICT : 0);
            check_right(dir, held.rc == 0 ? &other : &slow);
            assert_ok(ckpt_open(&fs_real, dir, &m, &e));
            assert_ok(ckpt_verify_model(&fs_real, dir, &m, &e));
            ckpt_manifest_fini(&m);
            won += rc == 0, lost += rc != 0;
            assert_ok(ckpt_withdraw(&fs_real, dir)); /* a rollback makes room, in every way */
            struct fs again = crash_table(&c);
            assert_ok(sample_write(&slow, &again, dir, &e));
            check_right(dir, &slow);
            remove_tree(dir);
        }
    fprintf(stderr, "# %u times first, %u times second\n", won, lost);
    assert_true(won >= 3 && lost > 20);
    sample_close(&slow);
    sample_close(&other);
}

/* One failing call, the program lives on: a clear error, nothing half published, and the next try
 * succeeds. */
static void test_one_failing_call(void **state)
{
    (void)state;
    struct err e = ERR_INIT;
    struct fs real = quick();
    struct sample s;
    char dir[128];
    snprintf(dir, sizeof dir, "%s/onprem/step-00000400", root);
    assert_ok(crash_sample_open(&s, 400, &e));
    static const int codes[] = {ENOSPC, EIO, EDQUOT};
    bool over = false;
    for (unsigned at = 1; !over; at++)
        for (unsigned k = 0; k < ARRAY_LEN(codes); k++) {
            static struct crash_fs c;
            c = (struct crash_fs){.at = at, .code = codes[k], .once = true};
            struct fs fs = crash_table(&c);
            struct err why = ERR_INIT;
            int rc = sample_write(&s, &fs, dir, &why);
            over = c.calls < at;
            struct ckpt_manifest m;
            if (rc < 0) {
                assert_true(strlen(why.text) > 10);
                struct err none = ERR_INIT;
                /* only the very last calls come after the link */
                if (ckpt_open(&fs_real, dir, &m, &none) == 0) {
                    ckpt_manifest_fini(&m);
                    check_right(dir, &s);
                }
            } else {
                check_right(dir, &s);
            }
            assert_ok(sample_write(&s, &real, dir, &e));
            remove_tree(dir);
        }
    sample_close(&s);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(test_crash_at_every_call, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_crash_without_links, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_crash_without_links_and_noreplace, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_a_paused_writer_replaces_nothing, set_up, tear_down),
        cmocka_unit_test_setup_teardown(test_one_failing_call, set_up, tear_down),
    };
    return cmocka_run_group_tests_name("checkpoints after a crash", tests, NULL, NULL);
}
