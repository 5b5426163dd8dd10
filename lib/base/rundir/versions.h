/* What a run of an unchanged program records of its versions, and which one a start trains. Each
 * record is a small file that is replaced whole. See docs/design/process-group.md#versions. */
#ifndef VIADUCT_BASE_VERSIONS_H
#define VIADUCT_BASE_VERSIONS_H

#include <limits.h>
#include <stdint.h>
#include <stdio.h>

#include "lib/base/err.h"

#define VERSIONS_DIR "state/versions"
#define VERSIONS_FILE "state/version" /* python/viaduct/torchrun/version/pinned.py reads it */
enum { VERSION_TEXT_BYTES = 2000 };

/* Numbers count from 1. 0: none. */
struct versions {
    uint32_t current;
    uint32_t fallback; /* not 0: `current` is on trial, until its first step */
};
struct proposal { /* of `viaduct apply` */
    uint32_t number;
    uint32_t base; /* the version that was current when it was checked */
    bool is_forced;
};
enum version_outcome {
    VERSION_OPEN,
    VERSION_REFUSED, /* nothing has stopped for it */
    VERSION_AGREED,  /* no site objects, and the program is asked to end after a save */
    VERSION_FAILED,  /* on trial */
    VERSION_TRAINS,
    VERSION_OUTCOMES
};

/* ---- decisions, without I/O ---- */
struct version_facts {
    struct versions now;
    enum version_outcome of_current;
    struct proposal proposal;
    enum version_outcome of_proposal;
};
/* Whether the coordinator has to ask the sites, or to end the program for it. */
bool versions_is_pending(const struct version_facts *f);
/* Whether the sites' answers about that number still count. */
bool versions_is_asked(const struct version_facts *f, uint32_t number);
/* Whether an error of the program leads back to the version before. */
bool versions_is_on_trial(const struct version_facts *f);
bool versions_must_return(const struct version_facts *f);
/* Whether the program is to end, so that another version can start. */
bool versions_want_pause(const struct version_facts *f);
/* Picks the versions for a start that no person asked for. No rank of an earlier start lives. */
struct versions versions_next(const struct version_facts *f);
/* Whether a joined site may train. The IDs are those of the run's version, and of its folder. */
bool versions_admit(uint64_t run_id, uint64_t site_id);

enum version_verdict {
    VERDICT_NONE, /* yet */
    VERDICT_TRAINS,
    VERDICT_REFUSED,
    VERDICT_RETURNED, /* it has failed, and the run has another version again */
    VERDICT_OVERTAKEN /* by another proposal, or by a resume */
};
/* Returns what `viaduct apply` reports of its version. `outcome` was read after the facts. */
enum version_verdict versions_verdict(const struct version_facts *f, uint32_t number,
                                      enum version_outcome outcome);

/* ---- the files ---- */
const char *version_folder(const char *run_dir, uint32_t number, char out[PATH_MAX]);
/* Reads the facts of a run's versions. A record that is missing or damaged reads as zeros. */
struct version_facts versions_read(const char *run_dir);
int versions_write(const char *run_dir, struct versions now, struct err *err);
int versions_propose(const char *run_dir, struct proposal p, struct err *err);
void versions_withdraw(const char *run_dir, uint32_t number); /* if it is still the proposal */
/* Reads a version's outcome. text: gets the reason; may be NULL. */
enum version_outcome version_outcome(const char *run_dir, uint32_t number,
                                     char text[VERSION_TEXT_BYTES]);
int version_settle(const char *run_dir, uint32_t number, enum version_outcome outcome,
                   const char *text, struct err *err);
/* Makes the folder of a number above all others. */
int version_create(const char *run_dir, uint32_t *number, struct err *err);
void version_remove(const char *run_dir, uint32_t number);
/* Removes the versions below `below`, except `spared`. */
void versions_prune(const char *run_dir, uint32_t below, uint32_t spared);

/* Empty files in VERSIONS_DIR. site: "" for a mark of the whole run. */
#define MARK_PAUSE "pause"     /* the next stop is no end, unless a person has asked for it */
#define MARK_FOLLOWS "follows" /* the site's machine fetches each version by itself */
#define MARK_ADDED "added"     /* nobody waits for the site until it has made a step */
#define MARK_AWAY "away"       /* the others train on without it, so no pause leads to a wait */
bool versions_has_mark(const char *run_dir, const char *mark, const char *site);
int versions_set_mark(const char *run_dir, const char *mark, const char *site, bool wanted,
                      struct err *err);
/* Whether a run that stops now starts again at once. */
bool versions_pause(const char *run_dir);

/* The global batch of a Trainer or Lightning: its ranks, and the batches of each in a step. */
struct version_batch {
    uint32_t ranks, rank_batches;
};
struct version_batch versions_batch(const char *run_dir);
int versions_keep_batch(const char *run_dir, const char *told, struct err *err);

/* ---- a person on another machine: MSG_COMMAND with ACTION_APPLY ----
 * Without `level`, the payload has the spec's path and the overrides, each with its NUL, and
 * `follow` stands for --force. Otherwise `name` is the number of a version. */
#define APPLY_LOOK "look"
#define APPLY_WITHDRAW "drop"
#define APPLY_PROPOSED "proposed version " /* the answer's last line, if something differs */
enum { APPLY_WORDS_BYTES = 65536, APPLY_WORDS_MAX = 64 };
/* Prints the answer to APPLY_LOOK: a line of the facts and that version's outcome, then the
 * reason. */
void versions_describe(const char *run_dir, uint32_t number, FILE *out);

/* ---- a joined site ---- */
#define VERSION_ID_TORN 1 /* the folder is between two versions */
/* Returns the ID of the version in that folder. 0: an earlier release has filled it. */
uint64_t version_id_read(const char *site_dir);
int version_id_write(const char *site_dir, uint64_t id, struct err *err);

/* One more bit of enum feature (net/msg.h). Of a coordinator: its run has versions. Of others: this
 * link only asks for one. */
#define FEATURE_VERSIONS (1ULL << 26)
/* Kinds of MSG_NOTICE that no person sees. `step` is the ID or the number. */
#define VERSION_HAS "version/has"           /* agent, before its JOIN: the ID */
#define VERSION_NEEDED "version/needed"     /* the answer, if that is not the run's */
#define VERSION_REMOVED "version/removed"   /* the answer, if the spec has no such site */
#define VERSION_SAME "version/same"         /* the answer, if that is the ID on trial */
#define VERSION_PROPOSED "version/proposed" /* to an agent: its site is to check that number */
#define VERSION_CHECKED "version/checked"   /* from `viaduct join`; text: its objection, or "" */
#define VERSION_NO_ROOM "version/no-room"   /* from `viaduct join`; text: the error of a write */
#define VERSION_BATCH "version/batch"       /* python/viaduct/torchrun/parent/progress.py */
#define VERSION_STEPPED "version/stepped"   /* likewise; `step` is where that start began */

#endif
