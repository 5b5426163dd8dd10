/* Where a fresh start begins: the newest checkpoint that verifies, under any site's folder, and
 * that the log has not taken back. */
#include "coordinator/shell/shell.h"

#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define COPIES_LOOKED_AT 4096

struct finding {
    struct shell *s; /* NULL: nobody is told what is passed over */
    unsigned damaged;
    char first[600];
    struct history logged; /* of an own-loop run it voids nothing */
};

static void on_damaged(void *arg, const char *text)
{
    struct finding *f = arg;
    if (f->damaged++ == 0)
        snprintf(f->first, sizeof f->first, "%s", text);
    if (!f->s)
        return;
    log_warn(&f->s->log, "skipping a damaged checkpoint: %s", text);
    shell_event(f->s, "damaged", "coordinator", 0, "%s", text);
}

/* Left where nobody answered when the run went back below it. */
static bool is_void(void *arg, const struct ckpt_found *found)
{
    struct finding *f = arg;
    uint64_t base;
    if (!history_annuls(&f->logged, found->generation, found->step, &base))
        return false;
    if (f->s)
        shell_event(f->s, "void", "coordinator", found->step,
                    "skipping the checkpoint at %s, because the run returned to step %llu later",
                    found->site, (unsigned long long)base);
    return true;
}

/* A log that is damaged says nothing: a resume puts it aside. */
static void read_log(const char *run_dir, struct history *h)
{
    char path[700];
    struct decision_log *db;
    struct err ignored = ERR_INIT;
    snprintf(path, sizeof path, "%s/log/decisions.db", run_dir);
    if (access(path, F_OK) < 0 || decision_log_sqlite.open(path, &db, &ignored) < 0)
        return;
    if (history_replay(db, h, &ignored) < 0)
        h->began_count = 0;
    decision_log_sqlite.close(db);
}

unsigned shell_site(const struct shell *s, const char *name)
{
    unsigned i = 0;
    while (i < s->job.spec.site_count && strcmp(s->job.spec.sites[i].name, name) != 0)
        i++;
    return i;
}

/* The other copies of the one we start from: those that verify are told in the report, those that
 * do not are named. */
static void verify_copies(struct finding *f, const char *root, const struct ckpt_found *base)
{
    struct err err = ERR_INIT;
    struct ckpt_manifest m;
    uint32_t count = 0;
    struct ckpt_found *all = calloc(COPIES_LOOKED_AT, sizeof *all);
    CHECK(all != NULL);
    if (ckpt_list(root, all, COPIES_LOOKED_AT, &count, &err) < 0)
        log_warn(&f->s->log, "%s", err.text);
    for (uint32_t i = 0; i < count; i++) {
        bool copy =
            all[i].published && all[i].step == base->step && strcmp(all[i].site, base->site) != 0;
        if (!copy)
            continue;
        int opened = ckpt_open(&fs_real, all[i].dir, &m, &err), rc = opened;
        if (opened == 0) {
            rc = ckpt_verify(&fs_real, all[i].dir, &m, &err);
            ckpt_manifest_fini(&m);
        }
        if (rc == 0 && all[i].generation == base->generation &&
            shell_site(f->s, all[i].site) < REPORT_SITES_MAX)
            f->s->saved.sites |= 1ull << shell_site(f->s, all[i].site);
        else if (rc < 0)
            on_damaged(f, err.text);
    }
    free(all);
}

static void start_from(struct shell *s, const struct ckpt_found *found,
                       const struct ckpt_meta *meta)
{
    s->config.checkpoint.have = true;
    s->config.checkpoint.step = meta->step;
    s->config.checkpoint.generation = meta->generation;
    s->config.checkpoint.view = meta->view;
    s->config.checkpoint.pass = meta->pass;
    s->config.checkpoint.first = meta->position;
    s->config.checkpoint.pace = meta->pace;
    if (strcmp(meta->phase, phase_name(PHASE_PRUNE)) == 0) /* it ends by the rules it began with */
        s->config.placement.plan.phases.limited = meta->limited_pruning;
    s->history.own_step = meta->step;
    s->history.pace = meta->pace; /* to say its step, before the log is read */
    s->history.ledger = job_ledger(&s->job.spec, meta->samples_per_pass);
    s->config.checkpoint.uneven_epochs =
        s->history.own
            ? 0
            : ledger_uneven_epochs(s->history.ledger, meta->trained_steps, meta->position);
    s->saved.have = true;
    s->saved.step = meta->step;
    snprintf(s->saved.path, sizeof s->saved.path, "ckpt/%s/step-%08llu", found->site,
             (unsigned long long)found->step);
    if (shell_site(s, found->site) < REPORT_SITES_MAX)
        s->saved.sites = 1ull << shell_site(s, found->site);
    shell_event(s, "resumed", "coordinator", meta->step, "from %s", s->saved.path);
}

static int only_damaged(const struct finding *f, int code, struct err *err)
{
    return err_set(err, code,
                   "all checkpoints of this run are damaged; first: %s. Restore a copy of that "
                   "folder, or start a new run in another --dir",
                   f->first);
}

int coordinator_can_resume(const struct job_spec *spec, const struct ckpt_meta *m, struct err *err)
{
    if (m->merged_json)
        return err_set(err, ERR_USAGE,
                       "the checkpoint is an average, and has no optimizer state to resume; start "
                       "a new run from it, with --from and without --resume");
    if ((spec->mode != MODE_LANES) != (m->script_json != NULL))
        return err_set(err, ERR_USAGE,
                       "the checkpoint was made %s `parallel: script`, and a resume cannot change "
                       "that; start a new run in another --dir",
                       spec->mode != MODE_LANES ? "without" : "with");
    if (spec->mode != MODE_LANES) /* its script decides whether there is more to do */
        return 0;
    struct job_trained t = {.round = m->step,
                            .pace = m->pace,
                            .samples = m->samples_per_pass,
                            .pass = m->pass,
                            .position = m->position,
                            .pruned = strcmp(m->phase, phase_name(PHASE_PRUNE)) == 0};
    return job_resume_trained(spec, &t, err);
}

int coordinator_base(const char *run_dir, struct ckpt_found *out, uint64_t *steps, struct err *err)
{
    char path[700];
    struct ckpt_manifest m;
    struct finding f = {0};
    read_log(run_dir, &f.logged);
    snprintf(path, sizeof path, "%s/ckpt", run_dir);
    int rc = ckpt_newest_present(&fs_real, path, out, &m, f.logged.own ? NULL : is_void, on_damaged,
                                 &f, err);
    if (rc == 0) {
        *steps = m.meta.trained_steps;
        ckpt_manifest_fini(&m);
    } else if (rc == ERR_NOT_FOUND && f.damaged)
        rc = only_damaged(&f, ERR_CORRUPT, err);
    history_free(&f.logged);
    return rc;
}

bool coordinator_annuls(const char *run_dir, const struct ckpt_found *found)
{
    struct finding f = {0};
    read_log(run_dir, &f.logged);
    bool annuls = is_void(&f, found);
    history_free(&f.logged);
    return annuls;
}

uint32_t coordinator_generation(const char *run_dir)
{
    struct history logged = {0};
    read_log(run_dir, &logged);
    uint32_t generation = logged.generation;
    history_free(&logged);
    return generation;
}

/* The report goes on naming the newest: without it the next resume would take the run for one that
 * never had a checkpoint, and begin at step 1. */
static void name_damaged(struct shell *s, const char *root)
{
    struct ckpt_found *all = calloc(COPIES_LOOKED_AT, sizeof *all);
    uint32_t count = 0, i = 0;
    struct err none = ERR_INIT;
    CHECK(all != NULL);
    (void)ckpt_list(root, all, COPIES_LOOKED_AT, &count, &none); /* those that can be found */
    while (i < count && !all[i].published)
        i++;
    if (i < count) {
        s->saved.have = true;
        s->saved.step = all[i].step;
        snprintf(s->saved.path, sizeof s->saved.path, "ckpt/%s/step-%08llu", all[i].site,
                 (unsigned long long)all[i].step);
    }
    free(all);
}

static int check_job(const struct shell *s, const struct ckpt_found *found,
                     const struct ckpt_meta *meta, struct err *err)
{
    if (s->history.own || strcmp(meta->job_id, s->run.job) == 0)
        return 0;
    return err_set(
        err, ERR_USAGE,
        "ckpt/%s/step-%08llu is a checkpoint of another run (job %s; this is job %s). "
        "Remove it, or copy it into the ckpt/%s of a new --dir and resume that run there",
        found->site, (unsigned long long)found->step, meta->job_id, s->run.job, found->site);
}

static void keep_base(struct shell *s, const struct ckpt_manifest *m)
{
    if (s->history.own)
        return;
    s->base.samples = m->meta.samples_per_pass;
    s->base.layout_hash = layout_hash(&m->layout);
    s->base.elems = m->layout.elems;
    snprintf(s->base.data_sha256, sizeof s->base.data_sha256, "%s", m->meta.data_sha256);
    snprintf(s->base.optimizer, sizeof s->base.optimizer, "%s", m->meta.optimizer);
}

/* Those of `viaduct run --from` stand in for a checkpoint of step 0. A script with its own loop
 * loads them itself. */
static int find_first_weights(struct shell *s, struct err *err)
{
    char path[700];
    struct ckpt_manifest m;
    snprintf(path, sizeof path, "%s/" CKPT_FROM_RECORD, s->run.path);
    if (s->history.own || access(path, F_OK) < 0)
        return 0;
    snprintf(path, sizeof path, "%s/" CKPT_FROM_DIR, s->run.path);
    if (ckpt_open(&fs_real, path, &m, err) < 0)
        return err_wrap(err, "this run needs the weights of --from until its first checkpoint");
    s->base.elems = m.layout.elems;
    ckpt_manifest_fini(&m);
    s->config.checkpoint.have = true;
    return 0;
}

static int find(struct finding *f, struct err *err)
{
    struct shell *s = f->s;
    char root[700];
    struct ckpt_found found;
    struct ckpt_manifest m;
    snprintf(root, sizeof root, "%s/ckpt", s->run.path);
    int rc = ckpt_newest(&fs_real, root, &found, &m, s->history.own ? NULL : is_void, on_damaged, f,
                         err);
    if (rc == ERR_NOT_FOUND && f->damaged) {
        name_damaged(s, root);
        return only_damaged(f, ERR_NOT_FOUND, err);
    }
    if (rc == ERR_NOT_FOUND)
        return find_first_weights(s, err);
    TRY(rc);
    rc = coordinator_can_resume(&s->job.spec, &m.meta, err);
    if (rc == 0)
        rc = check_job(s, &found, &m.meta, err);
    if (rc == 0) {
        start_from(s, &found, &m.meta);
        keep_base(s, &m);
    }
    ckpt_manifest_fini(&m);
    TRY(rc);
    verify_copies(f, root, &found);
    s->config.checkpoint.sites = (uint8_t)s->saved.sites;
    return 0;
}

int shell_find_base(struct shell *s, struct err *err)
{
    struct finding f = {.s = s};
    int rc = history_replay(s->db, &f.logged, err);
    if (rc == 0)
        rc = find(&f, err);
    history_free(&f.logged);
    uint32_t leader = 0; /* see restore_outrank_hubs */
    if (rc == 0 && s->history.own)
        rc = leader_read_made(s->run.path, &leader, err);
    s->config.checkpoint.generation = MAX(s->config.checkpoint.generation, leader * LEADER_SPAN);
    return rc;
}

/* All sites that are not `via: join` keep their checkpoints in this run directory. */
static bool report_published(struct shell *s, uint64_t step, uint32_t generation)
{
    char root[700];
    struct err err = ERR_INIT;
    uint32_t count = 0;
    bool any = false;
    struct ckpt_found *found = calloc(COPIES_LOOKED_AT, sizeof *found);
    CHECK(found != NULL);
    snprintf(root, sizeof root, "%s/ckpt", s->run.path);
    if (ckpt_list_step(root, step, found, COPIES_LOOKED_AT, &count, &err) < 0)
        log_warn(&s->log, "%s", err.text);
    for (uint32_t i = 0; i < count; i++) {
        unsigned site = shell_site(s, found[i].site);
        if (!found[i].published || found[i].generation != generation)
            continue;
        if (!any)
            snprintf(s->saved.path, sizeof s->saved.path, "ckpt/%s/step-%08llu", found[i].site,
                     (unsigned long long)step);
        if (site < REPORT_SITES_MAX)
            s->saved.sites |= 1ull << site;
        any = true;
    }
    free(found);
    s->saved.have = any;
    s->saved.step = any ? step : 0;
    return any;
}

void shell_find_published(struct shell *s)
{
    const struct history *h = &s->history;
    const struct view *v = core_view(s->core);
    for (unsigned i = h->checkpoint_count; i-- > 0;)
        if (report_published(s, h->checkpoint[i].step, h->checkpoint[i].generation))
            return;
    if (v->base_from == BASE_CHECKPOINT)
        report_published(s, v->base, v->base_generation);
}

int shell_recall_base(struct shell *s, struct err *err)
{
    char dir[1024];
    struct ckpt_manifest m;
    if (s->declaration_bytes || !s->saved.have)
        return 0;
    snprintf(dir, sizeof dir, "%s/%s", s->run.path, s->saved.path);
    TRY(ckpt_open(&fs_real, dir, &m, err));
    keep_base(s, &m);
    ckpt_manifest_fini(&m);
    return 0;
}
