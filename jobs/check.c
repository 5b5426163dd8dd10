/* Rules over several keys; both ends of a conflict are named with their lines. */
#include "jobs/check.h"

#include <float.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/keys.h"

/* nobody knows the node before, nor whether a port is free there: `viaduct relay` finds both */
#define DOOR_OF_A_JOB "0.0.0.0:0"

/* ---- reading by path; defaults come from the table ---- */
/* The number, or `fallback` when there is none or it was refused: later rules work with numbers in
 * their limits only. */
static double bounded(const struct tree *t, const char *key_path, double fallback)
{
    const struct key *k = key_find(key_path);
    double v;
    bool good = t && (scalar_number(t, &v) || scalar_steps(t, &v)) && v >= k->min && v <= k->max &&
                !(k->exclusive_min && v == k->min);
    return good ? v : fallback;
}

static const char *text_at(const struct tree *root, const char *path)
{
    const struct tree *t = tree_at(root, path);
    return t && t->kind == TREE_SCALAR ? t->text : key_find(path)->fallback;
}

static uint32_t ints_of(const struct tree *t, double least, uint32_t *out, uint32_t max)
{
    double v;
    const struct tree *const *items =
        t && t->kind == TREE_LIST ? (const struct tree *const *)t->item : &t;
    uint32_t count = !t ? 0 : t->kind == TREE_LIST ? t->count : 1, n = 0;
    for (uint32_t i = 0; i < count && n < max; i++)
        if (scalar_number(items[i], &v) && v >= least && v <= 65536)
            out[n++] = (uint32_t)v;
    return n;
}

static uint32_t texts_of(const struct tree *t, const char **out, uint32_t max)
{
    uint32_t n = 0;
    for (uint32_t i = 0; t && t->kind == TREE_LIST && i < t->count && n < max; i++)
        if (t->item[i]->kind == TREE_SCALAR)
            out[n++] = t->item[i]->text;
    return n;
}

/* The word's place among the choices; of one that is not known, the default's. */
static uint32_t choice_of(const struct key *k, const struct tree *t)
{
    uint32_t chosen = 0;
    for (uint32_t i = 0; k->words[i]; i++)
        if (k->fallback && strcmp(k->words[i], k->fallback) == 0)
            chosen = i;
    for (uint32_t i = 0; t && t->kind == TREE_SCALAR && k->words[i]; i++)
        if (strcmp(k->words[i], t->text) == 0)
            chosen = i;
    return chosen;
}

/* A bit for each choice in the list. */
static uint32_t choices_of(const struct key *list, const struct tree *t)
{
    char path[80];
    uint32_t bits = 0;
    snprintf(path, sizeof path, "%s[]", list->path);
    for (uint32_t i = 0; t && t->kind == TREE_LIST && i < t->count; i++)
        bits |= 1u << choice_of(key_find(path), t->item[i]);
    return bits;
}

static const char *text_of(const struct key *k, const struct tree *t)
{
    bool good = t && t->kind == TREE_SCALAR && (k->type != KEY_ADDRESS || scalar_address(t));
    return good ? t->text : k->fallback;
}

static void read_key(const struct key *k, const struct tree *t, void *into)
{
    void *to = (char *)into + k->at;
    bool truth;
    double fallback = k->word ? KEY_UNSET : k->fallback ? strtod(k->fallback, NULL) : 0;
    double v = k->type == KEY_ENUM                            ? choice_of(k, t)
               : k->type == KEY_LIST && k->field == FIELD_U32 ? choices_of(k, t)
                                                              : bounded(t, k->path, fallback);
    if (k->type == KEY_MAP)
        v = t != NULL;
    else if (k->type == KEY_BOOL)
        v = t && scalar_bool(t, &truth) ? truth : k->fallback && strcmp(k->fallback, "true") == 0;
    if (scalar_names_file(k, t))
        *(const char **)((char *)into + k->file_at) = t->text;
    switch (k->field) {
    case FIELD_U32: *(uint32_t *)to = (uint32_t)v; break;
    case FIELD_U64: *(uint64_t *)to = (uint64_t)v; break;
    /* what is greater than 0 stays so */
    case FIELD_FLOAT: *(float *)to = v > 0 ? fmaxf((float)v, FLT_MIN) : (float)v; break;
    case FIELD_DOUBLE: *(double *)to = v; break;
    case FIELD_BOOL: *(bool *)to = k->type == KEY_ENUM ? v == 0 : v != 0; break;
    case FIELD_TEXT: *(const char **)to = text_of(k, t); break;
    case FIELD_INTS:
        *(uint32_t *)((char *)into + k->count_at) =
            ints_of(t, k->type == KEY_LIST ? 0 : 1, to, (uint32_t)k->max);
        break;
    case FIELD_TEXTS:
        *(uint32_t *)((char *)into + k->count_at) = texts_of(t, to, (uint32_t)k->max);
        break;
    case FIELD_NONE:
    case FIELD_SHOWN: break;
    }
}

/* Every member that the table of keys names below `path`: what the map says, else the default. */
void read_keys(const struct tree *map, const char *path, void *into)
{
    size_t length = strlen(path);
    for (const struct key *k = keys; k->path; k++) {
        const char *rest = k->path + length + 1;
        if (k->field && strncmp(k->path, path, length) == 0 && k->path[length] == '.' &&
            !strstr(rest, "[]"))
            read_key(k, tree_at(map, rest), into);
    }
}

/* Keys that belong to another choice than the one that was taken. */
static void check_choice(struct job *job, const struct tree *root, const char *path,
                         const char *what)
{
    for (const struct key *k = keys; k->path; k++) {
        if (!k->of || strncmp(k->path, path, strlen(path)) != 0 || !tree_at(root, k->path))
            continue;
        const struct key *chooser = key_chooser(k);
        const char *chosen = text_at(root, chooser->path);
        bool known =
            chosen &&
            strcmp(chooser->words[choice_of(chooser, tree_at(root, chooser->path))], chosen) == 0;
        if (known && strcmp(chosen, k->of) != 0)
            problem_at(job, tree_at(root, k->path), k->path, NULL,
                       "this key is for %s%s, but %s is %s (%s)", what, k->of, chooser->path,
                       chosen, line_of(job, tree_at(root, chooser->path)));
    }
}

const char *line_of(struct job *job, const struct tree *t)
{
    return t && t->line ? job_text(job, "line %u", t->line)
           : t          ? "the command line"
                        : "the default";
}

/* ---- sites ---- */
const char *job_via_word(enum job_via via)
{
    return key_find("sites[].via")->words[via];
}

static void read_sites(struct job *job, const struct tree *root)
{
    struct job_spec *s = &job->spec;
    const struct tree *list = tree_at(root, "sites");
    if (!list || list->kind != TREE_LIST) {
        s->site_count = 1;
        s->sites[0] = (struct job_site){.name = "local",
                                        .via = VIA_LOCAL,
                                        .ranks = 1,
                                        .threads = 1,
                                        .gpus = GPUS_AUTO,
                                        .ps_shards = 0,
                                        .nodes = 1};
        return;
    }
    s->site_count = MIN(list->count, (uint32_t)SITES_MAX);
    for (uint32_t i = 0; i < s->site_count; i++) {
        const struct tree *t = list->item[i], *shards = tree_get(t, "ps_shards");
        struct job_site *site = &s->sites[i];
        read_keys(t, "sites[]", site);
        site->name = site->name ? site->name : "";
        read_kubernetes(job, t, i);
        read_ssh(job, t, i);
        if (site->via == VIA_SLURM && site->door_address && !site->door)
            site->door = DOOR_OF_A_JOB;
        site->ps_shards = (uint32_t)bounded(shards, "sites[].ps_shards", list->count > 1 ? 1 : 0);
    }
}

/* Ranks lie on the hosts that Slurm gives; and all hosts of a site dial the coordinator. */
static void check_nodes(struct job *job, const struct tree *root)
{
    static const char *const why[] = {
        [VIA_LOCAL] = "a site with `via: local` (%s) runs on this host only; for several hosts use "
                      "`via: slurm`",
        [VIA_MPIRUN] = "mpirun (%s) selects the hosts itself; remove nodes",
    };
    struct job_spec *s = &job->spec;
    const struct tree *list = tree_at(root, "sites"), *listen = tree_at(root, "coordinator.listen");
    for (uint32_t i = 0; list && list->kind == TREE_LIST && i < s->site_count; i++) {
        const struct job_site *site = &s->sites[i];
        const struct tree *t = list->item[i], *nodes = tree_get(t, "nodes");
        const char *path = job_text(job, "sites[%u].nodes", i);
        if (site->nodes <= 1)
            continue;
        if (job_site_is_local(site))
            problem_at(job, nodes, path, NULL, why[site->via], line_of(job, tree_get(t, "via")));
        else if (site->ranks < site->nodes)
            problem_at(
                job, nodes, path, job_text(job, "set the site's ranks to %u or more", site->nodes),
                "%u nodes (%s) need at least as many ranks, and the site's ranks are %u (%s)",
                site->nodes, line_of(job, nodes), site->ranks, line_of(job, tree_get(t, "ranks")));
        else if (site->via == VIA_SLURM && listen && s->listen &&
                 (strncmp(s->listen, "127.", 4) == 0 || strncmp(s->listen, "[::1]:", 6) == 0 ||
                  strncmp(s->listen, "localhost:", 10) == 0))
            problem_at(job, listen, "coordinator.listen", NULL,
                       "all nodes of site '%.60s' (%s) connect to the coordinator, but '%.60s' "
                       "only works on its own host; remove it",
                       site->name, line_of(job, nodes), s->listen);
    }
}

/* The port that machines which join are told must be the one that is listened at, or one that leads
 * to it. */
static void check_listen(struct job *job, const struct tree *root, bool visited)
{
    const struct job_spec *s = &job->spec;
    const struct tree *listen = tree_at(root, "coordinator.listen"),
                      *address = tree_at(root, "coordinator.address");
    const char *here = s->listen ? strrchr(s->listen, ':') : NULL,
               *there = s->address ? strrchr(s->address, ':') : NULL;
    if (visited && !s->coordinator_door && here && there && strcmp(here, ":0") == 0)
        problem_at(job, listen ? listen : address,
                   listen ? "coordinator.listen" : "coordinator.address", NULL,
                   "coordinator.listen is '%.60s' (%s), which means any free port, but '%.60s' "
                   "(%s) needs a fixed one; set listen: \"0.0.0.0%.20s\"",
                   s->listen, line_of(job, listen), s->address, line_of(job, address), there);
}

/* A site has whole models only. */
static void read_parallel(struct job *job, const struct tree *root)
{
    struct job_spec *s = &job->spec;
    const struct tree *parallel = tree_at(root, "parallel"), *sites = tree_at(root, "sites");
    read_keys(parallel, "parallel", s);
    uint32_t together = job_model_ranks(s);
    if (together == 1)
        return;
    if (!tree_at(root, "worker")) {
        problem_at(job, parallel, "parallel", "remove it, or set worker.program to your own script",
                   "the built-in worker holds a whole model in each rank");
        return;
    }
    for (uint32_t i = 0; i < s->site_count; i++) {
        const struct job_site *site = &s->sites[i];
        const struct tree *t = sites && sites->kind == TREE_LIST ? sites->item[i] : NULL,
                          *ranks = t ? tree_get(t, "ranks") : NULL;
        const char *path = job_text(job, "sites[%u].ranks", i);
        if (site->ranks % together)
            problem_at(job, ranks ? ranks : parallel, ranks ? path : "parallel",
                       job_text(job, "set the site's ranks to %u, or a multiple", together),
                       "%u ranks hold one model together (%s), and site '%.60s' has %u ranks",
                       together, line_of(job, parallel), site->name, site->ranks);
        uint32_t on_node = MIN(together, job_node_ranks(site));
        if (site->gpus && site->gpus < on_node)
            problem_at(job, tree_get(t, "gpus"), job_text(job, "sites[%u].gpus", i),
                       job_text(job, "set it to %u or more", on_node),
                       "ranks that hold one model together (%s) cannot share a GPU",
                       line_of(job, parallel));
        if (site->via == VIA_MPIRUN)
            problem_at(job, parallel, "parallel", NULL,
                       "ranks that mpirun starts (site '%.60s') cannot hold one model together in "
                       "this version; make the site `via: local` or `via: slurm`",
                       site->name);
    }
}

static void check_lanes(struct job *job, const struct tree *root, uint32_t ranks)
{
    const struct job_spec *s = &job->spec;
    const struct tree *lanes = tree_at(root, "train.lanes"), *list = tree_at(root, "sites");
    ranks /= job_model_ranks(s);
    if (ranks > s->lanes)
        problem_at(
            job, lanes ? lanes : list, lanes ? "train.lanes" : "sites",
            ranks <= 64
                ? job_text(job, "set train.lanes to %u or more, or reduce sites[].ranks", ranks)
                : "reduce sites[].ranks: at most 64 lanes are possible",
            "%u ranks over all sites (%s) need at least as many lanes, but train.lanes is %u (%s)",
            ranks, line_of(job, list), s->lanes, line_of(job, lanes));
    if (s->lanes > s->batch)
        problem_at(
            job, lanes, "train.lanes",
            job_text(job, "set train.batch to %u or more, or train.lanes to %u or less", s->lanes,
                     s->batch),
            "%u lanes (%s) need a batch of at least as many samples, but train.batch is %u (%s)",
            s->lanes, line_of(job, lanes), s->batch, line_of(job, tree_at(root, "train.batch")));
}

static void check_sites(struct job *job, const struct tree *root)
{
    struct job_spec *s = &job->spec;
    const struct tree *list = tree_at(root, "sites");
    uint32_t ranks = 0, stay = 0;
    if (list && list->kind != TREE_LIST)
        return;
    for (uint32_t i = 0; i < s->site_count; i++) {
        const struct tree *t = list ? list->item[i] : NULL, *name = t ? tree_get(t, "name") : NULL,
                          *shards = t ? tree_get(t, "ps_shards") : NULL;
        ranks += s->sites[i].ranks;
        for (uint32_t k = 0; k < i; k++)
            if (name && *s->sites[i].name && strcmp(s->sites[k].name, s->sites[i].name) == 0)
                problem_at(job, name, job_text(job, "sites[%u].name", i), NULL,
                           "'%s' is also the name of sites[%u] (%s); each site needs its own name",
                           s->sites[i].name, k, line_of(job, tree_get(list->item[k], "name")));
        stay += s->sites[i].via != VIA_JOIN;
        if (s->sites[i].via == VIA_JOIN && !s->sites[i].ssh.on && !s->address &&
            !s->coordinator_door) /* else: doors.c */
            problem_at(job, tree_get(t, "via"), job_text(job, "sites[%u].via", i), NULL,
                       "machines that join connect to the coordinator; set coordinator.address to "
                       "the HOST:PORT that they use, and coordinator.listen to the same port (%s)",
                       line_of(job, tree_at(root, "coordinator")));
        if (s->site_count > 1 && s->sites[i].ps_shards == 0 && s->sites[i].via != VIA_JOIN)
            problem_at(job, shards ? shards : t, job_text(job, "sites[%u].ps_shards", i), NULL,
                       "a job over %u sites (%s) needs at least one parameter-server shard at each",
                       s->site_count, line_of(job, list));
    }
    check_listen(job, root, stay < s->site_count);
    if (!stay && s->site_count)
        problem_at(job, list, "sites", NULL,
                   "all sites join later; at least one site must run from the start, because it "
                   "stores the model");
    if (s->mode == MODE_LANES)
        check_lanes(job, root, ranks);
    const struct tree *replicas = tree_at(root, "checkpoint.replicas");
    if (replicas && s->checkpoint_replicas > s->site_count && !s->checkpoint_to_count)
        problem_at(job, replicas, "checkpoint.replicas", NULL,
                   "%u copies need as many sites, but there are only %u (%s)",
                   s->checkpoint_replicas, s->site_count, line_of(job, list));
}

static void check_servers(struct job *job, const struct tree *root)
{
    uint32_t servers = 0;
    for (uint32_t i = 0; i < job->spec.site_count; i++)
        servers += job->spec.sites[i].ps_shards;
    if (servers > SERVERS_MAX)
        problem_at(job, tree_at(root, "sites"), "sites", "reduce sites[].ps_shards",
                   "%u parameter servers over all sites; the maximum is %u", servers, SERVERS_MAX);
}

/* ---- the rest ---- */
static void read_model(struct job *job, const struct tree *root)
{
    struct job_model *m = &job->spec.model;
    const struct tree *channels = tree_at(root, "model.channels");
    read_keys(tree_at(root, "model"), "model", &job->spec);
    m->batch_norm = m->batch_norm && m->family == FAMILY_CNN;
    if (!m->hidden_count)
        m->hidden[m->hidden_count++] = 128;
    if (m->family == FAMILY_CNN && !channels) {
        m->channels[m->channel_count++] = 24;
        m->channels[m->channel_count++] = 48;
    }
    check_choice(job, root, "model.", "family ");
    uint32_t side = m->input_dim_count == 3 ? MIN(m->input[1], m->input[2]) : 0;
    if (m->family == FAMILY_CNN && side && side >> m->channel_count == 0)
        problem_at(job, channels ? channels : tree_at(root, "model.input"), "model.channels", NULL,
                   "%u stages halve the image %u times, but model.input is only %u x %u (%s)",
                   m->channel_count, m->channel_count, m->input[1], m->input[2],
                   line_of(job, tree_at(root, "model.input")));
    if (m->input_dim_count == 3 && m->input[0] > 4)
        problem_at(job, tree_at(root, "model.input"), "model.input", NULL,
                   "%u channels; allowed: 1 to 4", m->input[0]);
}

static void check_optimizer(struct job *job, const struct tree *root)
{
    struct optim_config *o = &job->spec.optimizer.config;
    o->state_momentum = STATE_MOMENTUM;
    check_choice(job, root, "train.optimizer.", "");
    if (o->kind == OPTIM_SGD && o->nesterov && o->momentum == 0)
        problem_at(job, tree_at(root, "train.optimizer.nesterov"), "train.optimizer.nesterov", NULL,
                   "nesterov needs train.optimizer.momentum greater than 0");
}

/* Whether it is plain or TLS follows from the address: there is no way to ask for plain metrics
 * that other hosts could read. */
static void check_metrics(struct job *job, const struct tree *root)
{
    const struct tree *t = tree_at(root, "coordinator.metrics");
    const char *text = job->spec.metrics;
    if (text && !has_plain_host(text))
        problem_at(job, t, "coordinator.metrics", NULL,
                   "'%.80s' is not a valid HOST:PORT; write it without https://. Loopback "
                   "addresses use plain HTTP, all others TLS with a certificate of the run",
                   text);
}

static void read_train(struct job *job, const struct tree *root)
{
    struct job_spec *s = &job->spec;
    const struct tree *epochs = tree_at(root, "train.epochs"),
                      *steps = tree_at(root, "train.steps");
    if (epochs && steps)
        problem_at(job, steps->line >= epochs->line ? steps : epochs,
                   steps->line >= epochs->line ? "train.steps" : "train.epochs", NULL,
                   "set train.epochs (%s) or train.steps (%s), not both", line_of(job, epochs),
                   line_of(job, steps));
    read_keys(tree_at(root, "train"), "train", s);
    if (!epochs && !steps)
        s->epochs = 1;
}

static void read_export(struct job *job, const struct tree *root)
{
    struct job_spec *s = &job->spec;
    const struct tree *export = tree_get(root, "export"), *to = tree_at(root, "export.to"),
                      *quantize = tree_at(root, "export.quantize");
    read_keys(export, "export", s);
    s->has_export = !(export && tree_is_null(export));
    /* of a script ONNX needs Python packages: only who asks for it must have them */
    if (s->has_export && !s->export_to)
        s->export_to =
            EXPORT_SAFETENSORS |
            (!s->worker.program || quantize || tree_at(root, "export.registry") ? EXPORT_ONNX : 0);
    if (!s->registry_model)
        s->registry_model = s->name;
    check_formats(job, root);
    if (s->registry && s->export_to == EXPORT_SAFETENSORS)
        problem_at(job, tree_at(root, "export.registry"), "export.registry", NULL,
                   "the registry (%s) stores files for servers, but export.to (%s) has only "
                   "safetensors; add onnx, or huggingface for a model of transformers",
                   line_of(job, tree_at(root, "export.registry")), line_of(job, to));
    if (!tree_at(root, "export.prune"))
        s->prune.sparsity = s->prune.epochs = 0;
    check_recovery(job, root);
    if (quantize && !s->worker.program && !tree_at(root, "data.eval"))
        problem_at(job, quantize, "export.quantize", NULL,
                   "quantization (%s) needs data.eval to check the accuracy",
                   line_of(job, quantize));
}

static uint32_t slurm_nodes(const struct job_spec *s)
{
    uint32_t n = 0;
    for (uint32_t i = 0; i < s->site_count; i++)
        n += s->sites[i].via == VIA_SLURM ? s->sites[i].nodes : 0;
    return n;
}

/* Machines that join dial the coordinator where others dial its door; NULL: none joins, or the door
 * has no fixed port. */
static const char *address_of_door(const struct job_spec *s)
{
    const char *found = NULL;
    bool joined = false;
    for (uint32_t i = 0; i < s->site_count; i++) {
        const struct job_site *site = &s->sites[i];
        joined |= site->via == VIA_JOIN;
        if (strcmp(site->name, s->coordinator_door) == 0)
            found = site->door_address ? site->door_address : site->door;
    }
    return joined && found && strcmp(strrchr(found, ':'), ":0") != 0 ? found : NULL;
}

static void read_rest(struct job *job, const struct tree *root)
{
    struct job_spec *s = &job->spec;
    s->name = text_at(root, "name");
    read_keys(tree_at(root, "data"), "data", s);
    read_keys(tree_at(root, "coordinator"), "coordinator", s);
    read_keys(tree_at(root, "sync"), "sync", s);
    read_keys(tree_at(root, "encryption"), "encryption", s);
    read_keys(tree_at(root, "checkpoint"), "checkpoint", s);
    read_checkpoint_time(root, s);
    if (!tree_at(root, "coordinator.listen") && slurm_nodes(s) > 1)
        s->listen = "0.0.0.0:0";
    choose_gateway_for_ssh(job);
    if (!s->address && s->coordinator_door && !s->has_gateway_for_ssh)
        s->address = address_of_door(s);
    s->inside = INSIDE_ALLREDUCE;
    if (!tree_at(root, "checkpoint.replicas"))
        s->checkpoint_replicas = MIN(2u, s->site_count);
}

/* With local steps a lane is a replica of the model that trains by itself, so there are no more of
 * them than there are models. */
static void read_between(struct job *job, const struct tree *root)
{
    struct job_spec *s = &job->spec;
    uint32_t models = 0;
    check_choice(job, root, "sync.between.", "");
    for (uint32_t i = 0; i < s->site_count; i++)
        models += s->sites[i].ranks / job_model_ranks(s);
    job->lanes_follow_ranks = s->between.mode == BETWEEN_LOCAL && !tree_at(root, "train.lanes");
    if (job->lanes_follow_ranks)
        s->lanes = MAX(MIN(MIN(models, s->batch), 64u), 1u);
}

/* What a site elsewhere reads is looked at there. */
static bool reads_here(const struct job_spec *s)
{
    for (uint32_t i = 0; i < s->site_count; i++)
        if (s->sites[i].via == VIA_LOCAL || s->sites[i].via == VIA_MPIRUN)
            return true;
    return false;
}

void check_whole(struct job *job, const struct tree *root, bool check_files)
{
    const struct tree *worker = tree_at(root, "worker");
    read_worker(job, worker);
    read_train(job, root);
    read_sites(job, root);
    read_rest(job, root);
    read_parallel(job, root);
    read_between(job, root);
    read_own_loop(job, root);
    read_torchrun(job, root);
    read_overlap(job, root);
    read_lend(job, root);
    read_hub(job, root);
    check_stores(job, root);
    read_sizes(job, root);
    read_deadlines(job, root);
    check_sites(job, root);
    if (check_files) /* the stored spec of an earlier release may have more, and must still load */
        check_servers(job, root);
    check_nodes(job, root);
    read_slurm(job, tree_at(root, "sites"));
    read_export(job, root);
    if (job->spec.mode != MODE_TORCHRUN)
        read_residency(job, root);
    if (!worker)
        read_model(job, root);
    check_optimizer(job, root);
    check_doors(job, root);
    check_encryption(job, root);
    check_joined_sites(job, root);
    check_ssh_sites(job, root);
    check_metrics(job, root);
    read_mask(job, root);
    read_accept(job, root, check_files);
    read_serve(job, root);
    if (check_files)
        check_inputs(job, root);
    if (check_files && reads_here(&job->spec) && worker)
        check_worker_file(job, worker);
    else if (check_files && reads_here(&job->spec))
        check_data_files(job, root);
    if (check_files && worker && !job->problems.errors)
        check_worker_mode(job, worker);
    if (!job->problems.errors) {
        warn_whole(job, root);
        warn_residency(job, root);
        resolve_text(job);
    }
}
