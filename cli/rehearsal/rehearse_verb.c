/* `viaduct rehearse`: runs a few steps of a spec with `viaduct run`, undisturbed and disturbed.
 * The ranks kill themselves and halt as VIADUCT_REHEARSAL says; a halted run gets SIGTERM. */
#include <errno.h>
#include <limits.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "base/base.h"
#include "base/console.h"
#include "base/trees.h"
#include "cli/cli.h"
#include "cli/rehearsal/rehearse.h"
#include "launch/launch.h"
#include "report/report.h"
#include "run/run.h"

#define STEPS_DEFAULT 16
#define STEPS_MIN 3 /* a kill, a stop, and a step that shows what came of them */
#define STEPS_MAX 100000
#define TORCHRUN_MS 120000 /* and ten times the undisturbed run */
#define NO_SOURCES "torchrun knows neither the shares nor the residency of data.sources"
#define PATH_BYTES (PATH_MAX + 200)

struct rehearsal {
    const struct job_spec *spec;
    const struct secrets *secrets;
    unsigned steps;
    struct rehearsal_sites sites;
    char folder[PATH_MAX];
    json_t *calm, *noise, *result;
    bool ran_again, worth_timing;
    bool lenient; /* some operation on a GPU may have no deterministic kernel */
    uint64_t calm_ms;
};

/* One `viaduct run`, in FOLDER/NAME/run, with its traces in FOLDER/NAME. */
struct leg {
    const char *name;
    enum life life;
    unsigned kill, halt;
    const char *compared; /* no codec, no local steps; its ranks also write into FOLDER/COMPARED */
    bool timed;           /* with the spec's seals and the script's kernels, and without traces */
};

static volatile sig_atomic_t interrupted;
static void on_signal(int signo)
{
    interrupted = signo;
}

/* "NAME=JSON"; takes the value. The caller frees the text. */
static char *assignment(const char *name, json_t *value)
{
    char *json = json_dumps(value, 0), *text = NULL;
    CHECK(json != NULL && asprintf(&text, "%s=%s", name, json) >= 0);
    free(json);
    json_decref(value);
    return text;
}

/* ---- one run ---- */
static void path_of(const struct rehearsal *r, const struct leg *leg, const char *file, char *out)
{
    snprintf(out, PATH_BYTES, "%s/%s/%s", r->folder, leg->name, file);
}

static int start(const struct rehearsal *r, const struct leg *leg, pid_t *pid, struct err *err)
{
    char spec[PATH_BYTES], traces[PATH_BYTES], run[PATH_BYTES], said[PATH_BYTES];
    snprintf(spec, sizeof spec, "%s/spec.yaml", r->folder);
    path_of(r, leg, "", traces);
    path_of(r, leg, "run", run);
    path_of(r, leg, "terminal.txt", said);
    if (mkdir(traces, 0700) < 0 && errno != EEXIST)
        return err_errno(err, errno, "cannot create %s", traces);
    /* A framework's state has the paths of its files, so all runs use one folder for those. */
    char output[PATH_BYTES];
    snprintf(output, sizeof output, "%s/output", r->folder);
    if (leg->life == LIFE_FIRST)
        tree_remove(output);
    char updates[PATH_BYTES];
    snprintf(updates, sizeof updates, "%s/%s", r->folder, leg->compared ? leg->compared : "");
    if (leg->compared && mkdir(updates, 0700) < 0)
        return err_errno(err, errno, "cannot create %s", updates);
    char *sources = job_sources_override(r->spec, r->sites.name, r->sites.count);
    if (!sources)
        return err_set(err, ERR_USAGE,
                       "this machine counts as site %s, which may read none of data.sources",
                       job_home_site(r->spec));
    json_t *told =
        json_pack("{sssssisisiss?}", "folder", traces, "output", output, "life", leg->life, "kill",
                  leg->kill, "halt", leg->halt, "compare", leg->compared ? updates : NULL);
    json_object_update_new(
        told, leg->timed ? json_pack("{si}", "timed", leg->halt)
                         : json_pack("{ss}", "kernels", r->lenient ? "lenient" : "strict"));
    char *sites = assignment("sites", sites_json(&r->sites)),
         *orders = assignment("VIADUCT_REHEARSAL", told);
    /* With rare snapshots, a restart would go back to the first step and show nothing. */
    char seals[60] = "checkpoint={}";
    if (!leg->timed || r->spec->ram_every)
        snprintf(seals, sizeof seals, "checkpoint={ram_every: %u}",
                 leg->timed ? r->spec->ram_every : 1);
    const char *argv[] = {
        "run",
        spec,
        "--dir",
        run,
        sites,
        sources,
        "export=null",
        "coordinator=null",
        "train.batch=null",
        seals,
        leg->compared ? "sync.between={wait: forever}" : "sync.between.wait=forever",
        leg->life == LIFE_AFTER_RESUME ? "--resume" : NULL,
        NULL};
    int rc = launch_local(&(struct launch){.argv = argv,
                                           .env = (const char *const[]){orders, NULL},
                                           .output_path = said,
                                           .keep_fd = -1,
                                           .own_session = true,
                                           .dies_with_us = true,
                                           .kind = PROGRAM_MPIRUN},
                          pid, err);
    free(sites);
    free(sources);
    free(orders);
    return rc;
}

static bool has_halted(const struct rehearsal *r, const struct leg *leg)
{
    char file[100], path[PATH_BYTES];
    for (unsigned s = 0; s < r->sites.count; s++)
        for (unsigned rank = 0; rank < r->sites.ranks[s]; rank++) {
            snprintf(file, sizeof file, "%s-%u.%u.halted", r->sites.name[s], rank,
                     leg->kill ? LIFE_AFTER_KILL : leg->life);
            path_of(r, leg, file, path);
            if (access(path, F_OK) < 0)
                return false;
        }
    return true;
}

/* ERR_JOB: the run ended before its ranks halted. */
static int run_leg(const struct rehearsal *r, const struct leg *leg, struct err *err)
{
    char path[PATH_BYTES], why[600];
    struct process_end end;
    pid_t pid;
    bool halted = false;
    TRY(start(r, leg, &pid, err));
    while (process_look(pid, &end) == PROCESS_RUNS) {
        halted = has_halted(r, leg);
        if (halted || interrupted) {
            kill(pid, SIGTERM);
            process_wait(pid, &end);
            break;
        }
        nanosleep(&(struct timespec){0, 20000000}, NULL);
    }
    if (interrupted)
        return err_set(err, ERR_ABORTED, "interrupted");
    if (halted)
        return 0;
    path_of(r, leg, "run", path);
    report_text(path, "error", why, sizeof why);
    path_of(r, leg, "terminal.txt", path);
    if (!*why)
        last_line_of(path, why, sizeof why);
    return err_set(err, ERR_JOB, "%s", why);
}

static json_t *read_leg(const struct rehearsal *r, const struct leg *leg)
{
    char path[PATH_BYTES];
    path_of(r, leg, "", path);
    return trace_read(path, &r->sites);
}

/* ---- the undisturbed run ---- */
static bool has_mark(const struct rehearsal *r, const struct leg *leg, const char *mark)
{
    char path[PATH_BYTES];
    path_of(r, leg, mark, path);
    return access(path, F_OK) == 0;
}

static void add_note(const struct rehearsal *r, const char *text)
{
    json_array_append_new(json_object_get(r->result, "notes"), json_string(text));
}

static void add_notices(const struct rehearsal *r, const struct leg *leg)
{
    char path[PATH_BYTES];
    path_of(r, leg, "run/report.json", path);
    json_t *report = json_load_file(path, 0, NULL), *notice;
    size_t i;
    json_array_foreach(json_object_get(report, "notices"), i, notice)
    {
        if (strcmp(text_at(notice, "kind"), "overhead") != 0) /* of a seal in each step */
            add_note(r, text_at(notice, "text"));
    }
    json_decref(report);
}

static int run_strict_or_lenient(struct rehearsal *r, const struct leg *leg, struct err *err)
{
    char path[PATH_BYTES];
    r->lenient = false;
    int rc = run_leg(r, leg, err);
    if (rc != ERR_JOB || !has_mark(r, leg, "made-deterministic"))
        return rc;
    fprintf(stderr, "that failed; now also with operations that have no deterministic kernel\n");
    path_of(r, leg, "", path);
    tree_remove(path);
    r->lenient = true;
    return run_leg(r, leg, err);
}

static int run_calm(struct rehearsal *r, bool sites_given, struct err *err)
{
    char run[PATH_BYTES];
    struct leg leg = {"undisturbed", .halt = r->steps};
    uint64_t began_ms = clock_now_ms();
    bool whole = sites_choose(r->spec, sites_given ? RANKS_MAX : 0, &r->sites);
    fprintf(stderr, "training up to %u steps undisturbed, with %u rank%s\n", r->steps,
            sites_ranks(&r->sites), sites_ranks(&r->sites) == 1 ? "" : "s");
    int rc = run_strict_or_lenient(r, &leg, err);
    if (rc == ERR_JOB && !whole && (whole = sites_choose(r->spec, MESH_RANKS_MAX, &r->sites))) {
        fprintf(stderr, "that failed; the script may need its mesh, so now with %u ranks\n",
                sites_ranks(&r->sites));
        leg.name = "undisturbed-all-ranks";
        rc = run_strict_or_lenient(r, &leg, err);
    }
    if (rc == ERR_JOB) {
        path_of(r, &leg, "run", run);
        script_ends_tell(run, false, stderr);
        return err_wrap(
            err, "the script fails even undisturbed%s",
            whole ? "" : " (if it needs more ranks, add 'sites=[{name: a, ranks: N}]')");
    }
    TRY(rc);
    r->calm_ms = clock_now_ms() - began_ms;
    r->calm = read_leg(r, &leg);
    r->worth_timing = has_mark(r, &leg, "worth-timing");
    add_notices(r, &leg);
    if (r->lenient)
        add_note(r, "the script fails if all kernels must be deterministic. Call "
                    "torch.use_deterministic_algorithms(True) to see the operation");
    else if (has_mark(r, &leg, "made-deterministic"))
        add_note(r,
                 "the rehearsal turned on deterministic kernels. A run has them only if the script "
                 "calls torch.use_deterministic_algorithms(True); else a restart may change the "
                 "rounding");
    return 0;
}

/* ---- the disturbed run, and the verdict ---- */
static void set_text(json_t *o, const char *key, const char *text)
{
    json_object_set_new(o, key, json_string(text));
}

/* What differs between two undisturbed runs is no fault of a restart. *difference: of those. */
static int run_again(struct rehearsal *r, json_t **difference, struct err *err)
{
    const struct leg leg = {"again", .halt = r->steps};
    char output[PATH_BYTES], aside[PATH_BYTES];
    snprintf(output, sizeof output, "%s/output", r->folder);
    snprintf(aside, sizeof aside, "%s/disturbed/output", r->folder);
    fprintf(stderr, "some values differ; training undisturbed once more\n");
    bool moved = rename(output, aside) == 0; /* the resume may need these files */
    TRY(run_leg(r, &leg, err));
    tree_remove(output);
    if (moved && rename(aside, output) < 0)
        return err_errno(err, errno, "cannot move %s", aside);
    json_t *again = read_leg(r, &leg);
    trace_noise(r->calm, again, r->noise);
    *difference = trace_difference(r->calm, again, LIFE_FIRST, LIFE_FIRST, r->noise);
    json_decref(again);
    return 0;
}

/* Of the disturbed run up to this life. failure: why it ended early, or NULL. */
static int judge(struct rehearsal *r, const json_t *trace, enum life life, const char *failure,
                 struct err *err)
{
    trace_noise(r->calm, trace, r->noise);
    json_t *d = trace_difference(r->calm, trace, LIFE_FIRST, LIFE_FIRST, r->noise),
           *later = trace_difference(r->calm, trace, life, life, r->noise);
    bool doubt = !d && later && !r->ran_again;
    json_decref(later);
    if (doubt) {
        r->ran_again = true;
        TRY(run_again(r, &d, err));
    }
    if (d) {
        set_text(r->result, "verdict", "unrepeatable");
    } else if ((d = trace_difference(r->calm, trace, life, life, r->noise)) || failure) {
        set_text(r->result, "verdict", "differs");
        set_text(r->result, "after", life == LIFE_AFTER_KILL ? "kill" : "resume");
        if (failure)
            set_text(r->result, "error", failure);
    }
    bool same = !d && !failure;
    if ((!d || json_object_get(r->result, "after")) &&
        (!same || !json_array_size(json_object_get(r->result, "hints"))))
        json_object_set_new(r->result, "hints", trace_hints(r->calm, trace, life, same, r->noise));
    json_object_del(d, "life");
    if (d)
        json_object_set_new(r->result, "difference", d);
    return 0;
}

static bool is_same(const struct rehearsal *r)
{
    return strcmp(json_string_value(json_object_get(r->result, "verdict")), "same") == 0;
}

static int run_disturbed(struct rehearsal *r, const struct leg *leg, struct err *err)
{
    struct err why = ERR_INIT;
    enum life life = leg->kill ? LIFE_AFTER_KILL : leg->life;
    int rc = run_leg(r, leg, &why);
    if (rc < 0 && rc != ERR_JOB)
        return err_set(err, rc, "%s", why.text);
    json_t *trace = read_leg(r, leg);
    if (rc == 0 && !trace_has(trace, life))
        rc = err_set(&why, ERR_JOB, "it makes no step");
    rc = judge(r, trace, life, rc < 0 ? why.text : NULL, err);
    json_decref(trace);
    return rc;
}

/* A resume without a checkpoint would begin anew, and be the same. */
static int check_saved(const struct rehearsal *r, const struct leg *leg, struct err *err)
{
    char run[PATH_BYTES], checkpoint[PATH_MAX];
    path_of(r, leg, "run", run);
    report_text(run, "checkpoint.path", checkpoint, sizeof checkpoint);
    return *checkpoint ? 0 : err_set(err, ERR_JOB, "the stop saved no checkpoint");
}

static int rehearse(struct rehearsal *r, bool sites_given, struct err *err)
{
    TRY(run_calm(r, sites_given, err));
    struct rehearsal_course c = trace_course(r->calm);
    if (c.steps < STEPS_MIN)
        return err_set(err, ERR_USAGE,
                       "the script's first loop has only %u step%s, and a rehearsal needs %u; give "
                       "it more epochs or steps",
                       c.steps, c.steps == 1 ? "" : "s", STEPS_MIN);
    json_object_update_new(
        r->result, json_pack("{sisisiso}", "steps", c.steps, "kill_step", c.kill + 1, "stop_step",
                             c.stop, "sites", sites_json(&r->sites)));
    fprintf(stderr, "training with a kill in step %u, and a stop after step %u\n", c.kill + 1,
            c.stop);
    const struct leg killed = {"disturbed", .kill = c.kill, .halt = c.stop};
    TRY(run_disturbed(r, &killed, err));
    if (!is_same(r))
        return 0;
    TRY(check_saved(r, &killed, err));
    fprintf(stderr, "resuming from the checkpoint\n");
    TRY(run_disturbed(r, &(struct leg){killed.name, LIFE_AFTER_RESUME, .halt = r->steps}, err));
    if (is_same(r) && c.has_epochs && !c.crosses_epoch)
        json_array_append_new(json_object_get(r->result, "notes"),
                              json_string("no restart followed the end of an epoch. To test what "
                                          "changes once per epoch, use more --steps or less data"));
    return 0;
}

/* ---- plain torchrun ---- */
static const char *why_not_torchrun(const struct rehearsal *r)
{
    if (strcmp(text_at(r->result, "verdict"), "unrepeatable") == 0)
        return "two undisturbed runs differ";
    if (job_training_sites(r->spec) < 2)
        return "one site is one torchrun job";
    return r->spec->source_count ? NO_SOURCES : NULL;
}

/* The updates come from a run of their own, so that recording them cannot change `verdict`. */
static int run_torchrun(struct rehearsal *r, const struct leg *leg, json_t **result,
                        struct err *err)
{
    char folder[PATH_BYTES], output[PATH_BYTES];
    snprintf(folder, sizeof folder, "%s/%s", r->folder, leg->compared);
    snprintf(output, sizeof output, "%s/%s/output", r->folder, leg->compared);
    fprintf(stderr, "%s, without codec and local steps\n",
            leg->timed ? "timing the steps of one site" : "recording each update");
    int rc = run_leg(r, leg, err);
    if (rc == ERR_JOB) {
        err_wrap(err, "the script fails while its updates are %s",
                 leg->timed ? "timed" : "recorded");
        *result = torchrun_without_result("unknown", err->text);
        return 0;
    }
    TRY(rc);
    fprintf(stderr, "training under plain torchrun, with %u rank%s\n", sites_ranks(&r->sites),
            sites_ranks(&r->sites) == 1 ? "" : "s");
    return torchrun_compare(&(struct torchrun_trial){.spec = r->spec,
                                                     .sites = &r->sites,
                                                     .folder = folder,
                                                     .output = output,
                                                     .timed = leg->timed,
                                                     .patience_ms = TORCHRUN_MS + 10 * r->calm_ms,
                                                     .interrupted = &interrupted},
                            result, err);
}

static int add_torchrun(struct rehearsal *r, struct err *err)
{
    const char *why = why_not_torchrun(r);
    json_t *result = why ? torchrun_without_result("skipped", why) : NULL;
    if (!why)
        TRY(run_torchrun(r, &(struct leg){"exact", .halt = r->steps, .compared = "torchrun"},
                         &result, err));
    json_object_set_new(result, "ranks", json_integer(sites_ranks(&r->sites)));
    json_object_set_new(r->result, "torchrun", result);
    return 0;
}

/* Of one site: two would take each other's GPUs and cores, and have no real link. */
static int add_times(struct rehearsal *r, struct err *err)
{
    const struct leg leg = {"timed", .halt = (unsigned)number_at(r->result, "steps"),
                            .compared = "times", .timed = true};
    if (!r->worth_timing || strcmp(text_at(r->result, "verdict"), "differs") == 0)
        return 0;
    json_t *result = r->spec->source_count ? torchrun_without_result("skipped", NO_SOURCES) : NULL;
    sites_keep_one(r->spec, &r->sites);
    if (!result)
        TRY(run_torchrun(r, &leg, &result, err));
    json_object_del(result, "verdict");
    json_object_update_new(
        result, json_pack("{sssi}", "site", r->sites.name[0], "ranks", r->sites.ranks[0]));
    json_object_set_new(r->result, "step_seconds", result);
    return 0;
}

/* ---- the folder ---- */
static int make_folder(struct rehearsal *r, const struct job *job, struct err *err)
{
    char path[PATH_BYTES];
    const char *above = getenv("TMPDIR");
    above = above && *above ? above : "/tmp";
    snprintf(path, sizeof path, "%s/viaduct-rehearse-XXXXXX", above);
    if (!mkdtemp(path) || !realpath(path, r->folder))
        return err_errno(err, errno, "cannot create a folder in %s; set TMPDIR", above);
    return job_store(job, r->folder, "spec.yaml", err);
}

static int conclude(struct rehearsal *r, int rc, bool json, struct err *err)
{
    bool keeps = rc == 0 ? !verdict_passes(r->result) : rc != ERR_USAGE && !interrupted;
    if (!keeps && *r->folder)
        tree_remove(r->folder);
    if (rc < 0) {
        int code = err_print("rehearse", err);
        if (keeps && *r->folder)
            fprintf(stderr, "The runs and their logs are in %s\n", r->folder);
        return interrupted ? 128 + interrupted : code;
    }
    if (keeps)
        set_text(r->result, "folder", r->folder);
    verdict_advise(r->result);
    char *text = NULL;
    size_t size = 0;
    FILE *out = console_draft_open(&text, &size);
    if (json) {
        json_dumpf(r->result, out, JSON_COMPACT | JSON_SORT_KEYS);
        fputc('\n', out);
    } else {
        verdict_print(r->result, out);
    }
    console_draft_close(out);
    console_lines(stdout, secrets_mask_text(r->secrets, text)); /* it has the script's variables */
    free(text);
    return !verdict_passes(r->result);
}

static int rehearse_own_loop(struct rehearsal *r, struct job *job, bool sites_given, bool in_place,
                             struct err *err)
{
    struct scratch scratch = {0};
    int rc = in_place ? 0 : scratch_open(&scratch, job, err);
    if (rc == 0)
        rc = make_folder(r, job, err);
    if (rc == 0)
        rc = rehearse(r, sites_given, err);
    if (rc == 0)
        rc = add_torchrun(r, err);
    if (rc == 0)
        rc = add_times(r, err);
    scratch_close(&scratch);
    return rc;
}

static int rehearse_unchanged(struct rehearsal *r, const struct job *job, bool sites_given,
                              bool in_place, struct err *err)
{
    const struct unchanged_trial t = {job,         r->folder, r->steps,
                                      sites_given, in_place,  &interrupted};
    TRY(make_folder(r, job, err));
    return unchanged_rehearse(&t, r->result, err);
}

static int rehearse_job(struct job *job, const struct args *a, unsigned steps)
{
    struct err err = ERR_INIT;
    if (!job->spec.own_loop) {
        err_set(&err, ERR_USAGE, "%s",
                job->spec.worker.program
                    ? "this command is for a script with its own loop, and the spec lacks "
                      "`parallel: script`. Add that line, and call viaduct.join(model, state=...) "
                      "in the script; see docs/manual/pytorch.md"
                    : "this command is for your own script, with `parallel: script`. A built-in "
                      "model has no state to name; try it with `viaduct run SPEC train.steps=20`");
        return err_print("rehearse", &err);
    }
    bool sites_given = false;
    for (unsigned i = 0; i < a->override_count; i++)
        sites_given = sites_given || strncmp(a->override[i], "sites", 5) == 0;
    struct rehearsal r = {.spec = &job->spec,
                          .secrets = &job->secrets,
                          .steps = steps,
                          .noise = json_object(),
                          .result = json_pack("{sss[]s[]}", "verdict", "same", "hints", "notes")};
    const int signals[] = {SIGINT, SIGTERM, SIGHUP};
    for (unsigned i = 0; i < ARRAY_LEN(signals); i++)
        sigaction(signals[i], &(struct sigaction){.sa_handler = on_signal, .sa_flags = SA_RESTART},
                  NULL);
    bool in_place = args_value(a, "--in-place") != NULL;
    int rc = job->spec.torchrun ? rehearse_unchanged(&r, job, sites_given, in_place, &err)
                                : rehearse_own_loop(&r, job, sites_given, in_place, &err);
    int code = conclude(&r, rc, args_value(a, "--json") != NULL, &err);
    json_decref(r.calm);
    json_decref(r.noise);
    json_decref(r.result);
    /* Such a spec cannot be rehearsed, whatever the search for the program's save has found. */
    const bool lacks_key = job->spec.torchrun && !job->spec.worker.resume_args;
    return lacks_key && !interrupted ? err_exit_code(ERR_USAGE) : code;
}

int verb_rehearse(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    uint64_t steps = STEPS_DEFAULT;
    if (args_parse(&a, argc, argv, &err) < 0 ||
        args_one_spec(&a, "rehearse SPEC [--steps N] [--in-place] [--json] [key.path=value ...]",
                      &err) < 0 ||
        args_number(&a, "--steps", STEPS_MAX, &steps, &err) < 0 ||
        (steps < STEPS_MIN && err_set(&err, ERR_USAGE, "--steps must be at least %u", STEPS_MIN)))
        return err_print("rehearse", &err);
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    int rc = cli_load_spec("rehearse", job, a.positional[0], &a, true);
    int code = rc < 0 ? err_exit_code(rc) : rehearse_job(job, &a, (unsigned)steps);
    job_fini(job);
    free(job);
    return code;
}
