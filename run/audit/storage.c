/* Whether weights lie in plain. The first bytes of each file decide, not the spec. */
#include <errno.h>
#include <fnmatch.h>
#include <string.h>
#include <unistd.h>

#include "run/audit/walk.h"

#define AGE_HEADER "age-encryption.org/v1\n"

static const char *const checkpoints[] = {"*/ckpt/*", "/from/*", NULL};

struct stock {
    const char *what;
    const char *const *folders; /* patterns */
    bool takes_strays;          /* also model files in any other place but the checkpoints */
    struct tally encrypted, plain, unread;
};

static bool matches(const char *const *patterns, const char *name)
{
    while (*patterns && fnmatch(*patterns, name, 0) != 0)
        patterns++;
    return *patterns != NULL;
}

/* Whether the file is a model, by its name or its first bytes: `decrypt` writes to any name. */
static bool is_model(const struct visit *v, const char head[sizeof AGE_HEADER])
{
    static const char *const names[] = {
        "*.safetensors", "*.onnx",   "*.onnx.data",          "*.gguf", "*.pt", "*.pth",
        "*.ckpt",        "*.distcp", "*/pytorch_model*.bin", NULL};
    char manifest[PATH_BYTES];
    const char *last = strrchr(v->path, '/');
    snprintf(manifest, sizeof manifest, "%.*s/manifest.json", (int)(last - v->path), v->path);
    if (strcmp(last, "/model.h5") == 0 && access(manifest, F_OK) == 0)
        return false; /* it only links to the parts of a checkpoint */
    bool is_safetensors = memcmp(head + 4, "\0\0\0\0{\"", 6) == 0;
    bool is_onnx = head[0] == 0x08 && head[2] == 0x12; /* ir_version, then producer_name */
    return is_safetensors || is_onnx || memcmp(head, "GGUF", 4) == 0 ||
           memcmp(head, "\x89HDF", 4) == 0 || matches(names, v->name);
}

static void look(void *arg, const struct visit *v)
{
    static const char *const descriptions[] = {"*/manifest.json",        "*/model.h5",
                                               "*/export/result.json",   "*/export/card/*",
                                               "*/export/serving/*",     "*/viaduct/SHA256SUMS",
                                               "*/viaduct/version.json", "*/viaduct/lineage.json",
                                               "*/viaduct/labels.txt",   "*/step-*/kept",
                                               "*/.new-pool/rows-*",     NULL};
    char head[sizeof AGE_HEADER] = "";
    struct stock *s = arg;
    bool is_data = matches(s->folders, v->name) && !matches(descriptions, v->name);
    bool may_be_stray = s->takes_strays && !matches(checkpoints, v->name);
    if (!S_ISREG(v->st->st_mode) || !v->st->st_size || !(is_data || may_be_stray))
        return;
    FILE *f = fopen(v->path, "re");
    if (!f && errno == ENOENT)
        return;
    bool known = f && fread(head, 1, sizeof head - 1, f) > 0;
    if (f)
        fclose(f);
    if (known && !is_data && !is_model(v, head))
        return;
    tally_add(!known                          ? &s->unread
              : strcmp(head, AGE_HEADER) == 0 ? &s->encrypted
                                              : &s->plain,
              v->name);
}

static void check_stock(struct audit *a, const char *top, struct stock s)
{
    bool whole = audit_walk(a, top, look, &s) && !s.unread.count;
    if (s.unread.count)
        finding_add(a, FINDING_UNCHECKED, "Some files cannot be read, such as %s.",
                    s.unread.example);
    if (s.plain.count)
        finding_add(a, FINDING_ATTENTION, "%s: %u of %u data files are not encrypted, such as %s.",
                    s.what, s.plain.count, s.plain.count + s.encrypted.count, s.plain.example);
    else if (whole && s.encrypted.count)
        finding_add(a, FINDING_PASSED, "%s: %u of %u data files are encrypted with age.", s.what,
                    s.encrypted.count, s.encrypted.count);
    else if (whole)
        finding_add(a, FINDING_NOTE, "%s: there are none.", s.what);
}

static void check_registry(struct audit *a)
{
    static const char *const all[] = {"*", NULL};
    char folder[PATH_BYTES];
    snprintf(folder, sizeof folder, "%s/store/%s", a->spec->registry, a->spec->registry_model);
    bool registered = false;
    for (unsigned i = 0; i < a->entry_count; i++)
        registered |= logged_is(&a->entry[i], AUDIT_REGISTERED);
    if (!registered && access(folder, F_OK) < 0 && errno == ENOENT)
        finding_add(a, FINDING_NOTE,
                    "The log shows no registered model yet, and %s does not exist.", folder);
    else
        check_stock(
            a, folder,
            (struct stock){.what = "This model's versions in the registry", .folders = all});
    finding_add(a, FINDING_UNCHECKED,
                "The registry's copies, roles and file modes were not examined.");
}

void audit_check_storage(struct audit *a)
{
    static const char *const exports[] = {"*/export/*", NULL};
    const struct job_spec *spec = a->spec;
    check_stock(a, a->run.path,
                (struct stock){.what = "Checkpoints in this folder", .folders = checkpoints});
    check_stock(
        a, a->run.path,
        (struct stock){
            .what = "Exported models in this folder", .folders = exports, .takes_strays = true});
    if (!spec->encryption.key)
        finding_add(a, FINDING_ATTENTION,
                    "The settings have no key (encryption.key), so new checkpoints and models are "
                    "stored in plain.");
    if (spec->mode == MODE_TORCHRUN)
        finding_add(
            a, FINDING_ATTENTION,
            "The program's own folder (%s) is not encrypted, at any site. A key protects only "
            "Viaduct's copies of it.",
            spec->checkpoint_folder ? spec->checkpoint_folder : "not named in the settings");
    if (spec->registry && !a->is_joined)
        check_registry(a);
    for (unsigned i = 0; i < spec->checkpoint_to_count; i++)
        finding_add(a, spec->encryption.key ? FINDING_UNCHECKED : FINDING_ATTENTION,
                    "The store %s receives %s. Its contents and permissions were not examined.",
                    spec->checkpoint_to[i],
                    spec->encryption.key ? "encrypted checkpoints"
                                         : "checkpoints that Viaduct does not encrypt");
    for (unsigned i = 0; i < spec->site_count; i++)
        if (spec->sites[i].via == VIA_JOIN && !a->is_joined)
            finding_add(a, FINDING_UNCHECKED,
                        "Site %s keeps checkpoints in a folder of its own. Audit that folder, too.",
                        spec->sites[i].name);
    finding_add(a, FINDING_NOTE,
                "Viaduct does not encrypt settings, logs, reports, descriptions of checkpoints and "
                "models, or the training data.");
}
