/* The last lines that ranks have printed, for the HTML report of an unchanged program. */
#include <fcntl.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/output.h"
#include "lib/base/text/rows.h"
#include "lib/base/security/mask.h"
#include "lib/report/whole.h"

#define STACK_PREFIX "viaduct: stack: " /* python/viaduct/torchrun/sight/stacks.py */
#define RANK_PREFIX "worker "           /* of `who` in a restart */

enum { TAIL_BYTES = 1 << 16, LINES_SHOWN = 30, LINE_BYTES = 400, RANK_BYTES = 8000 };

struct tail {
    struct rows rows;
    char line[LINES_SHOWN][ROW_BYTES]; /* a ring */
    size_t count;
};

static void keep_row(void *arg, const char *text)
{
    struct tail *t = arg;
    /* A stack would look like an error during a long evaluation. It may follow an open line. */
    const char *stack = strstr(text, STACK_PREFIX);
    const int length = stack ? (int)(stack - text) : ROW_BYTES - 1;
    if (*text && length)
        (void)snprintf(t->line[t->count++ % LINES_SHOWN], ROW_BYTES, "%.*s", length, text);
}

/* Reads and masks a file's last lines. The agent masks the file only some time after a write. A
 * secret may begin before the tail, or be half written. */
static void read_tail(int fd, size_t file_bytes, const struct secrets *masks, struct tail *t)
{
    const size_t from = file_bytes - MIN(file_bytes, (size_t)TAIL_BYTES),
                 before = MIN(from, secrets_longest_mask(masks)), room = before + file_bytes - from;
    char *bytes = calloc(1, room + 1);
    CHECK(bytes != NULL);
    const ssize_t got = pread(fd, bytes, room, (off_t)(from - before));
    size_t end = got > 0 ? (size_t)got : 0, at = MIN(before, end);
    secrets_mask(masks, bytes, end);
    end -= secrets_open_end(masks, bytes, end);
    while (from && at < end && bytes[at] != '\n' && bytes[at] != '\r')
        at++;
    at = at < end ? at : MIN(before, end); /* one long line */
    t->rows = (struct rows){.finished = keep_row, .arg = t};
    rows_feed(&t->rows, bytes + at, end - at);
    rows_finish(&t->rows, true);
    free(bytes);
}

static json_t *lines_of(struct tail *t, const struct secrets *masks)
{
    json_t *lines = json_array();
    for (size_t i = t->count - MIN(t->count, (size_t)LINES_SHOWN); i < t->count; i++) {
        /* Again, because a colour inside a secret has hidden it so far. */
        char *text = secrets_mask_text(masks, t->line[i % LINES_SHOWN]);
        size_t end = LINE_BYTES;
        if (strlen(text) > end) {
            while (((unsigned char)text[end] & 0xc0) == 0x80)
                end--;
            memcpy(text + end, "...", sizeof "...");
        }
        json_array_append_new(lines, text_value(text_plain(text)));
    }
    while (bytes_in_page(lines) > RANK_BYTES)
        json_array_remove(lines, 0);
    return lines;
}

static void read_segment(const char *path, struct tail *t)
{
    char *line = NULL;
    size_t room = 0;
    FILE *f = fopen(path, "re");
    if (f && fseek(f, -(long)TAIL_BYTES, SEEK_END) < 0)
        (void)fseek(f, 0, SEEK_SET);
    for (ssize_t n; f && (n = getline(&line, &room, f)) > 0 && line[n - 1] == '\n';) {
        line[n - 1] = '\0';
        const char *text = output_stored_text(line);
        if (text)
            keep_row(t, text);
    }
    free(line);
    if (f)
        (void)fclose(f);
}

/* Reads what a joined site has sent. False: nothing since own_s, when the site last ran here. */
static bool read_sent(const char *run_dir, const char *site, unsigned index, time_t own_s,
                      struct tail *t)
{
    char log_dir[PATH_MAX], path[2][PATH_MAX + 128];
    struct stat st;
    unsigned newest = 0;
    (void)snprintf(log_dir, sizeof log_dir, "%s/log", run_dir);
    if (output_policy_read(log_dir, site) == OUTPUT_POLICIES ||
        !output_segment_newest(log_dir, site, index, &newest))
        return false;
    for (unsigned i = 0; i < 2; i++)
        (void)snprintf(path[i], sizeof path[i], OUTPUT_SEGMENT_FILE, log_dir, site, index,
                       newest - i);
    if (stat(path[0], &st) < 0 || st.st_mtime < own_s)
        return false;
    if (newest && st.st_size < TAIL_BYTES)
        read_segment(path[1], t);
    read_segment(path[0], t);
    return true;
}

static void add_rank(json_t *all, const char *run_dir, const struct secrets *masks,
                     const char *site, unsigned long index)
{
    char path[PATH_MAX + 128];
    struct stat st;
    if (!site || strchr(site, '/'))
        return;
    (void)snprintf(path, sizeof path, "%s/log/worker-%.64s-%lu.out", run_dir, site, index);
    const int fd = open(path, O_RDONLY | O_CLOEXEC | O_NOFOLLOW | O_NONBLOCK);
    struct tail *t = calloc(1, sizeof *t);
    CHECK(t != NULL);
    const bool is_here = fd >= 0 && fstat(fd, &st) == 0 && S_ISREG(st.st_mode);
    if (!read_sent(run_dir, site, (unsigned)index, is_here ? st.st_mtime : 0, t) && is_here)
        read_tail(fd, (size_t)st.st_size, masks, t);
    if (fd >= 0)
        close(fd);
    if (t->count)
        json_array_append_new(all, json_pack("{s:s, s:I, s:o}", "site", site, "index",
                                             (json_int_t)index, "lines", lines_of(t, masks)));
    free(t);
}

/* Whether the site last ran on this machine, to which a resume can move a joined site. */
static bool ran_here_last(const char *log_dir, const char *site)
{
    char path[PATH_MAX + 128];
    struct stat here, joined;
    (void)snprintf(path, sizeof path, "%s/worker-%.64s-0.out", log_dir, site);
    if (stat(path, &here) < 0)
        return false;
    (void)snprintf(path, sizeof path, OUTPUT_POLICY_FILE, log_dir, site);
    return stat(path, &joined) == 0 && here.st_mtime > joined.st_mtime;
}

/* Adds the output of a site's first rank, or why it is withheld. A joined site may keep its output.
 * Its earlier lines would then look like its last ones. */
static void add_site(json_t *all, const char *run_dir, const struct secrets *masks,
                     const char *site)
{
    char log_dir[PATH_MAX];
    (void)snprintf(log_dir, sizeof log_dir, "%s/log", run_dir);
    const enum output_policy policy = site ? output_policy_read(log_dir, site) : OUTPUT_POLICIES;
    if (policy == OUTPUT_SENT || policy == OUTPUT_POLICIES || ran_here_last(log_dir, site))
        add_rank(all, run_dir, masks, site, 0);
    else
        json_array_append_new(all, json_pack("{s:s, s:i, s:s}", "site", site, "index", 0,
                                             "withheld", output_policy_cause(policy)));
}

/* Adds the output of the rank that has died last, unless it is the first of its site. */
static void add_dead_rank(json_t *all, const char *run_dir, const struct secrets *masks,
                          const json_t *restarts)
{
    for (size_t i = json_array_size(restarts); i-- > 0;) {
        char site[80];
        const char *who = json_string_value(json_object_get(json_array_get(restarts, i), "who")),
                   *slash = who ? strchr(who, '/') : NULL;
        if (!slash || strncmp(who, RANK_PREFIX, strlen(RANK_PREFIX)) != 0)
            continue;
        who += strlen(RANK_PREFIX);
        (void)snprintf(site, sizeof site, "%.*s", (int)(slash - who), who);
        const unsigned long index = strtoul(slash + 1, NULL, 10);
        if (index)
            add_rank(all, run_dir, masks, site, index);
        return;
    }
}

json_t *page_output(const char *run_dir, const json_t *report)
{
    struct secrets masks = {0};
    const json_t *sites = json_object_get(json_object_get(report, "world"), "sites");
    json_t *all = json_array();
    if (secrets_read(&masks, run_dir, &(struct err)ERR_INIT) == 0) {
        secrets_note_environment(&masks);
        for (size_t i = 0; i < MIN(json_array_size(sites), (size_t)REPORT_SITES_MAX); i++)
            add_site(all, run_dir, &masks,
                     json_string_value(json_object_get(json_array_get(sites, i), "name")));
        add_dead_rank(all, run_dir, &masks, json_object_get(report, "restarts"));
    }
    secrets_free(&masks);
    return all;
}
