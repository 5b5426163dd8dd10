#include "ckpt/each.h"

#include <pthread.h>
#include <sched.h>
#include <signal.h>

#include "lib/base/base.h"

#define THREADS_MAX 8U
#define BYTES_PER_THREAD ((uint64_t)1 << 30)

struct shared {
    ckpt_work *work;
    const void *arg;
    pthread_mutex_t lock;
    uint32_t next, end; /* end: the lowest that failed, else the count */
    int rc;
    struct err *err;
};

unsigned ckpt_threads_for(const struct fs *fs, uint64_t size_bytes)
{
    cpu_set_t cores;
    if (fs != &fs_real || sched_getaffinity(0, sizeof cores, &cores) < 0)
        return 1;
    /* Half of the cores stay with the training. */
    unsigned most = MIN((unsigned)CPU_COUNT(&cores) / 2, THREADS_MAX);
    return (unsigned)MAX(MIN(size_bytes / BYTES_PER_THREAD, (uint64_t)most), (uint64_t)1);
}

static void *serve(void *arg)
{
    struct shared *s = arg;
    pthread_mutex_lock(&s->lock);
    while (s->next < s->end) {
        const uint32_t index = s->next++;
        struct err err = ERR_INIT;
        pthread_mutex_unlock(&s->lock);
        int rc = s->work(s->arg, index, &err);
        pthread_mutex_lock(&s->lock);
        if (rc < 0 && index < s->end) {
            s->end = index;
            s->rc = rc;
            *s->err = err;
        }
    }
    pthread_mutex_unlock(&s->lock);
    return NULL;
}

int ckpt_each(uint32_t count, unsigned threads, ckpt_work *work, const void *arg, struct err *err)
{
    struct shared s = {work, arg, PTHREAD_MUTEX_INITIALIZER, .end = count, .err = err};
    pthread_t helper[THREADS_MAX];
    unsigned helpers = 0;
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    while (helpers + 1 < MIN(threads, THREADS_MAX) &&
           pthread_create(&helper[helpers], NULL, serve, &s) == 0)
        helpers++;
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    serve(&s);
    while (helpers > 0)
        pthread_join(helper[--helpers], NULL);
    return s.rc;
}
