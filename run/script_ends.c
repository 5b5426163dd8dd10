#include "run/script_ends.h"

#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "run/agent/agent.h"
#include "lib/base/base.h"
#include "lib/base/text/shell.h"
#include "lib/report/report.h"

#define SHOWN_BYTES 32768
#define SHOWN_LINES 60
#define REPEATED_BYTES 40 /* less may be equal by chance */
#define ENDS_MAX 256

/* ---- what a script printed ---- */
static char *read_output(const char *path, const struct script_end *e)
{
    uint64_t size = MIN(e->to - MIN(e->from, e->to), (uint64_t)SHOWN_BYTES);
    char *text = calloc(1, size + 1);
    CHECK(text != NULL);
    FILE *f = fopen(path, "re");
    size_t n = f && fseeko(f, (off_t)(e->to - size), SEEK_SET) == 0 ? fread(text, 1, size, f) : 0;
    text[n] = '\0';
    if (f)
        fclose(f);
    return text;
}

static bool is_log_of_error(const char *line)
{
    return strncmp(line, "viaduct: worker ", strlen("viaduct: worker ")) == 0 &&
           strstr(line, ": error: ");
}

/* The library logs each error that it reports, and the script has mostly printed it too. */
static bool is_repetition(const char *line, char *const *lines, unsigned first, unsigned count)
{
    for (unsigned i = first; i < count && is_log_of_error(line); i++) {
        const char *other = lines[i % SHOWN_LINES], *words = strstr(other, ": ");
        if (!is_log_of_error(other) && words && strlen(words) >= REPEATED_BYTES &&
            strstr(line, words))
            return true;
    }
    return false;
}

/* The last lines, from a traceback on when there is one among them. */
static void print_output(const char *path, const struct script_end *e, FILE *out)
{
    char *text = read_output(path, e), *rest = text, *line[SHOWN_LINES];
    unsigned count = 0, first = 0;
    for (char *l; (l = strsep(&rest, "\n"));) {
        if (!*l && !rest)
            break;
        line[count++ % SHOWN_LINES] = l;
    }
    unsigned from = count > SHOWN_LINES ? count - SHOWN_LINES : 0;
    for (first = from; first < count; first++)
        if (strncmp(line[first % SHOWN_LINES], "Traceback (most recent", 22) == 0 ||
            strstr(line[first % SHOWN_LINES], "]: Traceback (most recent")) /* "[rank3]: " */
            break;
    first = first < count ? first : from;
    for (unsigned i = first; i < count; i++)
        if (!is_repetition(line[i % SHOWN_LINES], line, first, count))
            fprintf(out, "  %s\n", text_plain(line[i % SHOWN_LINES]));
    free(text);
}

static void print_end(const char *run_dir, const struct script_end *e, FILE *out)
{
    char path[PATH_MAX + 100];
    snprintf(path, sizeof path, "%s/log/worker-%s-%u.out", run_dir, e->site, e->rank);
    if (e->when == SCRIPT_LATE)
        fprintf(out,
                "worker %s/%u was stopped, because it still ran when worker.grace was over; if a "
                "save or the code after the training loop needs longer, increase worker.grace\n",
                e->site, e->rank);
    else if (e->signo < 0)
        fprintf(out,
                "the exit code of worker %s/%u is unknown, because its agent has died; its "
                "last output (%s):\n",
                e->site, e->rank, path);
    else if (e->signo)
        fprintf(out, "worker %s/%u was killed by signal %d%s%s; its last output (%s):\n", e->site,
                e->rank, e->signo, process_signal_words(e->signo),
                e->when == SCRIPT_AFTER ? ", after its training loop" : "", path);
    else
        fprintf(out, "worker %s/%u ended with code %d%s; its last output (%s):\n", e->site, e->rank,
                e->code, e->when == SCRIPT_AFTER ? ", after its training loop" : "", path);
    if (e->when != SCRIPT_LATE)
        print_output(path, e, out);
}

/* ---- which of them ---- */
static unsigned read_ends(const char *run_dir, struct script_end *ends)
{
    char path[PATH_MAX + 40];
    unsigned n = 0;
    snprintf(path, sizeof path, "%s/state/scripts", run_dir);
    FILE *f = fopen(path, "re");
    while (f && n < ENDS_MAX && script_end_read(f, &ends[n]))
        n++;
    if (f)
        fclose(f);
    return n;
}

/* The one that the report's error names, which may have ended before others that went down with
 * it; else the last one. */
static const struct script_end *cause_of(const char *run_dir, const struct script_end *ends,
                                         unsigned count)
{
    char error[1000], who[100];
    const struct script_end *found = count ? &ends[count - 1] : NULL;
    report_text(run_dir, "error", error, sizeof error);
    for (unsigned i = 0; i < count; i++) {
        snprintf(who, sizeof who, "%s/%u", ends[i].site, ends[i].rank);
        if (strstr(error, who))
            found = &ends[i];
    }
    return found;
}

/* The run stays completed, because its model is safe. */
static void add_error(const char *run_dir, const char *who, const char *text)
{
    char status[32], error[400];
    struct err ignored = ERR_INIT; /* the terminal and the exit code tell it too */
    report_training_status(run_dir, status, sizeof status);
    snprintf(error, sizeof error, "%s %s; the checkpoint is complete", who, text);
    if (strcmp(status, "completed") == 0)
        report_close(run_dir, "", status, error, &ignored);
}

static void add_event(const char *run_dir, const struct script_end *e, bool first)
{
    char path[PATH_MAX + 40], who[100], text[200];
    snprintf(path, sizeof path, "%s/events.jsonl", run_dir);
    snprintf(who, sizeof who, "worker %s/%u", e->site, e->rank);
    if (e->when == SCRIPT_LATE)
        snprintf(text, sizeof text, "was stopped, because it still ran when worker.grace was over");
    else if (e->signo < 0)
        snprintf(text, sizeof text,
                 "may have failed after its training loop, because its exit code was lost with its "
                 "agent");
    else
        snprintf(text, sizeof text, "ended with %s %d after its training loop",
                 e->signo ? "signal" : "code", e->signo ? e->signo : e->code);
    FILE *f = lines_append(path);
    report_event(f, "script failed", who, 0, text);
    if (f)
        fclose(f);
    if (first)
        add_error(run_dir, who, text);
}

void script_ends_forget(const char *run_dir)
{
    char path[PATH_MAX + 40];
    snprintf(path, sizeof path, "%s/state/scripts", run_dir);
    unlink(path);
}

bool script_ends_tell(const char *run_dir, bool run_over, FILE *out)
{
    struct script_end *ends = calloc(ENDS_MAX, sizeof *ends);
    CHECK(ends != NULL);
    unsigned count = read_ends(run_dir, ends), failed = 0;
    const struct script_end *cause = run_over ? NULL : cause_of(run_dir, ends, count);
    if (cause)
        print_end(run_dir, cause, out);
    for (unsigned i = 0; run_over && i < count; i++) {
        if (ends[i].when == SCRIPT_TRAINS)
            continue; /* another was started in its place */
        add_event(run_dir, &ends[i], failed == 0);
        if (failed++ == 0)
            print_end(run_dir, &ends[i], out);
    }
    if (failed > 1)
        fprintf(out, "%u more scripts failed; see viaduct logs %s\n", failed - 1,
                SHELL_WORD(run_dir));
    free(ends);
    return failed > 0;
}
