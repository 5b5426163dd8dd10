/* What `viaduct status` shows of the sites with `via: ssh`, from the files of their relay. */
#include <glob.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/home.h"
#include "jobs/launch/launch.h"
#include "run/launchers/machines.h"

enum { LINE_BYTES = 2000 };

/* Returns the files with that suffix. The caller calls globfree. */
static glob_t files_of(const char *dir, const char *suffix)
{
    char pattern[2 * MACHINES_PATH_BYTES];
    glob_t found = {0};
    size_t n = 0;
    for (const char *c = dir; *c && n + 2 < (size_t)2 * PATH_MAX; c++) {
        if (strchr("*?[\\", *c))
            pattern[n++] = '\\';
        pattern[n++] = *c;
    }
    (void)snprintf(pattern + n, sizeof pattern - n, MACHINES_DIR "/*%s", "", suffix);
    if (home_is_copy(dir) || glob(pattern, 0, NULL, &found) != 0)
        found.gl_pathc = 0;
    return found;
}

unsigned machines_unreleased(const char *dir, FILE *out)
{
    glob_t found = files_of(dir, ".rented");
    for (size_t i = 0; out && i < found.gl_pathc; i++) {
        json_t *record = json_load_file(found.gl_pathv[i], 0, NULL);
        const char *kept = json_string_value(json_object_get(record, "kept_because")),
                   *name = strrchr(found.gl_pathv[i], '/') + 1;
        (void)fprintf(out, "machine %.*s is not released%s%s\n",
                      (int)(strlen(name) - strlen(".rented")), name, kept ? ": " : "",
                      kept ? kept : "");
        json_decref(record);
    }
    const unsigned count = (unsigned)found.gl_pathc;
    globfree(&found);
    return count;
}

void machines_print_status(const char *dir, FILE *out)
{
    char line[LINE_BYTES], path[MACHINES_PATH_BYTES];
    (void)snprintf(path, sizeof path, MACHINES_DIR "/start.json", dir);
    if (access(path, F_OK) < 0)
        return;
    (void)snprintf(path, sizeof path, MACHINES_DIR "/ended", dir);
    const bool lives = machines_relay_lives(dir), has_ended = access(path, F_OK) == 0;
    glob_t found = files_of(dir, lives ? ".state" : ".failed");
    for (size_t i = 0; i < found.gl_pathc; i++) {
        last_line_of(found.gl_pathv[i], line, sizeof line);
        (void)fprintf(out, "%s\n", line);
    }
    globfree(&found);
    const unsigned count = machines_unreleased(dir, out);
    if (lives)
        return;
    if (!has_ended && (slurm_notes_queued_job(dir) || unanswered_lives(dir, &(uint64_t){0})))
        (void)fprintf(out,
                      "no relay serves the sites with `via: ssh`; start it: viaduct relay %s\n",
                      SHELL_WORD(dir));
    else if (count)
        (void)fprintf(out, "to release, run: viaduct stop %s\n", SHELL_WORD(dir));
}
