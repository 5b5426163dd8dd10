/* Joined sites with several nodes, and those whose pods the run starts (`via: kubernetes`). */
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"

#define DIGITS "0123456789"
#define LOWER "abcdefghijklmnopqrstuvwxyz"
#define UPPER "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
#define TEXT_BYTES_MAX 253 /* of a name in Kubernetes */

bool job_override_is_local(const char *override)
{
    return strncmp(override, "data.train.", 11) == 0 || strncmp(override, "data.eval.", 10) == 0 ||
           strncmp(override, "worker.", 7) == 0 || strncmp(override, "encryption", 10) == 0;
}

static bool consists_of(const char *text, const char *characters)
{
    size_t n = strspn(text, characters);
    return n > 0 && n <= TEXT_BYTES_MAX && !text[n];
}

static bool is_image(const char *text)
{
    return consists_of(text, LOWER UPPER DIGITS "._-:/@");
}

static bool is_claim(const char *text)
{
    return consists_of(text, LOWER DIGITS ".-");
}

static bool is_mount(const char *text)
{
    return consists_of(text, LOWER UPPER DIGITS "._-/") && text[0] == '/' && text[1];
}

static bool is_context(const char *text)
{
    return *text && strlen(text) <= TEXT_BYTES_MAX;
}

/* Kubernetes reads 64 as bytes, and 64m as thousandths of a byte. */
static bool is_memory(const char *text)
{
    size_t n = strspn(text, DIGITS);
    return n > 0 && n < 10 && *text != '0' && text[n] && strchr("MGT", text[n]) &&
           (!text[n + 1] || strcmp(text + n + 1, "i") == 0);
}

static void check_texts(struct job *job, const struct tree *map, uint32_t index)
{
    static const struct {
        const char *key, *wanted;
        bool (*is_good)(const char *text);
    } rules[] = {{"image", "an image, like registry.example.org/team/train:1", is_image},
                 {"volume", "the name of a PersistentVolumeClaim", is_claim},
                 {"mount", "an absolute path of letters, digits and ._-, like /data", is_mount},
                 {"context", "a name from `kubectl config get-contexts`", is_context},
                 {"memory", "a whole number with Mi, Gi or Ti, like 64Gi", is_memory}};
    for (unsigned i = 0; i < ARRAY_LEN(rules); i++) {
        const struct tree *t = tree_at(map, rules[i].key);
        if (t && t->kind == TREE_SCALAR && !rules[i].is_good(t->text))
            problem_at(job, t, job_text(job, "sites[%u].kubernetes.%s", index, rules[i].key), NULL,
                       "expected %s, found '%.60s'", rules[i].wanted, t->text);
    }
}

static void check_overrides(struct job *job, const struct tree *list, uint32_t index)
{
    for (uint32_t i = 0; list && list->kind == TREE_LIST && i < list->count; i++) {
        const struct tree *t = list->item[i];
        const char *path = job_text(job, "sites[%u].kubernetes.overrides[%u]", index, i);
        if (t->kind != TREE_SCALAR)
            continue;
        if (!job_override_is_local(t->text) || !strchr(t->text, '='))
            problem_at(job, t, path, NULL,
                       "expected KEY=VALUE; only data.train.*, data.eval.*, encryption.* and "
                       "worker.* can differ "
                       "in the pods");
        else if (job_override_has_secret(t->text))
            problem_at(job, t, path, "set it in worker.env, which reaches the pods over TLS",
                       "this may be a secret, and the Job would show it");
    }
}

void read_kubernetes(struct job *job, const struct tree *site, uint32_t index)
{
    struct job_site *s = &job->spec.sites[index];
    const struct tree *map = tree_at(site, "kubernetes"), *via = tree_at(site, "via");
    if (s->via != VIA_KUBERNETES) {
        if (map)
            problem_at(job, map, job_text(job, "sites[%u].kubernetes", index), NULL,
                       "this key is for sites with `via: kubernetes`, and this site has another "
                       "(%s)",
                       line_of(job, via));
        s->kubernetes = (struct job_kubernetes){0};
        return;
    }
    s->via = VIA_JOIN;
    s->kubernetes.on = true;
    if (!map)
        problem_at(job, via, job_text(job, "sites[%u].via", index), NULL,
                   "the pods need an image and a volume; add kubernetes: {image: IMAGE, volume: "
                   "CLAIM} to this site");
    else if (!tree_at(map, "volume") && (s->token != TOKEN_REUSABLE || s->nodes > 1))
        problem_at(job, map, job_text(job, "sites[%u].kubernetes.volume", index), NULL,
                   "this key is required, except for a site of one node with `token: reusable`");
    check_texts(job, map, index);
    check_overrides(job, tree_at(map, "overrides"), index);
}

/* A hub gets only the last checkpoint of a completed run. */
static bool only_pods_have_checkpoints(const struct job_spec *s)
{
    for (uint32_t i = 1; i < s->site_count; i++)
        if (!s->sites[i].kubernetes.on || s->sites[i].kubernetes.volume)
            return false;
    return job_has_hub(s) && !s->checkpoint_to_count;
}

void check_joined_sites(struct job *job, const struct tree *root)
{
    const struct job_spec *s = &job->spec;
    const struct tree *list = tree_at(root, "sites");
    for (uint32_t i = 0; list && list->kind == TREE_LIST && i < s->site_count; i++) {
        const struct job_site *site = &s->sites[i];
        const char *key = site->kubernetes.on ? "via" : "nodes";
        const struct tree *t = tree_at(list->item[i], key);
        if (site->via != VIA_JOIN && site->token == TOKEN_REUSABLE)
            problem_at(job, tree_at(list->item[i], "token"), job_text(job, "sites[%u].token", i),
                       NULL, "only sites with `via: join` or `via: kubernetes` have a token");
        if (site->via != VIA_JOIN || (site->nodes <= 1 && !site->kubernetes.on))
            continue;
        if (site->token == TOKEN_REUSABLE && only_pods_have_checkpoints(s))
            problem_at(job, t, job_text(job, "sites[%u].kubernetes.volume", i), NULL,
                       "a stop or an eviction would delete all checkpoints with the pods; set this "
                       "key or checkpoint.to");
        if (job_recovers(s))
            problem_at(job, t, job_text(job, "sites[%u].%s", i, key),
                       "train without it, then start it on other sites: viaduct export RUN "
                       "sites=... export.shrink=...",
                       "a site on Kubernetes, or a joined site with several nodes, cannot take "
                       "part in a recovery run (export.shrink, prune or quantize.aware)");
    }
}
