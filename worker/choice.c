/* A worker tests its GPU with its own model and data, and steps down until a test passes. */
#include <string.h>

#include "lib/base/base.h"
#include "worker/worker.h"

/* Less than a second of a core. A repeated test has the same lane as the first, so a healthy GPU
 * that has passed once always passes. */
#define FLOPS_MAX 1e10

static int prove_model(const struct trainee *t, const struct job_spec *spec, struct device *gpu,
                       struct err *err)
{
    struct engine_proof p = {
        .graph = t->graph,
        .layout = &t->layout,
        .device = gpu,
        .pixels = t->train.pixels,
        .labels = t->train.labels,
        .samples = t->train.count,
        .lane_samples = ledger_lane_max(job_ledger(spec, t->train.count), spec->lanes),
        .flops_max = FLOPS_MAX};
    return engine_prove(&p, err);
}

int prove_model_again(const struct trainee *t, const struct job_spec *spec, struct err *err)
{
    if (job_every(spec))
        TRY(device_prove(t->device, PROOF_KERNELS, err));
    return prove_model(t, spec, t->device, err);
}

static int prove_gpu(const struct trainee *t, const struct job_spec *spec, const struct choice *c,
                     struct device *gpu, struct err *err)
{
    struct err with_graphs = ERR_INIT;
    TRY(device_prove_once(gpu, PROOF_COPIES, err));
    if (job_every(spec) || !c->run) /* these run the optimizer themselves */
        TRY(device_prove_once(gpu, PROOF_KERNELS, err));
    int rc = prove_model(t, spec, gpu, &with_graphs);
    if (rc != ERR_CORRUPT)
        return *err = with_graphs, rc;
    engine_avoid_graphs();
    TRY(prove_model(t, spec, gpu, err));
    gpu_fall_back("CUDA graphs are off, which is slower. With them, %s", with_graphs.text);
    return 0;
}

static int use_cpu(const struct err *why)
{
    gpu_fall_back("the model trains on CPUs, which is slower and rounds differently: %s",
                  why->text);
    return 0;
}

int choose_device(struct trainee *t, const struct job_spec *spec, const struct choice *c,
                  struct err *err)
{
    struct err why = ERR_INIT;
    struct device *d = NULL;
    bool is_gpu = c->device && strncmp(c->device, "cuda:", 5) == 0;
    enum gpu_trust level = is_gpu ? gpu_trust_begin(c->run, c->site, c->rank, &why) : TRUST_ALL;
    if (level == TRUST_NOTHING && !c->required)
        return use_cpu(&why);
    if (level != TRUST_ALL)
        engine_avoid_graphs();
    int rc = device_open(c->device && *c->device ? c->device : "cpu", &d, err);
    if (rc == 0 && is_gpu)
        rc = prove_gpu(t, spec, c, d, err);
    if (rc == 0) {
        device_close(t->device);
        t->device = d;
        return 0;
    }
    /* The user must decide about a lane that is too large, and about a GPU that does not exist. */
    bool users = d ? rc == ERR_USAGE || rc == ERR_NO_MEMORY : rc == ERR_NOT_FOUND;
    device_close(d);
    if (users || !c->run) {
        gpu_trust_end();
        return rc;
    }
    if (rc == ERR_CORRUPT && !c->required)
        return use_cpu(err);
    gpu_trust_blame(TRUST_ALL, err->text);
    return rc == ERR_CORRUPT ? rc : (err->code = ERR_TEMPORARY);
}
