#include "coordinator/shell/shell_enrol.h"

#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/rundir/service.h"
#include "coordinator/core/core_replace.h"
#include "coordinator/shell/shell_versions.h"
#include "slurm/slurm.h"

struct question {
    struct link *link;
    const struct msg_enrol *m;
    struct bytes request;
    uint8_t site;
    uint32_t says; /* ENROL_KEEPS_SPEC, ... */
    struct key_facts key;
    void *image; /* of the answer; malloc */
    size_t size;
};

static int pack(const struct shell *s, struct question *q, const struct pem *pems, struct err *err)
{
    const struct version *v = s->versions ? &s->versions->current : NULL;
    struct bytes code = {0}, files = {0};
    struct worker_files packed = {0};
    if (v) {
        code = (struct bytes){v->part[PART_CODE].data, v->part[PART_CODE].size};
        files = (struct bytes){v->part[PART_CONFIGURATION].data, v->part[PART_CONFIGURATION].size};
    } else if (s->job.spec.worker.program) {
        TRY(worker_pack(&s->job.spec, &packed, err));
        code = (struct bytes){packed.code, packed.code_bytes};
        files = (struct bytes){packed.configuration, packed.configuration_bytes};
    }
    const int rc = enrol_pack(s->run.path, q->m->site, code, pems, &q->image, &q->size, err);
    if (rc == 0)
        enrol_add_configuration(files, &q->image, &q->size);
    worker_files_free(&packed);
    return rc;
}

static int answer(struct shell *s, const struct question *q, struct err *err)
{
    struct msg_enrolled reply = {0};
    snprintf(reply.name, sizeof reply.name, "%s", s->job.spec.name);
    TRY(shell_send_needs(s, q->link, err));
    TRY(link_send(q->link, MSG_ENROLLED, 0, &reply, &(struct bytes){q->image, q->size}, 1, err));
    shell_event(s, "enrolled", q->m->site, core_round(s->core),
                "a machine used the token of this site, with key %s", q->key.id);
    shell_audit_enrolled(s, q->m->site, q->key.id);
    return 0;
}

static int use_once(struct shell *s, struct question *q, struct err *err)
{
    struct pem pems;
    TRY(shell_sign_for_token(s, q->m, q->request, &pems, &q->key, err));
    TRY(pack(s, q, &pems, err));
    /* last: what it could not buy leaves it good */
    TRY(q->says == ENROL_KEEPS_SPEC
            ? enrol_spend_keeping_spec(s->run.path, q->m->site, q->m->secret, err)
            : enrol_spend(s->run.path, q->m->site, q->m->secret, err));
    TRY(answer(s, q, err));
    shell_forget_drain(s, q->site, false);
    core_on_enrolled(s->core, loop_now_ms(s->loop), q->site, s->out);
    shell_run(s);
    return 0;
}

/* ---- reusable tokens ---- */
static struct applicant applicant_of(const struct shell *s, const struct question *q)
{
    const struct access *list = loop_access(s->loop);
    const struct access_entry *own = access_find(list, q->m->site, q->key.id);
    struct applicant a = {.site = q->site,
                          .is_requeued = q->says & ENROL_IN_SLURM,
                          .changes_over = q->says & ENROL_KEEPS_SPEC,
                          .brought_step = q->says >> ENROL_STEP_SHIFT,
                          .stored_step = shell_stored_step(s)};
    for (unsigned i = 0; i < list->count; i++) {
        const struct access_entry *e = &list->entry[i];
        a.has_predecessor |=
            e != own && e->key[0] && !e->revoked && strcmp(e->name, q->m->site) == 0;
    }
    a.is_holder = own && !own->revoked && !a.has_predecessor;
    return a;
}

/* Tells a machine that the run has ended, unless it will start again. A Slurm job stops at each
 * time limit, and a service at each reboot. Machines then wait. */
static void dismiss(const struct shell *s, struct link *link)
{
    struct err lost = ERR_INIT; /* the peer has a deadline */
    if (s->end_why == STOP_REQUESTED &&
        (slurm_first_site(&s->job.spec) >= 0 || service_returns(s->run.path) ||
         versions_pause(s->run.path)))
        return;
    (void)link_send(link, MSG_STOP, 0, &(struct msg_stop){.why = STOP_REQUESTED}, NULL, 0, &lost);
}

void shell_dismiss_applicants(struct shell *s)
{
    for (unsigned i = 0; i < s->member_end; i++)
        if (s->member[i].link && s->member[i].who.role == ROLE_JOIN)
            dismiss(s, s->member[i].link);
}

/* Tells a machine why it is not admitted now. That is no refusal, so the log gets no warning. */
static int put_off(const struct question *q, int code, const char *why, struct err *err)
{
    struct msg_failed m = {.who = {.role = ROLE_COORDINATOR}, .code = code};
    snprintf(m.text, sizeof m.text, "site %s %s", q->m->site, why);
    return link_send(q->link, MSG_FAILED, 0, &m, NULL, 0, err);
}

static int put_off_for_state(const struct question *q, int code, bool holder_stays, struct err *err)
{
    char why[400];
    snprintf(why, sizeof why,
             "waits for its earlier machine, which may have steps that nobody else has. %s. To "
             "keep those steps, join that machine again with its --dir. If its disk is lost, run "
             "`viaduct drain RUN --site %.64s --give-up` at the hub",
             holder_stays ? "A new machine never replaces it without your decision"
                          : "A new machine replaces it after sync.between.wait",
             q->m->site);
    return put_off(q, code, why, err);
}

/* Gives a site to a machine. The list changes first, so no crash leaves two with valid keys. */
static int admit(struct shell *s, struct question *q, const struct applicant *a, struct err *err)
{
    TRY(access_store_alone(
        s->run.path, access_entry_of(q->m->site, q->key.id, ACCESS_SITE, "a reusable token"), err));
    shell_access_look(s);
    TRY(access_check(loop_access(s->loop), q->m->site, q->key.id, err));
    shell_forget_drain(s, q->site, a->is_holder);
    core_on_admitted(s->core, loop_now_ms(s->loop), a, s->out);
    shell_run(s);
    if (!a->changes_over)
        TRY(enrol_mark_current(s->run.path, q->m->site, err));
    return answer(s, q, err);
}

static int use_again(struct shell *s, struct question *q, struct err *err)
{
    struct pem pems;
    TRY(enrol_check_secret(s->run.path, q->m->site, q->m->secret, err));
    if (q->says & ENROL_RETURNS && enrol_is_outdated(s->run.path, q->m->site))
        return put_off(q, ENROL_OUTDATED, "needs the spec of the resume", err);
    TRY(authority_sign(&s->run, q->m->site, q->request, &pems, &q->key, err));
    const struct applicant a = applicant_of(s, q);
    enum admission admission = core_on_applicant(s->core, loop_now_ms(s->loop), &a, s->out);
    shell_run(s);
    switch (admission) {
    case ADMIT_TAKEN: return put_off(q, ENROL_WAIT, "has another machine", err);
    case ADMIT_LATER:
        return put_off_for_state(q, ENROL_WAIT_BOUNDED, core_holder_stays(s->core, &a), err);
    case ADMIT_NEEDED: return put_off_for_state(q, ENROL_WAIT, true, err);
    case ADMIT_OVER: dismiss(s, q->link); return 0;
    case ADMIT_NOW: break;
    }
    TRY(pack(s, q, &pems, err));
    return admit(s, q, &a, err);
}

static int find_teacher(const struct shell *s, unsigned asker, uint64_t step, char folder[PATH_MAX],
                        struct err *err)
{
    const struct job_spec *spec = &s->job.spec;
    char path[PATH_MAX + 64];
    if (asker >= spec->site_count || spec->sites[asker].token != TOKEN_REUSABLE || !step ||
        step != enrol_teacher_step(spec))
        return err_set(err, ERR_DENIED, "this site may not fetch that checkpoint");
    for (unsigned i = 0; i < spec->site_count; i++) {
        snprintf(folder, PATH_MAX, "%s/../ckpt/%s", s->run.path, spec->sites[i].name);
        snprintf(path, sizeof path, "%s/step-%08llu/" CKPT_MANIFEST_NAME, folder,
                 (unsigned long long)step);
        if (!job_site_has_restricted(spec, spec->sites[i].name) && access(path, F_OK) == 0)
            return 0;
    }
    return err_set(err, ERR_NOT_FOUND,
                   "the coordinator has no copy from a site without restricted data");
}

void shell_send_teacher(struct shell *s, const struct member *to, const struct msg_fetch *m)
{
    char folder[PATH_MAX];
    struct err err = ERR_INIT;
    struct msg_piece piece = {.turn = m->turn};
    size_t size_bytes = FETCH_PIECE_BYTES;
    void *data = malloc(size_bytes);
    CHECK(data != NULL);
    if (find_teacher(s, to->who.site, m->step, folder, &err) < 0 ||
        ckpt_read_piece(folder, m->step, m->name, m->offset_bytes, data, &size_bytes, &err) < 0) {
        snprintf(piece.text, sizeof piece.text, "%.*s", (int)sizeof piece.text - 1, err.text);
        size_bytes = 0;
    }
    if (link_send(to->link, MSG_PIECE, 0, &piece, &(struct bytes){data, size_bytes}, 1, &err) < 0)
        shell_refuse(s, to->link, "does not read the pieces that it asks for");
    free(data);
}

bool shell_names_site(const struct shell *s, const struct link *link, struct process_id who)
{
    const unsigned site = shell_site(s, link_peer_site(link));
    return site < s->job.spec.site_count && (site == who.site || who.role == ROLE_JOIN);
}

void shell_enrol(struct shell *s, struct link *link, const struct msg_enrol *m,
                 struct bytes request)
{
    struct err err = ERR_INIT;
    struct process_id who = link_peer(link)->who;
    if (link_is_tls(link)) /* see shell_names_site */
        who.site = (uint8_t)shell_site(s, link_peer_site(link));
    const struct job_site *site = &s->job.spec.sites[who.site];
    struct question q = {
        .link = link, .m = m, .request = request, .site = who.site, .says = who.instance};
    int rc = strcmp(m->site, site->name) != 0
                 ? err_set(&err, ERR_DENIED, "the token belongs to another site")
                 : (site->token == TOKEN_REUSABLE ? use_again : use_once)(s, &q, &err);
    free(q.image);
    if (rc < 0)
        shell_deny(s, link, &err);
}
