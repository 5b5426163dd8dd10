/* The coordinator's part in the versions of an unchanged program (docs/design/process-group.md).
 * In a run without versions, these functions do nothing. */
#ifndef VIADUCT_COORDINATOR_SHELL_VERSIONS_H
#define VIADUCT_COORDINATOR_SHELL_VERSIONS_H

#include "lib/base/rundir/versions.h"
#include "coordinator/shell/shell.h"

struct shell_versions {
    struct version_facts facts; /* as the files had them last */
    struct version current;
    uint64_t id, looked_ms;
    bool wants_pause, has_stepped;
    /* of the open proposal, by site */
    uint32_t proposed;
    uint64_t asked_ms[SITES_LIMIT];
    uint8_t agreed, staying;                /* a site that it lacks must not get its secrets */
    struct link *fetching[SITES_LIMIT + 1]; /* the last is for all sites that were removed */
};

/* ---- shell_versions.c: what the sites have ---- */
/* Loads the current version. Call it after the spec is loaded, and before anything listens. */
int shell_versions_open(struct shell *s, struct err *err);
void shell_versions_free(struct shell *s); /* after the loop */
/* Takes a link that is only for versions, or whose site has had another number. True: it did. */
bool shell_versions_take(struct shell *s, struct link *link, const struct msg_hello *peer);
/* Handles news of versions from any member, also before its JOIN. True: the message needs no
 * further handling. */
bool shell_versions_hear(struct shell *s, struct member *me, enum msg_type type, const void *m);

/* ---- shell_change.c: from a proposal to the first step ---- */
void shell_change_tick(struct shell *s);
/* Reports that a joined site's disk is full. error: its own words. */
void shell_change_no_room(struct shell *s, unsigned site, const char *error);
void shell_change_checked(struct shell *s, unsigned site, const struct msg_notice *m);
/* Fails a version on trial for a rank's error. True: it then ends neither the run nor a site. */
bool shell_change_fails(struct shell *s, struct process_id who, const char *text);
void shell_change_hears(struct shell *s, const struct msg_notice *m);

#endif
