#include "run/agent/scripts.h"

#include <errno.h>
#include <fcntl.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/files/folder_lock.h"
#include "lib/report/report.h"
#include "run/agent/offspring.h"

#define TAIL_BYTES 65536
#define WORDS_BYTES 8192
#define LATE_OUTPUT_BYTES ((uint64_t)1 << 20)
#define METRICS_TAIL_BYTES 4096

uint64_t script_output_size(const char *path)
{
    struct stat st;
    return stat(path, &st) == 0 ? (uint64_t)st.st_size : 0;
}

void script_output_prepare(const char *path, const struct secrets *masks, bool only_for_owner)
{
    uint64_t size = script_output_size(path);
    secrets_mask_file(masks, path, size - MIN(size, LATE_OUTPUT_BYTES));
    int fd = only_for_owner ? open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600) : -1;
    if (fd < 0)
        return;
    (void)fchmod(fd, 0600);
    close(fd);
}

/* ---- last words ---- */
/* The last `size` bytes behind `from`, from a whole line on; malloc. */
static char *read_tail(const char *path, uint64_t from, uint64_t size)
{
    char *text = calloc(1, size + 1);
    CHECK(text != NULL);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    uint64_t end = script_output_size(path), at = end > from + size ? end - size : from;
    ssize_t n = fd >= 0 ? pread(fd, text, size, (off_t)at) : 0;
    if (fd >= 0)
        close(fd);
    text[MAX(n, (ssize_t)0)] = '\0';
    return text;
}

/* "Traceback (most recent call last):", frames that are indented, then the error. A syntax error
 * has no first line, and stands at the end. */
static const char *error_line(char *text)
{
    const char *found = NULL, *last = "";
    bool frames = false, boxed = false;
    for (char *line; (line = strsep(&text, "\n"));) {
        line[strcspn(line, "\r")] = '\0';
        /* mpirun adds its own words between two rules */
        bool rule = strncmp(line, "----------", 10) == 0, was_boxed = boxed;
        if (rule)
            boxed = !boxed && text &&
                    (strncmp(text, "Primary job ", 12) == 0 || strncmp(text, "mpirun ", 7) == 0);
        if (boxed || was_boxed)
            continue;
        /* a DataLoader puts the traceback of its process into the message */
        const char *head = strncmp(line, "Original ", 9) == 0 ? line + 9 : line;
        if (strncmp(head, "Traceback (most recent call last)", 33) == 0) {
            frames = true;
        } else if (frames && *line && *line != ' ') {
            found = line;
            frames = false;
        }
        if (line[strspn(line, " \t")])
            last = line;
    }
    return found ? found : last;
}

void script_last_words(const char *path, uint64_t from, char *out, size_t size)
{
    char *text = read_tail(path, from, TAIL_BYTES);
    const char *line = error_line(text), *words;
    line += strspn(line, " \t");
    /* "viaduct: worker: ...": who asks knows whose words these are */
    if (strncmp(line, "viaduct: ", 9) == 0 && (words = strstr(line + 9, ": ")))
        line = words + 2;
    text_shorten(out, size, line);
    free(text);
}

/* mpirun ends with rules and blank lines; what happened stands above them: a worker's own words, or
 * which rank was killed. */
void last_words_of_world(const char *path, char *out, size_t size)
{
    char *text = NULL, *rest;
    size_t length = 0;
    out[0] = '\0';
    FILE *f = fopen(path, "re");
    if (f && fseek(f, -(long)WORDS_BYTES, SEEK_END) < 0)
        rewind(f);
    if (f && getdelim(&text, &length, '\0', f) > 0) {
        rest = text;
        for (char *line; (line = strsep(&rest, "\n"));)
            if (strncmp(line, "viaduct: worker: ", 17) == 0 ||
                strncmp(line, "mpirun noticed ", 15) == 0)
                snprintf(out, size, "%s", line);
    }
    free(text);
    if (f)
        fclose(f);
}

/* ---- how scripts ended ---- */
static const char *const when_words[] = {
    [SCRIPT_TRAINS] = "training", [SCRIPT_AFTER] = "after", [SCRIPT_LATE] = "late"};

int script_end_add(const char *run_dir, const struct script_end *e, struct err *err)
{
    char path[700], line[300];
    snprintf(path, sizeof path, "%s/state/scripts", run_dir);
    snprintf(line, sizeof line, "%s %u %d %d %s %llu %llu\n", e->site, e->rank, e->code, e->signo,
             when_words[e->when], (unsigned long long)e->from, (unsigned long long)e->to);
    return folder_lock_append(path, line, err); /* the agents of all nodes write this file */
}

bool script_end_read(FILE *f, struct script_end *out)
{
    char line[300], when[20];
    unsigned long long from, to;
    if (!fgets(line, sizeof line, f) ||
        sscanf(line, "%63s %u %d %d %19s %llu %llu", out->site, &out->rank, &out->code, &out->signo,
               when, &from, &to) != 7)
        return false;
    out->from = from;
    out->to = to;
    out->when = SCRIPT_TRAINS;
    for (unsigned i = 0; i < ARRAY_LEN(when_words); i++)
        if (strcmp(when, when_words[i]) == 0)
            out->when = (enum script_when)i;
    return true;
}

bool script_cleans_up(struct script_rank who)
{
    char path[700];
    snprintf(path, sizeof path, "%s/state/finished-cleans-%s-%u", who.run_dir, who.site, who.rank);
    char *text = read_tail(path, 0, 16);
    bool cleans = *text && strtoul(text, NULL, 10) == who.incarnation;
    free(text);
    return cleans;
}

/* ---- steps ---- */
uint64_t script_step_patience_ms(const char *run_dir)
{
    char path[700];
    struct metric m;
    double seconds = 0;
    snprintf(path, sizeof path, "%s/metrics.jsonl", run_dir);
    char *text = read_tail(path, 0, METRICS_TAIL_BYTES), *rest = text;
    for (char *line; (line = strsep(&rest, "\n"));) {
        if (!metric_read(line, &m))
            continue;
        seconds = 0;
        for (unsigned k = 0; k < METRIC_PARTS; k++)
            seconds += isfinite(m.part_max[k]) ? m.part_max[k] : 0;
    }
    free(text);
    return (uint64_t)(3e3 * seconds);
}

/* The run waits meanwhile, and a clean-up may itself wait in vain for ranks that were killed. So it
 * gets only a part of worker.grace, and the time to write its memory to a slow disk. */
uint64_t script_clean_up_ms(pid_t pid, uint32_t grace_s)
{
    enum { LEAST_MS = 10000, BYTES_PER_MS = 50000 };
    char path[64], line[200] = "", *resident;
    snprintf(path, sizeof path, "/proc/%d/statm", (int)pid);
    FILE *f = fopen(path, "re");
    if (f && !fgets(line, sizeof line, f))
        line[0] = '\0';
    if (f)
        fclose(f);
    (void)strtoull(line, &resident, 10);
    uint64_t bytes = strtoull(resident, NULL, 10) * (uint64_t)sysconf(_SC_PAGESIZE);
    uint64_t grace_ms = grace_s * 1000ULL;
    return MIN(grace_ms, MAX(grace_ms / 10, (uint64_t)LEAST_MS) + bytes / BYTES_PER_MS);
}

unsigned script_signal_offspring(struct script_rank who, int signo)
{
    const struct lineage of = {who.run_dir, who.site, who.incarnation, who.rank, who.rank + 1};
    return offspring_signal(&of, signo);
}
