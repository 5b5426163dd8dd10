/* How a joined site of an unchanged program follows the run's versions. */
#ifndef VIADUCT_RUN_JOIN_VERSION_H
#define VIADUCT_RUN_JOIN_VERSION_H

#include "run/join/joining.h"

/* ---- join_version.c ---- */
/* Before the spec gets this machine's paths: records the version that a token has just brought. */
int joining_note_version(const struct joining *j, struct err *err);
/* After that: records the overrides of this command, for later versions. */
int joining_note_overrides(const struct joining *j, struct err *err);
/* While no agent runs: fetches the run's version if the last one was sent away for lack of it. */
int joining_take_version(struct joining *j, struct err *err);
/* While the agent runs: checks a proposed version, if the coordinator has asked for that. */
void joining_check_version(const struct joining *j);

/* ---- join_version_link.c ---- */
struct version_question {
    uint32_t proposed; /* 0: it fetches the current version */
    /* For a proposed version: writes the site's objection, or "". */
    void (*check)(const struct joining *j, const struct version *v, bool is_forced,
                  char out[TEXT_LIMIT]);
    struct version answer;
    uint32_t number;    /* of the current version */
    struct needs needs; /* likewise */
};
int version_ask(const struct joining *j, struct version_question *q, struct err *err);
/* If the site's disk is full, tells the run so, and tries that for up to wait_ms. */
void version_tell_full_disk(const struct joining *j, uint64_t wait_ms);

#endif
