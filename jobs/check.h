/* Rules over several keys, filling struct job_spec, the resolved text. */
#ifndef VIADUCT_JOBS_CHECK_H
#define VIADUCT_JOBS_CHECK_H

#include "jobs/tree.h"

bool scalar_is_text(const struct tree *t);
bool scalar_is(const struct tree *t, const char *word); /* either may be NULL */
bool scalar_number(const struct tree *t, double *out);
bool scalar_bool(const struct tree *t, bool *out);
bool scalar_steps(const struct tree *t, double *out);
bool scalar_address(const struct tree *t);
bool scalar_word(const struct tree *t);
bool scalar_duration(const struct tree *t, double *seconds);
/* value.c: every value below `t` against its key; path: of t in the document. */
void check_map(struct job *job, const struct tree *t, const char *path, const char *key_path);
/* "line 7", "the command line" or "the default": where a value stands. */
const char *line_of(struct job *job, const struct tree *t);
/* Keys of Slurm at sites that are `via: slurm`, and only there. */
void read_slurm(struct job *job, const struct tree *list);

/* Cross-field rules are looked at as far as the single values allow; the spec is filled when there
 * is no problem at all. */
void check_whole(struct job *job, const struct tree *root, bool check_files);
/* own_loop.c: `parallel: script`, after sites and train are read. */
void read_deadlines(struct job *job, const struct tree *root);
void read_own_loop(struct job *job, const struct tree *root);
/* The hint for a key that needs `parallel: script`; with a script, that may just be forgotten. */
const char *own_loop_or(struct job *job, const struct tree *root, const char *other_hint);
void read_lend(struct job *job, const struct tree *root);     /* lend.c */
void read_overlap(struct job *job, const struct tree *root);  /* overlap.c, after that */
void read_torchrun(struct job *job, const struct tree *root); /* torchrun.c; after read_own_loop */

/* hub.c: a site without ranks, after read_own_loop; what a resume must keep of such a run. */
void read_hub(struct job *job, const struct tree *root);
int hub_check_resume(const struct job_spec *was, const struct job_spec *now, bool has_log,
                     struct err *err);
void read_sizes(struct job *job, const struct tree *root); /* sizes.c; after read_own_loop */
/* servers.c. open_sites: a bit for each that has neither ps_shards nor ps_nodes. */
void choose_servers(struct job_spec *s, uint32_t open_sites);
/* unused.c: warnings of keys without effect, for a spec without errors. */
void warn_whole(struct job *job, const struct tree *root);
void warning_at(struct job *job, const struct tree *where, const char *path, const char *hint,
                const char *text);
void warn_arguments(struct job *job, const struct tree *root); /* arguments.c */
/* Why train.optimizer, or a key below it, has no effect in this run; else NULL. */
const char *optimizer_key_is_idle(const struct job_spec *s, const char *path);
/* serve.c: fills job_spec.serve. */
void read_serve(struct job *job, const struct tree *root);
/* check_joined.c. The first makes a site with `via: kubernetes` a joined one. */
/* Whether the value with this path is one whose variables a shell or the machine expands. */
bool ssh_is_expanded_later(const char *path);
void read_ssh(struct job *job, const struct tree *site, uint32_t index);
void choose_gateway_for_ssh(struct job *job);
void check_ssh_sites(struct job *job, const struct tree *root);
void read_kubernetes(struct job *job, const struct tree *site, uint32_t index);
void check_joined_sites(struct job *job, const struct tree *root);
/* residency.c. Whether `data` beside `worker` is about residency; then only `sources` may be. */
bool residency_of_script(struct job *job, const struct tree *data);
void read_residency(struct job *job, const struct tree *root); /* after sites and export */
void warn_residency(struct job *job, const struct tree *root);
struct key;
bool scalar_names_file(const struct key *k, const struct tree *t);    /* see file_at */
void read_keys(const struct tree *map, const char *path, void *into); /* check.c */
/* accept.c. is_new: not a stored spec, which must load even if a kind is gone. */
void read_accept(struct job *job, const struct tree *root, bool is_new);
/* doors.c */
void check_doors(struct job *job, const struct tree *root);
/* HOST of HOST:PORT has only the characters of names and addresses, and is short. */
bool has_plain_host(const char *address);
/* Existence and header of the data files, as far as the spec names them. */
void check_data_files(struct job *job, const struct tree *root);
/* The keys of `worker`, and whether its script can be started on this host. */
void read_worker(struct job *job, const struct tree *worker);
void check_worker_mode(struct job *job, const struct tree *worker); /* not of stored specs */
void check_worker_file(struct job *job, const struct tree *worker);
void check_inputs(struct job *job, const struct tree *root); /* travel_inputs.c */
/* references.c. A key is "env.NAME" or "args.N". */
#define PRIVATE_KEY_BYTES 1100 /* YAML has no longer keys */
bool private_key_in(const char *reference, char *key, size_t size);
/* Its value, or NULL. It lies in `stored`; the caller frees that. beside: the spec's folder. */
const char *private_find(const char *reference, const char *beside, struct secrets *stored);
/* In place of a value that is gone. Only a key, because that does not choose the result. */
const char *private_from_environment(const char *name);
/* The value of path=text: what job_store_override put aside, or else `text`. NULL: it is gone. */
const char *private_override(struct job *job, const char *path, const char *text);

/* private.c */
/* If t is a reference, it gets its value, unless `beside` is NULL. Returns whether it is one. */
bool private_take(struct job *job, const char *beside, struct tree *t);
/* t is about to get the value of that environment variable. */
void private_note_variable(struct job *job, struct tree *t, const char *name, const char *value);
/* Fills job->secrets from worker.env and worker.args. */
void private_collect(struct job *job, const struct tree *root);
bool private_is_hidden(const struct job *job, const char *key);
const char *private_lost(const struct secrets *s); /* a key without a value, or NULL */
void private_mask_line(const struct job *job, char *line, size_t size); /* a NUL follows it */
void private_mask_problems(struct job *job);
/* job->resolved_yaml from the filled spec. */
void resolve_text(struct job *job);
void check_formats(struct job *job, const struct tree *root); /* export.c */
void read_mask(struct job *job, const struct tree *root);     /* mask.c */
/* recovery.c: after the keys of `export` are read. */
void check_recovery(struct job *job, const struct tree *root);

/* encryption.c */
void check_encryption(struct job *job, const struct tree *root);

/* checkpoint.c */
void check_stores(struct job *job, const struct tree *root);
void read_checkpoint_time(const struct tree *root, struct job_spec *s);

#endif
