/* Joined sites of an own loop are told where the log stands. Nothing waits for them. */
#include <unistd.h>

#include "coordinator/shell/shell.h"

#define QUEUED_BYTES_MAX 4096 /* a link that is behind gets a later one */

void shell_mirror(struct shell *s)
{
    struct msg_mirror m;
    if (!s->config.placement.visiting || !core_mirror(s->core, &m))
        return;
    for (unsigned i = 0; i < s->member_end; i++) {
        struct member *to = &s->member[i];
        struct err err = ERR_INIT;
        if (!to->link || !to->joined || to->who.role != ROLE_AGENT ||
            !shell_visits(s, to->who.site))
            continue;
        bool wants_step = to->who.index == 0 && to->mirror.step != m.step &&
                          link_queued(to->link) < QUEUED_BYTES_MAX;
        if ((wants_step || to->mirror.generation != m.generation) &&
            link_send(to->link, MSG_MIRROR, 0, &m, NULL, 0, &err) == 0)
            to->mirror = m;
    }
}

uint64_t shell_stored_step(const struct shell *s)
{
    struct store_status store;
    uint64_t step = 0;
    for (unsigned i = 0; i < s->job.spec.checkpoint_to_count; i++)
        if (store_status_read(s->run.path, i, &store) && store.has_copy)
            step = MAX(step, store.step);
    return step;
}

/* Returns the newest step in a store. `--give-up` gives up a site's disk, not its copies. A hub
 * that was restored from a store is the leader of site 0. */
static uint64_t stored_step(const struct shell *s, bool has_saved)
{
    const struct takeover *t = &s->config.takeover;
    const uint64_t restored = !has_saved && t->leader % LEADER_SITES == 0 ? t->step : 0,
                   stored = shell_stored_step(s);
    return MAX(restored, stored);
}

void shell_tell_saved(struct shell *s, bool also_unchanged)
{
    if (s->job.spec.mode == MODE_LANES || !s->job.spec.checkpoint_to_count)
        return;
    const struct own_checkpoint newest = core_own_checkpoint(s->core);
    for (unsigned i = 0; i < s->member_end; i++) {
        struct member *to = &s->member[i];
        struct err err = ERR_INIT;
        if (!to->link || !to->joined || to->who.role != ROLE_AGENT || to->who.index != 0 ||
            (to->saved_step == newest.step && !also_unchanged))
            continue;
        const uint64_t stored = stored_step(s, newest.have);
        const struct msg_saved m = {.step = MAX(newest.step, stored), .ok = true};
        if (link_send(to->link, MSG_SAVED, 0, &m, NULL, 0, &err) == 0)
            to->saved_step = newest.step;
    }
}

const char *shell_hear_mirror(struct shell *s, const struct member *me, const struct msg_mirror *m)
{
    if (me->who.role != ROLE_AGENT)
        return "sends a message that only agents may send";
    if (core_on_mirror(s->core, m))
        shell_keep_takeover(s);
    return NULL;
}

void shell_note_pods(struct shell *s, const struct member *m, bool joined)
{
    char path[700];
    struct err err = ERR_INIT;
    const struct job_spec *spec = &s->job.spec;
    if (m->who.role != ROLE_AGENT || spec->mode == MODE_LANES || spec->recovery.teacher ||
        !spec->sites[m->who.site].kubernetes.on)
        return;
    snprintf(path, sizeof path, PODS_JOINED_FILE, s->run.path, spec->sites[m->who.site].name);
    if (!joined)
        unlink(path);
    else if (access(path, F_OK) < 0 && fs_publish_file(&fs_real, path, "", 0, &err) < 0)
        log_warn(&s->log, "%s", err.text);
}

/* Stores the takeover. Without the file, the next coordinator only waits for that site again. */
void shell_keep_takeover(struct shell *s)
{
    struct err err = ERR_INIT;
    if (s->config.takeover.leader && takeover_write(s->run.path, core_takeover(s->core), &err) < 0)
        log_warn(&s->log, "%s", err.text);
}
