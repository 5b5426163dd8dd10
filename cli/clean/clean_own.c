/* Tells Viaduct's own files from those of people and programs. What is not known here stays. */
#include <dirent.h>
#include <errno.h>
#include <fnmatch.h>
#include <fts.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/versions.h"
#include "cli/clean/clean.h"

enum owner {
    OTHERS,
    OWN_FILE,
    OWN_TREE,   /* a folder of internal files, with all that is in it */
    OWN_FOLDER, /* Viaduct has made it, but each entry is judged by itself */
    OWN_MODEL,  /* a folder whose files other libraries name, so their times decide */
    RECEIVED,   /* a list of hashes decides */
};

#define NUMBER "+([0-9])"
#define HEX "+([0-9a-f])"
#define DRAFT "?(.new|.tmp-" HEX ")"
#define ASIDE "set-aside-" NUMBER
#define SITE "ckpt/+([!/])"
#define COPY SITE "/?(" ASIDE "/)step-" NUMBER
#define EXPORT "?(" ASIDE "/)export"
#define STATE_NAMES                                                                            \
    "access|asked-back|attempt|audit|branch|claim|completed|configuration|coordinator|door|"   \
    "drained|edits|encryption|eval-data|failing|finished|first|fresh|from|given|gpu|held|hub|" \
    "job|kept|key-check|last-takeover|leader|lock|managed|mesh|mirror|next|output|overrides|"  \
    "owner|page|private|program|rdma|restore|resume|room|routes|run-status|same|saved|script|" \
    "scripts|signal|sites|slurm|sockets|start|stop|stopped|store|supervisor|takeover|"         \
    "uploads-end|used-token|version|visit|went-back"

/* Paths in a run directory, as extended patterns of fnmatch. The first match counts. */
static const struct {
    const char *pattern;
    enum owner owner;
} layout[] = {
    {"@(spec.yaml|@(plan|topology|report).json|@(report|audit).html)" DRAFT, OWN_FILE},
    {"@(@(audit|events|metrics).jsonl|metrics.prom)" DRAFT, OWN_FILE},
    {"@(log|tb|slurm|state|" ASIDE ")", OWN_FOLDER},
    {ASIDE "/@(metrics.jsonl|report.json)", OWN_FILE},
    {"@(ckpt|" SITE ")", OWN_FOLDER},
    {SITE "/.@(new|old|incoming)-*", OWN_TREE},
    {SITE "/" ASIDE, OWN_FOLDER},
    {COPY, OWN_FOLDER},
    {COPY "/manifest.@(taken|json.tmp-" HEX ")", OWN_TREE},
    {COPY "/@(manifest.json|model.h5|kept)" DRAFT, OWN_FILE},
    {COPY "/@(part-+([0-9a-f-]).h5|state-index.json|state-@(pack|file)-" HEX ")?(*.age)" DRAFT,
     OWN_FILE},
    {EXPORT, OWN_FOLDER},
    {EXPORT "/result.json" DRAFT, OWN_FILE},
    {EXPORT "/@(attempt-*.tmp|*~trash)", OWN_TREE},
    {EXPORT "/@(float|quantized|trained|evaluation|triton|serving|card|huggingface|gguf|"
            "compressed-tensors)",
     OWN_MODEL},
    {"log/@(run|relay|coordinator|@(agent|ps|worker|export|node|uploader)-*)"
     ".@(out|jsonl|times|restricted)",
     OWN_FILE},
    {"log/@(joined-*.@(policy|place|" NUMBER ".txt)|decisions.db?(-wal|-shm))" DRAFT, OWN_FILE},
    {"tb/events.out.tfevents.*.viaduct", OWN_FILE},
    {"slurm/@(id|job.sh|job.yaml|" NUMBER ".out)" DRAFT, OWN_FILE},
    {"slurm/@(state|value-*)", OWN_TREE},
    {"state/@(tls|earlier-tls|tokens|kept-tokens|folder|versions|version-scratch|visits|kernels|"
     "set-aside|kubernetes|teacher|program-*.errors|before-resume|next|next-leader|stored|"
     "machines|site-time|node-" NUMBER ")",
     OWN_TREE},
    {"state/@(agent|gang|node|trained|written)-*", OWN_FILE},
    {"state/@(home|modules|original|needs|own-spec|warned." NUMBER ")" DRAFT, OWN_FILE},
    {"state/@(" STATE_NAMES ")?(-+([!.]))?(.@(addr|age|json|lock|sha256|token))" DRAFT, OWN_FILE},
    {"?(script/).viaduct-@(code|received)", OWN_FILE},
    {"script", OWN_FOLDER},
};

/* Whether the run once had the site, which leaves a token, a version mark or its agent's output. */
static bool had_site(const struct clean_subject *s, const char *site)
{
    char token[2 * PATH_MAX], output[2 * PATH_MAX];
    (void)snprintf(token, sizeof token, "%s/state/tokens/%s.token", s->dir, site);
    (void)snprintf(output, sizeof output, "%s/log/agent-%s.out", s->dir, site);
    return access(token, F_OK) == 0 || access(output, F_OK) == 0 ||
           versions_has_mark(s->dir, MARK_FOLLOWS, site) ||
           versions_has_mark(s->dir, MARK_ADDED, site);
}

bool clean_has_site(const struct clean_subject *s, const char *site)
{
    if (s->site[0])
        return strcmp(s->site, site) == 0;
    for (unsigned i = 0; i < s->spec->site_count; i++)
        if (strcmp(s->spec->sites[i].name, site) == 0)
            return true;
    return had_site(s, site);
}

/* ---- received files ---- */
static bool is_as_received(const char *folder, const char *name)
{
    return pack_is_received(folder, name, true) || pack_is_received(folder, name, false);
}

static bool is_in_received_folder(const struct clean_subject *s, const char *name)
{
    char first[NAME_MAX + 1];
    (void)snprintf(first, sizeof first, "%.*s", (int)strcspn(name, "/"), name);
    return fnmatch("script/*", name, 0) == 0 || pack_has_received_in(s->dir, first, true) ||
           pack_has_received_in(s->dir, first, false);
}

static bool is_received(const struct clean_subject *s, const char *name)
{
    char script[PATH_MAX + 8], source[PATH_MAX];
    if (fnmatch("script/*", name, 0) != 0)
        return is_as_received(s->dir, name);
    (void)snprintf(script, sizeof script, "%s/script", s->dir);
    name += strlen("script/");
    if (fnmatch("?(*/)__pycache__/+([!/]).pyc", name, FNM_EXTMATCH) == 0) { /* as its module */
        const char *module = strrchr(name, '/') + 1;
        (void)snprintf(source, sizeof source, "%.*s%.*s.py",
                       (int)((size_t)(module - name) - strlen("__pycache__/")), name,
                       (int)strcspn(module, "."), module);
        name = source;
    }
    return is_as_received(script, name);
}

/* ---- exported models ---- */
static bool is_later(const struct stat *a, const struct stat *b)
{
    return a->st_mtim.tv_sec != b->st_mtim.tv_sec ? a->st_mtim.tv_sec > b->st_mtim.tv_sec
                                                  : a->st_mtim.tv_nsec > b->st_mtim.tv_nsec;
}

/* Whether nothing in the model's folder is newer than result.json, which an export writes last.
 * Even an old file that is moved in gives its folder a later time. */
static bool is_as_exported(const char *model)
{
    char path[PATH_MAX + 16];
    struct stat result;
    (void)snprintf(path, sizeof path, "%s/../result.json", model);
    bool is_same = stat(path, &result) == 0;
    (void)snprintf(path, sizeof path, "%s", model);
    FTS *fts = fts_open((char *[]){path, NULL}, FTS_PHYSICAL | FTS_NOCHDIR, NULL);
    if (!fts)
        return false;
    for (const FTSENT *e; is_same && (e = fts_read(fts));)
        is_same = (e->fts_info == FTS_F || e->fts_info == FTS_D || e->fts_info == FTS_DP) &&
                  !is_later(e->fts_statp, &result);
    fts_close(fts);
    return is_same;
}

/* ---- the walk ---- */
/* Returns the owner that the name implies, which holds only if the folders above are Viaduct's. */
static enum owner by_name(const struct clean_subject *s, const char *name, mode_t mode)
{
    if (fnmatch("ckpt/*", name, FNM_PATHNAME) == 0 && !clean_has_site(s, name + strlen("ckpt/")))
        return OTHERS;
    for (unsigned i = 0; i < ARRAY_LEN(layout); i++) {
        const enum owner owner = layout[i].owner;
        const bool fits = owner == OWN_FILE ? S_ISREG(mode) : S_ISDIR(mode);
        if (fits && fnmatch(layout[i].pattern, name, FNM_EXTMATCH) == 0)
            return owner;
    }
    return is_in_received_folder(s, name) ? RECEIVED : OTHERS;
}

/* Returns OTHERS, OWN_TREE for what can go whole, or the kind of a folder to look into. */
static enum owner judge(const struct clean_subject *s, const char *path, struct stat *st)
{
    const char *name = path + strlen(s->dir) + 1;
    if (lstat(path, st) < 0)
        return errno == ENOENT ? OWN_TREE : OTHERS; /* a live run has removed it */
    if (clean_lies_in(path, s->folder))
        return OTHERS;
    const enum owner owner = by_name(s, name, st->st_mode);
    if (owner == OWN_MODEL)
        return is_as_exported(path) ? OWN_TREE : OTHERS;
    if (owner == RECEIVED && !S_ISDIR(st->st_mode))
        return S_ISREG(st->st_mode) && is_received(s, name) ? OWN_TREE : OTHERS;
    return owner == OWN_FILE ? OWN_TREE : owner;
}

static void cut(struct clean_texts *t, unsigned count)
{
    while (t->count > count)
        free(t->text[--t->count]);
}

static int is_entry(const struct dirent *e)
{
    return strcmp(e->d_name, ".") != 0 && strcmp(e->d_name, "..") != 0;
}

/* Sorts last what tells the other files apart, so an interrupted command can be repeated. */
static int by_removal(const struct dirent **a, const struct dirent **b)
{
    static const char last[] = "@(.viaduct-*|result.json|spec.yaml|state|job|tls)";
    const int later = (fnmatch(last, (*a)->d_name, FNM_EXTMATCH) == 0) -
                      (fnmatch(last, (*b)->d_name, FNM_EXTMATCH) == 0);
    return later ? later : strcmp((*a)->d_name, (*b)->d_name);
}

static void divide(const struct clean_subject *s, const char *path, struct clean_texts *own,
                   struct clean_texts *others);

/* Divides each entry of the folder. False: the folder cannot be read. */
static bool divide_entries(const struct clean_subject *s, const char *folder,
                           struct clean_texts *own, struct clean_texts *others)
{
    struct dirent **entries = NULL;
    const int count = scandir(folder, &entries, is_entry, by_removal);
    for (int i = 0; i < count; i++) {
        char *path = NULL;
        CHECK(asprintf(&path, "%s/%s", folder, entries[i]->d_name) >= 0);
        divide(s, path, own, others);
        free(path);
        free(entries[i]);
    }
    free((void *)entries);
    return count >= 0;
}

/* Adds `path` or its parts to `own` and `others`. A folder with one owner is listed as one path. */
static void divide(const struct clean_subject *s, const char *path, struct clean_texts *own,
                   struct clean_texts *others)
{
    struct stat st;
    const unsigned own_before = own->count, others_before = others->count;
    const enum owner owner = judge(s, path, &st);
    if (owner == OWN_TREE) {
        clean_texts_add(own, "%s", path);
    } else if (owner == OTHERS || !divide_entries(s, path, own, others)) {
        clean_texts_add(others, "%s", path);
    } else if (owner == RECEIVED && own->count == own_before) {
        cut(others, others_before);
        clean_texts_add(others, "%s", path);
    } else if (others->count == others_before) {
        cut(own, own_before);
        clean_texts_add(own, "%s", path);
    }
}

void clean_divide(const struct clean_subject *s, const char *path, struct clean_texts *own,
                  struct clean_texts *others)
{
    char above[PATH_MAX];
    struct stat st;
    if (strcmp(path, s->dir) == 0) {
        (void)divide_entries(s, path, own, others);
        return;
    }
    for (const char *slash = path + strlen(s->dir); (slash = strchr(slash + 1, '/'));) {
        (void)snprintf(above, sizeof above, "%.*s", (int)(slash - path), path);
        if (judge(s, above, &st) == OTHERS) {
            clean_texts_add(others, "%s", path);
            return;
        }
    }
    divide(s, path, own, others);
}
