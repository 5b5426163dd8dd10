/* Reads the records of children.c for `viaduct run` and `viaduct join`. These commands become the
 * parents of the ranks whose agent has died, so the exit codes of such ranks depend on them. */
#include <errno.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>

#include "run/agent/agent.h"
#include "run/agent/children.h"
#include "run/agent/scripts.h"
#include "jobs/launch/launch.h"

bool children_parse_alive(const char *line, struct child *out)
{
    enum { ROLE, SITE, INDEX, INSTANCE, PID, TICKS, FROM, FIELDS };
    uint64_t field[FIELDS];
    if (strncmp(line, "alive ", strlen("alive ")) != 0)
        return false;
    line += strlen("alive ");
    for (unsigned i = 0; i < FIELDS; i++) {
        char *end = NULL;
        field[i] = strtoull(line, &end, 10);
        if (end == line && i != FROM) /* an agent of an earlier version wrote no FROM */
            return false;
        line = end;
    }
    *out = (struct child){.who = {.role = (uint8_t)field[ROLE],
                                  .site = (uint8_t)field[SITE],
                                  .index = (uint16_t)field[INDEX],
                                  .instance = (uint32_t)field[INSTANCE]},
                          .pid = (pid_t)field[PID],
                          .start_ticks = field[TICKS],
                          .output_from = field[FROM]};
    return true;
}

static FILE *open_record(const char *run_dir, const char *agent)
{
    char path[PATH_MAX];
    (void)snprintf(path, sizeof path, AGENT_RECORD_FILE, run_dir, agent);
    return fopen(path, "re");
}

/* Reads the next rank whose end no agent has seen. `record` may be NULL. */
static bool next_rank(FILE *record, struct child *out)
{
    char line[2 * TEXT_LIMIT];
    while (record && fgets(line, sizeof line, record))
        if (children_parse_alive(line, out) && out->who.role == ROLE_WORKER)
            return true;
    return false;
}

static void close_record(FILE *record)
{
    if (record)
        (void)fclose(record);
}

bool agent_has_launched(const char *run_dir, const char *agent)
{
    FILE *record = open_record(run_dir, agent);
    const bool may_exist = record || errno != ENOENT;
    close_record(record);
    return may_exist;
}

bool agent_awaits_rank(const char *run_dir, const char *agent, pid_t pid)
{
    struct child k;
    bool is_listed = false;
    FILE *record = open_record(run_dir, agent);
    while (!is_listed && next_rank(record, &k))
        is_listed = k.pid == pid && process_zombie_end(pid, k.start_ticks).signo >= 0;
    close_record(record);
    return is_listed;
}

/* Whether the rank has finished its loop. RUNDIR_STOPPED counts only after a stop, because a rank
 * also writes it at a drain or a failure, where its exit code means nothing. */
static bool has_left_loop(const char *run_dir, const char *site, const struct child *k,
                          bool was_stopped)
{
    return rundir_has_finished(run_dir, site, k->who.index, k->who.instance) >=
           (was_stopped ? RUNDIR_STOPPED : RUNDIR_WHOLE);
}

bool agent_has_finishing_script(const char *run_dir, const char *agent, const char *site,
                                bool was_stopped)
{
    struct child k;
    bool runs = false;
    FILE *record = open_record(run_dir, agent);
    while (!runs && next_rank(record, &k))
        runs = k.start_ticks && process_start_ticks(k.pid) == k.start_ticks &&
               has_left_loop(run_dir, site, &k, was_stopped);
    close_record(record);
    return runs;
}

void children_keep_unseen_end(const char *run_dir, const char *site, const struct child *k,
                              bool was_stopped, struct log *log)
{
    char output[PATH_MAX];
    struct err err = ERR_INIT;
    const struct process_end end = process_zombie_end(k->pid, k->start_ticks);
    /* A preemption may take the codes with it, and that must not fail a stop. */
    if (end.code == 0 || !has_left_loop(run_dir, site, k, was_stopped && end.signo >= 0))
        return;
    (void)snprintf(output, sizeof output, "%s/log/worker-%s-%u.out", run_dir, site, k->who.index);
    struct script_end e = {.rank = k->who.index,
                           .code = end.code,
                           .signo = end.signo,
                           .when = SCRIPT_AFTER,
                           .from = k->output_from,
                           .to = script_output_size(output)};
    (void)snprintf(e.site, sizeof e.site, "%s", site);
    if (script_end_add(run_dir, &e, &err) < 0)
        log_warn(log, "%s", err.text);
}

void children_note_unseen_end(struct children *c, const struct child *k)
{
    if (!launch_variables_read().visiting.set ||
        process_zombie_end(k->pid, k->start_ticks).signo >= 0)
        children_keep_unseen_end(c->run_dir, c->site, k, !c->run_failed, c->log);
    else if (c->lost_count < ARRAY_LEN(c->lost))
        c->lost[c->lost_count++] = (struct lost_rank){k->who, k->output_from};
}

void children_keep_lost_ends(struct children *c)
{
    for (const struct lost_rank *r = c->lost; r < c->lost + c->lost_count; r++)
        if (r->who.instance == c->gang_launched)
            children_keep_unseen_end(c->run_dir, c->site,
                                     &(struct child){.who = r->who, .output_from = r->output_from},
                                     false, c->log);
    c->lost_count = 0;
}

void agent_keep_unseen_ends(const char *run_dir, const char *agent, const char *site,
                            bool was_stopped, struct log *log)
{
    struct child k;
    FILE *record = open_record(run_dir, agent);
    while (next_rank(record, &k))
        children_keep_unseen_end(run_dir, site, &k, was_stopped, log);
    close_record(record);
}
