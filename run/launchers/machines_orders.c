/* Writes the two kinds of file from which the relay learns its work: SITE.given and start.json. */
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/fsprobe.h"
#include "run/launchers/machines.h"

enum { ID_BYTES = 8, FORMAT = 1 };

static json_t *texts_of(const char *const *texts, uint32_t count)
{
    json_t *list = json_array();
    for (uint32_t i = 0; i < count; i++)
        json_array_append_new(list, json_string(texts[i]));
    return list;
}

static json_t *settings_of(const struct job_ssh *s)
{
    return json_pack("{so ss ss? ss? ss? ss? sI sI sI}", "hosts", texts_of(s->hosts, s->host_count),
                     "folder", s->folder, "setup", s->setup, "leave_when", s->leave_when, "start",
                     s->start, "release", s->release, "idle_s", (json_int_t)s->idle_s, "patience_s",
                     (json_int_t)s->patience_s, "replacements", (json_int_t)s->replacements);
}

static json_t *large_inputs(const struct job_spec *spec)
{
    json_t *list = json_array();
    char *names = worker_large_inputs(spec);
    for (const char *name = names; *name; name += strlen(name) + 1)
        json_array_append_new(list, json_string(name));
    free(names);
    return list;
}

static json_t *start_of(const struct job_spec *spec, bool is_queued)
{
    json_t *sites = json_object();
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (s->ssh.on)
            json_object_set_new(
                sites, s->name,
                json_pack("{sI sI sb}", "nodes", (json_int_t)s->nodes, "gpus",
                          (json_int_t)job_required_gpus(s), "may_use_gpus", s->gpus != 0));
    const struct job_worker *w = &spec->worker;
    const char *python_path = job_worker_variable(w, "PYTHONPATH");
    char *python = NULL;
    struct job_worker script = {.program = "viaduct.py", .env = w->env, .env_count = w->env_count};
    (void)job_worker_python(&script, &python, &(struct err)ERR_INIT);
    json_t *start = json_pack(
        "{ss sb ss? ss so ss ss? so so ss? so ss? sb sb sI}", "name", spec->name, "is_queued",
        is_queued, "python", python, "python_path", python_path ? python_path : "", "sites", sites,
        "folder", w->folder ? w->folder : ".", "saves", spec->checkpoint_folder, "inputs",
        large_inputs(spec), "local", texts_of(w->local, w->local_count), "key",
        spec->encryption.key, "old_keys",
        texts_of(spec->encryption.old, spec->encryption.old_count), "gateway", spec->address,
        "has_hub", job_has_hub(spec), "has_store", spec->checkpoint_to_count > 0, "grace_s",
        (json_int_t)w->grace_s);
    free(python);
    return start;
}

json_t *machines_describe(const struct job_spec *spec)
{
    json_t *given = json_object();
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (s->ssh.is_given)
            json_object_set_new(given, s->name, settings_of(&s->ssh));
    return json_pack("{so so}", "start", start_of(spec, false), "given", given);
}

static const char *path_of(const char *dir, const char *name, const char *suffix,
                           char out[MACHINES_PATH_BYTES])
{
    (void)snprintf(out, MACHINES_PATH_BYTES, MACHINES_DIR "/%s%s", dir, name, suffix);
    return out;
}

/* Writes a file for the relay, with a new ID so that it sees a repeated order. Takes `content`. */
static int publish(const char *dir, const char *name, const char *suffix, json_t *content,
                   struct err *err)
{
    char path[MACHINES_PATH_BYTES], id[(2 * ID_BYTES) + 1];
    uint8_t bytes[ID_BYTES];
    random_bytes(bytes, sizeof bytes);
    hex_of(bytes, sizeof bytes, id);
    json_t *whole = json_pack("{si ss so}", "format", FORMAT, "id", id, "content", content);
    char *text = whole ? json_dumps(whole, JSON_INDENT(1)) : NULL;
    json_decref(whole);
    if (!text)
        return err_set(err, ERR_USAGE, "a path or a command for `via: ssh` is not valid UTF-8");
    int rc = fs_mkdirs(&fs_real, path_of(dir, "", "", path), err);
    if (rc == 0)
        rc = fs_make_private(path, NULL, err);
    if (rc == 0)
        rc = fs_publish_secret(&fs_real, path_of(dir, name, suffix, path), text, strlen(text), err);
    free(text);
    return rc;
}

int machines_check_given(const char *dir, const struct job_spec *spec, struct err *err)
{
    char path[MACHINES_PATH_BYTES];
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (s->ssh.on && !s->ssh.is_given &&
            access(path_of(dir, s->name, ".given", path), F_OK) < 0)
            return err_set(err, ERR_USAGE,
                           "this spec does not name the machine of site %s, because Viaduct keeps "
                           "hosts and commands out of its copies. Give your own spec, with `host` "
                           "or `rent`",
                           s->name);
    return 0;
}

static bool has_site(const struct job_spec *spec, const char *name)
{
    return spec && join_find_site(spec, name, &(unsigned){0}, &(struct err)ERR_INIT) == 0;
}

int machines_record(const char *dir, const struct job_spec *spec, const struct job_spec *only_new,
                    struct err *err)
{
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (s->ssh.is_given && !has_site(only_new, s->name))
            TRY(publish(dir, s->name, ".given", settings_of(&s->ssh), err));
    return 0;
}

bool machines_differ(const char *dir, const struct job_site *site)
{
    char path[MACHINES_PATH_BYTES];
    if (!site->ssh.is_given)
        return false;
    json_t *recorded = json_load_file(path_of(dir, site->name, ".given", path), 0, NULL),
           *now = settings_of(&site->ssh);
    const bool differs = !json_equal(json_object_get(recorded, "content"), now);
    json_decref(recorded);
    json_decref(now);
    return differs;
}

int machines_announce(const char *dir, const struct job_spec *spec, bool is_queued, struct err *err)
{
    char path[MACHINES_PATH_BYTES];
    TRY(publish(dir, "start", ".json", start_of(spec, is_queued), err));
    unlink(path_of(dir, "ended", "", path));
    return 0;
}
