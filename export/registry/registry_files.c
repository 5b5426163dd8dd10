#include "export/registry/registry_files.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "export/labels.h"
#include "export/parts.h"
#include "export/registry/registry_folder.h"
#include "export/serving.h"

#define TEXT_MAX (LABELS_BYTES_MAX + 1)

static int path_of(char out[PATH_MAX], struct err *err, const char *fmt, ...)
    __attribute__((format(printf, 3, 4)));
static int path_of(char out[PATH_MAX], struct err *err, const char *fmt, ...)
{
    va_list ap;
    va_start(ap, fmt);
    int n = vsnprintf(out, PATH_MAX, fmt, ap);
    va_end(ap);
    return n < PATH_MAX ? 0 : err_set(err, ERR_FAILED, "the path %.200s... is too long", out);
}

/* Whose own name is on the disk, too; servers look into it. */
static int make_durable(const char *root, const char *dir, struct err *err)
{
    TRY(registry_mkdirs(root, dir, err));
    return fs_fsync_parent(&fs_real, dir, err);
}

int registry_stage(const char *root, struct err *err)
{
    char staging[PATH_MAX];
    TRY(path_of(staging, err, "%s/staging", root));
    TRY(folder_remove(staging, err));
    return registry_mkdirs(root, staging, err);
}

/* Also after a failure: on a full disk it would be in the way. */
static int clear_stage(const char *root, int rc, struct err *err)
{
    char staging[PATH_MAX];
    struct err why = ERR_INIT;
    int cleared = path_of(staging, &why, "%s/staging", root);
    if (cleared == 0)
        cleared = folder_remove(staging, &why);
    if (rc == 0 && cleared < 0)
        *err = why;
    return rc < 0 ? rc : cleared;
}

int registry_store_check(const char *root, const struct registry_version *v, struct err *err)
{
    char of_model[PATH_MAX];
    int rc = 0;
    TRY(path_of(of_model, err, "%s/store/%s", root, v->model));
    DIR *d = opendir(of_model);
    if (!d)
        return errno == ENOENT ? 0 : err_errno(err, errno, "cannot open %s", of_model);
    for (struct dirent *e; rc == 0 && (e = readdir(d));)
        if (strtoll(e->d_name, NULL, 10) > v->version)
            rc = err_set(err, ERR_CONFLICT,
                         "%s/%.20s belongs to a version that registry.db does not contain, so a "
                         "newer registry.db was lost; restore it, or move the folder away",
                         of_model, e->d_name);
    closedir(d);
    return rc;
}

/* ---- what a server reads ---- */
static bool is_champion(const struct registry_alias *a)
{
    return strcmp(a->name, REGISTRY_CHAMPION) == 0;
}

static void folder_of(const struct registry_alias *a, char out[2 * REGISTRY_NAME_MAX + 1])
{
    bool champion = is_champion(a);
    /* no name holds a dot */
    snprintf(out, 2 * REGISTRY_NAME_MAX + 1, "%s%s%s", a->model, champion ? "" : ".",
             champion ? "" : a->name);
}

static struct served served_of(const struct registry_version *v, const char *folder,
                               const char *dockerfile)
{
    return (struct served){.folder = folder,
                           .model = v->model,
                           .version = v->version,
                           .channels = v->channels,
                           .height = v->height,
                           .width = v->width,
                           .classes = v->classes,
                           .signature = v->signature,
                           .sha256 = v->sha256,
                           .dockerfile = dockerfile};
}

struct place {
    char staging[PATH_MAX], made[PATH_MAX], triton[PATH_MAX], final[PATH_MAX],
        folder[2 * REGISTRY_NAME_MAX + 1], number[24];
    struct served served;
};

static int place_of(const char *root, const struct registry_alias *a,
                    const struct registry_version *v, struct place *p, struct err *err)
{
    folder_of(a, p->folder);
    snprintf(p->number, sizeof p->number, "%lld", (long long)v->version);
    p->served = served_of(v, p->folder, "serving/Dockerfile");
    TRY(path_of(p->staging, err, "%s/staging", root));
    TRY(path_of(p->made, err, "%s/staging/%s", root, p->folder));
    TRY(path_of(p->triton, err, "%s/triton", root));
    return path_of(p->final, err, "%s/triton/%s", root, p->folder);
}

/* The names in a version; free them. An earlier release has stored any file, and that must not
 * prevent a rollback. So NULL comes with a cause in `why` if the version has labels. */
static char *names_of(const char *root, const struct registry_version *v, const struct served *s,
                      struct err *why)
{
    char dir[PATH_MAX], path[PATH_MAX], *names = NULL;
    if (version_dir(root, v, dir, why) == 0 &&
        path_of(path, why, "%s/" VERSION_OWN "/labels.txt", dir) == 0 && access(path, F_OK) == 0)
        (void)labels_read(path, labels_classes(s), &names, why);
    return names;
}

static int write_texts(const struct served *s, const char *dir, struct err *err)
{
    struct page config = {0}, labels = {0};
    serving_labels(s, &labels);
    TRY(page_publish(&labels, dir, "labels.txt", err));
    serving_config(s, &config);
    return page_publish(&config, dir, "config.pbtxt", err);
}

/* staging/FOLDER: labels.txt, config.pbtxt, VERSION/model.onnx. */
static int make_folder(const char *root, const struct registry_version *v, const struct place *p,
                       struct err *err)
{
    char dir[PATH_MAX];
    struct err why = ERR_INIT;
    struct served served = p->served;
    TRY(path_of(dir, err, "%s/%s", p->made, p->number));
    TRY(version_link_model(root, v, dir, err));
    char *names = names_of(root, v, &served, &why);
    if (why.code)
        fprintf(stderr,
                "viaduct models: warning: %s lacks the names of the version's serve.labels: %s\n",
                p->final, why.text);
    served.labels = names;
    const int rc = write_texts(&served, p->made, err);
    free(names);
    return rc;
}

static bool is_folder(const char *path)
{
    struct stat st;
    return stat(path, &st) == 0 && S_ISDIR(st.st_mode);
}

/* Into a folder that servers read already. The configuration must be newer than all that was there,
 * or a server that polls does not see it. */
static int take_turn(const char *root, const struct registry_version *v, const struct place *p,
                     struct err *err)
{
    /* which names the version: last */
    static const char *const text[] = {"labels.txt", "config.pbtxt"};
    char folder[PATH_MAX], made[PATH_MAX], final[PATH_MAX];
    struct err damaged = ERR_INIT; /* then it is replaced */
    int64_t newest = folder_newest(p->final);
    registry_inherit(root, p->final);
    TRY(path_of(folder, err, "%s/%s", p->final, p->number));
    if (version_verify_model(folder, v, &damaged) < 0 || !folder_is_open(root, folder))
        TRY(attempt_publish(p->final, p->made, p->number, err));
    failpoint(FAIL_REGISTRY_RENDER);
    for (unsigned i = 0; i < ARRAY_LEN(text); i++) {
        TRY(path_of(made, err, "%s/%s", p->made, text[i]));
        TRY(path_of(final, err, "%s/%s", p->final, text[i]));
        /* each time: a server may look between two steps */
        newest = MAX(newest, folder_newest(p->final));
        folder_settle(p->made, made, newest);
        if (rename(made, final) < 0)
            return err_errno(err, errno, "cannot rename %s to %s", made, final);
    }
    return fs_fsync_dir(&fs_real, p->final, err);
}

struct manifests {
    char dockerfile[REGISTRY_NAME_MAX + 40];
    struct served served;
};

static const struct served *manifests_of(const struct registry_version *v, struct manifests *m)
{
    snprintf(m->dockerfile, sizeof m->dockerfile, "serving/%s/Dockerfile", v->model);
    m->served = served_of(v, v->model, m->dockerfile);
    return &m->served;
}

static int render_manifests(const char *root, const struct place *p,
                            const struct registry_version *v, struct err *err)
{
    char serving[PATH_MAX], staged[PATH_MAX], dir[PATH_MAX];
    struct manifests m;
    TRY(path_of(serving, err, "%s/serving", root));
    TRY(path_of(staged, err, "%s/manifests", p->staging));
    TRY(path_of(dir, err, "%s/%s", staged, v->model));
    TRY(make_durable(root, serving, err));
    TRY(registry_mkdirs(root, dir, err));
    TRY(serving_write(manifests_of(v, &m), dir, err));
    return attempt_publish(serving, staged, v->model, err);
}

int registry_render(const char *root, const struct registry_alias *a,
                    const struct registry_version *v, struct err *err)
{
    struct place *p = malloc(sizeof *p);
    CHECK(p != NULL);
    int rc = place_of(root, a, v, p, err);
    if (rc == 0)
        rc = registry_stage(root, err);
    if (rc == 0)
        rc = make_durable(root, p->triton, err);
    if (rc == 0)
        rc = make_folder(root, v, p, err);
    if (rc == 0)
        rc = is_folder(p->final) ? take_turn(root, v, p, err)
                                 : attempt_publish(p->triton, p->staging, p->folder, err);
    if (rc == 0 && is_champion(a))
        rc = render_manifests(root, p, v, err);
    rc = clear_stage(root, rc, err);
    free(p);
    return rc < 0 ? err_wrap(err, "writing the server files of version %lld of '%s'",
                             (long long)v->version, v->model)
                  : 0;
}

/* A page against DIR/NAME; frees it. */
static int verify_text(const char *dir, const char *name, struct page *want, struct err *err)
{
    char path[PATH_MAX];
    void *have = NULL;
    size_t size = 0;
    int rc = path_of(path, err, "%s/%s", dir, name);
    if (rc == 0)
        rc = fs_read_file(&fs_real, path, TEXT_MAX, &have, &size, err);
    if (rc == 0 && (want->failed || want->used != size || memcmp(want->at, have, size) != 0))
        rc = err_set(err, ERR_CORRUPT, "%s was changed after the command wrote it", path);
    page_free(want);
    free(have);
    return rc;
}

/* *same: how many files are right before the first that is not. */
static int verify_edition(const char *dir, const struct served *s, unsigned *same, struct err *err)
{
    const char *name;
    struct page want = {0};
    for (*same = 0; (name = serving_manifest(s, *same, &want)); ++*same)
        TRY(verify_text(dir, name, &want, err));
    return 0;
}

/* All files must be of one edition. The one that fits longer names the file that was changed. */
static int verify_manifests(const char *root, const struct registry_version *v, struct err *err)
{
    char dir[PATH_MAX];
    struct manifests m;
    struct err best = ERR_INIT;
    unsigned most = 0;
    TRY(path_of(dir, err, "%s/serving/%s", root, v->model));
    manifests_of(v, &m);
    for (m.served.edition = EDITION_NOW; m.served.edition <= EDITION_FIRST; m.served.edition++) {
        struct err why = ERR_INIT;
        unsigned same;
        if (verify_edition(dir, &m.served, &same, &why) == 0)
            return 0;
        if (m.served.edition == EDITION_NOW || same > most) {
            best = why;
            most = same;
        }
    }
    *err = best;
    return err->code;
}

/* A server may be another user. */
static int verify_modes(const char *root, const char *dir, struct err *err)
{
    char triton[PATH_MAX];
    TRY(path_of(triton, err, "%s/triton", root));
    const char *closed = !registry_is_open(root, triton) ? triton
                         : !folder_is_open(root, dir)    ? dir
                                                         : NULL;
    return closed ? err_set(err, ERR_DENIED,
                            "other users, for example the user of a model server, cannot read %s",
                            closed)
                  : 0;
}

static int verify_texts(const char *dir, struct served served, struct err *err)
{
    struct page config = {0}, labels = {0};
    struct err newer = ERR_INIT;
    serving_labels(&served, &labels);
    TRY(verify_text(dir, "labels.txt", &labels, err));
    serving_config(&served, &config);
    if (verify_text(dir, "config.pbtxt", &config, &newer) == 0)
        return 0;
    served.edition = EDITION_SECOND;
    serving_config(&served, &config);
    return verify_text(dir, "config.pbtxt", &config, err);
}

static int verify_rendered(const char *root, const struct registry_alias *a,
                           const struct registry_version *v, struct err *err)
{
    char folder[2 * REGISTRY_NAME_MAX + 1], dir[PATH_MAX], path[PATH_MAX];
    struct err ignored = ERR_INIT;
    folder_of(a, folder);
    struct served served = served_of(v, folder, "");
    TRY(path_of(dir, err, "%s/triton/%s", root, folder));
    TRY(path_of(path, err, "%s/%lld", dir, (long long)v->version));
    TRY(version_verify_model(path, v, err));
    TRY(verify_modes(root, dir, err));
    char *names = names_of(root, v, &served, &ignored);
    served.labels = names;
    const int rc = verify_texts(dir, served, err);
    free(names);
    served.labels = NULL; /* as earlier releases wrote them */
    if (rc < 0 && verify_texts(dir, served, &ignored) < 0)
        return rc;
    return is_champion(a) ? verify_manifests(root, v, err) : 0;
}

int registry_render_verify(const char *root, const struct registry_alias *a,
                           const struct registry_version *v, struct err *err)
{
    int rc = verify_rendered(root, a, v, err);
    return rc < 0 ? err_wrap(err, "`viaduct models promote %s %lld --alias %s%s` writes it again",
                             v->model, (long long)v->version, a->name, REGISTRY_OPTION(root))
                  : 0;
}

/* The folder stays, because a server that polls it would stop answering. */
int registry_check_stale(const char *root, const struct registry_alias *a,
                         const struct registry_version *v, struct err *err)
{
    char folder[2 * REGISTRY_NAME_MAX + 1], dir[PATH_MAX];
    folder_of(a, folder);
    TRY(path_of(dir, err, "%s/triton/%s", root, folder));
    if (!is_folder(dir) || !registry_is_encrypted(root, v))
        return 0;
    return err_set(err, ERR_CONFLICT,
                   "version %lld is encrypted, so %s keeps an earlier one; use `viaduct models "
                   "serve`, and remove that folder",
                   (long long)v->version, dir);
}
