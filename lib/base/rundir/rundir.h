/* The run directory, seen by every process of a run: who the job is, where its sockets lie, where
 * the coordinator listens. */
#ifndef VIADUCT_BASE_RUNDIR_H
#define VIADUCT_BASE_RUNDIR_H

#include <stdint.h>
#include "lib/base/err.h"
#include "lib/base/log.h"
#include "lib/base/rundir/socket_dir.h"

struct rundir {
    char path[512];
    char job[40];                   /* random id, RUN/state/job */
    char sockets[SOCKET_DIR_BYTES]; /* folder of this run's Unix sockets on this host, 0700 */
};

/* Creates a run directory that only its owner can enter. One that exists keeps its mode. */
int rundir_make(const char *path, struct err *err);
/* The folder for sockets is made when it is missing. */
int rundir_open(struct rundir *r, const char *path, struct err *err);
/* The same for a command that only looks: nothing is made. The user of a socket is checked when it
 * is dialled. */
int rundir_look(struct rundir *r, const char *path, struct err *err);
/* What each process of a run does first: opens its log RUN/log/NAME.jsonl, in which it is called
 * `who`, and sets the failpoints. If the file cannot be written, log->file is NULL, and messages go
 * to stderr only. */
int rundir_begin(const struct rundir *r, const char *name, const char *who, struct log *log,
                 struct err *err);
/* For an ERR_DENIED about something in the run directory: puts its owner in front. Returns the
 * code. */
int rundir_denied(const char *path, struct err *err);
/* RUN/state/coordinator.addr: one address a line, "tls:HOST:PORT" and "unix:/path"; changes when
 * the coordinator restarts. ERR_TEMPORARY while there is none yet. out: ADDRESS_BYTES. */
int rundir_coordinator(const struct rundir *r, const char *scheme, char *out, struct err *err);
/* RUN/state/start: names this start of the run (each resume is another); out >= 40 bytes. -1: not
 * written yet, or unreadable. */
int rundir_start_token(const struct rundir *r, char *out);
/* RUN/state/door-SITE: "tls:HOST:PORT", where others find the front door of a site's host for as
 * long as the run goes on; when that is another address than where it stands, the latter in a
 * second line. ERR_NOT_FOUND: it has none, or none yet. out: ADDRESS_BYTES. */
int rundir_door(const struct rundir *r, const char *site, char *out, struct err *err);
int rundir_door_stands(const struct rundir *r, const char *site, char *out, struct err *err);
/* The door of a site whose other hosts dial it: not by the address that it has for other sites,
 * which may lead through a relay far from both. */
int rundir_door_inside(const struct rundir *r, const char *site, char *out, struct err *err);
int rundir_set_door(const struct rundir *r, const char *site, const char *address,
                    const char *stands, struct err *err);
/* Where that door lets this host's processes register: "unix:/path". out >= 108 bytes. */
void rundir_door_socket(const struct rundir *r, unsigned site_index, char *out);
/* The TLS server name of a parameter server behind that door. */
#define RUNDIR_SERVER_NAME_BYTES 160
void rundir_server_name(const struct rundir *r, const char *site, unsigned slot,
                        char out[RUNDIR_SERVER_NAME_BYTES]);
/* RUN/state/stop is there while a stop is under way, also over a restart of the coordinator, and
 * says who asked for it: the first one counts. */
int rundir_ask_stop(const char *run_path, const char *who, struct err *err);
/* Replaces the first one's words by more exact ones. */
int rundir_rename_stop(const char *run_path, const char *who, struct err *err);
bool rundir_stop_asked(const char *run_path, char who[200]);
int rundir_forget_stop(const char *run_path, struct err *err);
/* RUN/state/failing is there while the run only saves its last step, and will then fail. */
int rundir_set_failing(const char *run_path, bool failing, struct err *err);
bool rundir_is_failing(const char *run_path);
/* RUN/state/finished-SITE-RANK: the training loop of that rank is over, and what its process still
 * does is the user's. incarnation: of its gang. whole: after the last step, not because the run
 * stopped or failed before. */
enum rundir_finished { RUNDIR_TRAINS, RUNDIR_STOPPED, RUNDIR_WHOLE };
int rundir_say_finished(const struct rundir *r, const char *site, unsigned rank,
                        uint32_t incarnation, bool whole, struct err *err);
enum rundir_finished rundir_has_finished(const char *run_path, const char *site, unsigned rank,
                                         uint32_t incarnation);
/* RUN/state/eval-data: the SHA-256 of data.eval as the run first read it. keep: write it when there
 * is none yet. ERR_JOB: `file` and its labels are others now. */
int rundir_eval_data(const char *run_path, const char *sha256, const char *file, bool keep,
                     struct err *err);
void rundir_forget_eval_data(const char *run_path);
/* Index of a site by RUN/state/sites (one name a line, in the order of the spec; written with the
 * run directory); -1: none of that name. */
int rundir_site(const struct rundir *r, const char *name);

#endif
