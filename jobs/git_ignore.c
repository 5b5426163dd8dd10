#include "jobs/git_ignore.h"

#include <fnmatch.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/base.h"

#define LIST_BYTES (16U << 20)
#define PATTERN_BYTES 1024
#define USER_KEY "excludesfile"

/* Malloc, or NULL. */
static char *read_text(const char *folder, const char *name)
{
    char path[PATH_MAX + 64];
    void *text = NULL;
    size_t size = 0;
    snprintf(path, sizeof path, "%s/%s", folder, name);
    return fs_read_file(&fs_real, path, LIST_BYTES, &text, &size, &(struct err)ERR_INIT) < 0 ? NULL
                                                                                             : text;
}

/* Reads the list that core.excludesFile names in these settings of git. */
static char *read_named_list(const char *folder, const char *name, const char *home)
{
    char *settings = read_text(folder, name), *list = NULL, *rest = settings, path[PATTERN_BYTES];
    for (char *line; !list && (line = strsep(&rest, "\n"));) {
        line += strspn(line, " \t");
        if (strncasecmp(line, USER_KEY, strlen(USER_KEY)) == 0 &&
            sscanf(line + strlen(USER_KEY), " %*[= \t\"]%1023[^\"\r]", path) == 1)
            list = *path == '~' ? read_text(home, path + 1) : read_text("", path);
    }
    free(settings);
    return list;
}

static char *read_user_list(const char *repository)
{
    char settings[PATH_MAX];
    const char *home = getenv("HOME"), *xdg = getenv("XDG_CONFIG_HOME");
    home = home ? home : "";
    snprintf(settings, sizeof settings, "%s%s", xdg && *xdg ? xdg : home,
             xdg && *xdg ? "" : "/.config");
    char *list = read_named_list(repository, ".git/config", home);
    list = list ? list : read_named_list(home, ".gitconfig", home);
    list = list ? list : read_named_list(settings, "git/config", home);
    return list ? list : read_text(settings, "git/ignore");
}

bool git_is_repository(const char *folder)
{
    char path[PATH_MAX + 8];
    snprintf(path, sizeof path, "%s/.git", folder);
    return access(path, F_OK) == 0;
}

/* In a worktree or a submodule, .git is a file that names the real folder. */
static char *read_repository_list(const char *folder)
{
    char named[PATTERN_BYTES] = ".git", path[PATH_MAX], *link = read_text(folder, ".git");
    if (link)
        sscanf(link, "gitdir: %1023[^\r\n]", named);
    free(link);
    snprintf(path, sizeof path, "%s/%s", *named == '/' ? "" : folder, named);
    return read_text(path, strstr(named, "/worktrees/") ? "../../info/exclude" : "info/exclude");
}

void git_ignore_enter(struct git_ignore *g, const struct git_ignore *outer, const char *folder)
{
    *g = (struct git_ignore){.outer = git_is_repository(folder) ? NULL : outer,
                             .folder_bytes = strlen(folder)};
    g->list[IGNORE_OF_FOLDER] = read_text(folder, ".gitignore");
    if (!g->outer) {
        g->list[IGNORE_OF_REPOSITORY] = read_repository_list(folder);
        g->list[IGNORE_OF_USER] = read_user_list(folder);
    }
}

void git_ignore_leave(struct git_ignore *g)
{
    for (unsigned i = 0; i < IGNORE_LISTS; i++)
        free(g->list[i]);
}

/* Compares part by part, because fnmatch does not know the double star. */
static bool matches_path(const char *pattern, const char *path)
{
    char glob[PATTERN_BYTES], name[NAME_MAX + 1];
    const size_t p = strcspn(pattern, "/"), n = strcspn(path, "/");
    if (p >= 2 && strspn(pattern, "*") == p)
        return !pattern[p] || matches_path(pattern + p + 1, path) ||
               (path[n] && matches_path(pattern, path + n + 1));
    snprintf(glob, sizeof glob, "%.*s", (int)p, pattern);
    snprintf(name, sizeof name, "%.*s", (int)n, path);
    return pattern[p] == path[n] && fnmatch(glob, name, 0) == 0 &&
           (!path[n] || matches_path(pattern + p + 1, path + n + 1));
}

static bool matches_line(const char *line, const char *path, bool is_folder)
{
    char pattern[PATTERN_BYTES];
    const char *slash = strrchr(path, '/');
    size_t n = strcspn(line, "\r\n");
    while (n > 1 && line[n - 1] == ' ' && line[n - 2] != '\\')
        n--;
    if (n == 0 || (line[n - 1] == '/' && !is_folder))
        return false;
    snprintf(pattern, sizeof pattern, "%.*s", (int)n - (line[n - 1] == '/'), line);
    return strchr(pattern, '/') ? matches_path(pattern + (*pattern == '/'), path)
                                : fnmatch(pattern, slash ? slash + 1 : path, 0) == 0;
}

static const char *last_match(const char *list, const char *path, bool is_folder)
{
    const char *found = NULL, *line = list + strspn(list, "\xef\xbb\xbf"); /* a byte order mark */
    for (; *(line += strspn(line, "\n")); line += strcspn(line, "\n"))
        if (*line != '#' && matches_line(line + (*line == '!'), path, is_folder))
            found = line;
    return found;
}

bool git_ignores(const struct git_ignore *g, const char *path, bool is_folder)
{
    for (; g; g = g->outer)
        for (unsigned i = 0; i < IGNORE_LISTS; i++) {
            const char *line =
                g->list[i] ? last_match(g->list[i], path + g->folder_bytes + 1, is_folder) : NULL;
            if (line)
                return *line != '!';
        }
    return false;
}
