/* Values of worker.env and worker.args that may be secrets. The resolved spec, which checkpoints
 * and reports repeat, has "${private:KEY}" in their place, and job->secrets has the values. */
#include <ctype.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"

/* before the name of a variable that held a secret when the spec was loaded */
#define VARIABLE "variable."
#define RENEWED_BYTES_MIN 8 /* a shorter value may be part of another by chance */
/* before the key of a value that the spec refers to, but which is not at hand */
#define LOST "lost."
#define LONG_BYTES_MIN 20  /* longer than the words that options take */
#define WORD_LETTERS_MAX 5 /* too few for a password */
#define RENEWED "renewed"  /* the name of a variable that has replaced its stored value */

/* ---- values ---- */
static const char *get(const struct secrets *s, const char *prefix, const char *key)
{
    char whole[PRIVATE_KEY_BYTES + 8];
    snprintf(whole, sizeof whole, "%s%s", prefix, key);
    return secrets_get(s, whole);
}

static void add(struct secrets *s, const char *prefix, const char *key, const char *value)
{
    char whole[PRIVATE_KEY_BYTES + 8];
    snprintf(whole, sizeof whole, "%s%s", prefix, key);
    secrets_add(s, whole, value, strlen(value));
}

/* A quarter of the arena, at most: the rest of the loader needs it too. */
static void keep(struct job *job, struct tree *t, const char *text)
{
    const char *copy = job->arena.used_bytes + strlen(text) < SPEC_ARENA_BYTES / 4
                           ? arena_strdup(&job->arena, text)
                           : NULL;
    if (copy)
        t->text = copy;
    else
        problem_at(job, t, "worker", NULL, "the private values are too large");
}

/* A key in Base64 may begin with a slash too. */
static bool is_path(const char *value)
{
    return *value == '/' && !strpbrk(value, "+= @") &&
           (strpbrk(value, "._-") || !strpbrk(value, "ABCDEFGHIJKLMNOPQRSTUVWXYZ") ||
            strlen(value) < LONG_BYTES_MIN);
}

/* SCHEME://SOMEONE@HOST */
static bool has_login(const char *text)
{
    for (const char *at = text; (at = strstr(at, "://")); at += 3)
        if (memchr(at + 3, '@', strcspn(at + 3, "/ ")))
            return true;
    return false;
}

/* "fast", or "offline" in WANDB_MODE. A word under another name may be a password. */
static bool is_choice(const char *name, const char *value)
{
    static const char *const ends[] = {"MODE",   "LEVEL",     "VERBOSITY", "BACKEND", "DEVICE",
                                       "DTYPE",  "PRECISION", "FORMAT",    "PROJECT", "GROUP",
                                       "NAME",   "MODEL",     "DATASET",   "SPLIT",   "DIR",
                                       "REGION", "LANG",      "TZ"};
    const char *last = strrchr(name, '_') ? strrchr(name, '_') + 1 : name;
    size_t n = 0, letters = 0;
    for (; isalnum((unsigned char)value[n]) || (value[n] && strchr("._-/:", value[n])); n++)
        letters += isalpha((unsigned char)value[n]) != 0;
    bool known = letters == n && n <= WORD_LETTERS_MAX;
    for (unsigned i = 0; i < ARRAY_LEN(ends); i++)
        known = known || strcmp(last, ends[i]) == 0;
    struct secrets masks = {0};
    known = known && !value[n] && n < LONG_BYTES_MIN && !secrets_note(&masks, name, value);
    secrets_free(&masks);
    return known;
}

static bool is_harmless(const char *name, const char *value)
{
    return secret_is_trivial(value) || is_path(value) || is_choice(name, value);
}

void private_note_variable(struct job *job, struct tree *t, const char *name, const char *value)
{
    bool named = secret_name(name, strlen(name)), masked = secrets_note(&job->secrets, name, value);
    if (masked || named || !is_harmless(name, value))
        t->secrecy = TREE_PRIVATE;
    if (named && masked && strlen(value) >= RENEWED_BYTES_MIN)
        add(&job->secrets, VARIABLE, name, value);
}

/* Keys expire. So the stored value counts only if the environment has no other. */
static void renew(struct job *job, struct tree *t, const char *name, const char *old)
{
    const char *now = getenv(name), *rest = t->text;
    char *text = NULL;
    size_t size = 0;
    now = now && *now ? now : old;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    for (const char *at; (at = strstr(rest, old)) && ftell(f) <= ARGUMENT_BYTES_MAX;
         rest = at + strlen(old))
        fprintf(f, "%.*s%s", (int)(at - rest), rest, now);
    fputs(rest, f);
    CHECK(fclose(f) == 0);
    keep(job, t, text);
    free(text);
    private_note_variable(job, t, name, now);
    if (strcmp(now, old) != 0)
        add(&job->secrets, "", RENEWED, name);
}

static const char *behind(const char *key, const char *prefix)
{
    return strncmp(key, prefix, strlen(prefix)) == 0 ? key + strlen(prefix) : NULL;
}

static void take_stored(struct job *job, const struct secrets *stored, struct tree *t,
                        const char *value)
{
    keep(job, t, value);
    for (unsigned i = 0; i < stored->count; i++) {
        const struct secret *pair = &stored->item[i];
        if (!*pair->value || !strstr(t->text, pair->value))
            continue;
        if (behind(pair->key, SECRET_MASK))
            add(&job->secrets, "", pair->key, pair->value);
        else if (behind(pair->key, VARIABLE))
            renew(job, t, behind(pair->key, VARIABLE), pair->value);
    }
}

bool private_take(struct job *job, const char *beside, struct tree *t)
{
    char key[PRIVATE_KEY_BYTES];
    struct secrets stored = {0};
    if (!private_key_in(t->text, key, sizeof key))
        return false;
    const char *value = beside ? private_find(t->text, beside, &stored) : NULL,
               *name = beside ? behind(key, "env.") : NULL;
    t->secrecy = TREE_PRIVATE;
    if (value) {
        take_stored(job, &stored, t, value);
    } else if (name && (value = private_from_environment(name))) {
        keep(job, t, value);
        private_note_variable(job, t, name, value);
    } else {
        t->secrecy = TREE_LOST;
    }
    secrets_free(&stored);
    return true;
}

/* ---- which values ---- */
/* Settings of libraries: a report is more useful with them, and error messages name them. */
static bool is_setting(const char *name)
{
    static const char *const prefixes[] = {"CUDA_",  "CUBLAS_",  "NCCL_",  "GLOO_", "OMP_", "MKL_",
                                           "TORCH_", "PYTORCH_", "PYTHON", "LD_",   "LC_"};
    for (unsigned i = 0; i < ARRAY_LEN(prefixes); i++)
        if (strncmp(name, prefixes[i], strlen(prefixes[i])) == 0)
            return true;
    return strcmp(name, "PATH") == 0;
}

static void hide(struct job *job, const struct tree *t, const char *key)
{
    add(&job->secrets, t->secrecy == TREE_LOST ? LOST : "", key, t->text);
}

static void collect_variable(struct job *job, const char *name, const struct tree *t)
{
    char key[PRIVATE_KEY_BYTES];
    bool named = secret_name(name, strlen(name));
    bool setting = is_setting(name) && !has_login(t->text);
    if (t->secrecy == TREE_PUBLIC && !named && (setting || is_harmless(name, t->text)))
        return;
    snprintf(key, sizeof key, "env.%s", name);
    hide(job, t, key);
    if (t->secrecy != TREE_LOST && (named || !setting))
        secrets_note(&job->secrets, name, t->text);
}

/* "--api-key=VALUE", "--token VALUE" and Hydra's "logger.key=VALUE", but not "--text-key body". */
static bool note_argument(struct secrets *s, const char *before, const char *text)
{
    char name[100];
    size_t n = strcspn(text, "=");
    const char *option = text[n] ? text : before, *value = text[n] ? text + n + 1 : text;
    bool is_option = text[n] || (*before == '-' && !strchr(before, '=') && *text != '-');
    option += strspn(option, "-+");
    snprintf(name, sizeof name, "%.*s", is_option ? (int)strcspn(option, "=") : 0, option);
    if (has_login(text))
        return secrets_note(s, name, text);
    bool no_word = strpbrk(value, "0123456789") || strlen(value) >= LONG_BYTES_MIN ||
                   strcasestr(name, "passw") || strcasestr(name, "secret") ||
                   strcasestr(name, "api");
    return secret_name(name, strlen(name)) && no_word && !secret_is_trivial(value) &&
           secrets_note(s, name, value);
}

void private_collect(struct job *job, const struct tree *root)
{
    const struct tree *env = tree_at(root, "worker.env"), *args = tree_at(root, "worker.args");
    const char *before = "";
    for (uint32_t i = 0; env && env->kind == TREE_MAP && i < env->count; i++)
        if (env->key[i]->text && env->item[i]->kind == TREE_SCALAR)
            collect_variable(job, env->key[i]->text, env->item[i]);
    for (uint32_t i = 0; args && args->kind == TREE_LIST && i < args->count; i++) {
        const struct tree *t = args->item[i];
        char key[PRIVATE_KEY_BYTES];
        if (t->kind != TREE_SCALAR)
            continue;
        snprintf(key, sizeof key, "args.%u", i);
        if ((t->secrecy != TREE_LOST && note_argument(&job->secrets, before, t->text)) ||
            t->secrecy != TREE_PUBLIC)
            hide(job, t, key);
        before = t->text;
    }
}

static bool is_hidden_value(const struct job *job, const char *value)
{
    for (unsigned i = 0; i < job->secrets.count; i++) {
        const struct secret *pair = &job->secrets.item[i];
        if ((behind(pair->key, "args.") || behind(pair->key, "env.")) &&
            strcmp(pair->value, value) == 0)
            return true;
    }
    return false;
}

static void inherit(struct job *job, const struct job *earlier, const char *key, const char *value)
{
    if (!is_hidden_value(earlier, value))
        return;
    add(&job->secrets, "", key, value);
    for (unsigned i = 0; i < earlier->secrets.count; i++) {
        const struct secret *pair = &earlier->secrets.item[i];
        if (behind(pair->key, SECRET_MASK) && strstr(value, pair->value))
            add(&job->secrets, "", pair->key, pair->value);
    }
}

void version_keep_private(struct job *job, const struct job *earlier)
{
    char key[PRIVATE_KEY_BYTES];
    const struct job_worker *w = &job->spec.worker;
    for (uint32_t i = 0; i < w->arg_count; i++) {
        snprintf(key, sizeof key, "args.%u", i);
        inherit(job, earlier, key, w->args[i]);
    }
    for (uint32_t i = 0; i < w->env_count; i++) {
        const char *equals = strchr(w->env[i], '=');
        snprintf(key, sizeof key, "env.%.*s", (int)(equals - w->env[i]), w->env[i]);
        inherit(job, earlier, key, equals + 1);
    }
    job_resolve_again(job);
}

bool private_is_hidden(const struct job *job, const char *key)
{
    return secrets_get(&job->secrets, key) || get(&job->secrets, LOST, key);
}

const char *job_renewed_variable(const struct job *job)
{
    return secrets_get(&job->secrets, RENEWED);
}

const char *private_lost(const struct secrets *s)
{
    for (unsigned i = 0; i < s->count; i++)
        if (behind(s->item[i].key, LOST))
            return s->item[i].key + strlen(LOST);
    return NULL;
}

int job_worker_is_whole(const struct job_worker *w, struct err *err)
{
    return w->lost ? err_set(err, ERR_USAGE,
                             "the value of worker.%.100s is private, and " SECRETS_FILE
                             " of the run that wrote this spec is gone or unreadable, or has "
                             "another value now. Use your original spec, or set the value: "
                             "'worker.%.100s=${VARIABLE}'",
                             w->lost, w->lost)
                   : 0;
}

/* ---- texts that are no valid spec ---- */
/* "NAME: VALUE", "NAME=VALUE" and "--NAME VALUE" with the name of a secret. True: there is one. */
static bool mask_assignments(char *text, bool has_options)
{
    bool found = false;
    for (char *at = text; *at;) {
        size_t n = 0;
        while (isalnum((unsigned char)at[n]) || at[n] == '_' || at[n] == '-')
            n++;
        char *sign = at + n + strspn(at + n, "\"'");
        const bool is_option = has_options && *sign == ' ' && strncmp(at, "--", 2) == 0;
        if (!n || (*sign != ':' && *sign != '=' && !is_option) || !secret_name(at, n)) {
            at += n ? n : 1;
            continue;
        }
        at = sign + 1 + strspn(sign + 1, " \t");
        const char *ends = *at == '"' ? "\"" : *at == '\'' ? "'" : ",]}";
        at += *at == '"' || *at == '\'';
        n = strcspn(at, ends);
        if (n && *at != '{' && !memmem(at, n, "${", 2)) {
            memset(at, '*', n);
            found = true;
        }
        at += n;
    }
    return found;
}

void private_mask_line(const struct job *job, char *line, size_t size)
{
    secrets_mask(&job->secrets, line, size);
    mask_assignments(line, true);
}

void private_mask_problems(struct job *job)
{
    for (uint32_t i = 0; i < job->problems.count; i++) {
        struct problem *p = &job->problems.item[i];
        const char **texts[] = {&p->path, &p->text, &p->hint};
        for (unsigned k = 0; k < ARRAY_LEN(texts); k++) {
            if (!*texts[k])
                continue;
            char *copy = secrets_mask_values(&job->secrets, job_text(job, "%s", *texts[k]));
            char *users_words = k == 0 ? copy : strstr(copy, "found '");
            if (users_words)
                mask_assignments(users_words, false);
            *texts[k] = copy;
        }
    }
}

bool job_override_has_secret(const char *override)
{
    struct secrets none = {0};
    char *copy = strdup(override);
    CHECK(copy != NULL);
    bool has = strncmp(override, "worker", 6) == 0 && !strstr(override, "${") &&
               ((mask_assignments(copy, false) && strstr(copy, "********")) ||
                (has_login(override) && secrets_note(&none, "", override)));
    secrets_free(&none);
    free(copy);
    return has;
}

bool job_override_is_private(const struct job *job, const char *override)
{
    bool found = job_override_has_secret(override);
    for (unsigned i = 0; i < job->secrets.count && strncmp(override, "worker", 6) == 0; i++) {
        const struct secret *pair = &job->secrets.item[i];
        found = found || (behind(pair->key, SECRET_MASK) && strstr(override, pair->value));
    }
    return found;
}

/* ---- what stays visible ---- */
/* By more than its looks: the name of a model also mixes letters and digits. */
static bool has_secret(const struct job *job, const char *text)
{
    for (unsigned i = 0; i < job->secrets.count; i++) {
        const struct secret *pair = &job->secrets.item[i];
        const char *name = behind(pair->key, SECRET_MASK);
        if (name && strstr(text, pair->value) &&
            (secret_name(name, strlen(name)) || has_login(text)))
            return true;
    }
    return false;
}

void job_warn_of_secrets(const struct job *job, const char *verb, const char *const *overrides,
                         unsigned override_count)
{
    const struct job_worker *w = &job->spec.worker;
    for (unsigned i = 0; i < override_count; i++)
        if (job_override_has_secret(overrides[i]))
            fprintf(stderr,
                    "viaduct %s: warning: %.*s seems to contain a secret, and other users see "
                    "command lines with `ps`. Export a variable, and write '${VARIABLE}' in single "
                    "quotes\n",
                    verb, (int)strcspn(overrides[i], "="), overrides[i]);
    for (uint32_t i = 0; i < w->arg_count; i++) {
        char key[PRIVATE_KEY_BYTES];
        snprintf(key, sizeof key, "args.%u", i);
        if (private_is_hidden(job, key) && has_secret(job, w->args[i]))
            fprintf(stderr,
                    "viaduct %s: warning: worker.args[%u] may be a secret, and other users see a "
                    "script's arguments with `ps`. If it is one, pass it in worker.env\n",
                    verb, i);
    }
    if (job->exposed)
        fprintf(stderr,
                "viaduct %s: warning: %s, whose value is stored in checkpoints and printed. Only "
                "worker.env and worker.args keep a secret\n",
                verb, job->exposed);
}
