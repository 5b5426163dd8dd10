/* coordinator: decides. Public face: the process, the checkpoint that a resume begins at, and
 * machines that become a site. */
#ifndef VIADUCT_COORDINATOR_COORDINATOR_H
#define VIADUCT_COORDINATOR_COORDINATOR_H

#include "lib/base/rundir/rundir.h"
#include "ckpt/ckpt.h"
#include "coordinator/core/core.h"
#include "jobs/jobs.h"
#include "lib/net/net.h"

/* `viaduct coordinator --run DIR [--fresh] [--host ADDRESS]`; --host: where other hosts reach this
 * one when it listens at every address */
int coordinator_main(int argc, char **argv);

/* The checkpoint that a resume of this run, which is over, begins at when it verifies, which the
 * resume does itself: its parts are there, and the log has not taken it back. ERR_NOT_FOUND: none;
 * ERR_CORRUPT: damaged ones only. steps: that made it. */
int coordinator_base(const char *run_dir, struct ckpt_found *out, uint64_t *steps, struct err *err);
/* What the log of a run that is over says: whether the run went back below that checkpoint; its
 * newest generation, or 0. */
bool coordinator_annuls(const char *run_dir, const struct ckpt_found *found);
uint32_t coordinator_generation(const char *run_dir);
/* job_resume_trained of that checkpoint */
int coordinator_can_resume(const struct job_spec *spec, const struct ckpt_meta *m, struct err *err);

/* ---- certificates and revocations (authority.c) ---- */
/* Makes or renews those of the coordinator, the permanent sites and the metrics. */
int authority_issue(const struct rundir *run, const struct job_spec *spec, struct err *err);
/* Certificates for a site or a person. They may leave only after authority_list_key. */
int authority_sign(const struct rundir *run, const char *name, struct bytes request,
                   struct pem *out, struct key_facts *key, struct err *err);
int authority_list_key(const struct rundir *run, const char *name, const char *key, const char *by,
                       struct err *err);
/* Revokes the holder m->name, or else the key m->key, and the holder's unused tokens. */
int authority_revoke(const struct rundir *run, const struct job_spec *spec,
                     const struct msg_command *m, const char *by, FILE *out, struct err *err);
void authority_print(const struct access *list, bool json, FILE *out);

/* ---- machines that become a site (`via: join`) ---- */
/* The answer to a drain, if no rank of the site is connected. */
void drain_print_away(const char *run_dir, const char *site, bool gives_up, FILE *out);
/* What a visitor writes behind `viaduct join`: coordinator.address and other_addresses, with the
 * coordinator's name when it stands behind a front door. out: ADDRESS_LIMIT. */
const char *enrol_address(const struct job_spec *spec, const char *job, char *out);
/* address: where the coordinator is dialled; empty in older tokens */
struct enrol_token {
    char job[40], site[64], secret[80], address[ADDRESS_LIMIT];
    unsigned index;
    uint32_t leader; /* see lib/base/rundir/leader.h */
    bool readmits;   /* made after a revocation, so a folder that has joined uses it too */
    bool reusable;   /* its site has `token: reusable` */
};
/* RUN/state/tokens/SITE.token, 0600: the only one that is good. path: where it lies.
 * another: in place of one that still works; else that one stays, because somebody may be
 * on the way with it. */
int enrol_make_token(const char *run_dir, const char *job, const struct job_spec *spec,
                     unsigned site, bool another, char path[700], struct err *err);
/* The same for a person. name begins with ACCESS_USER. */
int enrol_make_login(const char *run_dir, const char *job, const struct job_spec *spec,
                     const char *name, char path[700], struct err *err);
int enrol_check_secret(const char *run_dir, const char *site, const char *secret, struct err *err);
/* A run that a recovery run will follow prepares that one's job ID, authority and tokens, in a
 * folder that is laid out as a run directory. A machine gets its token with its first files. */
#define ENROL_NEXT_DIR "state/next"
#define ENROL_NEXT_TOKEN_FILE "state/next.token" /* on that machine */
#define ENROL_COMPLETED_FILE "state/completed"   /* there, once its own loop is complete */
#define ENROL_TEACHER "../ckpt/{site}/step-"
uint64_t enrol_teacher_step(const struct job_spec *spec); /* 0: no checkpoint of a first run */
/* With a run directory and a site. Its pods have joined and were not told to end, so a takeover
 * may need them. */
#define PODS_JOINED_FILE "%s/state/kubernetes/%.64s.joined"
/* ERR_DENIED when it is not the newest one of the site or was used; else it is used now. */
int enrol_spend(const char *run_dir, const char *site, const char *secret, struct err *err);
/* The site's copy of the spec is out of date, until it spends a token. */
int enrol_outdate(const char *run_dir, const char *site, struct err *err);
bool enrol_is_outdated(const char *run_dir, const char *site);
/* As `instance` of who spends a token: it only changes over to a new hub, and stays out of date. */
#define ENROL_KEEPS_SPEC 1
/* Further bits, with a reusable token. Above them is the step of the folder's newest checkpoint. */
#define ENROL_RETURNS 2 /* this token has filled its folder, which it keeps if nothing is new */
#define ENROL_IN_SLURM 4
#define ENROL_STEP_SHIFT 3
/* Codes of MSG_FAILED after which such a machine asks again. */
#define ENROL_WAIT ERR_TEMPORARY
#define ENROL_WAIT_BOUNDED ERR_ABORTED /* the run has a deadline, so the machine needs none */
#define ENROL_OUTDATED ERR_JOB         /* without ENROL_RETURNS */
int enrol_mark_current(const char *run_dir, const char *site, struct err *err);
int enrol_spend_keeping_spec(const char *run_dir, const char *site, const char *secret,
                             struct err *err);
/* What a token says, without using it. */
int enrol_look_at_token(const char *path, struct enrol_token *out, struct err *err);
/* Puts the token's certificate into dir/state/tls, so that identity_load(.., ROLE_JOIN, ..) finds
 * it. */
int enrol_read_token(const char *path, const char *dir, struct enrol_token *out, struct err *err);
/* What a site's processes need of a run directory, as the payload of MSG_ENROLLED; *out: malloc.
 * script: the image of the code that the ranks run; it may be empty. */
int enrol_pack(const char *run_dir, const char *site, struct bytes script,
               const struct pem *certificates, void **out, size_t *size, struct err *err);
/* Configuration files follow that payload. The site moves them into a file before it unpacks the
 * rest, so a change in them never counts as another spec or script. */
#define ENROL_CONFIGURATION_FILE "state/configuration"
void enrol_add_configuration(struct bytes part, void **image, size_t *size);
int enrol_take_configuration(const char *dir, struct bytes *image, struct err *err);
/* A folder in which state/job stands has them all; state/script is the image of a script, if there
 * is one. */
int enrol_unpack(const char *dir, const char *site, const void *image, size_t size,
                 struct err *err);
/* The same for a reusable token. If *keeps is set, and the run gives what it gave before, only the
 * certificates change. So overrides and edits on this machine stay. Otherwise *keeps is cleared. */
#define ENROL_GIVEN_FILE "state/given.sha256"
int enrol_unpack_again(const char *dir, const char *site, struct bytes image, bool *keeps,
                       struct err *err);

#endif
