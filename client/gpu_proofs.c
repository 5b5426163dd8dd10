#include "client/gpu_proofs.h"

#include <string.h>

#include "jobs/launch/launch.h"

/* A difference or a lack of memory leaves the GPU usable for a simpler path. */
static bool is_verdict(int rc)
{
    return rc == ERR_CORRUPT || rc == ERR_NO_MEMORY || rc == ERR_USAGE;
}

static int prove(struct device *d, enum proof which, struct err *err)
{
    int rc = device_prove_once(d, which, err);
    if (rc == 0 || is_verdict(rc))
        return rc;
    gpu_trust_blame(TRUST_ALL, err->text);
    return err->code = ERR_ABORTED;
}

static int prove_for_join(struct device *d, bool sums, struct err *why, struct err *err)
{
    int rc = prove(d, PROOF_COPIES, err);
    if (rc == ERR_CORRUPT) /* the program's pointers leave no simpler path */
        return err_wrap(err, "Viaduct cannot copy from this GPU, so pass host memory instead");
    if (rc == 0 && sums && why->code == 0)
        rc = prove(d, PROOF_KERNELS, err);
    if (rc != ERR_CORRUPT && rc != ERR_NO_MEMORY)
        return rc;
    *why = *err;
    return 0;
}

int gpu_proofs_first(const struct standing *is, const char *device, bool sums, struct err *why,
                     struct err *err)
{
    struct device *d;
    if (strncmp(device, "cuda:", 5) != 0)
        return 0;
    gpu_trust_begin(is->run.path, is->site, is->who.index, why);
    TRY(device_open(device, &d, err));
    int rc = prove_for_join(d, sums, why, err);
    device_close(d);
    return rc;
}

int gpu_proofs_again(struct device *d, bool sums, struct err *err)
{
    TRY(device_prove(d, PROOF_COPIES, err));
    return sums ? device_prove(d, PROOF_KERNELS, err) : 0;
}

static int check_gpu(const char *device, struct err *err)
{
    const struct launch_variables told = launch_variables_read();
    struct err why = ERR_INIT;
    struct device *d;
    enum gpu_trust level =
        gpu_trust_begin(told.run, told.site, told.rank.set ? told.rank.value : -1, &why);
    if (level == TRUST_NOTHING) {
        gpu_fall_back("the program makes its own copies, which is slower: %s", why.text);
        return *err = why, err->code;
    }
    TRY(device_open(device, &d, err));
    int rc = prove(d, PROOF_COPIES, err);
    if (rc == 0 && level == TRUST_ALL)
        rc = prove(d, PROOF_KERNELS, err);
    if (rc == ERR_CORRUPT)
        gpu_fall_back("the program makes its own copies, which is slower: %s", err->text);
    device_close(d);
    return rc;
}

int viaduct_check_device(const char *device, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    struct device *d;
    if (device && strncmp(device, "cuda:", 5) == 0)
        return check_gpu(device, &err) < 0 ? client_error(error, &err) : 0;
    if (device_open(device && *device ? device : "cpu", &d, &err) < 0)
        return client_error(error, &err);
    device_close(d);
    return 0;
}
