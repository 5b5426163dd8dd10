#include <fcntl.h>
#include <inttypes.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/device/device.h"

#define PROOF_STEPS 3
#define PROOF_MS 600000 /* after lost steps; no copy in memory takes longer to become due */
#define FORGET_S 3600
#define PATH_BYTES 700

/* The failures that lead to a level. */
static const unsigned failures_of[] = {[TRUST_ALL] = 0, [TRUST_COPIES] = 2, [TRUST_NOTHING] = 3};

/* ---- the rules ---- */
static void count_this_start(struct trust *t)
{
    t->record.failures = MIN(t->failures_before + 1, failures_of[TRUST_NOTHING]);
}

void trust_begin(struct trust *t, const struct trust_record *found)
{
    *t = (struct trust){.found = *found, .record = *found, .failures_before = found->failures};
    while (t->level < TRUST_NOTHING && found->failures >= failures_of[t->level + 1])
        t->level++;
    t->record.proved = false;
    count_this_start(t);
}

bool trust_step(struct trust *t, uint64_t step, uint64_t now_ms)
{
    if (t->record.proved)
        return false;
    if (t->steps == 0) {
        t->first_step_ms = now_ms;
        t->repeats = t->found.first_step == (int64_t)step;
        t->failures_before += t->repeats && t->found.proved;
        t->record.first_step = (int64_t)step;
        count_this_start(t);
    }
    if (t->steps <= PROOF_STEPS)
        t->steps++;
    if (t->steps <= PROOF_STEPS || (t->repeats && now_ms - t->first_step_ms < PROOF_MS))
        return t->steps == 1;
    t->record.failures = t->failures_before = failures_of[t->level];
    t->record.proved = true;
    if (t->level == TRUST_ALL)
        t->record.cause[0] = '\0';
    return true;
}

void trust_end(struct trust *t)
{
    t->record.failures = t->steps > PROOF_STEPS ? failures_of[t->level] : t->found.failures;
    t->record.proved = false;
    t->record.first_step = -1;
}

/* ---- this process ---- */
static struct {
    pthread_mutex_t lock;
    bool began, over;
    struct trust trust;
    time_t failed_at; /* when the record that this start found was written */
    char path[PATH_BYTES],
        pattern[PATH_BYTES]; /* of this rank's file, and with NCCL's, of its site's */
    char fallback[sizeof((struct err *)NULL)->text];
} self = {.lock = PTHREAD_MUTEX_INITIALIZER};

/* Writes the record's path, with the host: a requeued job must not distrust other nodes' GPUs. */
static void path_of(const char *run_path, const char *site, int64_t rank, char out[PATH_BYTES])
{
    char host[80] = "";
    gethostname(host, sizeof host - 1);
    snprintf(out, PATH_BYTES, "%s/state/gpu-failures-%s.%" PRId64 ".%s", run_path, site, rank,
             host);
}

/* Reads the line of failures, proved, first step and cause. Damage only costs another attempt. */
static struct trust_record read_record(const char *path, time_t *written)
{
    struct trust_record r = {.first_step = -1};
    char line[TRUST_CAUSE_BYTES + 64] = "", *at = line;
    struct stat file;
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return r;
    if (fstat(fd, &file) == 0 && time(NULL) - file.st_mtime < FORGET_S &&
        /* NOLINTNEXTLINE(*BlockInCriticalSection): one line of a file */
        read(fd, line, sizeof line - 1) > 0) {
        *written = file.st_mtime;
        unsigned long failures = strtoul(at, &at, 10);
        r.failures = (unsigned)MIN(failures, failures_of[TRUST_NOTHING]);
        r.proved = strtoul(at, &at, 10) == 1;
        r.first_step = strtoll(at, &at, 10);
        at += *at == ' ';
        snprintf(r.cause, sizeof r.cause, "%.*s", (int)strcspn(at, "\n"), at);
        text_plain(r.cause);
    }
    close(fd);
    return r;
}

/* Writes the record, or removes an empty one. A failure to write is not reported: the worker then
 * lacks only this protection, and a run directory that takes no files ends the run anyway. */
static void write_record(bool succeeded)
{
    const struct trust_record *r = &self.trust.record;
    char fresh[sizeof self.path + 8];
    if (!self.path[0])
        return;
    if (r->failures == 0 && r->first_step < 0) {
        unlink(self.path);
        return;
    }
    snprintf(fresh, sizeof fresh, "%s.new", self.path);
    int fd = open(fresh, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    if (fd < 0)
        return;
    bool written =
        dprintf(fd, "%u %d %" PRId64 " %s\n", r->failures, r->proved, r->first_step, r->cause) > 0;
    /* A start that works at a lower level must not prolong the distrust. */
    if (succeeded && self.trust.level != TRUST_ALL)
        futimens(fd, (const struct timespec[]){{self.failed_at, 0}, {self.failed_at, 0}});
    if (close(fd) != 0 || !written || rename(fresh, self.path) != 0)
        unlink(fresh);
}

enum gpu_trust gpu_trust_begin(const char *run_path, const char *site, int64_t rank,
                               struct err *why)
{
    pthread_mutex_lock(&self.lock);
    if (!self.began && run_path && site && rank >= 0) {
        snprintf(self.pattern, sizeof self.pattern, "%s/state/*-failures-%s*", run_path, site);
        path_of(run_path, site, rank, self.path);
        struct trust_record found = read_record(self.path, &self.failed_at);
        trust_begin(&self.trust, &found);
        write_record(false);
        self.began = true;
    }
    enum gpu_trust level = self.trust.level;
    const char *cause = self.trust.found.cause;
    if (level != TRUST_ALL)
        err_set(why, ERR_FAILED,
                "ranks that used the GPU failed soon after they started%s%.250s%s; to try it "
                "again, stop the run, delete %.300s and resume",
                *cause ? " (" : "", cause, *cause ? ")" : "", self.pattern);
    pthread_mutex_unlock(&self.lock);
    return level;
}

void gpu_trust_step(uint64_t step)
{
    pthread_mutex_lock(&self.lock);
    if (self.began && !self.over && trust_step(&self.trust, step, clock_now_ms()))
        write_record(self.trust.record.proved);
    pthread_mutex_unlock(&self.lock);
}

/* Records a failure. The first call names the cause. Later ones report its consequences. */
void gpu_trust_blame(enum gpu_trust level, const char *cause)
{
    struct trust_record *r = &self.trust.record;
    pthread_mutex_lock(&self.lock);
    if (self.began) {
        r->failures = MAX(r->failures, failures_of[level]);
        if (!self.over)
            text_shorten(r->cause, sizeof r->cause, cause);
        self.over = true;
        write_record(self.trust.record.proved && r->failures == failures_of[self.trust.level]);
    }
    pthread_mutex_unlock(&self.lock);
}

void gpu_trust_end(void)
{
    pthread_mutex_lock(&self.lock);
    if (self.began && !self.over) {
        self.over = true;
        trust_end(&self.trust);
        write_record(true);
    }
    pthread_mutex_unlock(&self.lock);
}

const char *gpu_trust_last_cause(void)
{
    return self.trust.found.cause;
}

void gpu_fall_back(const char *format, ...)
{
    va_list list;
    va_start(list, format);
    vsnprintf(self.fallback, sizeof self.fallback, format, list);
    va_end(list);
}

const char *gpu_fallback(void)
{
    return self.fallback[0] ? self.fallback : NULL;
}

bool gpu_trust_suspects(const char *run_path, const char *site, int64_t rank, bool crashed)
{
    char path[PATH_BYTES];
    path_of(run_path, site, rank, path);
    struct trust_record r = read_record(path, &(time_t){0});
    return r.failures > 0 && !r.proved && (crashed || r.cause[0]);
}
