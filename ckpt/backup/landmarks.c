/* A store that is slower than the checkpoints gets only some, and a resume needs the same step of
 * all sites. Of the checkpoints that come during an upload, the first at or after landmark_step is
 * therefore the next. Sites that never hear of each other then choose the same steps.
 *
 * That is the step that the highest power of two divides. Of 50 to 90 in tens, an uploader takes
 * 70, because of step 64. */
#include <dirent.h>
#include <fcntl.h>
#include <inttypes.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "ckpt/backup/private.h"
#include "lib/base/base.h"
#include "lib/base/files/trees.h"

#define LOOK_MS 50
#define STEP_PREFIX "step-"

struct watched {
    char dir[PATH_MAX - 128];      /* ckpt/SITE */
    struct backup_temporary links; /* in it; without a janitor, the site is not watched */
    uint64_t seen_step;            /* the newest */
    uint64_t after_step;           /* the newest when the last landmark was taken */
    uint64_t held_step;            /* 0: none */
};

struct landmarks {
    pthread_t thread;
    pthread_mutex_t lock;
    bool ends;
    struct watched site[SITES_MAX];
};

/* Returns a site's newest step, and finds the first from `least` on. 0: there is none. */
static uint64_t find_steps(const char *site_dir, uint64_t least, uint64_t *first)
{
    uint64_t newest = 0;
    DIR *d = opendir(site_dir);
    *first = 0;
    for (const struct dirent *e; d && (e = readdir(d));) {
        if (strncmp(e->d_name, STEP_PREFIX, strlen(STEP_PREFIX)) != 0)
            continue;
        const uint64_t step = strtoull(e->d_name + strlen(STEP_PREFIX), NULL, 10);
        newest = MAX(newest, step);
        if (step >= least && (!*first || step < *first))
            *first = step;
    }
    if (d)
        closedir(d);
    return newest;
}

/* Keeps a step's files by hard links, which outlast the site's pruning. The uploader notices if
 * some are missing. */
static void hold(struct watched *w, uint64_t step)
{
    char from[PATH_MAX], held[PATH_MAX], to[PATH_MAX + NAME_MAX + 2];
    (void)snprintf(from, sizeof from, "%s/" STEP_PREFIX "%08" PRIu64, w->dir, step);
    (void)snprintf(held, sizeof held, "%s/held", w->links.path);
    tree_remove(held);
    DIR *d = mkdir(held, 0700) == 0 ? opendir(from) : NULL;
    for (const struct dirent *e; d && (e = readdir(d));) {
        (void)snprintf(to, sizeof to, "%s/%s", held, e->d_name);
        if (*e->d_name != '.' && linkat(dirfd(d), e->d_name, AT_FDCWD, to, 0) < 0)
            break;
    }
    if (d)
        closedir(d);
    w->held_step = step;
}

static void look(struct watched *w)
{
    uint64_t first;
    const uint64_t newest = w->links.janitor.pid > 0 ? find_steps(w->dir, 0, &first) : 0;
    if (!newest || newest == w->seen_step)
        return;
    if (newest < w->seen_step) { /* the site has gone back */
        w->after_step = newest;
        w->held_step = 0;
    } else if (landmark_step(w->after_step, newest) > w->held_step) {
        (void)find_steps(w->dir, landmark_step(w->after_step, newest), &first);
        hold(w, first);
    }
    w->seen_step = newest;
}

static void *watch(void *arg)
{
    struct landmarks *l = arg;
    for (bool ends = false; !ends;) {
        nanosleep(&(struct timespec){0, LOOK_MS * 1000000L}, NULL);
        pthread_mutex_lock(&l->lock);
        ends = l->ends;
        for (unsigned i = 0; i < SITES_MAX && !ends; i++)
            look(&l->site[i]);
        pthread_mutex_unlock(&l->lock);
    }
    return NULL;
}

/* Makes the folder for the links. It fails for a site that is elsewhere, or has no folder yet. */
static void open_links(struct watched *w)
{
    if (*w->dir && w->links.janitor.pid <= 0)
        (void)backup_temporary_open(&w->links, w->dir, &(struct err)ERR_INIT);
}

static void release(struct landmarks *l)
{
    for (unsigned i = SITES_MAX; i-- > 0;)
        backup_temporary_close(&l->site[i].links);
    pthread_mutex_destroy(&l->lock);
    free(l);
}

struct landmarks *landmarks_start(const char *run_dir, const struct job_spec *spec)
{
    struct landmarks *l = calloc(1, sizeof *l);
    CHECK(l != NULL && pthread_mutex_init(&l->lock, NULL) == 0);
    uint64_t first;
    for (unsigned i = 0; i < spec->site_count; i++) {
        struct watched *w = &l->site[i];
        (void)snprintf(w->dir, sizeof w->dir, "%s/ckpt/%s", run_dir, spec->sites[i].name);
        open_links(w);
        w->after_step = w->seen_step = find_steps(w->dir, 0, &first);
    }
    if (pthread_create(&l->thread, NULL, watch, l) == 0)
        return l;
    release(l);
    return NULL;
}

unsigned landmarks_take(struct landmarks *l, char dir[SITES_MAX][PATH_MAX])
{
    char held[PATH_MAX];
    unsigned sites = 0;
    pthread_mutex_lock(&l->lock);
    for (unsigned i = 0; i < SITES_MAX; i++) {
        struct watched *w = &l->site[i];
        open_links(w);
        if (w->links.janitor.pid <= 0)
            continue;
        look(w);
        (void)snprintf(held, sizeof held, "%s/held", w->links.path);
        (void)snprintf(dir[i], PATH_MAX, "%s/taken", w->links.path);
        tree_remove(dir[i]);
        sites |= (unsigned)(w->held_step && rename(held, dir[i]) == 0) << i;
        w->after_step = w->seen_step;
        w->held_step = 0;
    }
    pthread_mutex_unlock(&l->lock);
    return sites;
}

void landmarks_stop(struct landmarks *l)
{
    if (!l)
        return;
    pthread_mutex_lock(&l->lock);
    l->ends = true;
    pthread_mutex_unlock(&l->lock);
    pthread_join(l->thread, NULL);
    release(l);
}
