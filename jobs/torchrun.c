/* `parallel: torchrun`: an unchanged program. The rules of own_loop.c hold too. */
#include <fnmatch.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"

#define RESUME_BYTES_MAX 16000
#define FOLDER "checkpoint.folder"
#define RESUME_ARGS "worker.resume_args"
#define MISSING_OK "checkpoint.missing_ok"
#define LOCAL "checkpoint.local"
#define LOGS "checkpoint.logs"
#define EVERY "checkpoint.every"
#define CODEC "sync.between.codec"
#define KEEP_INSIDE "sync.between.keep_inside"
#define KEEP_GLOBAL "sync.between.keep_global"
#define CALLER_BYTES_MAX 200
#define PATTERN_BYTES_MAX 100 /* all of them must fit into one variable too */

static const char *const pattern_keys[] = {"checkpoint.logs", "checkpoint.state",
                                           "checkpoint.local", "checkpoint.marker"};

static const struct {
    const char *path, *why, *way_out;
} unused[] = {
    {"train", "the program decides how it trains",
     "remove it, and use the program's own options in worker.args"},
    {"checkpoint.ram_every", "a restart continues from the program's last save",
     "remove it; `parallel: script` restarts from memory"},
    {"data", "the program's collectives can carry samples to each site",
     "remove it; data residency needs `parallel: script`"},
};

static void refuse_elsewhere(struct job *job, const struct tree *root, const char *path)
{
    if (tree_at(root, path))
        problem_at(job, tree_at(root, path), path,
                   "remove it, or set `parallel: torchrun` if the program does not call Viaduct",
                   "this key is for `parallel: torchrun`; in other runs Viaduct saves and restores "
                   "the state itself");
}

static void check_folder(struct job *job, const struct tree *root)
{
    static const char *const needing[] = {RESUME_ARGS, "checkpoint.to", MISSING_OK};
    const char *folder = job->spec.checkpoint_folder;
    for (unsigned i = 0; !tree_at(root, FOLDER) && i < ARRAY_LEN(needing); i++)
        if (tree_at(root, needing[i]))
            problem_at(
                job, tree_at(root, needing[i]), needing[i],
                "set " FOLDER " to the folder in which the program saves",
                "this key needs copies of the program's files, and the spec names no folder");
    if (folder && path_is_url(folder))
        problem_at(job, tree_at(root, FOLDER), FOLDER, "put the store into checkpoint.to",
                   "this must be a folder on the site's disk");
    else if (folder && (!*folder || strlen(folder) >= PATH_MAX))
        problem_at(job, tree_at(root, FOLDER), FOLDER, NULL, "a path has 1 to %d bytes",
                   PATH_MAX - 1);
}

static bool has_part(const char *path, const char *part)
{
    for (size_t n; *path; path += n + (path[n] == '/'))
        if ((n = strcspn(path, "/")) == strlen(part) && strncmp(path, part, n) == 0)
            return true;
    return false;
}

static bool begins_with_folder(const char *pattern, const char *folder, size_t n)
{
    return n && strncmp(pattern, folder, n) == 0 && pattern[n] == '/';
}

/* A path inside the folder needs no / in front, unless it begins with the folder's own name. Only
 * a single name does, to match at the top alone. */
static bool is_absolute(const char *pattern, const char *folder, size_t n)
{
    const char *slash = strchr(pattern + 1, '/');
    return strncmp(pattern, "~/", 2) == 0 ||
           (*pattern == '/' && slash && slash[1] && !begins_with_folder(pattern + 1, folder, n));
}

/* Returns checkpoint.folder as a path into it would begin, and that text's length. */
static const char *plain_folder(const struct job_spec *s, size_t *bytes)
{
    const char *folder = s->checkpoint_folder;
    if (strncmp(folder, "./", 2) == 0)
        folder += 2;
    *bytes = strlen(folder);
    while (*bytes && folder[*bytes - 1] == '/')
        --*bytes;
    return folder;
}

static bool begins_at_top(const char *pattern)
{
    const char *slash = strchr(pattern, '/');
    return slash && slash[1];
}

/* Whether `wide` names all that `path` can stand for, as matches() in folder/files/rules.py reads
 * it. is_at_top: the path begins at the folder, and not at any depth. */
static bool covers(const char *wide, const char *path, bool is_at_top)
{
    char names[PATTERN_BYTES_MAX + 1];
    const bool is_anchored = begins_at_top(wide);
    (void)snprintf(names, sizeof names, "%s", wide + strspn(wide, "/"));
    if (*names && names[strlen(names) - 1] == '/')
        names[strlen(names) - 1] = '\0';
    if (is_anchored && !is_at_top)
        return false;
    for (; *(path += strspn(path, "/")); path += strcspn(path, "/")) {
        const bool is_match =
            fnmatch(names, path, FNM_PATHNAME | FNM_LEADING_DIR | FNM_NOESCAPE) == 0;
        if (is_match || is_anchored)
            return is_match;
    }
    return false;
}

/* Returns the part of an argument that follows checkpoint.folder, or NULL. */
static const char *path_in_folder(const struct job_spec *s, const char *argument)
{
    size_t n;
    const char *folder = plain_folder(s, &n), *value = strchr(argument, '=');
    const char *path = value && !begins_with_folder(argument, folder, n) ? value + 1 : argument;
    if (strncmp(path, "./", 2) == 0)
        path += 2;
    return begins_with_folder(path, folder, n) ? path + n : NULL;
}

/* With such a pattern, no save would count, and each restart would begin at step 0. */
static void check_hiding(struct job *job, const struct tree *root, const char *key,
                         const char *pattern)
{
    static const char way_out[] = "write a pattern that leaves out the files of the saves";
    const struct job_spec *s = &job->spec;
    const char *marker = strcmp(key, LOCAL) == 0 ? s->checkpoint_marker : NULL, *save = NULL;
    for (uint32_t i = 0; !save && i < s->worker.resume_arg_count; i++) {
        const char *path = path_in_folder(s, s->worker.resume_args[i]);
        save = path && covers(pattern, path, true) ? s->worker.resume_args[i] : NULL;
    }
    if (!pattern[strspn(pattern, "/*")] && covers(pattern, "name", true))
        problem_at(job, tree_at(root, key), key, way_out,
                   "the pattern '%s' matches the saves too, so no save would count", pattern);
    else if (marker && covers(pattern, marker, begins_at_top(marker)))
        problem_at(job, tree_at(root, key), key, way_out,
                   "the pattern '%s' matches checkpoint.marker, so no save would count", pattern);
    else if (save)
        problem_at(job, tree_at(root, key), key, way_out,
                   "the pattern '%s' matches %.100s of " RESUME_ARGS ", so no save would count",
                   pattern, save);
}

/* A pattern that matches nothing would change nothing, and without a word. */
static void check_pattern(struct job *job, const struct tree *root, const char *key,
                          const char *pattern)
{
    size_t n;
    const char *folder = plain_folder(&job->spec, &n);
    if (!pattern[strspn(pattern, "/")] || strlen(pattern) > PATTERN_BYTES_MAX)
        problem_at(job, tree_at(root, key), key, NULL, "a pattern has 1 to %d bytes",
                   PATTERN_BYTES_MAX);
    else if (has_part(pattern, ".") || has_part(pattern, "..") || strstr(pattern, "**") ||
             strstr(pattern, "//"))
        problem_at(job, tree_at(root, key), key,
                   "write a name such as *.txt, which matches in each subfolder, or a path such as "
                   "eval/*.txt",
                   "the pattern '%s' cannot have `.`, `..`, `//` or `**`", pattern);
    else if (is_absolute(pattern, folder, n))
        problem_at(job, tree_at(root, key), key,
                   "write the path inside the folder, without a / in front",
                   "the pattern '%s' looks absolute, but is relative to " FOLDER, pattern);
    else if (begins_with_folder(pattern, folder, n))
        problem_at(job, tree_at(root, key), key,
                   "leave the folder out; if a subfolder has the same name, begin with /",
                   "the pattern '%s' begins with " FOLDER ", but is relative to it", pattern);
    else if (strcmp(key, LOCAL) == 0 || strcmp(key, LOGS) == 0)
        check_hiding(job, root, key, pattern);
}

static void check_patterns(struct job *job, const struct tree *root)
{
    const struct job_spec *s = &job->spec;
    const struct job_patterns marker = {{s->checkpoint_marker}, s->checkpoint_marker != NULL};
    const struct job_patterns *const lists[] = {&s->checkpoint_logs, &s->checkpoint_state,
                                                &s->checkpoint_local, &marker};
    for (unsigned i = 0; i < ARRAY_LEN(lists); i++) {
        const char *key = pattern_keys[i];
        if (tree_at(root, key) && !tree_at(root, FOLDER))
            problem_at(job, tree_at(root, key), key,
                       "set " FOLDER " to the folder in which the program saves",
                       "this key names files of a folder, and the spec names no folder");
        for (uint32_t k = 0; s->checkpoint_folder && k < lists[i]->count; k++)
            if (lists[i]->pattern[k])
                check_pattern(job, root, key, lists[i]->pattern[k]);
    }
}

/* An entry of another form would match no caller, and without a word. */
static void check_callers(struct job *job, const struct tree *root)
{
    static const char *const call_keys[] = {KEEP_INSIDE, KEEP_GLOBAL};
    const struct job_patterns *callers = &job->spec.keep_inside;
    for (unsigned i = 0; job->spec.mode != MODE_TORCHRUN && i < ARRAY_LEN(call_keys); i++)
        if (tree_at(root, call_keys[i]))
            problem_at(job, tree_at(root, call_keys[i]), call_keys[i], "remove it",
                       "this key is for `parallel: torchrun`; in other runs a program's own "
                       "collectives do not cross the link");
    for (uint32_t i = 0; job->spec.mode == MODE_TORCHRUN && i < callers->count; i++) {
        const char *entry = callers->pattern[i], *colon = entry ? strrchr(entry, ':') : NULL;
        if (entry && (!colon || colon == entry || !colon[1] || strchr("0123456789@", colon[1]) ||
                      strlen(entry) > CALLER_BYTES_MAX))
            problem_at(job, tree_at(root, KEEP_INSIDE), KEEP_INSIDE,
                       "copy the line that the notice about the calls of each step prints",
                       "'%.60s' is not FILE:FUNCTION with at most %d bytes", entry,
                       CALLER_BYTES_MAX);
    }
}

/* The ranks get them in one variable, where a byte may take six. */
static void check_resume_args(struct job *job, const struct tree *root)
{
    const struct job_worker *w = &job->spec.worker;
    size_t bytes = 0;
    for (uint32_t i = 0; i < w->resume_arg_count; i++)
        bytes += strlen(w->resume_args[i]);
    if (bytes > RESUME_BYTES_MAX)
        problem_at(job, tree_at(root, RESUME_ARGS), RESUME_ARGS,
                   "put the values into a file, and pass its path",
                   "they have %zu bytes, and the limit is %d", bytes, RESUME_BYTES_MAX);
}

void read_torchrun(struct job *job, const struct tree *root)
{
    check_callers(job, root);
    if (job->spec.mode != MODE_TORCHRUN) {
        refuse_elsewhere(job, root, FOLDER);
        refuse_elsewhere(job, root, RESUME_ARGS);
        refuse_elsewhere(job, root, MISSING_OK);
        refuse_elsewhere(job, root, "worker.restart");
        refuse_elsewhere(job, root, "worker.exit_code");
        for (unsigned i = 0; i < ARRAY_LEN(pattern_keys); i++)
            refuse_elsewhere(job, root, pattern_keys[i]);
        return;
    }
    const char *where = line_of(job, tree_at(root, "parallel"));
    for (unsigned i = 0; i < ARRAY_LEN(unused); i++)
        if (tree_at(root, unused[i].path))
            problem_at(job, tree_at(root, unused[i].path), unused[i].path, unused[i].way_out,
                       "not possible with `parallel: torchrun` (%s): %s", where, unused[i].why);
    if (job->spec.between.codec == CODEC_TOP_K)
        problem_at(job, tree_at(root, CODEC), CODEC,
                   "use int4, or port the program to `parallel: script`",
                   "top-k is not possible with `parallel: torchrun` (%s): the program's save "
                   "cannot hold what a round has not sent",
                   where);
    if (tree_at(root, EVERY) && !job->spec.checkpoint_every_s)
        problem_at(job, tree_at(root, EVERY), EVERY,
                   "name a time, such as 10m, or use the program's own option in worker.args",
                   "not possible with `parallel: torchrun` (%s): only the program counts steps to "
                   "decide when it saves",
                   where);
    if (job->spec.checkpoint_every_s && !tree_at(root, FOLDER))
        problem_at(job, tree_at(root, EVERY), EVERY,
                   "set " FOLDER " to the folder in which the program saves",
                   "these saves would have no copy, because the spec names no folder");
    check_folder(job, root);
    check_patterns(job, root);
    check_resume_args(job, root);
}
