/* The spec to begin with. For a program of the user, init/init_program.c prints the first lines. */
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/training/lanes.h"
#include "jobs/jobs.h"

#define DOOR_PORT ":7443"

/* A path as YAML has it; in quotes where it would not stand for itself. */
static void print_path(FILE *out, const char *path)
{
    char quoted[9000];
    bool plain =
        strspn(path, "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_./+-") ==
        strlen(path);
    if (!plain)
        json_quote(quoted, sizeof quoted, path);
    for (const char *at = plain ? path : quoted; *at; at++)
        fprintf(out, "%s%c", *at == '$' ? "$" : "", *at);
}

static void print_set(FILE *out, const char *name, const char *const file[2])
{
    fprintf(out, "  %-7s{images: ", name);
    print_path(out, file[0]);
    fprintf(out, ",\n          labels: ");
    print_path(out, file[1]);
    fprintf(out, "}\n");
}

static const char *token_of(const struct job_init *w, enum job_via via)
{
    return via == VIA_JOIN && w->script ? ", token: reusable" : "";
}

static void print_site(FILE *out, const struct job_init *w, unsigned i)
{
    static const char *const first[] = {[VIA_LOCAL] = "onprem",
                                        [VIA_MPIRUN] = "cluster",
                                        [VIA_SLURM] = "onprem",
                                        [VIA_JOIN] = "home"};
    enum job_via v = w->hub ? VIA_JOIN : w->via == VIA_JOIN && i == 0 ? VIA_LOCAL : w->via;
    const char *name =
        i == 0 ? w->sites == 1 && v == VIA_LOCAL ? w->ssh ? "lab" : "local" : first[w->via]
        : w->via == VIA_JOIN ? "edge"
                             : "cloud";
    char number[12] = "";
    if (i > 1)
        snprintf(number, sizeof number, "-%u", i);
    if (w->slurm_lines) {
        fprintf(out, "  - name: %s\n    via: slurm\n%s", name, w->slurm_lines);
        if (w->relay)
            fprintf(out, "    door_address: \"%s\"\n", w->relay);
        return;
    }
    fprintf(out, "  - {name: %s%s, via: %s, ranks: %u%s", name, number, job_via_word(v), w->ranks,
            v == VIA_SLURM ? ", time: 4h" : "");
    if (w->gpus)
        fprintf(out, ", gpus: %u", w->gpus);
    if (i == 0 && w->relay)
        fprintf(out, ", door_address: \"%s\"", w->relay);
    if (i == 0 && w->via == VIA_JOIN && !w->hub)
        fprintf(out, ", door: \"0.0.0.0" DOOR_PORT "\", door_address: \"%s" DOOR_PORT "\"",
                w->host);
    fprintf(out, "%s}\n", token_of(w, v));
}

/* Each rank needs a lane. */
static uint32_t choose_lanes(const struct job_init *w)
{
    unsigned ranks = w->ranks * (w->sites + (w->relay && w->gpus));
    return MIN(MAX(ranks, (unsigned)JOB_INIT_LANES), (unsigned)LANES_MAX);
}

/* AdamW needs some dozens of steps to learn anything: a small training set gets a smaller batch.
 * Batch norm wants 4 samples in each lane. */
static uint32_t choose_batch(uint64_t samples, uint32_t lanes)
{
    uint32_t batch = 256;
    while (batch / 2 >= 4 * lanes && ledger_epoch_steps((struct ledger){samples, batch, 0}) < 64)
        batch /= 2;
    return batch;
}

/* Half of a short epoch, a tenth of a long one: the learning rate reaches its value within the
 * first epoch. */
static uint64_t choose_warmup(uint64_t steps)
{
    return MAX(steps / 10, MIN(steps / 2, (uint64_t)117));
}

static void print_script(FILE *out)
{
    fprintf(out, "parallel: script    # the script sets batch size, length and optimizers\n");
    fprintf(out, "export: {to: [safetensors]}    # or onnx, triton, with more Python packages\n");
}

static void print_model(FILE *out, const struct job_init *w)
{
    bool cnn = strcmp(w->family, "cnn") == 0;
    uint32_t batch = choose_batch(w->samples, choose_lanes(w));
    uint64_t warmup = choose_warmup(ledger_epoch_steps((struct ledger){w->samples, batch, 0}));
    fprintf(out,
            "viaduct: v1\nname: %s\nmodel: {family: %s, classes: %u, input: [%u, %u, %u]%s}   # or "
            "%s\ndata:\n",
            w->name, w->family, w->classes, w->channels, w->height, w->width,
            cnn ? "" : ", hidden: [256, 128]", cnn ? "mlp" : "cnn");
    print_set(out, "train:", w->train);
    if (w->eval[0])
        print_set(out, "eval:", w->eval);
    fprintf(out,
            "train:\n"
            "  epochs: 1\n"
            "  batch: %-3u                                            # over all sites\n"
            "  optimizer: {name: adamw, lr: %s, weight_decay: 0.01, schedule: cosine, final: 0.01, "
            "warmup: %llu}\n",
            batch, cnn ? "0.01" : "0.002", (unsigned long long)warmup);
    if (choose_lanes(w) > JOB_INIT_LANES)
        fprintf(out, "  lanes: %-47u# at least one per rank\n", choose_lanes(w));
}

/* A hub that only this machine can reach opens no port to others. */
static void print_hub(FILE *out, const char *address)
{
    bool loopback = strncmp(address, "127.", 4) == 0 || strncmp(address, "localhost:", 10) == 0 ||
                    strncmp(address, "[::1]:", 6) == 0;
    fprintf(out, "coordinator: {door: hub}    # all sites connect to the gateway of the hub\n"
                 "sites:    # ranks: training processes of a site, usually one per GPU\n"
                 "  - {name: hub, ranks: 0, door: ");
    if (!loopback)
        fprintf(out, "\"0.0.0.0%s\", door_address: ", strrchr(address, ':'));
    print_path(out, address);
    fprintf(out, "}\n");
}

/* The first setting of coordinator/plan/losses.c. */
#define LOCAL_STEPS "mode: local, every: 30, overlap: 15, codec: int4, outer: auto"

/* Sites that join are often far away, and may vanish. */
static void print_local_steps(FILE *out, const struct job_init *w)
{
    const unsigned sites = w->sites + (w->relay || w->ssh);
    if (!w->script || sites < 2)
        return;
    if (w->mode ==
        MODE_TORCHRUN) { /* only a comment: the first run must compute what torchrun computes */
        fputs("# For a slow link, with DDP or FSDP2. Local steps change the loss a little.\n"
              "# In a run of fewer than 2,250 steps, leave out the key outer.\n"
              "# sync: {between: {" LOCAL_STEPS "}}\n",
              out);
        return;
    }
    const bool is_far = w->hub || w->relay || w->via == VIA_JOIN;
    fprintf(out,
            "# Local steps suit slow links, and sites that come and go. They change the loss a "
            "little.\n# With a quorum, call run.mean() after long work at one site, or that site "
            "counts as late.\n%ssync: {between: {" LOCAL_STEPS ", quorum: %u}}\n",
            is_far ? "" : "# ", (sites + 1) / 2);
}

static void print_store_and_key(FILE *out, const struct job_init *w)
{
    if (w->store && w->mode != MODE_TORCHRUN) {
        fprintf(out, "checkpoint: {every: 30m, to: [");
        print_path(out, w->store);
        fprintf(out, "]}\n");
    }
    if (w->key) {
        fprintf(out, "encryption: {key: ");
        print_path(out, w->key);
        fprintf(out, "}    # keep a copy of the key elsewhere\n");
    }
}

void job_init_print(FILE *out, const struct job_init *w)
{
    static const char *const hints[] = {
        [VIA_LOCAL] = "ranks: processes, on the cores or GPUs of this machine",
        [VIA_MPIRUN] = "mpirun -n RANKS viaduct run SPEC",
        [VIA_SLURM] = "viaduct submit SPEC; partition, account, slurm: {mem: 8G, ...} may be added",
        [VIA_JOIN] = "viaduct run SPEC says how a machine joins",
    };
    if (!w->script)
        print_model(out, w);
    else if (w->mode != MODE_TORCHRUN)
        print_script(out);
    if (w->via == VIA_JOIN)
        fprintf(out, "coordinator: {door: home}    # the other sites connect only to the "
                     "door_address of that site\n");
    if (w->relay)
        fprintf(out, "coordinator: {door: onprem}                             # others reach the "
                     "run at that site's door_address: viaduct relay RUN\n");
    if (w->hub)
        print_hub(out, w->hub);
    else
        fprintf(out, "sites:%s# %s\n",
                w->script ? "    " : "                                                  ",
                w->slurm_lines ? "viaduct submit SPEC; gpus and slurm.cpus-per-task count per node"
                               : hints[w->via]);
    for (unsigned i = 0; i < w->sites; i++)
        print_site(out, w, i);
    if (w->relay)
        fprintf(out, "  - {name: cloud, via: join, ranks: %u%s}\n", w->ranks,
                token_of(w, VIA_JOIN));
    if (w->ssh) {
        fprintf(out, "  - {name: cloud, via: ssh, host: ");
        print_path(out, w->ssh);
        fprintf(out, ", ranks: %u", w->ranks);
        if (w->gpus)
            fprintf(out, ", gpus: %u", w->gpus);
        fprintf(out, "}    # ranks: one per GPU of that host\n");
    }
    print_local_steps(out, w);
    print_store_and_key(out, w);
}
