/* A joined site takes each version of the run, and keeps what is its own: its overrides, its
 * folders, its keys, and the files that a person has edited there.
 *
 * - A site keeps its overrides and its edited files. Sites need their own data paths, and no
 *   command may destroy a person's work. `apply` refuses if they hide the change.
 * - An edited key of a site's `spec.yaml` counts as an override. The rest of that file must follow
 *   the run, such as the list of sites.
 * - A site sets aside the received files that the new version lacks. A program that looks for an
 *   optional module or file would find it at some sites only.
 * - The modification time of a received file lies in a later second than that of the file that it
 *   replaces. Python reuses a module's bytecode if the source file has the same size and the same
 *   modification time in whole seconds. A site could otherwise run the code of a version that it
 *   has just left. */
#include "run/join/join_version.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/failpoint.h"
#include "lib/base/rundir/versions.h"
#include "jobs/launch/launch.h"
#include "run/join/joined.h"
#include "run/script_ends.h"
#include "run/apply/version_start.h"

#define TAKING_FILE "state/version-taking" /* the next one, until its code is in place */
#define OVERRIDES_FILE "state/overrides"   /* each with its NUL */
#define EDITS_FILE "state/edits"           /* the same of spec.yaml, at the last change-over */
enum { PATH_BYTES = PATH_MAX + 160, OVERRIDES_MAX = 256, OVERRIDES_BYTES = 1 << 22 };

static const char *path_of(const struct joining *j, const char *name, char out[PATH_BYTES])
{
    (void)snprintf(out, PATH_BYTES, "%s/%s", j->dir, name);
    return out;
}

static int read_image(const struct joining *j, const char *name, struct version *out,
                      struct err *err)
{
    char path[PATH_BYTES];
    void *image = NULL;
    size_t size = 0;
    TRY(fs_read_file(&fs_real, path_of(j, name, path), VERSION_IMAGE_BYTES, &image, &size, err));
    const int rc = version_decode(image, size, out, err);
    free(image);
    return rc;
}

static int write_image(const struct joining *j, const char *name, const struct version *v,
                       struct err *err)
{
    char path[PATH_BYTES];
    return fs_publish_secret(&fs_real, path_of(j, name, path), v->image, v->size, err);
}

/* ---- overrides ---- */
struct overrides {
    void *stored;
    const char *item[OVERRIDES_MAX + 2]; /* and the two paths of load() */
    unsigned count;
};

static size_t key_bytes(const char *override)
{
    return strcspn(override, "=");
}

/* Appends an override, which replaces an earlier one of the same key. */
static void add_override(struct overrides *o, const char *override)
{
    unsigned kept = 0;
    for (unsigned i = 0; i < o->count; i++)
        if (strncmp(o->item[i], override, key_bytes(override) + 1) != 0)
            o->item[kept++] = o->item[i];
    o->count = MIN(kept, (unsigned)ARRAY_LEN(o->item) - 1);
    o->item[o->count++] = override;
}

static int read_overrides(const struct joining *j, struct overrides *o, struct err *err)
{
    char path[PATH_BYTES];
    size_t size = 0;
    if (access(path_of(j, OVERRIDES_FILE, path), F_OK) < 0)
        return 0;
    TRY(fs_read_file(&fs_real, path, OVERRIDES_BYTES, &o->stored, &size, err));
    for (const char *at = o->stored; at < (char *)o->stored + size; at += strlen(at) + 1)
        add_override(o, at);
    return 0;
}

static bool has_key(const struct overrides *o, const char *key)
{
    for (unsigned i = 0; i < o->count; i++)
        if (key_bytes(o->item[i]) == strlen(key) && strncmp(o->item[i], key, strlen(key)) == 0)
            return true;
    return false;
}

static int keep_overrides(const struct joining *j, bool is_new, struct err *err)
{
    char path[PATH_BYTES], *text = NULL;
    size_t size = 0;
    struct overrides o = {0};
    if (!is_new)
        TRY(read_overrides(j, &o, err));
    if (j->q->job) /* the folder's spec has the value */
        add_override(&o, "worker.program=");
    for (unsigned i = 0; !j->q->job && i < j->q->override_count; i++)
        if (strncmp(j->q->overrides[i], "worker", strlen("worker")) == 0)
            add_override(&o, j->q->overrides[i]);
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    for (unsigned i = 0; i < o.count; i++)
        (void)fwrite(o.item[i], 1, strlen(o.item[i]) + 1, f);
    CHECK(fclose(f) == 0);
    const int rc = fs_publish_secret(&fs_real, path_of(j, OVERRIDES_FILE, path), text, size, err);
    free(text);
    free(o.stored);
    return rc;
}

static bool is_torchrun(const struct joining *j)
{
    char path[PATH_BYTES];
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    (void)job_load(job, path_of(j, "spec.yaml", path), NULL, 0, false, &(struct err)ERR_INIT);
    const bool is = job->spec.mode == MODE_TORCHRUN;
    job_fini(job);
    free(job);
    return is;
}

/* Sets aside the held files that `v` lacks. A new token has replaced the folder's spec, and the
 * program will run where this command does. */
static int set_aside_held(const struct joining *j, const struct version *v, struct err *err)
{
    char here[PATH_MAX];
    struct version held = {0};
    if (read_image(j, VERSION_HELD_FILE, &held, &(struct err)ERR_INIT) < 0)
        return 0;
    const int rc = version_set_aside(&held, v, j->dir, getcwd(here, sizeof here) ? here : "/", err);
    version_free(&held);
    return rc;
}

int joining_note_version(const struct joining *j, struct err *err)
{
    char path[PATH_BYTES];
    struct version v = {0};
    if (access(path_of(j, "state/script", path), F_OK) < 0 || !is_torchrun(j))
        return 0;
    unlink(path_of(j, TAKING_FILE, path));
    TRY(version_read(j->dir, j->dir, &v, err));
    int rc = set_aside_held(j, &v, err);
    if (rc == 0)
        rc = keep_overrides(j, true, err);
    if (rc == 0)
        rc = write_image(j, VERSION_HELD_FILE, &v, err);
    if (rc == 0)
        rc = version_id_write(j->dir, version_id(&v), err);
    version_free(&v);
    return rc;
}

int joining_note_overrides(const struct joining *j, struct err *err)
{
    return version_id_read(j->dir) ? keep_overrides(j, false, err) : 0;
}

/* ---- what the site has ---- */
struct site {
    struct version held;
    struct job run_before, run_after;
    struct job own, given, next; /* with this machine's paths; given: own before any edit */
    struct overrides overrides;
    char *edits; /* of spec.yaml, as overrides with their NULs; malloc */
    size_t edits_bytes;
    char paths[2][PATH_MAX + 40];
};

static int site_read(const struct joining *j, struct site *s, struct err *err)
{
    char path[PATH_BYTES];
    TRY(read_image(j, VERSION_HELD_FILE, &s->held, err));
    TRY(read_overrides(j, &s->overrides, err));
    return job_load(&s->own, path_of(j, "spec.yaml", path), NULL, 0, false, err);
}

static void site_free(struct site *s)
{
    version_free(&s->held);
    job_fini(&s->own);
    job_fini(&s->run_before);
    job_fini(&s->run_after);
    job_fini(&s->given);
    job_fini(&s->next);
    free(s->edits);
    free(s->overrides.stored);
    free(s);
}

/* Loads the version with this site's overrides. The paths come from the folder's spec, because a
 * relative path counted from another folder. */
static int load_own(const struct joining *j, struct site *s, const struct version *v,
                    struct job *out, struct err *err)
{
    char scratch[PATH_BYTES], received[PATH_BYTES + NAME_MAX] = "";
    const char *program = received;
    struct overrides o = s->overrides;
    char *names = worker_pack_names(v->part[PART_CODE].data, v->part[PART_CODE].size);
    if (*names) /* else it is an installed command */
        (void)snprintf(received, sizeof received, "%s/script/%s", j->dir, names);
    free(names);
    if (has_key(&o, "worker.program"))
        program = s->own.spec.worker.program;
    joining_path_override(s->paths[0], "worker.folder", s->own.spec.worker.folder);
    joining_path_override(s->paths[1], "worker.program", program);
    add_override(&o, s->paths[0]);
    if (*program)
        add_override(&o, s->paths[1]);
    for (size_t at = 0; at < s->edits_bytes; at += strlen(s->edits + at) + 1)
        add_override(&o, s->edits + at);
    job_fini(out);
    memset(out, 0, sizeof *out);
    TRY(version_load(v, path_of(j, VERSION_SCRATCH_DIR, scratch), o.item, o.count, out, err));
    if (s->edits_bytes)
        version_keep_private(out, &s->own);
    if (s->own.spec.encryption.key) {
        out->spec.encryption = s->own.spec.encryption;
        job_resolve_again(out);
    }
    return 0;
}

/* Finds the site's edits of its spec. After a kill in a change-over it reads the stored ones,
 * because the spec may be older than the held version. */
static int find_edits(const struct joining *j, struct site *s, const struct version *v,
                      struct err *err)
{
    char path[PATH_BYTES];
    if (version_id_read(j->dir) == VERSION_ID_TORN)
        return access(path_of(j, EDITS_FILE, path), F_OK) < 0
                   ? 0
                   : fs_read_file(&fs_real, path, OVERRIDES_BYTES, (void **)&s->edits,
                                  &s->edits_bytes, err);
    TRY(load_own(j, s, &s->held, &s->given, err));
    TRY(load_own(j, s, v, &s->next, err));
    FILE *f = open_memstream(&s->edits, &s->edits_bytes);
    CHECK(f != NULL);
    const int rc = version_print_edits(&s->given, &s->own, &s->next, f, err);
    CHECK(fclose(f) == 0);
    return rc;
}

static bool is_below(const char *key, size_t key_size, const char *override)
{
    const size_t size = key_bytes(override);
    return size <= key_size && strncmp(key, override, size) == 0 &&
           (size == key_size || key[size] == '.' || key[size] == '[');
}

static bool hides(const char *override, const char *changed_keys)
{
    if (strncmp(override, "worker.folder=", strlen("worker.folder=")) == 0)
        return false;
    for (const char *key = changed_keys; *key; key += strspn(key, ", ")) {
        const size_t size = strcspn(key, ",");
        if (is_below(key, size, override))
            return true;
        key += size;
    }
    return false;
}

/* Rewrites changed keys such as `sites[0]` to `sites.0`, as an override names them. */
static void use_dots(char *keys)
{
    char *to = keys;
    for (const char *at = keys; *at; at++)
        if (*at != ']')
            *to++ = (char)(*at == '[' ? '.' : *at);
    *to = '\0';
}

/* Lists the site's overrides, edits and files that hide a change. *out: ", A, B" or ""; malloc. It
 * has no value of an override, which may be a secret. */
static int find_hidden(const struct joining *j, struct site *s, const struct version *v, char **out,
                       struct err *err)
{
    char scratch[PATH_BYTES], *keys = NULL;
    size_t size = 0;
    TRY(version_load(&s->held, path_of(j, VERSION_SCRATCH_DIR, scratch), NULL, 0, &s->run_before,
                     err));
    TRY(version_load(v, scratch, NULL, 0, &s->run_after, err));
    TRY(version_changed_keys(&s->run_before, &s->run_after, &keys, err));
    use_dots(keys);
    FILE *f = open_memstream(out, &size);
    CHECK(f != NULL);
    for (const char *const *o = s->overrides.item; o < s->overrides.item + s->overrides.count; o++)
        if (hides(*o, keys))
            (void)fprintf(f, ", the override %.*s", (int)key_bytes(*o), *o);
    for (size_t at = 0; at < s->edits_bytes; at += strlen(s->edits + at) + 1)
        if (hides(s->edits + at, keys))
            (void)fprintf(f, ", %.*s in %s/spec.yaml", (int)key_bytes(s->edits + at), s->edits + at,
                          j->dir);
    version_print_hidden(&s->held, v, j->dir, &s->own.spec.worker, f);
    CHECK(fclose(f) == 0);
    free(keys);
    return 0;
}

/* Returns the number in that note of the agent. The note is gone afterwards. */
static bool take_note(const struct joining *j, const char *note, uint32_t *number)
{
    char path[PATH_BYTES + 96], line[32] = "";
    if (!joined_has_note(j->dir, j->agent_name, note))
        return false;
    (void)snprintf(path, sizeof path, "%s/state/agent-%s.%s", j->dir, j->agent_name, note);
    last_line_of(path, line, sizeof line);
    *number = (uint32_t)strtoul(line, NULL, 10);
    unlink(path);
    return true;
}

/* ---- a proposal ---- */
static void check(const struct joining *j, const struct version *v, bool is_forced,
                  char out[TEXT_LIMIT])
{
    struct err err = ERR_INIT;
    char *hidden = NULL;
    struct site *s = calloc(1, sizeof *s);
    CHECK(s != NULL);
    failpoint_init_below(j->dir);
    failpoint(FAIL_VERSION_CHECK);
    if (site_read(j, s, &err) < 0 || find_edits(j, s, v, &err) < 0 ||
        find_hidden(j, s, v, &hidden, &err) < 0 || load_own(j, s, v, &s->next, &err) < 0)
        (void)snprintf(out, TEXT_LIMIT, "cannot use it: %.500s", err.text);
    else if (j->q->ranks)
        (void)snprintf(out, TEXT_LIMIT, "runs under mpirun, which cannot start its ranks again");
    else if (*hidden && !is_forced &&
             join_find_site(&s->next.spec, j->site, &(unsigned){0}, &err) == 0)
        (void)snprintf(out, TEXT_LIMIT,
                       "would not get the change, because it keeps its own: %.400s. Bring that in "
                       "line at the site, or add --force to accept the difference",
                       hidden + 2);
    free(hidden);
    site_free(s);
}

void joining_check_version(const struct joining *j)
{
    struct version_question q = {.check = check};
    if (!j->q->node && take_note(j, "same", &(uint32_t){0})) /* as after `apply --force` */
        version_keep_copy(j->dir, j->site);
    if (j->q->node || !take_note(j, "proposed", &q.proposed) || !q.proposed)
        return;
    version_tell_full_disk(j, 0); /* that refuses it, although a few bytes may still fit */
    (void)version_ask(j, &q, &(struct err)ERR_INIT); /* the coordinator asks again */
    version_free(&q.answer);
}

/* ---- the change ---- */
/* Places the files of the version in TAKING_FILE. Whatever a kill leaves in DIR/script is of that
 * or of the held version, so none of it counts as edited. */
static int place_taken(const struct joining *j, struct site *s, struct err *err)
{
    char taking[PATH_BYTES], held[PATH_BYTES];
    struct version v = {0};
    if (access(path_of(j, TAKING_FILE, taking), F_OK) < 0)
        return 0;
    TRY(read_image(j, TAKING_FILE, &v, err));
    int rc = version_set_aside(&s->held, &v, j->dir, s->own.spec.worker.folder, err);
    if (rc == 0)
        rc = version_place_code(&s->held, &v, j->dir, err);
    if (rc == 0 && rename(taking, path_of(j, VERSION_HELD_FILE, held)) < 0)
        rc = err_errno(err, errno, "cannot replace %s", held);
    version_free(&s->held);
    s->held = v;
    return rc;
}

static int write_sites(const struct joining *j, const struct job_spec *spec, struct err *err)
{
    char path[PATH_BYTES], names[SITES_MAX * JOINED_SITE_BYTES] = "";
    size_t size = 0;
    for (unsigned i = 0; i < spec->site_count; i++)
        size += (size_t)snprintf(names + size, sizeof names - size, "%s\n", spec->sites[i].name);
    return fs_publish_file(&fs_real, path_of(j, "state/sites", path), names, size, err);
}

static unsigned nodes_of(const struct job_spec *spec, const char *site)
{
    unsigned index = 0;
    return join_find_site(spec, site, &index, &(struct err)ERR_INIT) < 0 ? 0
                                                                         : spec->sites[index].nodes;
}

static int install(const struct joining *j, struct site *s, const struct version *v,
                   struct err *err)
{
    char path[PATH_BYTES], *hidden = NULL;
    const struct version_bytes *files = &v->part[PART_CONFIGURATION];
    TRY(site_read(j, s, err));
    TRY(find_edits(j, s, v, err));
    TRY(fs_publish_secret(&fs_real, path_of(j, EDITS_FILE, path), s->edits ? s->edits : "",
                          s->edits_bytes, err));
    TRY(version_id_write(j->dir, VERSION_ID_TORN, err));
    TRY(place_taken(j, s, err));
    TRY(find_hidden(j, s, v, &hidden, err));
    if (*hidden)
        (void)fprintf(stderr, "warning: this machine keeps its own, in place of the change: %s\n",
                      hidden + 2);
    free(hidden);
    TRY(write_image(j, TAKING_FILE, v, err));
    TRY(place_taken(j, s, err));
    failpoint_init_below(j->dir);
    failpoint(FAIL_VERSION_PLACE);
    TRY(load_own(j, s, v, &s->next, err));
    TRY(configuration_place(files->data, files->size, j->dir, &s->next.spec.worker, stderr, err));
    TRY(job_store(&s->next, j->dir, "spec.yaml", err));
    TRY(version_write_part(j->dir, PART_BACK, v->part[PART_BACK].data, v->part[PART_BACK].size,
                           err));
    TRY(write_sites(j, &s->next.spec, err));
    TRY(version_id_write(j->dir, version_id(v), err));
    const unsigned nodes = nodes_of(&s->next.spec, j->site);
    return nodes == nodes_of(&s->own.spec, j->site)
               ? 0
               : err_set(err, ERR_USAGE,
                         "site %s has `nodes: %u` now; start `viaduct join` again on each node",
                         j->site, nodes);
}

int joining_take_version(struct joining *j, struct err *err)
{
    struct version_question q = {0};
    struct err why = ERR_INIT;
    uint32_t is_applied = 0;
    if (j->q->node || !take_note(j, "needed", &is_applied))
        return 0;
    int rc = version_ask(j, &q, &why);
    if (rc == ERR_TEMPORARY) { /* the next agent waits for the run, and is sent away again */
        sleep(1);
        return 0;
    }
    struct site *s = calloc(1, sizeof *s);
    CHECK(s != NULL);
    if (rc == 0 && is_applied)
        version_keep_copy(j->dir, j->site);
    if (rc == 0)
        rc = needs_write(&q.needs, j->dir, &why);
    if (rc == 0)
        rc = install(j, s, &q.answer, &why);
    site_free(s);
    version_free(&q.answer);
    if (rc < 0)
        return err_set(err, rc, "cannot change over to the run's version: %.500s", why.text);
    script_ends_forget(j->dir); /* an error of the version before must not fail this command */
    (void)fprintf(stderr, "site %s has received version %u of the program\n", j->site, q.number);
    return 0;
}
