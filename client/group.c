/* How the ranks of a site find each other, and over what they sum. */
#include "client/group.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/gpu_proofs.h"
#include "jobs/launch/launch.h"
#include "lib/base/patience.h"

struct group {
    struct group_config config; /* without its texts */
    const struct standing *is;
    char transport[16]; /* "": as the ranks' hosts ask for */
    /* where the ranks of this launch are: does not change once it is known */
    bool have_gang;
    struct msg_gang gang;
    struct coll_port *port; /* for ranks on other hosts; NULL: this site has one host */
    struct coll_gpu *gpu;
    bool nccl_off;       /* by the user */
    struct err distrust; /* a reason against sums on this rank's GPU */
    struct proof_clock proofs;
    bool over_nccl;
    bool was_open;
    unsigned openings; /* of transports */
    struct coll *coll;
    bool touched;                     /* its memory */
    char segment[COLL_SEGMENT_BYTES]; /* of coll; set while it is being opened too */
};

/* ---- before the rank joins ---- */
static int open_gpu(struct group *g, const char *device, struct err *err)
{
    const char *use = getenv("VIADUCT_NCCL");
    uint64_t timeout_ms;
    g->nccl_off = use && strcmp(use, "off") == 0;
    if (use && *use && !g->nccl_off && strcmp(use, "auto") != 0)
        return err_set(err, ERR_USAGE, "VIADUCT_NCCL is '%.40s'; set it to auto or off", use);
    TRY(coll_gpu_timeout(&timeout_ms, err));
    TRY(gpu_proofs_first(g->is, device, !g->nccl_off, &g->distrust, err));
    return coll_gpu_open(device, timeout_ms, &g->gpu, err);
}

int group_new(const struct group_config *config, struct group **out, struct err *err)
{
    struct group *g = *out = calloc(1, sizeof *g);
    if (!g)
        return err_set(err, ERR_NO_MEMORY, "no memory for the ranks of this site");
    g->config = *config;
    g->config.transport = g->config.device = NULL;
    g->is = membership_standing(config->member);
    snprintf(g->transport, sizeof g->transport, "%s", config->transport ? config->transport : "");
    return config->device ? open_gpu(g, config->device, err) : 0;
}

/* A site of several hosts: its agents say which of them this is, and at which address the others
 * reach it. */
int group_listen(struct group *g, struct err *err)
{
    const struct launch_variables told = launch_variables_read();
    const char *host = told.host_address ? told.host_address : "127.0.0.1";
    char address[ADDRESS_LIMIT];
    if (!told.host_index.set || strcmp(g->transport, "mpi") == 0) /* MPI has its own links */
        return 0;
    if (!host_join("tls:", host, "0", address, sizeof address))
        return err_set(err, ERR_USAGE, "VIADUCT_HOST_ADDRESS is too long: %.80s", host);
    struct coll_port_config c = {.address = address,
                                 .identity = g->is->identity,
                                 .job = g->is->run.job,
                                 .site_name = g->is->site,
                                 .run_path = g->is->run.path,
                                 .log = g->is->log,
                                 .site = g->is->who.site,
                                 .rank = g->is->who.index,
                                 .incarnation = g->is->who.instance};
    if (coll_port_open(&c, &g->port, err) < 0)
        return err_wrap(err, "the port for ranks on other hosts");
    return 0;
}

void group_free(struct group *g)
{
    struct err unused = ERR_INIT;
    if (!g)
        return;
    if (g->coll)
        coll_wait_lanes(g->coll, &unused); /* an aborted stream writes no more either */
    coll_close(g->coll);
    coll_gpu_close(g->gpu);
    coll_port_close(g->port);
    free(g);
}

/* ---- the loop's thread ---- */
void group_fill_join(const struct group *g, struct msg_join *join)
{
    if (g->port)
        snprintf(join->address_tls, sizeof join->address_tls, "%s", coll_port_address(g->port));
}

void group_take_places(struct group *g, const struct msg_gang *m)
{
    const struct process_id *who = &g->is->who;
    if (g->have_gang || m->site != who->site || m->incarnation != who->instance ||
        who->index >= m->rank_count)
        return;
    g->gang = *m;
    g->have_gang = true;
}

void group_abort_opening(struct group *g)
{
    if (!g->coll && g->segment[0])
        coll_abort_segment(g->segment); /* the trainer waits in there for the other ranks */
}

void group_abort(struct group *g)
{
    if (g->coll)
        coll_abort(g->coll);
    group_abort_opening(g);
}

/* ---- opening ---- */
/* Where the ranks of this gang are is told when all have joined. A host
 * may be long in coming back: when a gang is not whole in time, the coordinator names another
 * launch, and that is no death. */
static int wait_for_gang(struct group *g, struct err *err)
{
    while (!g->have_gang && membership_goes_on(g->config.member))
        membership_wait(g->config.member);
    if (g->is->end.code < 0)
        return *err = g->is->end, err->code;
    return g->is->stopping
               ? err_set(err, ERR_ABORTED, "the run ended before all ranks of this site had joined")
               : 0;
}

/* Shared memory on one host; links between hosts. A trainer may ask for MPI instead, which knows
 * its ranks itself. */
static int choose_transport(struct group *g, const char **out, struct err *err)
{
    const char *wish = g->transport[0] ? g->transport : NULL;
    bool one_host = true;
    if (!wish || strcmp(wish, "tcp") == 0)
        TRY(wait_for_gang(g, err));
    for (unsigned r = 0; !wish && r < g->gang.rank_count; r++)
        one_host = one_host && g->gang.host[r] == g->gang.host[0];
    *out = wish ? wish : one_host ? "shm" : "tcp";
    if (strcmp(*out, "tcp") == 0 && !g->port)
        return err_set(err, ERR_USAGE,
                       "site %s has ranks on several hosts, but VIADUCT_HOST_INDEX and "
                       "VIADUCT_HOST_ADDRESS, which the agent sets, are missing",
                       g->is->site);
    return 0;
}

/* MPI places the ranks itself, so they may be on one host or on several. */
static void log_missing_tls(struct group *g, const char *host_transport)
{
    if (g->was_open || g->is->who.index > 0 || group_ranks(g) == 1)
        return;
    if (strcmp(host_transport, "mpi") == 0)
        log_info(g->is->log, "sums between the hosts of an MPI job are not encrypted");
    else if (g->over_nccl && strcmp(host_transport, "tcp") == 0)
        log_warn(g->is->log, "NCCL's links between the hosts of this site are not encrypted or "
                             "authenticated; set VIADUCT_NCCL=off to sum over TLS");
}

/* The notice reaches the terminal and the report. Equal ones of several ranks count once. */
static void tell_user(struct group *g, const char *text)
{
    char line[TEXT_LIMIT];
    struct err unused = ERR_INIT;
    snprintf(line, sizeof line, "site %s: %.*s", g->is->site, TEXT_LIMIT - 80, text);
    membership_notice(g->config.member, "gpu_fallback", 0, line, &unused);
}

static void log_fallback(struct group *g, const struct err *why)
{
    char text[sizeof why->text + 64];
    snprintf(text, sizeof text, "sums in host memory, which is slower than NCCL: %s", why->text);
    log_warn(g->is->log, "%s", text);
    if (!g->nccl_off)
        tell_user(g, text);
}

/* The last rank to come may first have to reserve memory for several copies of the weights. */
static uint64_t open_timeout_ms(const struct group *g)
{
    enum { LEAST_MS = 30000, MS_PER_GB = 30000, SCRIPT_MS = 14 * 86400000 };
    /* One rank of a script may prepare data for hours, which coordinator.start_seconds limits.
     * Over several hosts, all ranks have joined by now. */
    if (!g->port && !g->was_open && launch_variables_read().ranks.set)
        return SCRIPT_MS;
    return patience_at_least_ms(LEAST_MS) +
           g->config.layout->elems * sizeof(float) * MS_PER_GB / 1000000000;
}

/* Sets g->coll. */
static int open_transport(struct group *g, struct group_opening how, struct err *err)
{
    const struct view_gang *gang = &g->is->view.gang[g->is->who.site];
    const struct lane_range lanes = how.lanes;
    const char *transport;
    TRY(choose_transport(g, &transport, err));
    coll_segment_name(g->segment, g->is->run.job, g->is->site, g->is->who.instance, g->openings++,
                      g->is->host_index);
    struct coll_config c = {.transport = g->over_nccl ? "nccl" : transport,
                            .control = transport,
                            .gpu = g->gpu,
                            .encoding = g->is->plan.encoding,
                            .any_order = !g->is->plan.deterministic,
                            .reserve_bytes = how.has_worked ? 0 : g->config.device_reserve_bytes,
                            .segment = g->segment,
                            .port = g->port,
                            .where = &g->gang,
                            .rank = g->is->who.index,
                            .ranks = gang->ranks,
                            .lanes = g->is->plan.lanes,
                            .model_ranks = g->config.model_ranks,
                            .parts = g->config.parts,
                            .at_once = g->config.lanes_at_once,
                            .gang = lanes,
                            .layout = g->config.layout,
                            /* No deadline in rounds: one rank may evaluate for an hour while the
                             * others wait. A dead one ends waits at once, and the coordinator
                             * judges one that hangs. */
                            .open_timeout_ms = open_timeout_ms(g)};
    membership_unlock(g->config.member);
    struct coll *coll = NULL;
    int rc = coll_open(&c, &coll, err);
    membership_lock(g->config.member);
    if (rc < 0 && g->over_nccl && coll_gpu_refused(g->gpu) && !how.needs_nccl) {
        log_fallback(g, err);
        g->over_nccl = false;
        return open_transport(g, how, err);
    }
    if (rc < 0) {
        g->segment[0] = '\0';
        return rc;
    }
    g->coll = coll;
    g->touched = false;
    log_missing_tls(g, transport);
    if (lanes.lo == lanes.hi) /* the sums of its lanes may take another transport */
        return 0;
    log_info(g->is->log, "%u rank%s sum%s over %s, lanes [%u, %u)", c.ranks,
             c.ranks == 1 ? "" : "s", c.ranks == 1 ? "s" : "", c.transport, lanes.lo, lanes.hi);
    return 0;
}

/* The loop needs the lock, and large memory takes long to free. */
void group_close(struct group *g)
{
    struct coll *old = g->coll;
    g->coll = NULL;
    membership_unlock(g->config.member);
    coll_close(old);
    membership_lock(g->config.member);
}

/* Ranks without a GPU take part too: all ranks use NCCL, or none. */
static int try_nccl(struct group *g, struct group_opening how, struct err *err)
{
    struct err why = g->distrust;
    if (gpu_fallback())
        tell_user(g, gpu_fallback());
    if (g->nccl_off)
        err_set(&why, ERR_USAGE, "VIADUCT_NCCL is off");
    if (g->gpu)
        coll_gpu_count_failures(g->gpu, g->is->run.path, g->is->site);
    membership_unlock(g->config.member);
    int rc = coll_gpu_connect(g->coll, g->gpu, &why, err);
    membership_lock(g->config.member);
    if (rc == 0 && why.code < 0 && g->gpu)
        log_fallback(g, &why);
    if (rc < 0 || why.code < 0)
        return rc;
    g->over_nccl = true;
    group_close(g);
    return open_transport(g, how, err);
}

/* No other launch would have better parts. */
static int check_parts(struct group *g, struct err *err)
{
    membership_unlock(g->config.member);
    int rc = coll_check_parts(g->coll, err);
    membership_lock(g->config.member);
    if (rc == ERR_JOB)
        membership_fail(g->config.member, rc, 0, err->text, FAIL_FLUSH_MS);
    return rc;
}

int group_open(struct group *g, struct group_opening how, struct err *err)
{
    TRY(open_transport(g, how, err));
    if (!g->was_open && (check_parts(g, err) < 0 || try_nccl(g, how, err) < 0)) {
        group_close(g);
        return err->code;
    }
    g->was_open = true;
    return 0;
}

/* ---- while it is open ---- */
void group_touch(struct group *g)
{
    if (g->touched)
        return;
    g->touched = true;
    membership_unlock(g->config.member);
    coll_touch(g->coll);
    membership_lock(g->config.member);
}

int group_exchange(struct group *g, uint64_t mine, uint64_t *all, struct err *err)
{
    membership_unlock(g->config.member);
    int rc = coll_exchange(g->coll, mine, all, err);
    membership_lock(g->config.member);
    return rc;
}

int group_prove_gpu(struct group *g, uint64_t step, bool is_last, struct err *err)
{
    struct device *d = g->gpu ? coll_gpu_device(g->gpu) : NULL;
    if (!d || !device_gpu(d) || !proof_due(&g->proofs, step, is_last))
        return 0;
    return proof_repeated(&g->proofs, step, gpu_proofs_again(d, g->over_nccl, err), err);
}

struct coll *group_coll(const struct group *g)
{
    return g ? g->coll : NULL;
}

struct coll_gpu *group_gpu(const struct group *g)
{
    return g->gpu;
}

bool group_over_nccl(const struct group *g)
{
    return g->over_nccl;
}

unsigned group_ranks(const struct group *g)
{
    return g->is->view.gang[g->is->who.site].ranks;
}

unsigned group_ranks_on_host(const struct group *g)
{
    unsigned ranks = 0;
    for (unsigned r = 0; r < g->gang.rank_count; r++)
        ranks += g->gang.host[r] == g->is->host_index;
    return MAX(ranks, 1u);
}
