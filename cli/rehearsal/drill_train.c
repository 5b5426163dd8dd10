/* The run of a drill: `viaduct run --resume` on this machine, without stores, export, registry,
 * open ports or launchers. The ranks of an own loop halt as in a rehearsal. */
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/console.h"
#include "cli/rehearsal/drill.h"
#include "cli/json_fields.h"
#include "jobs/launch/launch.h"
#include "lib/report/report.h"

#define JOB_ID_BYTES 8
#define POLL_NS 20000000
#define EXPORT_FAILED "the export failed"

struct training {
    const struct drill *d;
    struct trial *t;
    struct ckpt_manifest *m;
    struct job job;
    json_t *seals;   /* the steps at which to seal; NULL: as the spec says */
    unsigned absent; /* a bit for each site that took no part at the checkpoint */
    char run[PATH_MAX + 32], terminal[DRILL_PATH_BYTES];
};

/* ---- the spec ---- */
static int load_with(struct training *g, const char *file, const char *key, struct err *err)
{
    const struct args *a = g->d->a;
    const char *text = g->m->meta.spec_yaml ? g->m->meta.spec_yaml : "";
    const char *keys[CLI_OVERRIDES_MAX + 2];
    unsigned count = 0;
    for (; count < a->override_count; count++)
        keys[count] = a->override[count];
    keys[count++] = "checkpoint.replicas=null";
    if (key)
        keys[count++] = key;
    int rc = file ? job_load(&g->job, file, keys, count, false, err)
                  : job_load_text(&g->job, CKPT_MANIFEST_NAME, text, strlen(text), keys, count,
                                  false, err);
    for (uint32_t i = 0; rc < 0 && i < g->job.problems.count; i++) {
        const struct problem *p = &g->job.problems.item[i];
        if (p->level == PROBLEM_ERROR)
            return err_set(err, rc, "%s: %s: %s", p->file, p->path ? p->path : "", p->text);
    }
    return rc;
}

static bool names_sites(const struct args *a)
{
    for (unsigned i = 0; i < a->override_count; i++)
        if (strncmp(a->override[i], "sites=", 6) == 0)
            return true;
    return false;
}

/* Loads the spec, if necessary without `coordinator`. Other sites may lack the gateway that it
 * names, and a drill needs none. */
static int load(struct training *g, const char *file, struct err *err)
{
    int rc = load_with(g, file, NULL, err);
    if (rc == 0 || !names_sites(g->d->a))
        return rc;
    job_fini(&g->job);
    memset(&g->job, 0, sizeof g->job);
    return load_with(g, file, "coordinator=null", err);
}

static bool trains(const struct training *g, unsigned site)
{
    return g->job.spec.sites[site].ranks && !(g->absent >> site & 1);
}

/* Marks the sites that were absent at the checkpoint. The batch of an own loop depends on the sites
 * that take part. That of lanes does not. */
static int find_absent(struct training *g, struct err *err)
{
    const struct job_spec *s = &g->job.spec;
    if (!g->m->meta.script_json || names_sites(g->d->a))
        return 0;
    struct ckpt_sites members;
    ckpt_sites_of(&g->m->meta, &members);
    unsigned present = 0, unknown = members.count; /* --spec may have other sites */
    for (unsigned k = 0; k < members.count; k++)
        for (unsigned i = 0; i < s->site_count; i++)
            if (s->sites[i].ranks && strcmp(members.name[k], s->sites[i].name) == 0)
                present |= 1U << i, unknown--;
    for (unsigned i = 0; present && !unknown && i < s->site_count; i++)
        if (s->sites[i].ranks && !(present >> i & 1)) {
            g->absent |= 1U << i;
            fprintf(stderr, "leaving out site %s, which was absent at this checkpoint\n",
                    s->sites[i].name);
        }
    for (unsigned i = 0; i < s->source_count; i++)
        if (!(job_source_sites(s, &s->sources[i]) & ~g->absent))
            return err_set(err, ERR_USAGE,
                           "the files of %s are valid, but all sites of source '%s' were absent "
                           "then; name another checkpoint",
                           g->t->source, s->sources[i].name);
    return 0;
}

/* Refuses sources that this site may not read, because all sites of a drill run on this machine. */
static int check_residency(const struct training *g, struct err *err)
{
    const struct job_spec *s = &g->job.spec;
    const char *here = args_value(g->d->a, "--site");
    if (!here && names_sites(g->d->a))
        here = job_home_site(s);
    for (unsigned i = 0; i <= s->source_count; i++) {
        const struct job_residency *r = i ? &s->sources[i - 1].residency : &s->residency;
        if (r->count && !(here && job_permits(r, here)))
            return err_set(err, ERR_DENIED,
                           "the files of %s are valid, but other sites may not read source '%s'. "
                           "Run the drill at a permitted site, and name it, as in --site %s",
                           g->t->source, i ? s->sources[i - 1].name : "train", r->site[0]);
    }
    return 0;
}

static bool has_all_steps(const struct training *g)
{
    const struct job_spec *s = &g->job.spec;
    const struct ckpt_meta *meta = &g->m->meta;
    return s->mode != MODE_LANES ? meta->sequence % 2 == 1
                                 : s->prune.sparsity == 0 && meta->samples_per_pass &&
                                       g->t->step >= job_steps(s, meta->samples_per_pass);
}

/* Why the manifest's spec does not do, or NULL. */
static const char *why_runs_spec(const struct training *g)
{
    struct metric newest;
    const struct job_worker *w = &g->job.spec.worker;
    if (w->lost)
        return "the checkpoint lacks the script's secrets";
    /* A joined site saves the paths of its own machine. */
    if (w->program && (access(w->program, R_OK) < 0 || (w->folder && access(w->folder, X_OK) < 0)))
        return "this machine lacks the script or the folder that the checkpoint names";
    return has_all_steps(g) && metrics_newest(g->d->run, &newest) && newest.step > g->t->step
               ? "the run was made longer after this checkpoint"
               : NULL;
}

/* Loads the spec of --spec or of the run. A manifest's counts only inside a run, because a spec
 * names a program, and others may be able to write a store or a copy. */
static int choose_spec(struct training *g, struct err *err)
{
    const char *given = args_value(g->d->a, "--spec");
    char of_run[DRILL_PATH_BYTES];
    snprintf(of_run, sizeof of_run, "%s/spec.yaml", g->d->run);
    if (given)
        return load(g, given, err);
    if (!*g->d->run)
        return err_set(err, ERR_USAGE,
                       "the files of %s are valid, but a drill runs no spec from a copy outside a "
                       "run directory. Add --run RUN or --spec SPEC",
                       g->t->source);
    if (!g->d->is_in_run)
        return load(g, of_run, err);
    TRY(load(g, NULL, err));
    const char *why = why_runs_spec(g);
    if (!why)
        return 0;
    fprintf(stderr, "%s; using %s\n", why, of_run);
    job_fini(&g->job);
    memset(&g->job, 0, sizeof g->job);
    return load(g, of_run, err);
}

static int load_spec(struct training *g, struct err *err)
{
    TRY(choose_spec(g, err));
    if (g->job.spec.recovery.teacher || g->m->meta.merged_json)
        return err_set(err, ERR_USAGE,
                       "the files of %s are valid, but it is %s; drill the run that it comes from",
                       g->t->source,
                       g->m->meta.merged_json ? "an average, which has no state to train on"
                                              : "of a recovery run, which needs its teacher too");
    TRY(check_residency(g, err));
    TRY(find_absent(g, err));
    return job_worker_is_whole(&g->job.spec.worker, err);
}

static const char *why_inexact(const struct training *g)
{
    const struct job_spec *s = &g->job.spec;
    if (s->mode != MODE_LANES && names_sites(g->d->a))
        return "other ranks have other random numbers";
    return g->t->without.count ? "the random numbers and buffers of a site are missing" : NULL;
}

/* Returns "NAME=JSON", which the caller frees. Takes over the value. */
static char *assignment(const char *name, json_t *value)
{
    char *json = json_dumps(value, JSON_ENCODE_ANY), *text = NULL;
    CHECK(json != NULL && asprintf(&text, "%s=%s", name, json) >= 0);
    free(json);
    json_decref(value);
    return text;
}

/* Returns an override of data.sources whose residencies name only the drill's sites, or NULL. */
static char *local_sources(const struct training *g)
{
    const struct job_spec *s = &g->job.spec;
    if (!s->source_count)
        return NULL;
    json_t *sources = json_array();
    for (const struct job_source *from = s->sources; from < s->sources + s->source_count; from++) {
        json_t *sites = from->residency.count ? json_array() : NULL;
        for (unsigned i = 0; sites && i < s->site_count; i++)
            if (trains(g, i) && job_permits(&from->residency, s->sites[i].name))
                json_array_append_new(sites, json_string(s->sites[i].name));
        json_array_append_new(sources, json_pack("{sssfso*}", "name", from->name, "share",
                                                 from->share, "residency", sites));
    }
    return assignment("data.sources", sources);
}

static json_t *local_sites(const struct training *g)
{
    const struct job_spec *s = &g->job.spec;
    json_t *sites = json_array();
    for (unsigned i = 0; i < s->site_count; i++) {
        if (!trains(g, i))
            continue;
        const struct job_site *from = &s->sites[i];
        json_t *site = json_pack("{sssisi}", "name", from->name, "ranks", from->ranks, "threads",
                                 from->threads);
        if (!from->gpus || s->worker.program == NULL)
            json_object_set_new(site, "gpus", from->gpus ? json_string("auto") : json_integer(0));
        json_array_append_new(sites, site);
    }
    return sites;
}

/* Returns the drill's section `export`: null, except that a run that prunes must go on with it. */
static json_t *export_of(const struct training *g)
{
    const struct job_spec *s = &g->job.spec;
    return s->prune.sparsity > 0
               ? json_pack("{s{sfsf}s[s]}", "prune", "sparsity", s->prune.sparsity, "epochs",
                           s->prune.epochs, "to", "safetensors")
               : json_null();
}

/* ---- the run directory ---- */
/* Publishes the manifest with the drill's sites, because a resume compares its spec with the
 * manifest's, and may not drop a hub. */
static int publish_with_local_sites(const struct training *g, const struct ckpt_manifest *from,
                                    const char *dir, struct err *err)
{
    struct ckpt_manifest m = *from;
    struct job *was = calloc(1, sizeof *was);
    CHECK(was != NULL);
    char *sites = assignment("sites", local_sites(g)), *sources = local_sources(g);
    const char *keys[] = {sites, "coordinator=null", "checkpoint=null", sources};
    int rc = job_load_text(was, CKPT_MANIFEST_NAME, m.meta.spec_yaml, strlen(m.meta.spec_yaml),
                           keys, ARRAY_LEN(keys) - !sources, false, err);
    m.meta.spec_yaml = was->resolved_yaml;
    if (rc == 0)
        rc = ckpt_publish(&fs_real, dir, &m, err);
    job_fini(was);
    free(was);
    free(sources);
    free(sites);
    return rc;
}

static int place(const struct training *g, struct ckpt_manifest *m, unsigned site,
                 const uint8_t id[JOB_ID_BYTES], struct err *err)
{
    const struct job_spec *s = &g->job.spec;
    struct ckpt_meta *meta = &m->meta;
    char restored[DRILL_PATH_BYTES], dir[DRILL_PATH_BYTES];
    snprintf(restored, sizeof restored, "%s/restored", g->t->folder);
    snprintf(dir, sizeof dir, "%s/ckpt/%.64s/step-%08llu", g->run, s->sites[site].name,
             (unsigned long long)meta->step);
    TRY(fs_mkdirs(&fs_real, dir, err));
    int rc = rename(restored, dir) < 0 ? -errno : ckpt_withdraw(&fs_real, dir);
    if (rc < 0)
        return err_errno(err, -rc, "cannot move the checkpoint to %s", dir);
    hex_of(id, JOB_ID_BYTES, meta->job_id);
    return job_has_hub(s) || g->absent || (s->mode != MODE_LANES && names_sites(g->d->a))
               ? publish_with_local_sites(g, m, dir, err)
               : ckpt_publish(&fs_real, dir, m, err);
}

/* Places the checkpoints under a new job ID. Shared memory has the ID in its names, so the drill
 * would otherwise remove that of the run, which may be training on this machine. */
static int place_as_new_job(struct training *g, struct err *err)
{
    const struct job_spec *s = &g->job.spec;
    const struct ckpt_meta state = g->m->meta;
    uint8_t id[JOB_ID_BYTES];
    unsigned site = state.site_index < s->site_count ? state.site_index : 0;
    while (!trains(g, site))
        site = (site + 1) % s->site_count;
    random_bytes(id, sizeof id);
    TRY(place(g, g->m, site, id, err));
    for (unsigned i = 0; s->mode != MODE_LANES && !names_sites(g->d->a) && i < s->site_count; i++) {
        struct ckpt_manifest m;
        if (i == site || !trains(g, i))
            continue;
        int rc = drill_restore_site(g->d, g->t, &state, s->sites[i].name, i, &m, err);
        struct ckpt_sites *list = rc == 0 ? &g->t->with : &g->t->without;
        snprintf(list->name[list->count++], sizeof *list->name, "%s", s->sites[i].name);
        if (rc == ERR_NOT_FOUND)
            continue;
        TRY(rc);
        rc = place(g, &m, i, id, err);
        ckpt_manifest_fini(&m);
        TRY(rc);
    }
    return 0;
}

/* ---- the run ---- */
static int start(const struct training *g, pid_t *pid, struct err *err)
{
    char spec[DRILL_PATH_BYTES], output[DRILL_PATH_BYTES], checkpoint[80], more[48];
    unsigned long long goal = g->t->goal_step;
    snprintf(spec, sizeof spec, "%s/spec.yaml", g->t->folder);
    snprintf(output, sizeof output, "%s/output", g->t->folder);
    snprintf(checkpoint, sizeof checkpoint, "checkpoint={every: %llu steps, keep: 1000}", goal);
    char *sites = assignment("sites", local_sites(g)), *sources = local_sources(g),
         *export = assignment("export", export_of(g)),
         *orders = assignment(
             "VIADUCT_REHEARSAL",
             json_pack("{sssssisisIsbsO*sb}", "folder", g->t->folder, "output", output, "life", 0,
                       "kill", 0, "halt", (json_int_t)goal, "drill", 1, "seals", g->seals,
                       "between_lines", drill_is_between_lines(g->d, g->t)));
    const char *argv[13] = {"run",  spec,       "--dir",           g->run, "--resume", sites,
                            export, checkpoint, "coordinator=null"};
    if (g->job.spec.mode != MODE_LANES) {
        argv[9] = "sync.between.wait=forever";
        /* a line of the metrics has the mean loss of so many steps */
        snprintf(more, sizeof more, "checkpoint.ram_every=%u", g->job.spec.ram_every);
        argv[10] = g->job.spec.ram_every ? more : NULL;
        argv[argv[10] ? 11 : 10] = sources;
    } else if (g->t->extended) {
        argv[9] = "train.epochs=null";
        snprintf(more, sizeof more, "train.steps=%llu", goal);
        argv[10] = more;
    }
    int rc = launch_local(&(struct launch){.argv = argv,
                                           .env = (const char *const[]){orders, NULL},
                                           .output_path = g->terminal,
                                           .keep_fd = -1,
                                           .own_session = true,
                                           .dies_with_us = true,
                                           .kind = PROGRAM_MPIRUN},
                          pid, err);
    free(sites);
    free(sources);
    free(export);
    free(orders);
    return rc;
}

static bool has_arrived(const struct training *g)
{
    const struct job_spec *s = &g->job.spec;
    char path[DRILL_PATH_BYTES];
    struct metric newest;
    if (s->mode == MODE_LANES)
        return metrics_newest(g->run, &newest) && newest.step >= g->t->goal_step;
    for (unsigned i = 0; i < s->site_count; i++)
        for (unsigned rank = 0; trains(g, i) && rank < s->sites[i].ranks; rank++) {
            snprintf(path, sizeof path, "%s/%.64s-%u.0.halted", g->t->folder, s->sites[i].name,
                     rank);
            if (access(path, F_OK) < 0)
                return false;
        }
    return true;
}

static int explain_failure(const struct training *g, struct process_end end, struct err *err)
{
    struct err ignored = ERR_INIT;
    void *said = NULL;
    size_t size;
    if (fs_read_file(&fs_real, g->terminal, (size_t)1 << 20, &said, &size, &ignored) == 0)
        console_lines(stderr, said);
    free(said);
    int code = -process_exit_code(end);
    return err_set(err, code == ERR_USAGE || code == ERR_DENIED ? code : ERR_JOB,
                   "the files of %s are valid, but no run resumes from them on this machine (see "
                   "above). To change a path or the sites, add key.path=value",
                   g->t->source);
}

static int resume(const struct training *g, struct err *err)
{
    struct process_end end;
    bool arrived = false;
    pid_t pid;
    TRY(start(g, &pid, err));
    while (process_look(pid, &end) == PROCESS_RUNS) {
        arrived = has_arrived(g);
        if (arrived || *g->d->interrupted) {
            kill(pid, SIGTERM);
            process_wait(pid, &end);
            break;
        }
        nanosleep(&(struct timespec){0, POLL_NS}, NULL);
    }
    if (*g->d->interrupted)
        return err_set(err, ERR_ABORTED, "interrupted");
    char error[sizeof EXPORT_FAILED];
    report_text(g->run, "error", error, sizeof error);
    /* After pruning, the export lacks a second checkpoint. It is no part of a drill. */
    bool completed = process_exit_code(end) == 0 || strcmp(error, EXPORT_FAILED) == 0;
    return arrived || has_arrived(g) || completed ? 0 : explain_failure(g, end, err);
}

static int train(struct training *g, struct scratch *scratch, struct err *err)
{
    const struct job_spec *s = &g->job.spec;
    struct trial *t = g->t;
    TRY(load_spec(g, err));
    if (s->mode == MODE_TORCHRUN)
        return err_set(
            err, ERR_USAGE,
            "the files of %s are valid, but a drill cannot end a program of `parallel: torchrun` "
            "after a few steps. To try the copy, start a run with --from and another worker.folder",
            t->source);
    t->extended = !s->worker.program && has_all_steps(g);
    if (s->mode != MODE_LANES && !s->ram_every && s->between.mode != BETWEEN_LOCAL)
        g->seals = drill_follow_seals(g->d, t);
    TRY(place_as_new_job(g, err));
    t->inexact = why_inexact(g);
    if (s->worker.program)
        TRY(scratch_open(scratch, &g->job, err));
    TRY(job_store(&g->job, t->folder, "spec.yaml", err));
    unsigned ranks = 0;
    for (unsigned i = 0; i < s->site_count; i++)
        ranks += trains(g, i) ? s->sites[i].ranks : 0;
    fprintf(stderr, "training up to step %llu with %u rank%s on this machine\n",
            (unsigned long long)g->t->goal_step, ranks, ranks == 1 ? "" : "s");
    return resume(g, err);
}

int drill_train(const struct drill *d, struct trial *t, struct ckpt_manifest *m, struct err *err)
{
    struct scratch scratch = {0};
    struct training *g = calloc(1, sizeof *g);
    CHECK(g != NULL);
    g->d = d, g->t = t, g->m = m;
    g->t->goal_step = t->step + d->steps;
    snprintf(g->run, sizeof g->run, "%s/run", t->folder);
    snprintf(g->terminal, sizeof g->terminal, "%s/terminal.txt", t->folder);
    int rc = train(g, &scratch, err);
    if (rc == 0) /* an overlay may hold the drill's own folder too */
        rc = drill_compare(d, t, err);
    scratch_close(&scratch);
    job_fini(&g->job);
    json_decref(g->seals);
    free(g);
    return rc;
}
