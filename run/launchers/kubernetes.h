/* A site with `via: kubernetes`: an indexed Job whose pods run `viaduct join`. The supervisor
 * submits, watches and deletes it with kubectl. Kubernetes places and replaces the pods.
 *
 * Further settings of a pod come as a patch of the Job, because a key of the spec for each field
 * would never be complete. */
#ifndef VIADUCT_RUN_KUBERNETES_H
#define VIADUCT_RUN_KUBERNETES_H

#include "run/live/live.h"

/* Checks that this host has kubectl and the patch files that the sites need. Else ERR_NOT_FOUND. */
int kubernetes_check(const struct job_spec *spec, struct err *err);
/* Checks the changes of the spec (NULL: none) before a resume makes them. ERR_CONFLICT: a Job must
 * stay, and its pods cannot get them. */
int kubernetes_check_change(const char *dir, const struct job_spec *spec, const char *changes,
                            struct err *err);

struct kubernetes;
/* Replaces the Job and the Secret of an earlier start, or keeps them if a takeover may need
 * their pods. Close *out also after an error. */
int kubernetes_submit(struct kubernetes **out, const struct job_spec *spec, unsigned site,
                      const struct rundir *run, const char *token_file, struct err *err);
/* The functions below accept NULL. */
/* Warns of pods that do not start or fail. Call it once a second; it never blocks. */
void kubernetes_watch(struct kubernetes *k, struct live *live, struct log *log);
bool kubernetes_is_child(const struct kubernetes *k, pid_t pid);
/* Frees `k`. deletes: the Job and the Secret go too, unless a takeover may need the pods. */
void kubernetes_close(struct kubernetes *k, bool deletes);

/* ---- kubernetes_objects.c: JSON, without I/O ---- */
#define KUBERNETES_NAME_BYTES 64
#define KUBERNETES_LABEL "app.kubernetes.io/instance" /* its value is the name */
#define KUBERNETES_TAKEN "viaduct-taken-over" /* a label of a Job that serves another hub now */
/* Gives the name of the Job, the Secret, and the site's folder on the volume. job: the run's ID. */
void kubernetes_name(const struct job_spec *spec, unsigned site, const char *job,
                     char out[KUBERNETES_NAME_BYTES]);
void kubernetes_print_job(FILE *out, const struct job_spec *spec, unsigned site, const char *name);
void kubernetes_print_secret(FILE *out, const char *name, const char *token);

#endif
