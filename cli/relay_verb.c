/* `viaduct relay RUN`: on a host that outsiders reach, such as a cluster's login node, a port that
 * leads to the front door of a run on whichever node Slurm has started it. Bytes pass as they are:
 * TLS is between the run and who dials, so this host needs no key. */
#include <errno.h>
#include <limits.h>
#include <netdb.h>
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "cli/cli.h"
#include "lib/net/net.h"
#include "run/run.h"
#include "slurm/slurm.h"
#include "coordinator/coordinator.h"

#define LISTENERS_MAX 4
/* a thread each; a small site that joins has a few dozen connections */
#define CALLERS_LEAST 512
#define CALLERS_PER_RANK 8 /* to the coordinator, and to the servers of its shards */
#define LOOK_MS 1000

struct relay {
    char dir[PATH_MAX], port[8];
    char target[ADDRESS_BYTES]; /* HOST:PORT where the run is now; empty: nowhere */
    pthread_mutex_t lock;       /* of target */
    atomic_uint callers;
    struct job *job;
    int listener[LISTENERS_MAX];
    unsigned listeners;
    char told[1200]; /* the newest line about the run */
};

struct caller {
    struct relay *relay;
    int fd;
};

/* ---- sockets ---- */
static int listen_at(struct relay *r, const char *host_port, struct err *err)
{
    struct addrinfo *found;
    int one = 1, why = 0;
    TRY(forward_resolve(host_port, true, &found, err));
    for (struct addrinfo *a = found; a && r->listeners < LISTENERS_MAX; a = a->ai_next) {
        int fd = socket(a->ai_family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
        bool ready = fd >= 0 && setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &one, sizeof one) == 0 &&
                     (a->ai_family != AF_INET6 ||
                      setsockopt(fd, IPPROTO_IPV6, IPV6_V6ONLY, &one, sizeof one) == 0) &&
                     bind(fd, a->ai_addr, a->ai_addrlen) == 0 && listen(fd, SOMAXCONN) == 0;
        if (ready) {
            r->listener[r->listeners++] = fd;
            continue;
        }
        why = errno;
        if (fd >= 0)
            close(fd);
    }
    freeaddrinfo(found);
    return r->listeners ? 0 : err_errno(err, why, "cannot listen on port %s", r->port);
}

static void *serve(void *arg)
{
    struct caller *c = arg;
    struct relay *r = c->relay;
    char target[ADDRESS_BYTES];
    pthread_mutex_lock(&r->lock);
    snprintf(target, sizeof target, "%s", r->target);
    pthread_mutex_unlock(&r->lock);
    forward_connection(c->fd, target);
    close(c->fd);
    free(c);
    atomic_fetch_sub(&r->callers, 1);
    return NULL;
}

static unsigned callers_max(const struct job_spec *spec)
{
    unsigned callers = 0, per_rank = CALLERS_PER_RANK;
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (spec->mode == MODE_TORCHRUN &&
            s->via != VIA_JOIN) /* program and parent dial each server */
            per_rank += 2 * (s->ps_shards + 1);
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (s->via == VIA_JOIN)
            callers += per_rank * s->ranks + s->nodes + (s->ps_shards + 1) * SERVERS_MAX;
    return MAX(callers, (unsigned)CALLERS_LEAST);
}

static void accept_one(struct relay *r, int listener)
{
    pthread_t thread;
    int fd = accept4(listener, NULL, NULL, SOCK_CLOEXEC | SOCK_NONBLOCK);
    struct caller *c = fd >= 0 ? malloc(sizeof *c) : NULL;
    bool room = atomic_fetch_add(&r->callers, 1) < callers_max(&r->job->spec);
    if (c)
        *c = (struct caller){r, fd};
    if (c && room && pthread_create(&thread, NULL, serve, c) == 0) {
        pthread_detach(thread);
        return;
    }
    atomic_fetch_sub(&r->callers, 1);
    free(c);
    if (fd >= 0)
        close(fd);
}

/* ---- the run ---- */
static void say(struct relay *r, const char *line)
{
    if (strcmp(line, r->told) == 0)
        return;
    snprintf(r->told, sizeof r->told, "%s", line);
    fprintf(stderr, "%s\n", line);
}

/* "tls:HOST:PORT/NAME", first line of what the coordinator tells. */
static void find_target(const char *dir, char out[ADDRESS_BYTES])
{
    char path[PATH_MAX + 32];
    void *bytes = NULL;
    size_t size = 0;
    struct err none = ERR_INIT;
    out[0] = '\0';
    snprintf(path, sizeof path, "%s/state/coordinator.addr", dir);
    if (fs_read_file(&fs_real, path, 4096, &bytes, &size, &none) == 0 &&
        strncmp(bytes, "tls:", 4) == 0)
        snprintf(out, ADDRESS_BYTES, "%.*s", (int)strcspn((char *)bytes + 4, "/\n"),
                 (char *)bytes + 4);
    free(bytes);
}

/* What the machines that join are told, once the run has made their tokens. */
static void say_who_joins(const struct relay *r)
{
    for (unsigned i = 0; i < r->job->spec.site_count; i++)
        if (r->job->spec.sites[i].via == VIA_JOIN && !r->job->spec.sites[i].ssh.on)
            fprintf(stderr,
                    "site %s joins with: viaduct join --token FILE%s   (FILE: a copy of "
                    "%s/state/tokens/%s.token)\n",
                    r->job->spec.sites[i].name,
                    r->job->spec.encryption.key ? " encryption.key=KEY_FILE" : "", r->dir,
                    r->job->spec.sites[i].name);
}

/* false: the run is over for good. */
static bool look(struct relay *r)
{
    char status[32], target[ADDRESS_BYTES], line[1200];
    char second[PATH_MAX];
    const char *dir = recovery_follow(r->dir, second);
    rundirs_status(dir, status, sizeof status);
    find_target(dir, target);
    bool runs = strcmp(status, "running") == 0 && *target, was = r->target[0] != '\0';
    if (strcmp(status, "completed") == 0 &&
        (dir == second || !job_starts_recovery(&r->job->spec))) {
        say(r, "the run is completed");
        return false;
    }
    pthread_mutex_lock(&r->lock);
    snprintf(r->target, sizeof r->target, "%s", runs ? target : "");
    pthread_mutex_unlock(&r->lock);
    if (runs)
        snprintf(line, sizeof line, "port %s forwards to the run at %s", r->port, target);
    else
        snprintf(
            line, sizeof line,
            strcmp(status, "failed") == 0
                ? "the run has failed (viaduct status shows the reason); waiting for its next start"
            : *status ? "the run has stopped; waiting for its next start"
                      : "waiting for the run to start; see squeue --me");
    say(r, line);
    if (runs && !was && dir != second && strstr(r->told, target))
        say_who_joins(r);
    return true;
}

/* The spec as it was submitted, until the run has its own. */
static int load(struct relay *r, struct err *err)
{
    static const char *const names[] = {"spec.yaml", "slurm/job.yaml"};
    char path[PATH_MAX + 32];
    int rc = ERR_NOT_FOUND;
    for (unsigned i = 0; i < ARRAY_LEN(names) && rc < 0; i++) {
        snprintf(path, sizeof path, "%s/%s", r->dir, names[i]);
        if (access(path, R_OK) == 0)
            rc = job_load(r->job, path, NULL, 0, false, err);
    }
    if (rc == ERR_NOT_FOUND)
        return err_set(err, ERR_NOT_FOUND,
                       "%s is not a run directory, and no run was submitted with it; submit one: "
                       "viaduct submit SPEC --dir %s",
                       r->dir, SHELL_WORD(r->dir));
    TRY(rc);
    if (job_has_ssh_site(&r->job->spec)) {
        TRY(machines_resume_relay(r->dir, err));
        fprintf(stderr, "a process in the background looks after the sites with `via: ssh`\n");
        if (!r->job->spec.address || slurm_first_site(&r->job->spec) < 0)
            return 0;
    }
    if (!r->job->spec.coordinator_door)
        return err_set(err, ERR_USAGE,
                       "a relay forwards to the gateway of a run, and this run has none; set "
                       "coordinator: {door: SITE} in the spec, and door_address at that site");
    if (!r->job->spec.address)
        return err_set(
            err, ERR_USAGE,
            "a relay is only for machines that join, and no site of this run has `via: join`");
    snprintf(r->port, sizeof r->port, "%s", strrchr(r->job->spec.address, ':') + 1);
    return 0;
}

static int relay(struct relay *r, const struct args *a, struct err *err)
{
    char everywhere[16];
    TRY(load(r, err));
    if (!r->port[0]) /* only SSH leads to the run */
        return 0;
    snprintf(everywhere, sizeof everywhere, ":%s", r->port);
    const char *at = args_value(a, "--listen") ? args_value(a, "--listen") : everywhere;
    TRY(listen_at(r, at, err));
    snprintf(r->port, sizeof r->port, "%s", strrchr(at, ':') + 1);
    for (uint64_t next = 0;;) {
        struct pollfd p[LISTENERS_MAX];
        for (unsigned i = 0; i < r->listeners; i++)
            p[i] = (struct pollfd){.fd = r->listener[i], .events = POLLIN};
        if (clock_now_ms() >= next) {
            if (!look(r))
                return 0;
            next = clock_now_ms() + LOOK_MS;
        }
        if (poll(p, r->listeners, LOOK_MS) <= 0)
            continue;
        for (unsigned i = 0; i < r->listeners; i++)
            if (p[i].revents)
                accept_one(r, r->listener[i]);
    }
}

int verb_relay(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    struct relay *r = calloc(1, sizeof *r);
    CHECK(r != NULL);
    r->job = calloc(1, sizeof *r->job);
    CHECK(r->job != NULL);
    pthread_mutex_init(&r->lock, NULL);
    int rc = args_parse(&a, argc, argv, &err);
    if (rc == 0 && (a.positional_count != 1 || a.override_count))
        rc = args_usage(&a, &err);
    if (rc == 0) {
        snprintf(r->dir, sizeof r->dir, "%s", a.positional[0]);
        rc = relay(r, &a, &err);
    }
    if (rc < 0)
        err_print("relay", &err);
    if (r->listeners == 0) { /* else there may be callers, which end with this process */
        free(r->job);
        free(r);
    }
    return rc < 0 ? err_exit_code(rc) : 0;
}
