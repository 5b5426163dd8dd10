/* Reads and checks the sites with `via: ssh`. */
#include <fnmatch.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"
#include "jobs/keys.h"

#define HOST_CHARACTERS "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._-@:/[]+"
#define HOST_BYTES_MAX 300
#define ANY_PORT_OF_JOB "0.0.0.0:0"

bool job_has_ssh_site(const struct job_spec *spec)
{
    for (uint32_t i = 0; i < spec->site_count; i++)
        if (spec->sites[i].ssh.on)
            return true;
    return false;
}

bool ssh_is_expanded_later(const char *path)
{
    return fnmatch("sites?+([0-9])?.@(folder|setup|leave_when|rent.start|rent.release)", path,
                   FNM_EXTMATCH) == 0;
}

/* ---- one site ---- */
static const char *text_at(const struct tree *site, const char *key)
{
    const struct tree *t = tree_at(site, key);
    return t && t->kind == TREE_SCALAR && *t->text ? t->text : NULL;
}

static uint32_t number_at(struct job *job, const struct tree *site, const char *key)
{
    const struct key *k = key_find(job_text(job, "sites[].%s", key));
    const struct tree fallback = {.kind = TREE_SCALAR, .plain = true, .text = k->fallback},
                      *t = tree_at(site, key);
    bool (*read)(const struct tree *, double *) =
        k->type == KEY_DURATION ? scalar_duration : scalar_number;
    double value = 0;
    if (!t || !read(t, &value) || value < 0 || value > UINT32_MAX)
        read(&fallback, &value);
    return (uint32_t)value;
}

static void read_hosts(struct job *job, const struct tree *given, uint32_t index)
{
    struct job_ssh *ssh = &job->spec.sites[index].ssh;
    const bool is_list = given->kind == TREE_LIST;
    const char **hosts = (const char **)arena_alloc(&job->arena, SSH_HOSTS_MAX * sizeof *hosts, 8);
    CHECK(hosts != NULL);
    for (uint32_t i = 0; i < (is_list ? MIN(given->count, (uint32_t)SSH_HOSTS_MAX) : 1); i++) {
        const struct tree *t = is_list ? given->item[i] : given;
        if (t->kind != TREE_SCALAR)
            continue;
        const size_t length = strspn(t->text, HOST_CHARACTERS);
        if (!length || length > HOST_BYTES_MAX || t->text[length] || *t->text == '-' ||
            strstr(t->text, "@-"))
            problem_at(job, t, job_text(job, "sites[%u].host", index),
                       "put keys, jump hosts and other options into ~/.ssh/config",
                       "expected a host, like ubuntu@gpu.example.org, found '%.60s'", t->text);
        for (uint32_t earlier = 0; earlier < ssh->host_count; earlier++)
            if (strcmp(hosts[earlier], t->text) == 0)
                problem_at(job, t, job_text(job, "sites[%u].host", index), NULL,
                           "'%.60s' is in the list twice", t->text);
        hosts[ssh->host_count++] = t->text;
    }
    ssh->hosts = hosts;
}

static void check_machine(struct job *job, const struct tree *site, uint32_t index)
{
    struct job_site *s = &job->spec.sites[index];
    const struct tree *host = tree_at(site, "host"), *nodes = tree_at(site, "nodes");
    const char *path = job_text(job, "sites[%u].host", index);
    if (!host && !s->ssh.start)
        problem_at(job, tree_at(site, "via"), path, NULL,
                   "name the machine, as in host: ubuntu@gpu.example.org, or let rent.start start "
                   "one");
    else if (s->ssh.host_count && s->ssh.start)
        problem_at(job, host, path, NULL,
                   "rent.start prints the address of the machine; remove one of the two keys");
    else if (s->ssh.host_count && nodes && s->nodes != s->ssh.host_count)
        problem_at(job, nodes, job_text(job, "sites[%u].nodes", index), NULL,
                   "the site has %u nodes, but `host` (%s) names %u", s->nodes, line_of(job, host),
                   s->ssh.host_count);
    if (s->nodes > SSH_HOSTS_MAX)
        problem_at(job, nodes, job_text(job, "sites[%u].nodes", index), NULL,
                   "a site with `via: ssh` has at most %d nodes", SSH_HOSTS_MAX);
    if (tree_at(site, "rent.release") && !s->ssh.release)
        problem_at(job, tree_at(site, "rent.release"),
                   job_text(job, "sites[%u].rent.release", index), NULL, "the command is empty");
    if (s->ssh.host_count)
        s->nodes = s->ssh.host_count;
}

void read_ssh(struct job *job, const struct tree *site, uint32_t index)
{
    static const char *const own_keys[] = {"host", "folder", "setup", "leave_when", "rent"};
    struct job_site *s = &job->spec.sites[index];
    if (s->via != VIA_SSH) {
        for (unsigned i = 0; i < ARRAY_LEN(own_keys); i++)
            if (tree_at(site, own_keys[i]))
                problem_at(job, tree_at(site, own_keys[i]),
                           job_text(job, "sites[%u].%s", index, own_keys[i]),
                           strcmp(own_keys[i], "leave_when") == 0 && s->via == VIA_JOIN
                               ? "give the command on that machine: viaduct join --leave-when"
                               : NULL,
                           "this key is for sites with `via: ssh`, and this site has another (%s)",
                           line_of(job, tree_at(site, "via")));
        return;
    }
    s->via = VIA_JOIN;
    s->token = TOKEN_REUSABLE; /* for a machine that was emptied or replaced */
    s->ssh = (struct job_ssh){.on = true,
                              .folder = text_at(site, "folder"),
                              .setup = text_at(site, "setup"),
                              .leave_when = text_at(site, "leave_when"),
                              .start = text_at(site, "rent.start"),
                              .release = text_at(site, "rent.release"),
                              .idle_s = number_at(job, site, "rent.idle"),
                              .patience_s = number_at(job, site, "rent.patience"),
                              .replacements = number_at(job, site, "rent.replacements")};
    if (tree_at(site, "host"))
        read_hosts(job, tree_at(site, "host"), index);
    s->ssh.is_given = s->ssh.host_count || s->ssh.start;
    for (unsigned i = 1; tree_at(site, "host") && !s->ssh.is_given && i < ARRAY_LEN(own_keys); i++)
        if (tree_at(site, own_keys[i]))
            problem_at(job, tree_at(site, own_keys[i]),
                       job_text(job, "sites[%u].%s", index, own_keys[i]), NULL,
                       "a run's copy of the spec does not name the machine; change this key in "
                       "your own spec, and use that file");
    if (!s->ssh.folder)
        s->ssh.folder = key_find("sites[].folder")->fallback;
    check_machine(job, site, index);
}

/* ---- the whole spec ---- */
/* All processes that the machine dials must lie behind the one port to which its tunnels lead. */
void choose_gateway_for_ssh(struct job *job)
{
    struct job_spec *s = &job->spec;
    const bool has_usual_port = strcmp(s->listen, key_find("coordinator.listen")->fallback) == 0 ||
                                strcmp(s->listen, ANY_PORT_OF_JOB) == 0;
    if (!job_has_ssh_site(s) || s->coordinator_door || s->address || !has_usual_port)
        return;
    for (uint32_t i = 0; i < s->site_count; i++)
        if (s->sites[i].via == VIA_JOIN && !s->sites[i].ssh.on)
            return;
    for (struct job_site *site = s->sites; site < s->sites + s->site_count; site++)
        if (site->via != VIA_JOIN) {
            s->coordinator_door = site->name;
            if (site->door || site->door_address)
                return;
            s->has_gateway_for_ssh = true;
            /* The login node must reach a node of the job. */
            site->door = site->via == VIA_SLURM ? ANY_PORT_OF_JOB : "127.0.0.1:0";
            site->door_address = site->via == VIA_SLURM ? ADDRESS_OF_TUNNEL : NULL;
            return;
        }
}

struct job_spec job_without_ssh_gateway(const struct job_spec *spec)
{
    struct job_spec s = *spec;
    if (s.has_gateway_for_ssh) {
        struct job_site *gateway = &s.sites[job_gateway_site(&s) - s.sites];
        s.coordinator_door = gateway->door = gateway->door_address = NULL;
    }
    return s;
}

void check_ssh_sites(struct job *job, const struct tree *root)
{
    const struct job_spec *s = &job->spec;
    uint32_t first = 0;
    if (!job_has_ssh_site(s))
        return;
    while (!s->sites[first].ssh.on)
        first++;
    const struct tree *list = tree_at(root, "sites"), *via = tree_at(list->item[first], "via");
    const char *path = job_text(job, "sites[%u].via", first);
    if (s->mode != MODE_TORCHRUN)
        problem_at(job, via, path, NULL, "`via: ssh` needs `parallel: torchrun`; use `via: join`");
    else if (job_recovers(s))
        problem_at(job, via, path,
                   "train without it, then start it on other sites: viaduct export RUN sites=... "
                   "export.shrink=...",
                   "a site with `via: ssh` cannot take part in a recovery run (export.shrink, "
                   "prune or quantize.aware)");
    for (uint32_t i = 0; i < s->worker.env_count; i++)
        if (strncmp(s->worker.env[i], "PATH=", strlen("PATH=")) == 0)
            problem_at(job, tree_at(root, "worker.env"), "worker.env.PATH",
                       "set it in your shell, and for the machine in `setup`",
                       "this would hide the Python of site '%.60s' (%s)", s->sites[first].name,
                       line_of(job, via));
    bool has_permanent_site = false;
    for (const struct job_site *site = s->sites; site < s->sites + s->site_count; site++) {
        has_permanent_site |= site->via != VIA_JOIN;
        if (s->coordinator_door && site->via != VIA_JOIN && site != job_gateway_site(s) &&
            !site->door)
            problem_at(job, via, path, NULL,
                       "SSH leads this machine only to site '%.60s'. Give site '%.60s' a gateway "
                       "(`door`) that the machine can reach, or merge the two sites",
                       s->coordinator_door, site->name);
    }
    if (has_permanent_site && !s->coordinator_door)
        problem_at(job, via, path, NULL,
                   "SSH leads this machine to one gateway. Beside sites that join by themselves, "
                   "set door: HOST:PORT at the first site, and name that site in coordinator.door "
                   "instead of coordinator.address and listen");
}
