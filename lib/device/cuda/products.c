/* Convolutions and dense layers on one stream: a session per library and a plan per shape. */
#include "lib/device/cuda/products.h"

#include <stdlib.h>
#include <string.h>

static const struct layer_library *const libraries[] = {&library_cudnn, &library_cublas};

struct planned {
    enum layer_op op;
    struct layer_params params;
    void *plan;
    struct planned *next;
};

/* A larger workspace does not free the smaller ones, because recordings still point to them. */
struct workspace {
    void *memory;
    size_t size_bytes;
    struct workspace *smaller;
};

struct products {
    void *session[ARRAY_LEN(libraries)];
    struct planned *plans;
    struct workspace *workspace;
};

static unsigned library_of(enum layer_op op)
{
    return op >= LAYER_DENSE;
}

static int fit_workspace(struct device *d, struct products *all, size_t size_bytes, struct err *err)
{
    size_t present = all->workspace ? all->workspace->size_bytes : 0;
    if (all->workspace && size_bytes <= present)
        return 0;
    struct workspace *w = malloc(sizeof *w);
    if (!w)
        return err_set(err, ERR_NO_MEMORY, "no memory for a workspace");
    *w = (struct workspace){.size_bytes = MAX(size_bytes, 2 * present + LAYER_ALIGN_BYTES),
                            .smaller = all->workspace};
    int rc = d->ops->alloc(d, w->size_bytes, &w->memory, err);
    if (rc < 0)
        free(w);
    else
        all->workspace = w;
    return rc;
}

static int make_plan(struct stream *s, struct products *all, struct planned *p, struct err *err)
{
    const struct layer_library *library = libraries[library_of(p->op)];
    void **session = &all->session[library_of(p->op)];
    size_t workspace_bytes;
    if (!*session)
        TRY(library->open(cuda_native(s), session, err));
    TRY(library->plan(*session, p->op, &p->params, &p->plan, &workspace_bytes, err));
    return fit_workspace(s->device, all, workspace_bytes, err);
}

static void drop_plan(struct planned *p)
{
    if (p->plan)
        libraries[library_of(p->op)]->drop(p->plan);
    free(p);
}

static int run(struct stream *s, struct products *all, enum layer_op op,
               const struct layer_params *params, void *const *pointer, struct err *err)
{
    struct planned *p = all->plans;
    while (p && (p->op != op || memcmp(&p->params, params, sizeof *params) != 0))
        p = p->next;
    if (!p) {
        p = malloc(sizeof *p);
        if (!p)
            return err_set(err, ERR_NO_MEMORY, "no memory for a plan");
        *p = (struct planned){.op = op, .params = *params, .next = all->plans};
        if (make_plan(s, all, p, err) < 0) {
            drop_plan(p);
            return err_wrap(err, "layer from %u x %u x %u x %u to %u channels", params->count,
                            params->channels, params->height, params->width, params->outputs);
        }
        all->plans = p;
    }
    unsigned which = library_of(op);
    return libraries[which]->run(all->session[which], p->plan, pointer, all->workspace->memory,
                                 err);
}

/* A library reports a fault of the GPU as its own failure. Only after a fault can a new process
 * continue the job. The stream may be recording, so this waits for another one, which is idle. */
static int ask_driver(const struct device *d, struct err *err)
{
    const struct cuda_gpu *gpu = d->state;
    CUresult r = cu.cuStreamSynchronize(gpu->zeroing);
    return r == CUDA_SUCCESS ? err->code : cuda_check(d, r, "compute a layer", err);
}

int cuda_product(struct stream *s, enum layer_op op, const struct layer_params *p,
                 void *const *pointer, struct err *err)
{
    CUstream native;
    if (!s->products && !(s->products = calloc(1, sizeof *s->products)))
        return err_set(err, ERR_NO_MEMORY, "no memory for the libraries of a stream");
    TRY(cuda_begin(s, &native, err));
    int rc = run(s, s->products, op, p, pointer, err);
    return cuda_end(s, rc == ERR_FAILED ? ask_driver(s->device, err) : rc, NULL, err);
}

void cuda_products_free(struct device *d, struct products *all)
{
    const struct cuda_gpu *gpu = d->state;
    struct err ignored = ERR_INIT;
    /* To destroy a library's handle waits for the whole GPU. */
    if (!all || gpu->stuck || cuda_enter(d, &ignored) < 0)
        return;
    for (struct planned *p = all->plans, *next; p; p = next) {
        next = p->next;
        drop_plan(p);
    }
    for (unsigned i = 0; i < ARRAY_LEN(libraries); i++)
        if (all->session[i])
            libraries[i]->close(all->session[i]);
    for (struct workspace *w = all->workspace, *next; w; w = next) {
        next = w->smaller;
        d->ops->free(d, w->memory, w->size_bytes);
        free(w);
    }
    cuda_leave();
    free(all);
}
