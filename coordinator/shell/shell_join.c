/* Processes that join: what a rank declares, where each is found, and that the ranks of a gang find
 * each other. */
#include "lib/base/training/prune.h"
#include "coordinator/shell/shell.h"

#include <stdlib.h>
#include <string.h>

#include "coordinator/shell/shell_enrol.h"
#include "lib/optim/optim.h"

/* The position in the epoch that a checkpoint has is worthless with other data. */
static int check_data_of_base(const struct shell *s, const struct msg_join *m,
                              const struct declaration *d, const char *who, struct err *err)
{
    if (strcmp(d->data_sha256, s->base.data_sha256) != 0)
        return err_set(err, ERR_USAGE,
                       "%s has different training data (sha256 %.12s) than the checkpoint (sha256 "
                       "%.12s); resume with the files that the run had",
                       who, d->data_sha256, s->base.data_sha256);
    if (m->samples_per_pass != s->base.samples)
        return err_set(err, ERR_USAGE,
                       "%s has %llu samples, but the checkpoint was trained on %llu; resume with "
                       "the data that the run had",
                       who, (unsigned long long)m->samples_per_pass,
                       (unsigned long long)s->base.samples);
    return 0;
}

/* When the log is lost, the checkpoint says what the run was. */
static int check_against_base(const struct shell *s, const struct msg_join *m,
                              const struct declaration *d, const char *who, struct err *err)
{
    struct optim_config optim = s->config.placement.plan.optim;
    optim_declare(&optim, &d->optimizer);
    if (m->layout_hash != s->base.layout_hash)
        return err_set(err, ERR_USAGE,
                       "%s has a different model than the checkpoint; `viaduct ckpt show` lists "
                       "its tensors. Resume with the program that the run had",
                       who);
    if (strcmp(optim_name(&optim), s->base.optimizer) != 0)
        return err_set(err, ERR_USAGE,
                       "%s has the optimizer %s, but the checkpoint has the state of %s; resume "
                       "with the program that the run had",
                       who, optim_name(&optim), s->base.optimizer);
    return 0;
}

void shell_size_deadlines(struct shell *s)
{
    struct optim_config optim = s->config.placement.plan.optim;
    optim_declare(&optim, &s->declaration.optimizer);
    uint64_t elems = s->declaration_bytes ? s->declaration.layout.elems : s->base.elems;
    /* The optimizer of an own loop is unknown, so it counts as Adam. */
    uint64_t copies = s->history.own ? 3 : 1 + optim_slots(&optim);
    core_set_state_bytes(s->core, elems * sizeof(float) * copies);
}

/* The first declaration of a rank at a site that stays, or of any rank with a hub, is everyone's;
 * those of the others must describe the same data. */
static int take_declaration(struct shell *s, const struct msg_join *m, const uint8_t *payload,
                            size_t size, struct err *err)
{
    char who[120], difference[TEXT_LIMIT];
    struct declaration d;
    int rc = 0;
    /* To decode a large model for each of many ranks would take minutes. */
    if (s->history.own && s->declaration_bytes && size == s->declaration_size &&
        m->layout_hash == core_plan(s->core)->layout_hash &&
        memcmp(payload, s->declaration_bytes, size) == 0)
        return 0;
    TRY(declaration_decode(&d, payload, size, err));
    shell_who(s, m->who, who);
    if (layout_hash(&d.layout) != m->layout_hash)
        rc = err_set(err, ERR_CORRUPT, "declares a model that does not match its hash");
    else if (s->base.samples && check_data_of_base(s, m, &d, who, err) < 0)
        rc = err->code;
    else if (s->declaration_bytes && strcmp(d.data_sha256, s->declaration.data_sha256) != 0)
        rc = err_set(err, ERR_JOB,
                     "%s has different training data (sha256 %.12s) than %s (sha256 %.12s); use "
                     "the same files at every site",
                     who, d.data_sha256, s->declared_by, s->declaration.data_sha256);
    else if (s->declaration_bytes && declaration_difference(&s->declaration, s->declared_by, &d,
                                                            who, difference, sizeof difference))
        rc = err_set(err, s->base.samples ? ERR_USAGE : ERR_JOB,
                     "%s; use the same spec and program at every site", difference);
    else if (!s->declaration_bytes && s->base.samples)
        rc = check_against_base(s, m, &d, who, err);
    if (rc == 0 && !s->declaration_bytes && s->config.placement.plan.phases.limited)
        rc = prune_check(&d.layout, err);
    if (rc < 0 || s->declaration_bytes) {
        declaration_fini(&d);
        return rc;
    }
    s->declaration_bytes = malloc(size);
    CHECK(s->declaration_bytes != NULL);
    memcpy(s->declaration_bytes, payload, size);
    s->declaration_size = size;
    s->declaration = d;
    snprintf(s->declared_by, sizeof s->declared_by, "%s", who);
    shell_size_deadlines(s);
    core_set_model_bytes(s->core, placement_model_bytes(&d.layout));
    return 0;
}

static int check_spec_is_current(const struct shell *s, struct process_id who, struct err *err)
{
    const char *site = s->job.spec.sites[who.site].name;
    if (!s->config.placement.hub || !enrol_is_outdated(s->run.path, site))
        return 0;
    return err_set(err, ERR_USAGE,
                   "site %s has the spec from before the resume, which changed it. Join with the "
                   "site's new token and the same --dir, which has its checkpoints%s",
                   site,
                   s->config.takeover.leader
                       ? ". If it has used that token to change over, `viaduct token` makes another"
                       : "");
}

static const char *kernels_advice(const struct job_spec *spec)
{
    struct job_worker script;
    if (!job_worker_of(spec, &script))
        return "set VIADUCT_KERNELS=plain (or avx2, if all CPUs have it), or use one kind of GPU,";
    return job_worker_is_python(&script)
               ? "set ATEN_CPU_CAPABILITY=default (or avx2), or use one kind of GPU,"
               : "let the program use the same kernels";
}

/* Gradients of another instruction set have other bits, so the weights are no longer those of a run
 * on one kind of CPU. Earlier starts count, too. */
static void note_kernels(struct shell *s, const struct msg_join *m, const char *who)
{
    char path[700], *seen = s->kernels;
    size_t used = strlen(seen), more = strlen(m->kernels);
    struct err err = ERR_INIT;
    if (more == 0 || strpbrk(m->kernels, " \n") || strstr(seen, m->kernels) ||
        used + more + 2 > sizeof s->kernels)
        return;
    if (used)
        shell_event(s, "mixed kernels", who, core_round(s->core),
                    "uses %s kernels, and this run began with %.*s, so the weights will not be "
                    "bitwise reproducible. For reproducible weights, %s on every machine",
                    m->kernels, (int)strcspn(seen, " "), seen, kernels_advice(&s->job.spec));
    snprintf(seen + used, sizeof s->kernels - used, "%s%s", used ? " " : "", m->kernels);
    snprintf(path, sizeof path, "%s/state/kernels", s->run.path);
    if (fs_publish_file(&fs_real, path, seen, strlen(seen), &err) < 0)
        log_warn(&s->log, "%s", err.text);
}

static void admit(struct shell *s, struct member *me, const struct msg_join *m)
{
    char who[120];
    struct member *old = shell_member(s, m->who);
    if (old && old != me) { /* a broken link that nobody has noticed yet */
        struct link *stale = old->link;
        *old = (struct member){0};
        link_close(stale);
    }
    me->joined = true;
    me->left = false;
    if (!shell_is_current(s, m->who)) /* the core puts it out */
        return;
    if (m->who.role == ROLE_WORKER) {
        if (s->joined[m->who.site].incarnation != m->who.instance)
            s->joined[m->who.site].ranks = (struct rank_set){0};
        s->joined[m->who.site].incarnation = m->who.instance;
        rank_set_add(&s->joined[m->who.site].ranks, m->who.index);
    }
    if (m->who.role == ROLE_PS && m->who.index < SLOTS_LIMIT) {
        struct slot_address *a = &s->address[m->who.index];
        a->instance = m->who.instance;
        memcpy(a->address_unix, m->address_unix, sizeof a->address_unix);
        memcpy(a->address_tls, m->address_tls, sizeof a->address_tls);
    }
    if (m->who.role == ROLE_WORKER && m->who.index < LANES_MAX) {
        struct rank_address *a = &s->rank[m->who.site][m->who.index];
        a->instance = m->who.instance;
        a->host = m->host;
        memcpy(a->address_tls, m->address_tls, sizeof a->address_tls);
    }
    shell_who(s, m->who, who);
    if (m->who.role == ROLE_WORKER) {
        note_kernels(s, m, who);
        shell_tell_unused(s, m);
    }
    if (m->who.role == ROLE_AGENT && m->samples_per_pass && s->config.mode == MODE_TORCHRUN)
        restarts_withdraw(s->restarts, who);
    restarts_back(s->restarts, who, loop_now_ms(s->loop));
    if (m->who.role == ROLE_AGENT && rank_set_has(&s->was_lost[m->who.site], m->who.index)) {
        rank_set_remove(&s->was_lost[m->who.site], m->who.index);
        shell_event(s, "back", who, core_round(s->core), "joined again");
    }
}

void shell_tell_gang(struct shell *s, struct process_id joined)
{
    const struct view_gang *g = &core_view(s->core)->gang[joined.site];
    if (joined.role != ROLE_WORKER || joined.instance != g->incarnation || g->ranks > LANES_MAX)
        return;
    struct msg_gang *m = calloc(1, sizeof *m);
    CHECK(m != NULL);
    *m = (struct msg_gang){
        .site = joined.site, .incarnation = g->incarnation, .rank_count = g->ranks};
    bool whole = true;
    for (unsigned r = 0; r < g->ranks; r++) {
        const struct rank_address *a = &s->rank[joined.site][r];
        whole = whole && a->instance == g->incarnation;
        m->host[r] = a->host;
        memcpy(m->address_tls[r], a->address_tls, ADDRESS_LIMIT);
    }
    for (unsigned i = 0; i < s->member_end && whole; i++) {
        struct member *to = &s->member[i];
        struct err err = ERR_INIT;
        bool rank = to->link && to->joined && to->who.role == ROLE_WORKER &&
                    to->who.site == joined.site && to->who.instance == g->incarnation;
        if (rank && link_send(to->link, MSG_GANG, core_view(s->core)->number, m, NULL, 0, &err) < 0)
            log_warn(&s->log, "%s", err.text);
    }
    free(m);
}

static void tell_cadence(struct shell *s, const struct member *to)
{
    struct err err = ERR_INIT;
    const struct msg_cadence m = {core_beat_seconds(s->core, to->who)};
    if (m.seconds > 1 && link_send(to->link, MSG_CADENCE, 0, &m, NULL, 0, &err) < 0)
        log_warn(&s->log, "%s", err.text);
}

bool shell_join(struct shell *s, struct member *me, const struct msg_join *m,
                const uint8_t *payload, size_t size)
{
    struct err err = ERR_INIT;
    if (!shell_same(m->who, me->who) || m->who.site >= s->job.spec.site_count) {
        shell_refuse(s, me->link, "joins under a different identity than it connected with");
        return false;
    }
    if (m->who.role == ROLE_AGENT && m->who.index >= s->job.spec.sites[m->who.site].nodes) {
        shell_refuse(s, me->link, "has a node number that its site does not have");
        return false;
    }
    if (m->who.role == ROLE_WORKER && !s->declaration_bytes && shell_visits(s, m->who.site) &&
        !s->config.placement.hub) {
        log_info(&s->log, "a rank of site %s must wait until a rank of a permanent site has joined",
                 s->job.spec.sites[m->who.site].name);
        link_close(me->link); /* it dials again */
        return false;
    }
    if (m->who.role == ROLE_WORKER && (check_spec_is_current(s, m->who, &err) < 0 ||
                                       take_declaration(s, m, payload, size, &err) < 0)) {
        bool fails = err.code == ERR_JOB || err.code == ERR_USAGE; /* the latter: a resume */
        if (fails)
            shell_fail_job(s, m->who, ERR_JOB, err_exit_code(err.code), err.text);
        else
            shell_refuse(s, me->link, err.text);
        return fails;
    }
    if (!shell_admits_visit(s, me, m) || shell_ends_visit(s, me, m))
        return false;
    admit(s, me, m);
    shell_access_tell(s, me); /* before any view */
    shell_audit_join(s, me);
    shell_note_pods(s, me, true);
    tell_cadence(s, me);
    if (m->who.role == ROLE_AGENT) {
        core_on_brings(s->core, loop_now_ms(s->loop), m->who.site, me->brings, s->out);
        shell_run(s);
    }
    core_on_join(s->core, loop_now_ms(s->loop), m, s->out);
    return true;
}
