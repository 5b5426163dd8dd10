/* `viaduct logs`: the logs of all processes of a run as one, by time, with what the scripts print
 * that run as ranks. Each file is in order by itself, so the oldest of their next lines comes next.
 */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/console.h"
#include "lib/base/files/fsprobe.h"
#include "lib/base/output.h"
#include "lib/base/security/mask.h"
#include "cli/cli.h"
#include "cli/json_fields.h"
#include "cli/watch/logs_who.h"
#include "lib/net/net.h"
#include "run/run.h"

#define LOOK_AGAIN_MS 250
/* whether the run goes on: that costs more than a look at its logs */
#define LOOKS_PER_QUESTION 8
#define LEVELS 5

/* What a script prints is plain text. Its agent notes how long the file was at which time. */
struct printed {
    char who[100]; /* "worker a/0" */
    FILE *times;   /* NULL: a joined site has sent the lines, and each has its time */
    struct output_segment segment; /* of such lines */
    uint64_t known;                /* bytes whose time is known; it is `time` or earlier */
    char time[32];
    bool traceback;
};

/* One line. Its texts belong to its source. */
struct entry {
    const char *time, *level, *who, *message; /* time is NULL: there is none */
    json_t *parsed;                           /* NULL: a script has printed the line */
};

struct source {
    char name[256];
    FILE *file;
    off_t offset; /* in the file; ftell() would ask the kernel for each line */
    char *line;   /* that of `entry` */
    size_t room;
    struct entry entry;      /* the next one */
    struct printed *printed; /* NULL: lines of JSON */
};

struct reading {
    char dir[600];
    struct source *source;
    unsigned count, room, level; /* level: most that is shown, by index */
    const char *who;
    bool json, follow, colour;
    struct secrets masks;      /* the agent may not have masked the newest lines yet */
    struct patterns *patterns; /* of those */
    bool over;                 /* nobody writes any more */
    struct logs_found found;
    unsigned long long unreadable;
    const char *login; /* its folder, if the run is on another machine */
    char *received;    /* from there: the beginning of a line */
    size_t received_size;
    struct job job; /* loaded if the lines go to another machine */
};

static const char *const level_names[LEVELS] = {"error", "warn", "info", "debug", "trace"};

/* The coordinator ends, and waits for the last lines for a person on another machine. */
static volatile sig_atomic_t is_finishing;
static void on_finish(int signo)
{
    (void)signo;
    is_finishing = 1;
}

static int level_index(const char *name)
{
    for (int i = 0; name && i < LEVELS; i++)
        if (strcmp(level_names[i], name) == 0)
            return i;
    return -1;
}

/* ---- reading ---- */
/* A resume may have taken the site out of the spec's residency. Its agent has left a mark. */
static bool was_restricted(const struct reading *r, const char *service)
{
    char path[900];
    const char *place = strchr(service, ' ');
    if (!place)
        return false;
    snprintf(path, sizeof path, "%s/%.*s.restricted", r->dir, (int)strcspn(place + 1, "/"),
             place + 1);
    return access(path, F_OK) == 0;
}

static bool is_shown(struct reading *r, const struct entry *e)
{
    if (r->who && !logs_is_of(e->who, r->who))
        return false;
    r->found.has_lines = true;
    if (level_index(e->level) > (int)r->level)
        return false;
    const struct job_spec *spec = &r->job.spec;
    for (unsigned i = 0; i < spec->site_count; i++)
        if (logs_is_of(e->who, spec->sites[i].name) &&
            job_site_has_restricted(spec, spec->sites[i].name))
            return false;
    return !spec->site_count || !was_restricted(r, e->who);
}

static struct entry parsed_entry(json_t *parsed)
{
    return (struct entry){.time = text_at(parsed, "@timestamp"),
                          .level = text_at(parsed, "log.level"),
                          .who = text_at(parsed, "service.name"),
                          .message = text_at(parsed, "message"),
                          .parsed = parsed};
}

static void forget(struct entry *e)
{
    json_decref(e->parsed);
    *e = (struct entry){};
}

/* ---- what scripts print ---- */
/* Of a bar that is drawn again and again only the last state. */
static const char *last_state(char *line)
{
    for (size_t n = strlen(line); n && line[n - 1] == '\r';)
        line[--n] = '\0';
    const char *again = strrchr(line, '\r');
    return again ? again + 1 : line;
}

/* From "Traceback (most recent call last):" to the line that names the error. */
static bool is_error(struct printed *p, const char *line)
{
    int prefix = 0; /* PyTorch puts "[rank3]: " before each of these lines */
    if (*line == '[')
        sscanf(line, "[rank%*[0-9]]:%n", &prefix);
    line += prefix + (prefix && line[prefix] == ' ');
    bool frame = *line == ' ' || !*line;
    if (strncmp(line, "Traceback (most recent", 22) == 0)
        return p->traceback = true;
    bool error = p->traceback;
    p->traceback = p->traceback && frame;
    return error;
}

/* False: its agent has not noted it yet. */
static bool find_time(struct printed *p, uint64_t end)
{
    unsigned long long size;
    char time[32];
    while (p->known < end) {
        long at = ftell(p->times);
        if (fscanf(p->times, "%llu %31s", &size, time) != 2 || fgetc(p->times) != '\n') {
            clearerr(p->times);
            fseek(p->times, at, SEEK_SET);
            return false;
        }
        p->known = MAX(p->known, (uint64_t)size);
        snprintf(p->time, sizeof p->time, "%s", time);
    }
    return true;
}

/* None for a line of our library, which stands in the log of that rank, too. */
static struct entry printed_entry(struct source *s, char *line)
{
    char ours[140] = "viaduct: ";
    const char *text = last_state(line);
    if (strncmp(text, ours, strlen(ours)) == 0)
        snprintf(ours, sizeof ours, "viaduct: %s: ", s->printed->who);
    const bool is_ours = strncmp(text, ours, strlen(ours)) == 0;
    if (is_ours && s->printed->times)
        return (struct entry){};
    text += is_ours ? strlen(ours) : 0;
    const char *level = !is_ours ? (is_error(s->printed, text) ? "error" : "info")
                        : strncmp(text, "error: ", 7) == 0 ? "error"
                                                           : "warn";
    if (is_ours && strncmp(text, level, strlen(level)) == 0 &&
        strncmp(text + strlen(level), ": ", 2) == 0)
        text += strlen(level) + 2;
    return (struct entry){
        .time = s->printed->time, .level = level, .who = s->printed->who, .message = text};
}

/* A line that is still being written is left for the next look. */
static void next_line(struct reading *r, struct source *s)
{
    while (!s->entry.time) {
        ssize_t n = getline(&s->line, &s->room, s->file);
        bool whole = n > 0 && (s->line[n - 1] == '\n' || !r->follow || r->over);
        if (!whole ||
            (s->printed && s->printed->times && !find_time(s->printed, (uint64_t)(s->offset + n)) &&
             r->follow && !r->over)) {
            clearerr(s->file);
            fseeko(s->file, s->offset, SEEK_SET);
            return;
        }
        s->offset += n;
        s->line[n - (s->line[n - 1] == '\n')] = '\0';
        const bool is_sent = s->printed && !s->printed->times;
        char *text = is_sent ? output_stored_text(s->line) : s->line;
        if (!text) {
            r->unreadable++;
            continue;
        }
        if (is_sent)
            snprintf(s->printed->time, sizeof s->printed->time, "%.*s", (int)(text - s->line - 1),
                     s->line);
        if (s->printed)
            secrets_mask_with(&r->masks, r->patterns, text);
        s->entry = s->printed ? printed_entry(s, text) : parsed_entry(json_loads(text, 0, NULL));
        const bool is_damaged = !s->printed && !json_is_object(s->entry.parsed);
        r->unreadable += is_damaged;
        if (is_damaged || (s->entry.time && !is_shown(r, &s->entry)))
            forget(&s->entry);
    }
}

static bool is_open(const struct reading *r, const char *name)
{
    for (unsigned i = 0; i < r->count; i++)
        if (strcmp(r->source[i].name, name) == 0)
            return true;
    return false;
}

static void close_printed(struct printed *p)
{
    if (p && p->times)
        fclose(p->times);
    free(p);
}

static void close_source(struct source *s)
{
    fclose(s->file);
    close_printed(s->printed);
    free(s->line);
    forget(&s->entry);
}

/* The coordinator removes old segments, whose room on the disk an open file would keep. */
static void close_removed(struct reading *r)
{
    struct stat st;
    unsigned kept = 0;
    for (struct source *s = r->source; s < r->source + r->count; s++)
        if (s->printed && !s->printed->times && !s->entry.time &&
            (fstat(fileno(s->file), &st) < 0 || (st.st_nlink == 0 && s->offset >= st.st_size)))
            close_source(s);
        else
            r->source[kept++] = *s;
    r->count = kept;
}

/* The segment before this one of the same rank; NULL: it is not open. */
static const struct source *segment_before(const struct reading *r, const struct source *of)
{
    for (const struct source *s = r->source; s < r->source + r->count; s++)
        if (s->printed && !s->printed->times &&
            s->printed->segment.number + 1 == of->printed->segment.number &&
            strcmp(s->printed->who, of->printed->who) == 0)
            return s;
    return NULL;
}

/* For the sources from `first` on, which are new. */
static void tell_removed(const struct reading *r, unsigned first)
{
    for (const struct source *s = r->source + first; s < r->source + r->count; s++)
        if (s->printed && s->printed->segment.number && !segment_before(r, s) &&
            (!r->who || logs_is_of(s->printed->who, r->who)))
            fprintf(stderr, "viaduct logs: older output of %s is only at its site\n",
                    s->printed->who);
}

static struct printed *open_segment(const char *name)
{
    struct output_segment segment;
    if (!output_segment_parse(name, &segment))
        return NULL;
    struct printed *p = calloc(1, sizeof *p);
    CHECK(p != NULL);
    p->segment = segment;
    snprintf(p->who, sizeof p->who, "worker %s/%u", segment.site, segment.rank);
    return p;
}

/* worker-SITE-RANK.out, when its agent notes the times beside it, or a segment of a joined site's
 * output. NULL: not such a file. */
static struct printed *open_printed(const struct reading *r, const char *name)
{
    char path[900];
    size_t n = strlen(name);
    if (n < 12 || strncmp(name, "worker-", 7) != 0 || strcmp(name + n - 4, ".out") != 0)
        return open_segment(name);
    snprintf(path, sizeof path, "%s/%.*s.times", r->dir, (int)(n - 4), name);
    FILE *times = fopen(path, "re");
    if (!times)
        return NULL;
    struct printed *p = calloc(1, sizeof *p);
    CHECK(p != NULL);
    p->times = times;
    snprintf(p->who, sizeof p->who, "worker %.*s", (int)MIN(n - 11, (size_t)80), name + 7);
    char *dash = strrchr(p->who, '-');
    if (dash)
        *dash = '/';
    return p;
}

static struct source *next_place(struct reading *r)
{
    if (r->count == r->room) {
        r->room = MAX(2 * r->room, 64U);
        r->source = realloc(r->source, r->room * sizeof *r->source);
        CHECK(r->source != NULL);
    }
    return &r->source[r->count];
}

/* NFS shows the growth of an open file up to a minute late, unless the file is opened again. */
static void renew(DIR *d, const char *name)
{
    int fd = openat(dirfd(d), name, O_RDONLY | O_NONBLOCK | O_CLOEXEC);
    if (fd >= 0)
        close(fd);
}

static int open_new(struct reading *r, struct err *err)
{
    int rc = 0;
    DIR *d = opendir(r->dir);
    if (!d)
        return err_errno(err, errno, "cannot read %s", r->dir);
    const bool is_cached = r->count && fs_is_networked(r->dir);
    for (struct dirent *e; (e = readdir(d));) {
        char path[900];
        const char *dot = strrchr(e->d_name, '.');
        if (is_cached)
            renew(d, e->d_name);
        if (!dot || is_open(r, e->d_name))
            continue;
        struct printed *printed = open_printed(r, e->d_name);
        if (!printed && strcmp(dot, ".jsonl") != 0)
            continue;
        snprintf(path, sizeof path, "%s/%s", r->dir, e->d_name);
        struct source *s = next_place(r);
        *s = (struct source){.file = fopen(path, "re"), .printed = printed};
        snprintf(s->name, sizeof s->name, "%s", e->d_name);
        if (!s->file && errno == EMFILE)
            rc = err_set(err, ERR_USAGE,
                         "%s has more files than `ulimit -n` allows; raise the hard limit", r->dir);
        if (s->file)
            r->count++;
        else
            close_printed(printed);
    }
    closedir(d);
    return rc;
}

/* ---- showing ---- */
static void show_text(const struct reading *r, const struct entry *e)
{
    static const char *const colours[LEVELS] = {"\033[31m", "\033[33m", "", "\033[2m", "\033[2m"};
    const int level = level_index(e->level);
    const char *name = level < 0 ? "?" : level_names[level];
    const char *clock = strlen(e->time) > 11 ? e->time + 11 : "";
    if (r->colour && level >= 0 && *colours[level]) { /* this call writes each line at once */
        console_command(stdout, "%.10s %.12s  %s%-5s\033[0m  %-20.99s  %s%s\033[0m\n", e->time,
                        clock, colours[level], name, e->who, colours[level], e->message);
        return;
    }
    char head[140]; /* printf checks each of its strings, so it gets only two */
    snprintf(head, sizeof head, "%.10s %.12s  %-5s  %-20.99s", e->time, clock, name, e->who);
    printf("%s  %s\n", head, e->message);
}

static void show(const struct reading *r, struct source *s)
{
    struct entry *e = &s->entry;
    if (r->json && s->printed) {
        e->parsed = json_pack("{s:s, s:s, s:s, s:s}", "@timestamp", text_plain(s->printed->time),
                              "log.level", e->level, "service.name", text_plain(s->printed->who),
                              "message", text_plain((char *)(uintptr_t)e->message));
        json_dumpf(e->parsed, stdout, JSON_COMPACT);
        putchar('\n');
    } else if (r->json) {
        puts(s->line);
    } else {
        show_text(r, e);
    }
    forget(e);
}

static bool is_before(const struct source *a, const struct source *b)
{
    const int order = strcmp(a->entry.time, b->entry.time);
    return order < 0 || (order == 0 && a->printed && b->printed &&
                         a->printed->segment.number < b->printed->segment.number);
}

static struct source *oldest(struct reading *r)
{
    struct source *first = NULL;
    for (unsigned i = 0; i < r->count; i++)
        if (r->source[i].entry.time && (!first || is_before(&r->source[i], first)))
            first = &r->source[i];
    return first;
}

static void tell_end(const char *run_dir)
{
    char status[32];
    rundirs_end_status(run_dir, status, sizeof status);
    fprintf(stderr, "%s has ended: %s\n", run_dir, status);
}

/* Whether the run is over is asked before the logs are read: so its last lines are shown. */
static int read_all(struct reading *r, const char *run_dir, struct err *err)
{
    uint64_t quiet = 0;
    for (unsigned look = 0;; look++) {
        if (r->follow && look % LOOKS_PER_QUESTION == 0)
            r->over = !unanswered_lives(run_dir, &quiet);
        r->over = r->over || is_finishing;
        const unsigned known = r->count;
        TRY(open_new(r, err));
        tell_removed(r, known);
        for (unsigned i = 0; i < r->count; i++)
            next_line(r, &r->source[i]);
        for (struct source *s; (s = oldest(r)) && !ferror(stdout); next_line(r, s)) {
            r->found.has_shown = true;
            show(r, s);
        }
        close_removed(r);
        if (look == 0 && fflush(stdout) == 0)
            TRY(logs_explain(run_dir, &r->found, err));
        struct pollfd reader = {.fd = STDOUT_FILENO};
        if (fflush(stdout) != 0 || !r->follow || r->over || poll(&reader, 1, LOOK_AGAIN_MS) == 1) {
            if (r->over && !is_finishing)
                tell_end(run_dir);
            return 0; /* or the reader of a pipe has gone */
        }
    }
}

/* ---- a run on another machine ---- */
/* The coordinator sends what `viaduct logs --json` prints there, and last how the run has ended. */
static bool show_received(void *arg, const char *text, size_t size, bool last)
{
    struct reading *r = arg;
    if (last) {
        if (size)
            fprintf(stderr, "%s has ended: %.*s\n", r->login, (int)size, text);
        return true;
    }
    r->received = realloc(r->received, r->received_size + size + 1);
    CHECK(r->received != NULL);
    memcpy(r->received + r->received_size, text, size);
    char *line = r->received, *end = line + r->received_size + size;
    for (char *stop; (stop = memchr(line, '\n', (size_t)(end - line))); line = stop + 1) {
        *stop = '\0';
        struct source s = {.line = line, .entry = parsed_entry(json_loads(line, 0, NULL))};
        if (s.entry.parsed)
            show(r, &s);
        else
            fprintf(stderr, "%s\n", line);
    }
    r->received_size = (size_t)(end - line);
    memmove(r->received, line, r->received_size);
    return fflush(stdout) == 0;
}

static int read_remote(struct reading *r, struct err *err)
{
    struct msg_command m = {.action = ACTION_LOGS, .follow = r->follow};
    snprintf(m.level, sizeof m.level, "%s", level_names[r->level]);
    snprintf(m.name, sizeof m.name, "%s", r->who ? r->who : "");
    return remote_command(r->login, &m, show_received, r, err);
}

/* The lines of a site with restricted data may quote samples, so they stay on this machine. */
static int withhold_restricted(struct reading *r, const struct rundir *run, struct err *err)
{
    char path[PATH_MAX];
    const struct job_spec *spec = &r->job.spec;
    snprintf(path, sizeof path, "%s/spec.yaml", run->path);
    TRY(job_load(&r->job, path, NULL, 0, false, err));
    for (unsigned i = 0; i < spec->site_count; i++)
        if (job_site_has_restricted(spec, spec->sites[i].name))
            fprintf(stderr, "viaduct logs: site %s reads restricted data, so its logs stay there\n",
                    spec->sites[i].name);
    return 0;
}

static int look(struct reading *r, struct rundir *run, const char *dir, struct err *err)
{
    r->login = remote_is_login(dir) ? dir : NULL;
    return r->login ? 0 : rundir_look(run, dir, err);
}

static void close_all(struct reading *r)
{
    for (unsigned i = 0; i < r->count; i++)
        close_source(&r->source[i]);
    free(r->source);
    free(r->received);
    job_fini(&r->job);
}

static int parse(struct reading *r, const struct args *a, struct rundir *run, char who[200],
                 struct err *err)
{
    const char *level = args_value(a, "--level");
    int index = level ? level_index(level) : LOG_DEBUG;
    r->who = args_value(a, "--who");
    /* --who worker onprem/0, as names stand in the logs */
    if (a->positional_count == 2 && r->who) {
        bool before = strchr(a->positional[0], '/') && access(a->positional[0], F_OK) < 0;
        snprintf(who, 200, "%s %s", r->who, a->positional[before ? 0 : 1]);
        r->who = who;
        TRY(look(r, run, a->positional[before ? 1 : 0], err));
    } else if (a->positional_count == 1) {
        TRY(look(r, run, a->positional[0], err));
    } else {
        return err_set(err, ERR_USAGE,
                       "give one run directory: viaduct logs RUN [-f] [--who ROLE SITE/I] "
                       "[--level L] [--json]");
    }
    if (index < 0)
        return err_set(err, ERR_USAGE, "--level %s: one of error, warn, info, debug, trace", level);
    r->level = (unsigned)index;
    r->json = args_value(a, "--json") != NULL;
    r->follow = args_value(a, "--follow") != NULL;
    r->colour = process_has_colours(STDOUT_FILENO);
    if (r->login)
        return 0;
    r->found = (struct logs_found){.who = r->who, .follows = r->follow};
    if (args_value(a, "--remote")) {
        sigaction(SIGUSR1, &(struct sigaction){.sa_handler = on_finish, .sa_flags = SA_RESTART},
                  NULL);
        TRY(withhold_restricted(r, run, err));
    }
    (void)secrets_read(&r->masks, run->path, NULL);
    r->patterns = patterns_open(&r->masks);
    snprintf(r->dir, sizeof r->dir, "%s/log", run->path);
    return 0;
}

int verb_logs(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    struct rundir run;
    char who[200];
    struct reading *r = calloc(1, sizeof *r);
    CHECK(r != NULL);
    int rc = args_parse(&a, argc, argv, &err);
    if (rc == 0)
        rc = parse(r, &a, &run, who, &err);
    if (rc == 0)
        rc = r->login ? read_remote(r, &err) : read_all(r, run.path, &err);
    if (rc == 0 && r->unreadable)
        fprintf(stderr, "viaduct logs: skipped %llu truncated or damaged lines\n", r->unreadable);
    close_all(r);
    patterns_close(r->patterns);
    secrets_free(&r->masks);
    free(r);
    return rc < 0 ? err_print("logs", &err) : 0;
}
