/* A thread for work that blocks, beside a loop. It runs tasks in order; the loop's thread gets the
 * answers. */
#include <pthread.h>
#include <stdlib.h>
#include <time.h>

#include "lib/net/net.h"

struct task {
    struct task *next;
    void (*work)(void *arg);
    void (*done)(void *arg);
    void *arg;
};

struct work_thread {
    struct loop *loop;
    pthread_t thread;
    pthread_mutex_t lock;
    pthread_cond_t wake;
    struct task *head, **tail;
    bool stop;
};

static bool stopping(struct work_thread *w)
{
    pthread_mutex_lock(&w->lock);
    bool stop = w->stop;
    pthread_mutex_unlock(&w->lock);
    return stop;
}

static void answer(struct work_thread *w, const struct task *t)
{
    /* The loop's queue is bounded: an answer that found no room must not be lost, but nobody
     * empties it at the end. */
    while (loop_post(w->loop, t->done, t->arg) < 0 && !stopping(w))
        nanosleep(&(struct timespec){0, 1000000}, NULL);
}

static void *serve(void *arg)
{
    struct work_thread *w = arg;
    pthread_mutex_lock(&w->lock);
    for (;;) {
        while (!w->head && !w->stop)
            pthread_cond_wait(&w->wake, &w->lock);
        struct task *t = w->head;
        if (!t)
            break;
        w->head = t->next;
        if (!w->head)
            w->tail = &w->head;
        bool answered = !w->stop;
        pthread_mutex_unlock(&w->lock);
        t->work(t->arg);
        if (answered)
            answer(w, t);
        free(t);
        pthread_mutex_lock(&w->lock);
    }
    pthread_mutex_unlock(&w->lock);
    return NULL;
}

int work_thread_open(struct loop *loop, struct work_thread **out, struct err *err)
{
    struct work_thread *w = calloc(1, sizeof *w);
    if (!w)
        return err_set(err, ERR_NO_MEMORY, "no memory for a thread");
    w->loop = loop;
    w->tail = &w->head;
    pthread_mutex_init(&w->lock, NULL);
    pthread_cond_init(&w->wake, NULL);
    int rc = pthread_create(&w->thread, NULL, serve, w);
    if (rc != 0) {
        free(w);
        return err_errno(err, rc, "cannot start a thread");
    }
    *out = w;
    return 0;
}

void work_thread_close(struct work_thread *w)
{
    if (!w)
        return;
    pthread_mutex_lock(&w->lock);
    w->stop = true;
    pthread_cond_signal(&w->wake);
    pthread_mutex_unlock(&w->lock);
    pthread_join(w->thread, NULL);
    pthread_cond_destroy(&w->wake);
    pthread_mutex_destroy(&w->lock);
    free(w);
}

int work_thread_ask(struct work_thread *w, void (*work)(void *arg), void (*done)(void *arg),
                    void *arg, struct err *err)
{
    struct task *t = calloc(1, sizeof *t);
    if (!t)
        return err_set(err, ERR_NO_MEMORY, "no memory for a request to a thread");
    *t = (struct task){.work = work, .done = done, .arg = arg};
    pthread_mutex_lock(&w->lock);
    *w->tail = t;
    w->tail = &t->next;
    pthread_cond_signal(&w->wake);
    pthread_mutex_unlock(&w->lock);
    return 0;
}
