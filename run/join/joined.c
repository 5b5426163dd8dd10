/* The state of a joined site, from the files in its folder. */
#include "run/join/joined.h"

#include <dirent.h>
#include <fnmatch.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/heard.h"
#include "coordinator/coordinator.h"
#include "jobs/launch/launch.h"
#include "lib/report/report.h"
#include "run/rundirs.h"

#define NOTE_FILE "%s/state/agent-%s.%s"
#define PATH_BYTES (PATH_MAX + 160)
#define SILENT_S 20 /* over a link that is still open */
#define BEAT_MS 3000

static const struct end {
    const char *note, *status, *text;
    const char *way_back; /* before the command; NULL: there is none */
} ends[] = {
    {"finished", "completed", "the training is complete; the coordinator has the result", NULL},
    {"stopped", "stopped", "the run was stopped", "after a resume, rejoin with"},
    {"failed", "failed", "the run or this site has failed; `viaduct logs` shows why",
     "after you fix this, rejoin with"},
    {"refused", "failed", "the coordinator refused this site; `viaduct logs` shows why", NULL},
    {"removed", "stopped", "the run no longer has this site", NULL},
    {"drained", "stopped", "this site has left the run", "rejoin with"},
    {NULL, "interrupted", "its `viaduct join` is not running", "rejoin with"},
};

bool joined_has_note(const char *dir, const char *agent, const char *note)
{
    char path[PATH_BYTES];
    snprintf(path, sizeof path, NOTE_FILE, dir, agent, note);
    return access(path, F_OK) == 0;
}

static void forget_note(const char *dir, const char *agent, const char *note)
{
    char path[PATH_BYTES];
    snprintf(path, sizeof path, NOTE_FILE, dir, agent, note);
    unlink(path);
}

void joined_forget_notes(const char *dir, const char *agent)
{
    forget_note(dir, agent, "accepted");
    forget_note(dir, agent, "ending");
    forget_note(dir, agent, "needed");
    forget_note(dir, agent, "reason");
    forget_note(dir, agent, "same");
    for (const struct end *e = ends; e->note; e++)
        forget_note(dir, agent, e->note);
}

bool joined_site(const char *dir, char site[JOINED_SITE_BYTES])
{
    char path[PATH_BYTES];
    snprintf(path, sizeof path, "%s/state/tls", dir);
    site[0] = '\0';
    DIR *d = rundirs_has_joined(dir) ? opendir(path) : NULL;
    if (!d)
        return false;
    for (const struct dirent *e; !site[0] && (e = readdir(d));)
        if (fnmatch("agent-*.pem", e->d_name, 0) == 0)
            snprintf(site, JOINED_SITE_BYTES, "%.*s",
                     (int)(strlen(e->d_name) - strlen("agent-.pem")), e->d_name + strlen("agent-"));
    closedir(d);
    return site[0] != '\0';
}

const char *joined_follow(const char *dir, char out[PATH_MAX])
{
    snprintf(out, PATH_MAX, "%s/" ENROL_COMPLETED_FILE, dir);
    bool is_complete = access(out, F_OK) == 0;
    snprintf(out, PATH_MAX, "%s/" REPORT_RECOVERY_DIR, dir);
    return is_complete && rundirs_has_joined(out) ? out : dir;
}

bool joined_lives(const char *dir)
{
    struct holder owner, me = holder_self();
    return rundirs_lives(dir) || lease_owner_lives_here(dir, &me) ||
           (unanswered_elsewhere(dir, &owner) && lease_owner_lives(dir, &me, BEAT_MS));
}

void joined_forget_contact(const char *dir, bool was_told_to_end)
{
    struct heard h;
    if (heard_read(dir, &h) && (h.connected || was_told_to_end))
        heard_remove(dir);
    free(h.json);
}

/* Returns the status's age in seconds. Hosts disagree about the time, so on another host the last
 * beat of `viaduct join` is the clock. */
static int64_t age_of(const char *dir, const struct heard *h)
{
    char path[PATH_BYTES];
    struct holder owner;
    struct stat beat;
    snprintf(path, sizeof path, "%s/state/owner", dir);
    if (unanswered_elsewhere(dir, &owner) && stat(path, &beat) == 0)
        return beat.st_mtime - h->file_s;
    return time(NULL) - h->at_s;
}

static int64_t silence_s(const char *dir, const struct heard *h)
{
    int64_t age_s = age_of(dir, h);
    return h->connected && age_s <= SILENT_S ? -1 : MAX(age_s, 0);
}

bool joined_status(const char *dir, char **json)
{
    struct heard h;
    bool is_new = heard_read(dir, &h) && silence_s(dir, &h) < 0;
    if (is_new)
        *json = h.json;
    else
        free(h.json);
    return is_new;
}

int64_t joined_silence_s(const char *dir)
{
    struct heard h;
    int64_t seconds = heard_read(dir, &h) ? silence_s(dir, &h) : -1;
    free(h.json);
    return seconds;
}

static void print_ways_on(const char *dir, FILE *out)
{
    char path[PATH_BYTES];
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    (void)job_load(job, path, NULL, 0, false, &(struct err)ERR_INIT);
    fprintf(out,
            "  if the coordinator's machine works, check the network and `viaduct status` there\n");
    if (job->spec.mode != MODE_LANES)
        fprintf(
            out,
            "  if it is lost for good, at one site: viaduct takeover %s%s --door THIS_HOST:PORT\n",
            SHELL_WORD(dir), job->spec.recovery.teacher ? "/.." : "");
    job_fini(job);
    free(job);
}

void joined_print_silence(const char *dir, FILE *out)
{
    fprintf(out, "the coordinator has not answered for %lld s; this site tries to reach it\n",
            (long long)joined_silence_s(dir));
    print_ways_on(dir, out);
}

static const struct end *end_of(const char *dir)
{
    static const struct end unsent = {"finished", "failed",
                                      "the training is complete, but this site's last upload has "
                                      "failed; catch up with `viaduct ckpt upload`",
                                      NULL};
    char site[JOINED_SITE_BYTES];
    const struct end *e = ends;
    joined_site(dir, site);
    while (e->note && !joined_has_note(dir, site, e->note))
        e++;
    return e == ends && stores_have_failed(dir) ? &unsent : e;
}

const char *joined_state(const char *dir)
{
    struct heard h;
    const struct end *end = end_of(dir);
    if (end->note || !joined_lives(dir))
        return end->status;
    if (!heard_read(dir, &h))
        return "starting";
    free(h.json);
    return silence_s(dir, &h) < 0 ? "running" : "unreachable";
}

/* Writes the command that joins again. Only a launcher gets the stored one, whose paths may count
 * from another folder. */
static void rejoin_command(const char *dir, char out[RESUME_COMMAND_BYTES])
{
    rundirs_resume_command(dir, out, RESUME_COMMAND_BYTES);
    if (!rundirs_had_world(dir) && !strstr(out, " --node") && !strstr(out, " --patience"))
        snprintf(out, RESUME_COMMAND_BYTES, "viaduct join --dir %s", SHELL_WORD(dir));
}

/* Prints the site's end. The note of a refusal has its cause, except from earlier releases. */
static void print_end(const char *dir, const struct end *end, FILE *out)
{
    char site[JOINED_SITE_BYTES], path[PATH_BYTES], cause[TEXT_LIMIT] = "";
    if (end->note && joined_site(dir, site)) {
        snprintf(path, sizeof path, NOTE_FILE, dir, site, end->note);
        last_line_of(path, cause, sizeof cause);
    }
    static const char head[] = "refused by the peer: ";
    const size_t skipped = memcmp(cause, head, strlen(head)) == 0 ? strlen(head) : 0;
    if (*cause)
        fprintf(out, "the coordinator refused this site: %s\n", text_plain(cause + skipped));
    else
        fprintf(out, "%s\n", end->text);
}

int joined_print_state(const char *first, bool json, FILE *out, struct err *err)
{
    char command[RESUME_COMMAND_BYTES], second[PATH_MAX];
    const char *dir = joined_follow(first, second), *state = joined_state(dir);
    const struct end *end = end_of(dir);
    bool is_over = strcmp(state, end->status) == 0;
    bool may_rejoin = is_over && end->way_back && !rundirs_lives(dir);
    rejoin_command(first, command);
    if (json && strcmp(state, "starting") == 0) /* as a coordinator says it */
        return live_heard_json(dir, "{\"phase\":\"starting\"}", out, err);
    if (json)
        return live_summary_json(dir, state, may_rejoin ? command : NULL, out, err);
    fprintf(out, "%s: ", state);
    if (strcmp(state, "unreachable") == 0)
        joined_print_silence(dir, out);
    else if (is_over)
        print_end(dir, end, out);
    else
        fprintf(out, "this site waits for the coordinator, or for its other nodes\n");
    if (may_rejoin)
        fprintf(out, "%s: %s\n", end->way_back, command);
    struct heard h = {0}; /* a site that was killed has not lost the coordinator */
    if (is_over && !end->note && heard_read(dir, &h) && !h.connected)
        print_ways_on(dir, out);
    free(h.json);
    return 0;
}
