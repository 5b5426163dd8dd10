/* Lists all that a joining machine lacks for an unchanged program, before its agent starts. Each
 * line of the list ends with a NUL. */
#include <fts.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include "lib/base/text/size_text.h"
#include "jobs/launch/launch.h"
#include "run/join/joining.h"

enum { PYTHON_MS = 120000, PATH_BYTES = 2 * PATH_MAX, WORDS_MAX = 8, SAID_BYTES = 4096 };
#define ABSENT "absent modules: " /* python/viaduct/needed_modules.py */

/* ---- the program ---- */
static void list_problems(const struct problems *p, FILE *out)
{
    for (const struct problem *e = p->item; e < p->item + p->count; e++)
        if (e->level == PROBLEM_ERROR)
            (void)fprintf(out, "  program   %s%s%s%c", e->text, e->hint ? "; " : "",
                          e->hint ? e->hint : "", '\0');
}

/* Returns the program's Python. NULL: a command such as a shell script may bring its own. */
static const char *python_of(const struct job_worker *w, const struct worker_command *c)
{
    const char *dot = strrchr(w->program, '.'), *slash = strrchr(w->program, '/');
    if (dot && strcmp(dot, ".py") == 0)
        return c->program;
    return strncmp(slash ? slash + 1 : w->program, "python", strlen("python")) == 0 ? w->program
                                                                                    : NULL;
}

/* Lists the packages that Python lacks. Without its answer, the program's own error tells more. */
static void list_packages(const char *dir, const struct job_worker *w, FILE *out)
{
    struct worker_command c;
    struct err err = ERR_INIT;
    char said[SAID_BYTES] = "";
    const char *python = worker_command(w, &c, &err) == 0 ? python_of(w, &c) : NULL;
    const char *argv[8 + WORDS_MAX] = {
        "env", "-C", w->folder, python, "-m", "viaduct.needed_modules", dir};
    if (python != w->program)
        argv[7] = w->program;
    for (uint32_t i = 0; python == w->program && i < MIN(w->arg_count, (uint32_t)WORDS_MAX); i++)
        argv[7 + i] = w->args[i];
    const bool has_answer = python && command_run_with(argv, c.env, PROGRAM_APART, PYTHON_MS, said,
                                                       sizeof said, &err) == 0;
    const char *names = has_answer ? strstr(said, ABSENT) : NULL;
    if (names)
        (void)fprintf(out, "  packages  %s cannot import %.*s%c", python,
                      (int)strcspn(names + strlen(ABSENT), "\n"), names + strlen(ABSENT), '\0');
    worker_command_free(&c);
}

/* ---- inputs ---- */
static void list_inputs(const struct joining *j, const struct needs *n, const struct job_worker *w,
                        FILE *out)
{
    char path[PATH_BYTES];
    struct err none = ERR_INIT;
    struct version held = {0};
    struct job *run = calloc(1, sizeof *run);
    void *image = NULL;
    size_t size = 0;
    CHECK(run != NULL);
    (void)snprintf(path, sizeof path, "%s/" VERSION_HELD_FILE, j->dir);
    if (n->count && fs_read_file(&fs_real, path, VERSION_IMAGE_BYTES, &image, &size, &none) == 0 &&
        version_decode(image, size, &held, &none) == 0) {
        (void)snprintf(path, sizeof path, "%s/" VERSION_SCRATCH_DIR, j->node_dir);
        (void)version_load(&held, path, NULL, 0, run, &none);
    }
    for (uint32_t i = 0; i < n->count; i++)
        if (input_is_lacking(&n->input[i], w, &run->spec.worker)) {
            (void)snprintf(path, sizeof path, "%s/%s", w->folder, n->input[i].name);
            (void)fprintf(out, "  input     %s; copy it from the run's machine%c", path, '\0');
        }
    job_fini(run);
    free(run);
    version_free(&held);
    free(image);
}

/* ---- disk ---- */
struct place {
    char path[PATH_BYTES];
    dev_t device;
    uint64_t free_bytes; /* UINT64_MAX: not known */
};

/* Finds the disk of a folder, which need not exist yet, and its free bytes. */
static void look_at(struct place *p)
{
    char above[PATH_BYTES];
    struct stat st = {0};
    struct statvfs disk;
    memcpy(above, p->path, sizeof above);
    for (char *slash; stat(above, &st) < 0 && (slash = strrchr(above, '/'));)
        *slash = '\0';
    p->device = st.st_dev;
    p->free_bytes = statvfs(above, &disk) == 0 && disk.f_blocks
                        ? (uint64_t)disk.f_bavail * disk.f_frsize
                        : UINT64_MAX;
}

static uint64_t held_bytes(char *folder, uint64_t enough_bytes)
{
    uint64_t bytes = 0;
    FTS *all = fts_open((char *[]){folder, NULL}, FTS_PHYSICAL | FTS_COMFOLLOW | FTS_NOCHDIR, NULL);
    if (!all)
        return 0;
    for (const FTSENT *e; bytes < enough_bytes && (e = fts_read(all));)
        bytes += e->fts_info == FTS_F ? (uint64_t)e->fts_statp->st_size : 0;
    (void)fts_close(all);
    return MIN(bytes, enough_bytes);
}

/* Lists the disks that lack the least that a start needs: the saves in the program's folder, and
 * their copy in --dir. What lies there already may be these files. */
static void list_disk(const struct joining *j, const struct job_spec *spec, uint64_t copy_bytes,
                      FILE *out)
{
    struct place places[2];
    const char *saves = spec->checkpoint_folder;
    if (!copy_bytes || !saves)
        return;
    (void)snprintf(places[0].path, PATH_BYTES, "%s%s%s", *saves == '/' ? "" : spec->worker.folder,
                   *saves == '/' ? "" : "/", saves);
    (void)snprintf(places[1].path, PATH_BYTES, "%s/ckpt", j->dir);
    look_at(&places[0]);
    look_at(&places[1]);
    const unsigned together = places[0].device == places[1].device ? 2 : 1;
    for (struct place *p = places; p < places + ARRAY_LEN(places); p += together) {
        uint64_t needed_bytes = together * copy_bytes;
        for (unsigned i = 0; i < together && needed_bytes > p->free_bytes; i++)
            needed_bytes -= held_bytes(p[i].path, copy_bytes);
        if (needed_bytes > p->free_bytes)
            (void)fprintf(out,
                          "  disk      the run's saves need at least %s more, and the disk "
                          "of %s has %s free%c",
                          SIZE_TEXT(needed_bytes), p->path, SIZE_TEXT(p->free_bytes), '\0');
    }
}

int joining_check_needs(const struct joining *j, const struct job *own, struct err *err)
{
    char *list = NULL;
    size_t size = 0;
    if (own->spec.mode != MODE_TORCHRUN || j->second)
        return 0;
    struct needs *n = malloc(sizeof *n);
    FILE *f = open_memstream(&list, &size);
    CHECK(n != NULL && f != NULL);
    needs_read(j->dir, n);
    list_problems(&own->problems, f);
    if (!own->problems.errors) /* else the run's modules are not in place */
        list_packages(j->dir, &own->spec.worker, f);
    list_inputs(j, n, &own->spec.worker, f);
    list_disk(j, &own->spec, n->copy_bytes, f);
    CHECK(fclose(f) == 0);
    if (size)
        (void)fprintf(stderr, "this machine lacks what site %s needs:\n", j->site);
    for (const char *line = list; line < list + size; line += strlen(line) + 1)
        (void)fprintf(stderr, "%s\n", line);
    free(list);
    free(n);
    return size ? err_set(err, ERR_NOT_FOUND,
                          "site %s has not joined; add what this machine lacks, and repeat this "
                          "command",
                          j->site)
                : 0;
}
