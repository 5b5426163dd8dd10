/* Gateways (`door`): each site's, and the one that the coordinator is behind. */
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"

#define DOOR_HOST_MAX 253 /* of a name in the DNS */
#define ADDRESSES_MAX 300 /* a token has them in one address, with the coordinator's name */
#define HOST_CHARACTERS "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789.-_:[]"

bool has_plain_host(const char *address)
{
    size_t host = strspn(address, HOST_CHARACTERS);
    return host == strlen(address) && host <= DOOR_HOST_MAX + strlen(strrchr(address, ':'));
}

/* What others dial, together with a server name. */
static void check_dialled(struct job *job, const struct tree *t, const char *path, const char *door,
                          const char *hint)
{
    if (host_is_everywhere(door)) {
        problem_at(
            job, t, path, hint,
            "other machines cannot connect to '%.80s'; write the name or address of the host",
            door);
        return;
    }
    if (!has_plain_host(door))
        problem_at(job, t, path, NULL,
                   "'%.80s' is not a valid HOST:PORT; HOST has at most %d letters, digits, dots "
                   "and dashes",
                   door, DOOR_HOST_MAX);
}

/* A door's host is where it listens and what others dial, unless its address is given. */
static void check_door(struct job *job, const struct tree *site, uint32_t i)
{
    const char *door = job->spec.sites[i].door, *shown = job->spec.sites[i].door_address;
    const char *path = job_text(job, "sites[%u].door", i),
               *shown_path = job_text(job, "sites[%u].door_address", i);
    const struct tree *t = tree_at(site, "door"), *t_shown = tree_at(site, "door_address");
    bool relayed = job->spec.sites[i].via == VIA_SLURM;
    if (shown && !t && !relayed)
        problem_at(job, t_shown, shown_path, NULL,
                   "this is the address of the site's gateway, but the site has none; set door: "
                   "HOST:PORT");
    else if (shown && strcmp(strrchr(shown, ':'), ":0") == 0)
        problem_at(job, t_shown, shown_path, NULL,
                   "'%.80s' has no port that other machines could connect to", shown);
    else if (shown && door && strcmp(strrchr(door, ':'), ":0") == 0 && !relayed)
        problem_at(job, t, path, NULL,
                   "'%.80s' means any free port, but '%.80s' (%s) needs a fixed port to forward "
                   "to; set one",
                   door, shown, line_of(job, t_shown));
    if (door && job->spec.sites[i].via == VIA_JOIN)
        problem_at(job, t, path, NULL,
                   "a site that joins accepts no connections and needs no gateway; remove `door`");
    if (shown)
        check_dialled(job, t_shown, shown_path, shown, NULL);
    else if (door && !t_shown)
        check_dialled(job, t, path, door,
                      "or keep it, and set door_address to the HOST:PORT that they use");
}

/* One address must lead to all processes, so only a gateway can have several. */
static void check_other_addresses(struct job *job, const struct tree *root)
{
    const struct job_spec *s = &job->spec;
    const char *path = "coordinator.other_addresses";
    const struct tree *list = tree_at(root, path);
    size_t length = s->address ? strlen(s->address) : 0;
    for (uint32_t i = 0; list && list->kind == TREE_LIST && i < list->count; i++) {
        const struct tree *t = list->item[i];
        const char *item_path = job_text(job, "%s[%u]", path, i);
        if (t->kind != TREE_SCALAR || !scalar_address(t))
            continue;
        length += 1 + strlen(t->text);
        if (strcmp(strrchr(t->text, ':'), ":0") == 0)
            problem_at(job, t, item_path, NULL,
                       "'%.80s' has no port that other machines could connect to", t->text);
        else
            check_dialled(job, t, item_path, t->text, NULL);
    }
    if (s->other_address_count && (!s->coordinator_door || s->has_gateway_for_ssh))
        problem_at(job, list, path, NULL,
                   "these addresses must lead to a gateway; set door: HOST:PORT at a site, and "
                   "name that site in coordinator.door");
    else if (s->other_address_count && length > ADDRESSES_MAX)
        problem_at(job, list, path, NULL,
                   "all addresses together have %zu characters; the maximum is %d", length,
                   ADDRESSES_MAX);
}

void check_doors(struct job *job, const struct tree *root)
{
    const struct tree *list = tree_at(root, "sites"), *chosen = tree_at(root, "coordinator.door"),
                      *listen = tree_at(root, "coordinator.listen");
    struct job_spec *s = &job->spec;
    const struct job_site *at_site = NULL;
    const struct tree *at_tree = NULL;
    const char *names[SITES_MAX];
    bool joined = false;
    chosen = s->coordinator_door ? chosen : NULL;
    for (uint32_t i = 0; i < s->site_count; i++) {
        names[i] = s->sites[i].name;
        joined = joined || (s->sites[i].via == VIA_JOIN && !s->sites[i].ssh.on);
        if (s->has_gateway_for_ssh && &s->sites[i] == job_gateway_site(s))
            continue;
        check_door(job, list && list->kind == TREE_LIST ? list->item[i] : NULL, i);
        if (chosen && strcmp(s->sites[i].name, s->coordinator_door) == 0) {
            at_site = &s->sites[i];
            at_tree = list ? list->item[i] : NULL;
        }
    }
    const char *near =
        chosen && !at_site ? nearest_name(s->coordinator_door, names, s->site_count) : NULL;
    if (chosen && !at_site)
        problem_at(job, chosen, "coordinator.door",
                   near ? job_text(job, "did you mean '%s'?", near) : NULL,
                   "there is no site named '%.60s'", s->coordinator_door);
    else if (chosen && !at_site->door && !tree_at(at_tree, "door"))
        problem_at(job, chosen, "coordinator.door", NULL,
                   "site '%.60s' (%s) has no gateway; set door: HOST:PORT there",
                   s->coordinator_door, line_of(job, at_tree));
    else if (chosen && joined && !s->address)
        problem_at(job, chosen, "coordinator.door", NULL,
                   "machines that join connect to the coordinator through the gateway of site "
                   "'%.60s', which has no fixed port; set door: HOST:PORT there",
                   s->coordinator_door);
    if (chosen && listen)
        problem_at(job, chosen, "coordinator.door", NULL,
                   "set coordinator.door (%s) or coordinator.listen (%s), not both",
                   line_of(job, chosen), line_of(job, listen));
    check_other_addresses(job, root);
}
