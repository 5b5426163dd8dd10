/* The uploaders of a run directory, one process per address of checkpoint.to. No training waits for
 * them, but a command does not end with 0 while a store lacks the last checkpoint. */
#ifndef VIADUCT_RUN_UPLOADS_H
#define VIADUCT_RUN_UPLOADS_H

#include "ckpt/backup/backup.h"
#include "run/rundirs.h"

struct uploads { /* zeroed: none */
    const char *dir;
    unsigned count;
    int lag; /* after uploads_close: as the result of uploads_lag */
    struct upload {
        char address[STORE_ADDRESS_BYTES];
        pid_t pid;
        uint64_t restart_ms;
        bool done;
        int exit_code; /* of its last uploader */
    } to[CHECKPOINT_STORES_MAX];
    pid_t restorer; /* answers `request`; 0: none */
    char request[PATH_MAX];
};

void uploads_start(struct uploads *u, const char *dir, const struct job_spec *spec);
/* Starts them on a joined machine, but only for a hub. After a takeover, a later call does. */
void uploads_start_joined(struct uploads *u, const char *dir);
/* Restarts those that died, and starts the download that a site asks for. */
void uploads_tend(struct uploads *u);
bool uploads_is_child(const struct uploads *u, pid_t child);
/* Waits for a last attempt of each, or for a signal. hurry: the machine is about to be taken.
 * Returns the signal that ended the wait, or 0. */
int uploads_finish(struct uploads *u, struct opened_run *run, bool hurry, bool was_signalled);
/* Ends them, and warns of each store that may lack a checkpoint. */
void uploads_close(struct uploads *u);
/* Closes without a warning if the folder has no checkpoint. */
void uploads_close_if_empty(struct uploads *u);
/* For a run that has ended. Returns 0 if no store's last upload has failed. Else ERR_TEMPORARY if
 * a later start may catch up, or ERR_JOB if only the user can help, so that no scheduler restarts
 * the run. may_retry: such an upload is first tried again. */
int uploads_lag(const char *dir, bool may_retry);

#endif
