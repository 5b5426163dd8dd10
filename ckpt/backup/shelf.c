/* The checkpoints on a run's own disk, described as their copies will be. */
#include <dirent.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>

#include "ckpt/backup/private.h"
#include "lib/base/base.h"
#include "lib/base/training/phases.h"

#define BRANCH_FILE "%s/state/branch"
#define LISTED_MAX 8192

uint64_t backup_branch(const char *run_dir)
{
    char path[PATH_MAX + 32];
    void *text = NULL;
    size_t size;
    struct err none = ERR_INIT;
    (void)snprintf(path, sizeof path, BRANCH_FILE, run_dir);
    if (fs_read_file(&fs_real, path, 32, &text, &size, &none) < 0)
        return 0;
    uint64_t branch = strtoull(text, NULL, 10);
    free(text);
    return branch;
}

/* Numbers the branch by the time, because the stores may be out of reach now. */
int backup_begin_branch(const char *run_dir, struct err *err)
{
    char path[PATH_MAX + 32], text[32];
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    uint64_t now_ms = (uint64_t)now.tv_sec * 1000 + (uint64_t)now.tv_nsec / 1000000,
             next = backup_branch(run_dir) + 1;
    (void)snprintf(path, sizeof path, BRANCH_FILE, run_dir);
    (void)snprintf(text, sizeof text, "%" PRIu64 "\n", MAX(now_ms, next));
    return fs_publish_file(&fs_real, path, text, strlen(text), err);
}

static uint64_t site_fingerprint(const char *site_dir)
{
    char name[NAME_MAX + 32];
    struct stat st;
    uint64_t sum = 0;
    DIR *d = opendir(site_dir);
    for (const struct dirent *e; d && (e = readdir(d));) {
        (void)snprintf(name, sizeof name, "%s/" CKPT_MANIFEST_NAME, e->d_name);
        if (*name != '.' && fstatat(dirfd(d), name, &st, 0) == 0)
            sum += xxh64_of(&st.st_mtim, sizeof st.st_mtim, st.st_ino);
    }
    if (d)
        closedir(d);
    return sum;
}

uint64_t shelf_fingerprint(const char *run_dir)
{
    char path[PATH_MAX + NAME_MAX];
    uint64_t sum = 0;
    (void)snprintf(path, sizeof path, "%s/ckpt", run_dir);
    DIR *d = opendir(path);
    for (const struct dirent *e; d && (e = readdir(d));) {
        (void)snprintf(path, sizeof path, "%s/ckpt/%s", run_dir, e->d_name);
        sum += *e->d_name == '.' ? 0 : site_fingerprint(path);
    }
    if (d)
        closedir(d);
    return sum;
}

static int describe_open(const char *dir, const struct ckpt_manifest *m, struct backup_copy *c,
                         struct err *err)
{
    struct store_file small[] = {{.name = CKPT_MANIFEST_NAME}, {.name = MODEL_NAME}};
    if (strcmp(m->meta.job_id, c->job) != 0)
        return err_set(err, ERR_CORRUPT, "it is of another run");
    c->steps = m->meta.trained_steps;
    c->generation = m->meta.generation;
    c->sequence = m->meta.sequence;
    c->site_index = m->meta.site_index;
    c->pruned = strcmp(m->meta.phase, phase_name(PHASE_PRUNE)) == 0;
    c->is_pooled = ckpt_is_folder(m) && m->file_count;
    c->state = BACKUP_VERIFIED; /* by the site that published it */
    TRY(store_files_hash(dir, &(struct store_files){small, 2, 2}, err));
    memcpy(c->id.manifest, small[0].sha256, BACKUP_HASH_BYTES);
    memcpy(c->id.model, small[1].sha256, BACKUP_HASH_BYTES);
    TRY(store_files_of(dir, &c->files, err));
    TRY(contents_expect(m, c, err));
    catalog_hash_files(&c->files, c->id.files);
    return 0;
}

int shelf_describe(const char *dir, struct backup_copy *c, struct err *err)
{
    struct ckpt_manifest m;
    TRY(ckpt_open(&fs_real, dir, &m, err));
    int rc = describe_open(dir, &m, c, err);
    ckpt_manifest_fini(&m);
    if (rc < 0)
        store_files_fini(&c->files);
    return rc < 0 ? err_wrap(err, "%s", dir) : 0;
}

static void add(struct shelf *s, const struct ckpt_found *f, const struct backup_copy *run,
                struct err *damage)
{
    struct backup_copy c = *run;
    struct err why = ERR_INIT;
    memcpy(c.site, f->site, sizeof c.site);
    /* Twice, because the site may just be publishing, replacing or deleting it. */
    int rc = shelf_describe(f->dir, &c, &why);
    if (rc < 0)
        rc = shelf_describe(f->dir, &c, &why);
    if (rc < 0 && ckpt_written_ns(f->dir))
        *damage = why;
    if (rc < 0)
        return;
    uint32_t at = s->count++;
    for (; at > 0 && copy_order(&c, &s->copy[at - 1]) < 0; at--) {
        s->copy[at] = s->copy[at - 1];
        memcpy(s->dir[at], s->dir[at - 1], sizeof *s->dir);
    }
    s->copy[at] = c;
    memcpy(s->dir[at], f->dir, sizeof *s->dir);
}

int shelf_read(const char *run_dir, const struct backup_copy *run, struct shelf *out,
               struct err *err)
{
    char root[PATH_MAX + 8];
    uint32_t count = 0;
    struct ckpt_found *found = calloc(LISTED_MAX, sizeof *found);
    CHECK(found != NULL);
    (void)snprintf(root, sizeof root, "%s/ckpt", run_dir);
    int rc = ckpt_list(root, found, LISTED_MAX, &count, err);
    *out = (struct shelf){.copy = calloc(count + 1, sizeof *out->copy),
                          .dir = calloc(count + 1, sizeof *out->dir)};
    CHECK(out->copy != NULL && out->dir != NULL);
    const struct ckpt_found *newest = NULL;
    for (const struct ckpt_found *f = found; f < found + count; f++) {
        struct err why = ERR_INIT;
        if (!f->published)
            continue;
        newest = newest ? newest : f;
        bool is_first = !out->count;
        add(out, f, run, &why);
        if (is_first && f->step == newest->step)
            out->damage = why;
    }
    free(found);
    return count ? 0 : rc; /* a site's lost disk must not hold up the copies of the others */
}

void shelf_fini(struct shelf *s)
{
    for (uint32_t i = 0; i < s->count; i++)
        store_files_fini(&s->copy[i].files);
    free(s->copy);
    free(s->dir);
    *s = (struct shelf){0};
}
