#include "run/agent/publish.h"

#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "lib/base/base.h"
#include "ckpt/ckpt.h"
#include "jobs/launch/launch.h"

#define DIR_BYTES 1024

struct manifest {
    size_t size;
    char text[];
};

struct publisher {
    struct loop *loop;
    struct log *log;
    const char *run_dir, *site;
    uint8_t site_index;
    const struct job_spec *spec;
    void (*done)(void *arg, const struct msg_published *m);
    void *arg;
    pthread_t thread;
    pthread_mutex_t lock;
    pthread_cond_t wake;
    struct publish_queue queue;
    unsigned waiting;
    bool stop;
};

struct answer {
    struct publisher *p;
    struct msg_published m;
};

static void deliver(void *arg)
{
    struct answer *a = arg;
    pthread_mutex_lock(&a->p->lock);
    a->p->waiting--;
    pthread_mutex_unlock(&a->p->lock);
    a->p->done(a->p->arg, &a->m);
    free(a);
}

static void dir_of(const struct publisher *p, const char *site, uint64_t step, char out[DIR_BYTES])
{
    snprintf(out, DIR_BYTES, "%s/ckpt/%s/step-%08llu", p->run_dir, site, (unsigned long long)step);
}

static int look(const char *dir, uint32_t *generation, struct err *err)
{
    struct ckpt_manifest m;
    TRY(ckpt_open(&fs_real, dir, &m, err));
    *generation = m.meta.generation;
    ckpt_manifest_fini(&m);
    return 0;
}

static int copy(const struct publisher *p, const char *site, const char *from, const char *to,
                struct err *err)
{
    int rc = ckpt_copy(&fs_real, from, to, err);
    if (rc < 0 && rc != ERR_CONFLICT)
        log_warn(p->log, "cannot copy the checkpoint from site %s, trying other sites: %s", site,
                 err->text);
    return rc;
}

static int prune(const struct publisher *p, const struct ckpt_meta *meta, struct err *err)
{
    char site_dir[DIR_BYTES];
    /* what phase train ends with stays: the report tells of it */
    struct ckpt_keep keep = {
        .count = p->spec->checkpoint_keep,
        .always = job_phases(p->spec, meta->samples_per_pass, meta->pace).at[0].end,
        .step = meta->step,
        .generation = meta->generation};
    snprintf(site_dir, sizeof site_dir, "%s/ckpt/%s", p->run_dir, p->site);
    int rc = keep.count ? ckpt_prune(&fs_real, site_dir, keep, err) : 0;
    if (rc < 0)
        log_warn(p->log, "cannot delete old checkpoints: %s", err->text);
    return rc;
}

static int execute(const struct publisher *p, const struct publish_core *c,
                   const struct ckpt_manifest *m, uint32_t *generation, struct err *err)
{
    char own[DIR_BYTES], there[DIR_BYTES];
    const char *site = c->at < p->spec->site_count ? p->spec->sites[c->at].name : p->site;
    int rc = 0;
    dir_of(p, p->site, c->ask.step, own);
    dir_of(p, site, c->ask.step, there);
    switch (c->op) {
    case PUBLISH_LOOK: return look(there, generation, err);
    case PUBLISH_COPY: return copy(p, site, there, own, err);
    case PUBLISH_WRITE: return ckpt_publish(&fs_real, own, m, err);
    case PUBLISH_PRUNE: return prune(p, &m->meta, err);
    case PUBLISH_WITHDRAW: rc = ckpt_withdraw(&fs_real, own); break;
    case PUBLISH_PAUSE: nanosleep(&(struct timespec){0, PUBLISH_PAUSE_MS * 1000000L}, NULL); break;
    case PUBLISH_ANSWER: break;
    }
    return rc < 0 ? err_errno(err, -rc, "cannot remove the manifest of %s", own) : 0;
}

static int publish(struct publisher *p, struct publish_ask ask, struct err *err)
{
    const struct manifest *given = ask.manifest;
    struct publish_site site = {p->site_index, p->spec->site_count,
                                launch_variables_read().visiting.set};
    struct publish_core c;
    struct ckpt_manifest m;
    log_info(p->log, "checkpoint step-%08llu: verifying and publishing it",
             (unsigned long long)ask.step);
    failpoint(FAIL_AGENT_PUBLISH);
    TRY(ckpt_manifest_decode(given->text, given->size, &m, err));
    for (publish_begin(&c, site, ask, clock_now_ms()); c.op != PUBLISH_ANSWER;) {
        struct err outcome = ERR_INIT;
        uint32_t generation = 0;
        outcome.code = execute(p, &c, &m, &generation, &outcome);
        pthread_mutex_lock(&p->lock);
        publish_hurry(&c, &p->queue);
        pthread_mutex_unlock(&p->lock);
        publish_done(&c, clock_now_ms(), &outcome, generation);
    }
    ckpt_manifest_fini(&m);
    *err = c.result;
    return err->code;
}

static void *serve(void *arg)
{
    struct publisher *p = arg;
    pthread_mutex_lock(&p->lock);
    while (!p->stop || p->queue.count > 0) {
        struct publish_ask ask;
        if (!publish_pop(&p->queue, &ask)) {
            pthread_cond_wait(&p->wake, &p->lock);
            continue;
        }
        pthread_mutex_unlock(&p->lock);
        struct err err = ERR_INIT;
        struct answer *a = calloc(1, sizeof *a);
        CHECK(a != NULL);
        a->p = p;
        a->m = (struct msg_published){.site = p->site_index,
                                      .generation = ask.generation,
                                      .step = ask.step,
                                      .ok = publish(p, ask, &err) == 0};
        snprintf(a->m.text, sizeof a->m.text, "%.*s", (int)sizeof a->m.text - 1,
                 a->m.ok ? "" : err.text);
        free(ask.manifest);
        if (loop_post(p->loop, deliver, a) < 0)
            free(a); /* the loop is ending */
        pthread_mutex_lock(&p->lock);
    }
    pthread_mutex_unlock(&p->lock);
    return NULL;
}

int publisher_open(struct loop *loop, struct log *log, const char *run_dir, const char *site,
                   uint8_t site_index, const struct job_spec *spec,
                   void (*done)(void *arg, const struct msg_published *m), void *arg,
                   struct publisher **out, struct err *err)
{
    struct publisher *p = calloc(1, sizeof *p);
    if (!p)
        return err_set(err, ERR_NO_MEMORY, "no memory to publish checkpoints");
    *p = (struct publisher){.loop = loop,
                            .log = log,
                            .run_dir = run_dir,
                            .site = site,
                            .site_index = site_index,
                            .spec = spec,
                            .done = done,
                            .arg = arg};
    pthread_mutex_init(&p->lock, NULL);
    pthread_cond_init(&p->wake, NULL);
    int rc = pthread_create(&p->thread, NULL, serve, p);
    if (rc != 0) {
        free(p);
        return err_errno(err, rc, "cannot start a thread");
    }
    *out = p;
    return 0;
}

void publisher_close(struct publisher *p)
{
    if (!p)
        return;
    pthread_mutex_lock(&p->lock);
    p->stop = true;
    pthread_cond_signal(&p->wake);
    pthread_mutex_unlock(&p->lock);
    pthread_join(p->thread, NULL);
    pthread_cond_destroy(&p->wake);
    pthread_mutex_destroy(&p->lock);
    free(p);
}

unsigned publisher_waiting(struct publisher *p)
{
    pthread_mutex_lock(&p->lock);
    unsigned n = p->waiting;
    pthread_mutex_unlock(&p->lock);
    return n;
}

void publisher_ask(struct publisher *p, const struct msg_manifest *m, const void *manifest,
                   size_t size)
{
    struct manifest *kept = malloc(sizeof *kept + size + 1);
    CHECK(kept != NULL);
    kept->size = size;
    memcpy(kept->text, manifest, size);
    kept->text[size] = '\0';
    struct publish_ask ask = {m->step, m->generation, m->site_mask, kept}, skipped = {0};
    pthread_mutex_lock(&p->lock);
    if (!publish_push(&p->queue, ask, &skipped))
        p->waiting++;
    pthread_cond_signal(&p->wake);
    pthread_mutex_unlock(&p->lock);
    if (skipped.manifest)
        log_warn(
            p->log,
            "checkpoint step-%08llu: skipped, because too many checkpoints wait to be published",
            (unsigned long long)skipped.step);
    free(skipped.manifest);
}
