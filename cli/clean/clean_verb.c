/* `viaduct clean`: shows what it would remove, and removes one kind on request. */
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/console.h"
#include "lib/base/security/access.h"
#include "lib/base/security/audit.h"
#include "lib/base/text/size_text.h"
#include "lib/base/files/trees.h"
#include "ckpt/ckpt.h"
#include "cli/clean/clean.h"
#include "cli/cli.h"
#include "lib/net/msg.h"
#include "run/run.h"

static const char *const kind_words[CLEAN_KINDS] = {"copies", "set-aside", "run"};

static uint64_t freed_bytes(const struct clean_subject *s, const struct clean_plan *p)
{
    struct tree_count count = {0};
    for (unsigned i = 0; i < p->paths.count; i++)
        tree_count_add(&count, p->paths.text[i], s->folder);
    tree_count_free(&count);
    return count.own_bytes;
}

/* ---- showing ---- */
static void print_json_list(const char *key, const struct clean_texts *t)
{
    char quoted[2 * PATH_MAX];
    printf(",\"%s\":[", key);
    for (unsigned i = 0; i < t->count; i++) {
        json_quote(quoted, sizeof quoted, t->text[i]);
        printf("%s%s", i ? "," : "", quoted);
    }
    printf("]");
}

static void print_json(enum clean_kind kind, const struct clean_plan *p, uint64_t bytes,
                       bool is_removed)
{
    printf("{\"kind\":\"%s\",\"removed\":%s,\"bytes\":%llu", kind_words[kind],
           is_removed ? "true" : "false", (unsigned long long)bytes);
    print_json_list("paths", &p->paths);
    print_json_list("notes", &p->notes);
    print_json_list("warnings", &p->warnings);
    printf("}\n");
}

static void print_lines(FILE *out, const char *before, const struct clean_texts *t)
{
    for (unsigned i = 0; i < t->count; i++)
        (void)fprintf(out, "%s%s\n", before, t->text[i]);
}

static void print_plan(enum clean_kind kind, const struct clean_plan *p, uint64_t bytes,
                       bool is_removed)
{
    if (p->paths.count)
        printf("%s: %s %s\n", kind_words[kind], is_removed ? "freed" : "would free",
               SIZE_TEXT(bytes));
    else
        printf("%s: nothing to remove\n", kind_words[kind]);
    print_lines(stdout, "  ", &p->paths);
    print_lines(stdout, "  note: ", &p->notes);
    if (!is_removed)
        print_lines(stdout, "  warning: ", &p->warnings);
}

static int show(const struct clean_subject *s, bool json, struct err *err)
{
    int rc = 0;
    for (enum clean_kind kind = 0; rc == 0 && kind < CLEAN_KINDS; kind++) {
        struct clean_plan p = {0};
        rc = clean_find(s, kind, &p, err);
        if (rc == 0)
            (json ? print_json : print_plan)(kind, &p, freed_bytes(s, &p), false);
        clean_plan_free(&p);
    }
    (void)fflush(stdout);
    if (rc == 0 && !json)
        (void)fprintf(stderr, "Nothing was removed. To remove one kind, add --remove copies, "
                              "--remove set-aside or --remove run.\n");
    return rc;
}

/* ---- removing ---- */
/* Verifies a copy that stays. If the newest one is damaged, a resume needs an older one. */
static int verify(const char *copy, struct err *err)
{
    struct ckpt_manifest m;
    int rc = ckpt_open(&fs_real, copy, &m, err);
    if (rc == 0) {
        rc = ckpt_verify(&fs_real, copy, &m, err);
        ckpt_manifest_fini(&m);
    }
    return rc < 0 ? err_wrap(err, "nothing was removed, because %s is not valid", copy) : 0;
}

/* Renames a copy and then removes it, because a live run must never see a part of one. */
static int remove_copy(const struct clean_subject *s, const char *copy, struct err *err)
{
    char doomed[PATH_MAX + 40];
    uint32_t id = 0;
    random_bytes(&id, sizeof id);
    (void)snprintf(doomed, sizeof doomed, "%.*s/" CLEAN_DOOMED "%08x",
                   (int)(strrchr(copy, '/') - copy), copy, id);
    if (rename(copy, doomed) < 0)
        return errno == ENOENT ? 0 : err_errno(err, errno, "cannot remove %s", copy);
    return tree_remove_checked(doomed, s->folder, err);
}

static void remove_empty_folders(const struct clean_subject *s, enum clean_kind kind,
                                 struct clean_plan *p)
{
    char path[PATH_MAX + 16];
    (void)snprintf(path, sizeof path, "%s.set-aside", s->folder);
    if (kind == CLEAN_SET_ASIDE && s->folder[0] && !s->is_folder_foreign && !s->lives)
        rmdir(path);
    if (kind != CLEAN_RUN)
        return;
    if (rmdir(s->dir) < 0)
        clean_texts_add(&p->notes, "the folder %s stays%s", s->dir,
                        errno == ENOTEMPTY ? ", with the files that are not this run's own" : "");
}

static void note_in_audit_log(const struct clean_subject *s, enum clean_kind kind,
                              const struct clean_plan *p, const char *person)
{
    char text[AUDIT_TEXT_BYTES];
    size_t n = (size_t)snprintf(text, sizeof text, "%s:", kind_words[kind]);
    for (unsigned i = 0; i < p->paths.count && n < sizeof text; i++) {
        const char *path = p->paths.text[i];
        if (strncmp(path, s->dir, strlen(s->dir)) == 0 && path[strlen(s->dir)] == '/')
            path += strlen(s->dir) + 1;
        n += (size_t)snprintf(text + n, sizeof text - n, " %s", path);
    }
    audit_note(s->dir, NULL,
               &(struct audit_entry){.action = AUDIT_CLEANED, .who = person, .text = text});
}

static int carry_out(const struct clean_subject *s, enum clean_kind kind, struct clean_plan *p,
                     const struct args *a, struct err *err)
{
    if (kind == CLEAN_RUN && !p->paths.count)
        return err_set(err, ERR_CONFLICT, "cannot remove %s: %s", s->dir,
                       p->notes.count ? p->notes.text[p->notes.count - 1] : "it is gone");
    print_lines(stderr, "viaduct clean: warning: ", &p->warnings);
    if (p->warnings.count && !args_value(a, "--force"))
        return err_set(err, ERR_CONFLICT, "nothing was removed; to accept that loss, add --force");
    for (unsigned i = 0; i < p->relied_on.count; i++)
        TRY(verify(p->relied_on.text[i], err));
    const uint64_t bytes = freed_bytes(s, p);
    if (p->paths.count)
        note_in_audit_log(s, kind, p, args_value(a, "--by"));
    if (kind == CLEAN_RUN) { /* that entry may have begun a log */
        clean_plan_free(p);
        TRY(clean_find(s, kind, p, err));
    }
    for (unsigned i = 0; i < p->paths.count; i++)
        TRY(kind == CLEAN_COPIES ? remove_copy(s, p->paths.text[i], err)
                                 : tree_remove_checked(p->paths.text[i], s->folder, err));
    remove_empty_folders(s, kind, p);
    (args_value(a, "--json") ? print_json : print_plan)(kind, p, bytes, true);
    return 0;
}

static int remove_kind(struct clean_subject *s, enum clean_kind kind, const struct args *a,
                       struct err *err)
{
    struct clean_plan p = {0};
    int lock = -1;
    if (kind == CLEAN_RUN && machines_unreleased(s->dir, stderr) > 0)
        return err_set(err, ERR_CONFLICT, "nothing was removed; first run: viaduct stop %s",
                       SHELL_WORD(s->dir));
    /* So no resume begins meanwhile. */
    if (!s->lives && rundirs_hold(s->dir, &lock, err) < 0)
        return err->code == ERR_CONFLICT
                   ? err_set(err, ERR_CONFLICT, "%s has just started; nothing was removed", s->dir)
                   : err->code;
    int rc = clean_find(s, kind, &p, err);
    if (rc == 0)
        rc = carry_out(s, kind, &p, a, err);
    if (lock >= 0)
        rundirs_let_go(lock);
    clean_plan_free(&p);
    return rc;
}

static int clean(const struct args *a, enum clean_kind kind, struct job *job, struct err *err)
{
    char dir[PATH_MAX], path[PATH_MAX + 16];
    struct rundir run;
    TRY(rundir_look(&run, a->positional[0], err));
    (void)snprintf(dir, sizeof dir, "%s", run.path);
    for (size_t n = strlen(dir); n > 1 && dir[n - 1] == '/';)
        dir[--n] = '\0';
    (void)snprintf(path, sizeof path, "%s/spec.yaml", dir);
    if (job_load(job, path, NULL, 0, false, err) < 0)
        return err_wrap(err, "without its spec, the files of %s cannot be told from yours", dir);
    if (job->spec.mode != MODE_TORCHRUN)
        return err_set(err, ERR_USAGE,
                       "this command is only for `parallel: torchrun`; in this run, "
                       "checkpoint.keep limits the checkpoints");
    struct clean_subject s = {.dir = dir, .spec = &job->spec};
    clean_look(&s);
    return kind == CLEAN_KINDS ? show(&s, args_value(a, "--json") != NULL, err)
                               : remove_kind(&s, kind, a, err);
}

static bool print_received(void *arg, const char *text, size_t size, bool last)
{
    (void)arg, (void)last;
    char *plain = strndup(size ? text : "", size);
    CHECK(plain != NULL);
    console_lines(stdout, plain);
    free(plain);
    return fflush(stdout) == 0;
}

/* Asks a remote run to clean. One that answers is active, so --force has nothing to permit. */
static int clean_remote(const struct args *a, const char *word, struct err *err)
{
    struct msg_command m = {.action = ACTION_CLEAN, .json = args_value(a, "--json") != NULL};
    (void)snprintf(m.name, sizeof m.name, "%s", word ? word : "");
    return remote_command(a->positional[0], &m, print_received, NULL, err);
}

int verb_clean(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    if (args_parse(&a, argc, argv, &err) < 0 || (a.positional_count != 1 && args_usage(&a, &err)))
        return err_print("clean", &err);
    const char *word = args_value(&a, "--remove");
    enum clean_kind kind = word ? 0 : CLEAN_KINDS;
    while (kind < CLEAN_KINDS && strcmp(word, kind_words[kind]) != 0)
        kind++;
    if (word && kind == CLEAN_KINDS) {
        err_set(&err, ERR_USAGE, "--remove takes copies, set-aside or run, not '%s'", word);
        return err_print("clean", &err);
    }
    if (cli_is_remote(&a))
        return clean_remote(&a, word, &err) < 0 ? err_print("clean", &err) : 0;
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    const int rc = clean(&a, kind, job, &err);
    job_fini(job);
    free(job);
    return rc < 0 ? err_print("clean", &err) : 0;
}
