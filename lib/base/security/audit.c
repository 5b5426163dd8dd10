/* Appends to the audit log: first the line, then the head. So the head is never ahead of a log
 * that nobody has touched. */
#include "lib/base/security/audit.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <pwd.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/folder_lock.h"
#include "lib/base/security/secrets.h"

#define PATH_BYTES (PATH_MAX + 64)
#define TAIL_BYTES ((off_t)1 << 20) /* that a writer reads */
#define FACTS_BYTES 6000
#define LOCK_WAIT_MS 10000
#define LOOP_WAIT_MS 3000 /* well below the deadline of a heartbeat */

struct appender {
    char folder[PATH_MAX], path[PATH_BYTES];
    int fd;
    struct folder_lock *lock;
    char *tail; /* the end of the log, terminated */
    size_t tail_bytes;
    off_t tail_offset;
    struct audit_head head;
};

void audit_user(uid_t uid, char out[AUDIT_WHO_BYTES])
{
    char host[HOST_NAME_MAX + 1] = "", strings[4096];
    struct passwd record, *user = NULL;
    getpwuid_r(uid, &record, strings, sizeof strings, &user);
    gethostname(host, sizeof host - 1);
    snprintf(out, AUDIT_WHO_BYTES, "%.64s (uid %u) on %s", user ? user->pw_name : "a user",
             (unsigned)uid, host);
}

void audit_folder(const char *run_dir, char out[PATH_MAX])
{
    char job[PATH_BYTES];
    if (!realpath(run_dir, out))
        snprintf(out, PATH_MAX, "%s", run_dir);
    char *name = strrchr(out, '/');
    snprintf(job, sizeof job, "%s/../state/job", out);
    if (name && strcmp(name, "/recovery") == 0 && access(job, F_OK) == 0)
        *name = '\0';
}

/* ---- the head ---- */
int audit_head_read(const char *folder, struct audit_head *out, struct err *err)
{
    char path[PATH_BYTES];
    void *text = NULL;
    size_t size = 0;
    snprintf(path, sizeof path, "%s/" AUDIT_HEAD_FILE, folder);
    int fd = open(path, O_RDONLY | O_CLOEXEC); /* a writer may replace it by a longer one */
    if (fd < 0)
        return err_errno(err, errno, "cannot read %s", path);
    int rc = fs_read_stream(fd, path, 128, &text, &size, err);
    if (rc == 0 && !audit_head_decode(text, out))
        rc = err_set(err, ERR_CORRUPT, "%s is damaged", path);
    free(text);
    close(fd);
    return rc;
}

/* Gives a file to the run's owner, whom a command of root must not lock out of the log. */
static int give_to_owner(const struct appender *w, const char *path, struct err *err)
{
    char state[PATH_BYTES];
    struct stat st;
    snprintf(state, sizeof state, "%s/state", w->folder);
    if (geteuid() != 0 || stat(state, &st) < 0 || st.st_uid == 0 ||
        lchown(path, st.st_uid, st.st_gid) == 0 || fs_is_lacking(errno))
        return 0;
    return err_errno(err, errno, "cannot give %s to the run's owner", path);
}

static int write_head(const struct appender *w, struct err *err)
{
    char path[PATH_BYTES], text[128];
    snprintf(path, sizeof path, "%s/" AUDIT_HEAD_FILE, w->folder);
    int n = snprintf(text, sizeof text, "%" PRIu64 ":%s\n", w->head.position, w->head.chain);
    TRY(fs_publish_secret(&fs_real, path, text, (size_t)n, err));
    return give_to_owner(w, path, err);
}

/* ---- lines ---- */
static void quote(char *out, size_t size, const char *text)
{
    char plain[AUDIT_TEXT_BYTES];
    text_shorten(plain, MIN(sizeof plain, size / 2 - 2), text ? text : "");
    for (char *c = plain; (c = strpbrk(c, "\n\t"));)
        *c = ' ';
    json_quote(out, size, text_plain(plain));
}

/* Writes the JSON members that equal entries have in common. */
static void facts_of(const char *run_dir, const struct audit_entry *e, char out[FACTS_BYTES])
{
    char user[AUDIT_WHO_BYTES], who[2 * AUDIT_WHO_BYTES + 4], site[200],
        masked[2 * AUDIT_TEXT_BYTES], text[2 * AUDIT_TEXT_BYTES + 4];
    if (!e->who)
        audit_user(geteuid(), user);
    snprintf(masked, sizeof masked, "%s", e->text ? e->text : "");
    quote(who, sizeof who, e->who ? e->who : user);
    quote(site, sizeof site, e->site);
    quote(text, sizeof text, secrets_mask_values_of_run(run_dir, masked));
    snprintf(out, FACTS_BYTES, "\"action\":\"%s\",\"who\":%s,\"site\":%s,\"text\":%s",
             audit_action_name(e->action), who, site, text);
}

static int put(const struct appender *w, const char *bytes, size_t size, struct err *err)
{
    TRY(folder_lock_check(w->lock, err));
    ssize_t n = write(w->fd, bytes, size);
    if (n == (ssize_t)size && fsync(w->fd) == 0)
        return 0;
    return err_errno(err, n >= 0 && n < (ssize_t)size ? ENOSPC : errno, "cannot write %s", w->path);
}

static int put_entry(struct appender *w, const char *facts, struct err *err)
{
    char at[32], members[FACTS_BYTES + 64], line[AUDIT_LINE_BYTES];
    time_text(at);
    snprintf(members, sizeof members, "\"format\":1,\"at\":\"%s\",%s", at, facts);
    TRY(put(w, line, audit_line_encode(&w->head, members, line), err));
    if (w->tail_bytes == 0)
        TRY(fs_fsync_parent(&fs_real, w->path, err));
    return write_head(w, err);
}

static int put_gap(struct appender *w, const char *text, struct err *err)
{
    char facts[FACTS_BYTES];
    facts_of(w->folder, &(struct audit_entry){.action = AUDIT_GAP, .text = text}, facts);
    return put_entry(w, facts, err);
}

static int read_tail(struct appender *w, struct err *err)
{
    void *bytes = NULL;
    off_t end = lseek(w->fd, 0, SEEK_END);
    w->tail_offset = end - MIN(end, TAIL_BYTES);
    if (end < 0 || lseek(w->fd, w->tail_offset, SEEK_SET) < 0)
        return err_errno(err, errno, "cannot read %s", w->path);
    TRY(fs_read_stream(w->fd, w->path, (size_t)TAIL_BYTES, &bytes, &w->tail_bytes, err));
    w->tail = bytes;
    return 0;
}

/* Finds the head for the next line, and repairs a torn end. That line follows the stored head, and
 * the lines that a crash left after it. So a new entry never hides that the log was cut or
 * replaced. */
static int find_end(struct appender *w, struct err *err)
{
    struct audit_head last = {0};
    int rc = audit_head_read(w->folder, &w->head, err);
    if (rc < 0 && rc != ERR_NOT_FOUND && rc != ERR_CORRUPT)
        return rc;
    const char *at = w->tail, *end = at + w->tail_bytes;
    for (const char *next; (next = memchr(at, '\n', (size_t)(end - at))); at = next + 1)
        if (audit_line_decode(at, (size_t)(next - at), &last) &&
            (rc < 0 || audit_line_follows(&w->head, at, (size_t)(next - at))))
            w->head = last;
    bool torn = at < end && last.position == w->head.position;
    TRY(folder_lock_check(w->lock, err));
    if (torn && ftruncate(w->fd, w->tail_offset + (at - w->tail)) < 0)
        return err_errno(err, errno, "cannot remove the unfinished last line of %s", w->path);
    if (at < end && !torn)
        TRY(put(w, "\n", 1, err));
    if (rc == ERR_NOT_FOUND && w->tail_bytes == 0)
        return write_head(w, err);
    w->tail[at - w->tail] = '\0';
    if (rc < 0)
        return put_gap(w, AUDIT_HEAD_FILE " was missing or damaged", err);
    return torn ? put_gap(w, "an unfinished line was removed, as a crash or a full disk leaves it",
                          err)
                : 0;
}

static bool stands_since_start(const char *tail, const char *facts)
{
    for (const char *start; (start = strstr(tail, "\"action\":\"started\""));)
        tail = start + 1;
    return strstr(tail, facts) != NULL;
}

/* Appends an entry. It opens the file under the lock: NFS shows other hosts' lines only then. */
static int append(struct appender *w, const char *facts, bool once, struct err *err)
{
    w->fd = open(w->path, O_RDWR | O_APPEND | O_CREAT | O_NOFOLLOW | O_CLOEXEC, 0640);
    if (w->fd < 0)
        return err_errno(err, errno, "cannot open %s", w->path);
    int rc = give_to_owner(w, w->path, err);
    if (rc == 0)
        rc = read_tail(w, err);
    if (rc == 0 && w->tail)
        rc = find_end(w, err);
    if (rc == 0 && !(once && w->tail && stands_since_start(w->tail, facts)))
        rc = put_entry(w, facts, err);
    free(w->tail);
    w->tail = NULL;
    close(w->fd);
    return rc;
}

static int add(const char *run_dir, const struct audit_entry *e, bool in_loop, struct err *err)
{
    char lock[PATH_BYTES], taken[PATH_BYTES], facts[FACTS_BYTES];
    struct appender w = {0};
    audit_folder(run_dir, w.folder);
    facts_of(run_dir, e, facts);
    snprintf(w.path, sizeof w.path, "%s/" AUDIT_FILE, w.folder);
    snprintf(taken, sizeof taken, "%s/state/audit-taken", w.folder);
    snprintf(lock, sizeof lock, "%s/state/audit-lock", w.folder);
    int fd = open(lock, O_RDWR | O_CREAT | O_NOFOLLOW | O_CLOEXEC, 0600);
    if (fd < 0)
        return err_errno(err, errno, "cannot open %s", lock);
    struct folder_lock held = {.fd = fd,
                               .file = lock,
                               .folder = taken,
                               .written = w.path,
                               .wait_ms = in_loop ? LOOP_WAIT_MS : LOCK_WAIT_MS,
                               .in_loop = in_loop};
    int rc = give_to_owner(&w, lock, err);
    w.lock = &held;
    for (bool again = rc == 0; again && (rc = folder_lock_take(&held, err)) == 0;) {
        w.head = (struct audit_head){0};
        rc = append(&w, facts, e->once, err);
        again = !folder_lock_release(&held);
    }
    close(fd);
    return rc;
}

int audit_add(const char *run_dir, const struct audit_entry *e, struct err *err)
{
    struct err why = ERR_INIT;
    if (add(run_dir, e, false, &why) == 0)
        return 0;
    return err_set(err, why.code, AUDIT_FAILURE " `%s`: %s", audit_action_name(e->action),
                   why.text);
}

/* Notes a lost entry in the run's log: `viaduct audit` must learn of it, also from a command. */
static void leave_loss(const char *run_dir, const char *action, const char *cause)
{
    char folder[PATH_MAX], path[PATH_BYTES];
    struct log log;
    audit_folder(run_dir, folder);
    snprintf(path, sizeof path, "%s/log/run.jsonl", folder);
    log_open(&log, NULL, "audit", NULL);
    int fd = open(path, O_WRONLY | O_APPEND | O_NOFOLLOW | O_CLOEXEC);
    if (fd >= 0 && !(log.file = fdopen(fd, "a")))
        close(fd);
    log_info(&log, AUDIT_FAILURE " `%s`: %s", action, cause);
    log_close(&log);
}

void audit_note(const char *run_dir, struct log *log, const struct audit_entry *e)
{
    struct err why = ERR_INIT;
    const char *action = audit_action_name(e->action);
    /* The coordinator revokes without a log, and closes the connections only afterwards. */
    if (add(run_dir, e, log || e->action == AUDIT_REVOKED, &why) == 0)
        return;
    if (log) {
        log_warn(log, AUDIT_FAILURE " `%s`: %s", action, why.text);
    } else {
        fprintf(stderr, "viaduct: warning: " AUDIT_FAILURE " `%s`: %s\n", action, why.text);
        leave_loss(run_dir, action, why.text);
    }
}

void audit_note_above(const char *folder, const struct audit_entry *e)
{
    char run[PATH_MAX], job[PATH_BYTES];
    if (!realpath(folder, run))
        return;
    for (char *slash; (slash = strrchr(run, '/')); *slash = '\0') {
        snprintf(job, sizeof job, "%s/state/job", run);
        if (access(job, F_OK) == 0) {
            audit_note(run, NULL, e);
            return;
        }
    }
}

void audit_note_export(const char *from, const char *to, bool plain)
{
    char text[AUDIT_TEXT_BYTES], source[PATH_MAX], target[PATH_MAX];
    snprintf(text, sizeof text, "%s%.900s, to %.900s",
             plain ? "a plain (not encrypted) copy of " : "",
             realpath(from, source) ? source : from, realpath(to, target) ? target : to);
    audit_note_above(from, &(struct audit_entry){.action = AUDIT_EXPORTED, .text = text});
}
