/* What a supervisor does for the sites with `via: ssh`: it keeps their relay alive, shows its
 * lines, and stops a run that waits for a machine in vain. */
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/versions.h"
#include "jobs/launch/launch.h"
#include "run/live/live.h"
#include "run/launchers/machines.h"
#include "slurm/slurm.h"

enum { LOOK_MS = 5000 };

int machines_begin(struct machines *m, const char *dir, const struct job_spec *spec,
                   bool follows_pause, struct err *err)
{
    char path[MACHINES_PATH_BYTES];
    (void)snprintf(path, sizeof path, MACHINES_DIR, dir);
    m->is_in_slurm = slurm_first_site(spec) >= 0;
    if (!job_has_ssh_site(spec) && access(path, F_OK) < 0)
        return 0;
    m->is_used = true;
    m->shown = machines_log_end(dir);
    m->due_ms = clock_now_ms() + LOOK_MS;
    TRY(machines_announce(dir, spec, false, err));
    if (m->is_in_slurm) /* the relay belongs on the login node */
        return 0;
    if (!follows_pause)
        return machines_resume_relay(dir, err);
    return machines_relay_lives(dir) ? 0 : machines_start_relay(dir, err);
}

static void show(void *live, const char *line)
{
    live_note(live, line);
}

static void tend_relay(struct machines *m, const char *dir, const struct job_spec *spec,
                       struct live *live)
{
    char note[MACHINES_PATH_BYTES + 200];
    struct err err = ERR_INIT;
    if (!job_has_ssh_site(spec) || machines_relay_lives(dir))
        return;
    if (!m->is_in_slurm) {
        live_note(live, machines_start_relay(dir, &err) < 0
                            ? err.text
                            : "the relay for `via: ssh` had ended; restarted it");
    } else if (!m->told_absence) {
        (void)snprintf(note, sizeof note,
                       "no relay serves the sites with `via: ssh`; on the login node, run: viaduct "
                       "relay %s",
                       SHELL_WORD(dir));
        live_note(live, note);
        m->told_absence = true;
    }
}

/* Returns a site that the relay has given up, if the run cannot train without it; or NULL. */
static const char *missed_site(const char *dir, const struct job_spec *spec)
{
    char path[MACHINES_PATH_BYTES];
    const char *failed = NULL;
    bool others_remain = false;
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++) {
        (void)snprintf(path, sizeof path, MACHINES_DIR "/%s.failed", dir, s->name);
        if (!s->ssh.on || access(path, F_OK) < 0)
            others_remain |= s->ranks > 0;
        else if (!versions_has_mark(dir, MARK_ADDED, s->name))
            failed = s->name;
    }
    return spec->between.wait_s == WAIT_FOREVER || !others_remain ? failed : NULL;
}

void machines_watch(struct machines *m, const char *dir, const struct job_spec *spec,
                    struct live *live, bool is_ending)
{
    char who[200];
    if (!m->is_used)
        return;
    const char *missed = is_ending || m->has_failed ? NULL : missed_site(dir, spec);
    machines_follow(dir, &m->shown, show, live);
    if (missed) {
        (void)snprintf(who, sizeof who, "site %s has no machine", missed);
        live_want_stop(live, who);
        m->has_failed = true;
    }
    if (clock_now_ms() < m->due_ms)
        return;
    tend_relay(m, dir, spec, live);
    m->due_ms = clock_now_ms() + LOOK_MS;
}
