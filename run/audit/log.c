/* Reads the audit log, and compares it with all that else tells of it. */
#include <dirent.h>
#include <errno.h>
#include <fnmatch.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "run/audit/findings.h"

enum { ENTRIES_MAX = 1 << 20, BREAKS_SHOWN = 10 };

const char *const logged_keys[LOGGED_FIELDS] = {"at", "action", "who", "site", "text"};

bool logged_is(const struct logged *e, enum audit_action action)
{
    return strcmp(e->field[LOGGED_ACTION], audit_action_name(action)) == 0;
}

static bool begins(const char *text, const char *start)
{
    return strncmp(text, start, strlen(start)) == 0;
}

/* ---- the logs of the processes ---- */
struct witnesses {
    struct audit_head first, newest; /* a log that was begun anew lacks the first */
    unsigned lost;                   /* entries that could not be written */
};

static void hear_file(const char *path, struct witnesses *w)
{
    static const char member[] = "\"message\":\"";
    char line[AUDIT_LINE_BYTES];
    FILE *f = fopen(path, "re");
    if (!f)
        return;
    while (fgets(line, sizeof line, f)) {
        char *message = strstr(line, member);
        if (!message)
            continue;
        message += strlen(member);
        message[strcspn(message, "\"")] = '\0';
        w->lost += begins(message, AUDIT_FAILURE);
        if (begins(message, AUDIT_WITNESS) &&
            audit_head_decode(message + strlen(AUDIT_WITNESS), &w->newest) && !w->first.position)
            w->first = w->newest;
    }
    fclose(f);
}

static void hear_folder(const struct audit *a, const char *name, struct witnesses *w)
{
    char path[PATH_BYTES];
    DIR *d = opendir(audit_path(a, name, path));
    if (!d)
        return;
    for (const struct dirent *e; (e = readdir(d));) {
        snprintf(path, sizeof path, "%s/%s/%s", a->run.path, name, e->d_name);
        if (fnmatch("*.jsonl", e->d_name, 0) == 0 && !begins(e->d_name, "worker-"))
            hear_file(path, w);
    }
    closedir(d);
}

/* ---- the chain ---- */
static void keep_entry(struct audit *a, const char *line, struct logged e)
{
    char text[AUDIT_TEXT_BYTES];
    for (unsigned k = 0; k < LOGGED_FIELDS; k++) {
        audit_line_text(line, logged_keys[k], text);
        e.field[k] = strdup(text);
        CHECK(e.field[k] != NULL);
    }
    struct logged *grown = realloc(a->entry, (a->entry_count + 1) * sizeof *grown);
    CHECK(grown != NULL);
    a->entry = grown;
    a->entry[a->entry_count++] = e;
}

/* Reads a line. False: the file ends before a newline. *size may be more than `line` holds. */
static bool next_line(FILE *f, char line[AUDIT_LINE_BYTES], size_t *size)
{
    int c;
    for (*size = 0; (c = getc(f)) != EOF && c != '\n'; ++*size)
        if (*size < AUDIT_LINE_BYTES)
            line[*size] = (char)c;
    line[MIN(*size, (size_t)AUDIT_LINE_BYTES - 1)] = '\0';
    return c != EOF;
}

static void read_chain(struct audit *a, FILE *f)
{
    char line[AUDIT_LINE_BYTES];
    struct audit_head before = {0}, head = {0};
    size_t size = 0;
    unsigned number = 1;
    for (unsigned breaks = 0; number <= ENTRIES_MAX && next_line(f, line, &size); number++) {
        bool is_entry = audit_line_decode(line, size, &head);
        if (!audit_line_follows(&before, line, size) && ++breaks <= BREAKS_SHOWN) {
            if (is_entry && head.position != before.position + 1)
                finding_add(a, FINDING_DAMAGED,
                            "Line %u has entry %" PRIu64 " instead of entry %" PRIu64
                            ". Entries were removed, repeated or moved.",
                            number, head.position, before.position + 1);
            else
                finding_add(
                    a, FINDING_DAMAGED, "Line %u %s.", number,
                    is_entry ? "does not match its checksum. It was changed, or the line before it"
                             : "is not an entry");
        }
        if (is_entry)
            keep_entry(a, line, (struct logged){.head = head, .verified = breaks == 0});
        before = head;
    }
    if (number > ENTRIES_MAX || ferror(f))
        finding_add(a, FINDING_DAMAGED, "The log cannot be read from line %u on.", number);
    else if (size)
        finding_add(a, FINDING_ATTENTION,
                    "The last line is unfinished, as a crash or a full disk leaves it.");
}

static bool check_head(struct audit *a, const struct audit_head *head, const char *source)
{
    for (unsigned i = 0; i < a->entry_count; i++)
        if (a->entry[i].head.position == head->position &&
            strcmp(a->entry[i].head.chain, head->chain) == 0)
            return true;
    if (head->position)
        finding_add(a, FINDING_DAMAGED,
                    "The log lacks the entry %" PRIu64
                    " that %s names. The log was cut, replaced or deleted.",
                    head->position, source);
    return head->position == 0;
}

/* ---- what the entries say ---- */
static void check_coverage(struct audit *a, unsigned lost)
{
    const struct logged *first = a->entry;
    bool registered = false;
    for (unsigned i = 0; i < a->entry_count; i++)
        registered = registered || logged_is(&a->entry[i], AUDIT_REGISTERED);
    if (!a->entry_count)
        finding_add(a, FINDING_ATTENTION, "%s",
                    a->is_joined ? "This folder belongs to a joined site. The run's audit log is "
                                   "in the coordinator's run directory: audit that folder, too."
                                 : "There is no audit log, so nothing is known of who did what. An "
                                   "earlier release wrote none, or it was deleted.");
    else if (!logged_is(first, AUDIT_STARTED) || !begins(first->field[LOGGED_TEXT], AUDIT_NEW_RUN))
        finding_add(
            a, FINDING_ATTENTION, "The log begins on %.10s, after the start of the run. %s",
            first->field[LOGGED_AT],
            logged_is(first, AUDIT_TAKEN_OVER)
                ? "Entries from before the takeover were on the disk of the earlier coordinator."
            : a->is_joined
                ? "This folder belongs to a joined site, and the coordinator has the run's log."
                : "The run is from an earlier release or was restored from checkpoints, or its log "
                  "was deleted.");
    for (unsigned i = 0; i < a->entry_count; i++)
        if (logged_is(&a->entry[i], AUDIT_GAP))
            finding_add(a, FINDING_ATTENTION,
                        "Something may be missing before entry %" PRIu64 ": %s.",
                        a->entry[i].head.position, a->entry[i].field[LOGGED_TEXT]);
    if (registered)
        finding_add(a, FINDING_UNCHECKED,
                    "Promotions by other users or at other sites may be only in the registry's "
                    "log: `viaduct models show MODEL --audit`.");
    if (lost)
        finding_add(a, FINDING_ATTENTION,
                    "Entries that could not be written: %u. `viaduct logs` has the causes.", lost);
}

/* Returns the text of the start whose spec the run has now; or NULL. */
static const char *last_start(const struct audit *a)
{
    bool undone = false;
    for (unsigned i = a->entry_count; i-- > 0;) {
        const char *text = a->entry[i].field[LOGGED_TEXT];
        if (logged_is(&a->entry[i], AUDIT_ENDED))
            undone = begins(text, AUDIT_UNDONE);
        if (!logged_is(&a->entry[i], AUDIT_STARTED))
            continue;
        if (!undone && !begins(text, AUDIT_RECOVERY))
            return text;
        undone = false;
    }
    return NULL;
}

static bool was_changed_since_start(const struct audit *a)
{
    for (unsigned i = a->entry_count; i-- > 0 && !logged_is(&a->entry[i], AUDIT_STARTED);)
        if (logged_is(&a->entry[i], AUDIT_CHANGED))
            return true;
    return false;
}

static void check_spec(struct audit *a, const char *start)
{
    char hex[SHA256_HEX];
    uint8_t digest[SHA256_BYTES];
    sha256_of(a->job.resolved_yaml, strlen(a->job.resolved_yaml), digest);
    hex_of(digest, sizeof digest, hex);
    if (strstr(start, hex))
        finding_add(a, FINDING_PASSED, "The settings in spec.yaml are those of the last start.");
    else if (was_changed_since_start(a))
        finding_add(a, FINDING_UNCHECKED,
                    "A logged command changed the settings after the last start, so they cannot be "
                    "compared.");
    else
        finding_add(a, FINDING_ATTENTION,
                    "The settings in spec.yaml differ from those of the last start. So the other "
                    "findings may not describe how the run was trained.");
}

static void tell_intact(struct audit *a, const struct audit_head *kept)
{
    const struct audit_head *last = &a->entry[a->entry_count - 1].head;
    snprintf(a->head, sizeof a->head, "%" PRIu64 ":%s", last->position, last->chain);
    finding_add(a, FINDING_PASSED, "Entries 1 to %u form an unbroken chain of checksums.",
                a->entry_count);
    if (kept)
        finding_add(a, FINDING_PASSED,
                    "Entries 1 to %" PRIu64 " match the head that was given for this audit.",
                    kept->position);
    if (!kept || kept->position < last->position)
        finding_add(
            a, FINDING_UNCHECKED,
            "The run's owner could have rewritten the log from entry %" PRIu64
            " on. Keep this report's head elsewhere, and give it to the next audit with --head.",
            kept ? kept->position + 1 : 1);
}

/* Checks the log against its heads, which are read first, because a live run may add to the log. */
void audit_check_log(struct audit *a, const struct audit_head *kept)
{
    char path[PATH_BYTES];
    struct witnesses w = {0};
    struct audit_head stored = {0};
    struct err why = ERR_INIT;
    hear_folder(a, "log", &w);
    hear_folder(a, "recovery/log", &w);
    int rc = audit_head_read(a->run.path, &stored, &why);
    FILE *f = fopen(audit_path(a, AUDIT_FILE, path), "re");
    if (!f && errno != ENOENT) {
        finding_add(a, FINDING_ATTENTION, "The log cannot be read: %s.", strerror(errno));
        return;
    }
    if (f) {
        read_chain(a, f);
        fclose(f);
    }
    if (rc < 0 && (a->entry_count || rc != ERR_NOT_FOUND))
        finding_add(a, FINDING_DAMAGED, "The record of the log's end is lost: %s.", why.text);
    if (check_head(a, &stored, AUDIT_HEAD_FILE) && check_head(a, &w.newest, "log/run.jsonl"))
        check_head(a, &w.first, "log/run.jsonl");
    if (kept)
        check_head(a, kept, "the given head");
    const char *start = last_start(a);
    if (start && !strstr(start, a->run.job))
        finding_add(a, FINDING_DAMAGED, "The log belongs to another run.");
    if (audit_count(a, FINDING_DAMAGED))
        return;
    if (a->entry_count)
        tell_intact(a, kept);
    check_coverage(a, w.lost);
    a->log_is_whole = audit_count(a, FINDING_ATTENTION) == 0;
    if (start && a->spec)
        check_spec(a, start);
}
