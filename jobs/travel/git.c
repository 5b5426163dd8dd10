#include "jobs/travel/git.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/trees.h"

enum { GIT_MS = 20000, OUTPUT_BYTES = 64 << 20, WORDS_MAX = 20, NOT_STARTED = 127 };
enum { PROJECTS_MAX = 16 }; /* whose processes stay open */

struct git {
    pid_t pid;
    int socket; /* its input and output */
};

struct git_ignore {
    struct git git;
    char root[PATH_MAX];
    char empty[PATH_MAX]; /* a repository that stands for a missing one, or "" */
    struct git_ignore *next;
};

static void become_git(const char *folder, const char *const *words, int socket)
{
    /* A hook of another repository may have started Viaduct, and has set these variables. */
    const char *argv[WORDS_MAX] = {
        "env",  "-uGIT_DIR", "-uGIT_WORK_TREE",     "-uGIT_INDEX_FILE", "GIT_FLUSH=1", "git", "-C",
        folder, "-c",        "core.fsmonitor=false"};
    unsigned n = 0;
    while (argv[n])
        n++;
    while (*words)
        argv[n++] = *words++;
    process_before_exec(false);
    process_close_at_exec(STDERR_FILENO + 1);
    const int none = open("/dev/null", O_RDWR | O_CLOEXEC);
    if (none >= 0 && dup2(socket, STDIN_FILENO) >= 0 && dup2(socket, STDOUT_FILENO) >= 0 &&
        dup2(none, STDERR_FILENO) >= 0)
        execv("/usr/bin/env", (char *const *)(uintptr_t)argv);
    _exit(NOT_STARTED);
}

static int start(struct git *g, const char *folder, const char *const *words, struct err *err)
{
    int ends[2];
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends) < 0)
        return err_errno(err, errno, "cannot start git");
    const pid_t pid = process_fork();
    if (pid == 0)
        become_git(folder, words, ends[1]);
    const int error = errno;
    close(ends[1]);
    if (pid < 0) {
        close(ends[0]);
        return err_errno(err, error, "cannot start git");
    }
    *g = (struct git){pid, ends[0]};
    return 0;
}

/* Reads so many fields that end with a NUL, or with 0 all of the output. False: it takes too long,
 * is too large, or ends too early. out may be NULL. */
static bool read_output(const struct git *g, unsigned fields, FILE *out)
{
    char more[16384];
    unsigned seen = 0;
    const uint64_t until_ms = clock_now_ms() + GIT_MS;
    for (size_t total = 0; total <= OUTPUT_BYTES && clock_now_ms() < until_ms;) {
        if (poll(&(struct pollfd){g->socket, POLLIN, 0}, 1, 1000) <= 0)
            continue;
        const ssize_t n = read(g->socket, more, sizeof more);
        if (n < 0 && errno == EINTR)
            continue;
        if (n <= 0)
            return !fields;
        total += (size_t)n;
        if (out)
            CHECK(fwrite(more, 1, (size_t)n, out) == (size_t)n);
        for (ssize_t i = 0; i < n; i++)
            seen += more[i] == '\0';
        if (fields && seen >= fields)
            return true;
    }
    return false;
}

/* Waits for git, after a kill if `kills`, and returns its exit code. */
static int finish(struct git *g, bool kills)
{
    struct process_end end = {.code = -1};
    if (kills)
        kill(g->pid, SIGKILL);
    close(g->socket);
    process_wait(g->pid, &end);
    g->pid = 0;
    return end.code;
}

static int explain(int exit_code, const char *folder, struct err *err)
{
    if (exit_code == NOT_STARTED)
        return err_set(err, ERR_NOT_FOUND, "git is not on the PATH; install it");
    return err_set(err, ERR_USAGE,
                   "git has failed in %.300s; run `git status` there, and follow its advice",
                   folder);
}

static int run_git(const char *folder, const char *const *words, FILE *out, struct err *err)
{
    struct git g = {0};
    TRY(start(&g, folder, words, err));
    const int code = finish(&g, !read_output(&g, 0, out));
    return code ? explain(code, folder, err) : 0;
}

/* Finds the folder, or the nearest one above it with at least `top_bytes`, that has that entry. */
static bool find_above(const char *folder, size_t top_bytes, const char *entry, char out[PATH_MAX])
{
    char path[PATH_MAX + 16];
    for (size_t n = strlen(folder) + 1; n-- > top_bytes;) {
        if (folder[n] && folder[n] != '/')
            continue;
        snprintf(path, sizeof path, "%.*s/%s", (int)n, folder, entry);
        snprintf(out, PATH_MAX, "%.*s", n ? (int)n : 1, path);
        if (access(path, F_OK) == 0)
            return true;
    }
    return false;
}

int git_tracked(const char *folder, char **names, size_t *size, struct err *err)
{
    static const char *const words[] = {"ls-files", "-z", "--recurse-submodules", NULL};
    char root[PATH_MAX];
    FILE *out = open_memstream(names, size);
    CHECK(out != NULL);
    const int rc = find_above(folder, 0, ".git", root) ? run_git(folder, words, out, err) : 0;
    CHECK(fclose(out) == 0);
    if (rc < 0)
        *size = 0;
    return rc;
}

void git_ignore_close(struct git_ignore *all)
{
    for (struct git_ignore *next = NULL; all; all = next) {
        next = all->next;
        if (all->git.pid)
            finish(&all->git, true);
        if (*all->empty)
            tree_remove(all->empty);
        free(all);
    }
}

/* Starts `git check-ignore`. Images and copied checkouts have .gitignore but no repository, so git
 * gets an empty one. */
static int open_project(struct git_ignore *p, bool has_repository, struct err *err)
{
    char empty[PATH_MAX];
    const char *const create[] = {"init", "-q", "--bare", "--template=", NULL};
    const char *const words[] = {"--git-dir",  p->empty,  "--work-tree", p->root, "check-ignore",
                                 "--no-index", "--stdin", "-zvn",        NULL};
    if (has_repository)
        return start(&p->git, p->root, words + 4, err);
    const char *temporary = getenv("TMPDIR");
    snprintf(empty, sizeof empty, "%s/viaduct-git-XXXXXX",
             temporary && *temporary == '/' ? temporary : "/tmp");
    if (!mkdtemp(empty))
        return err_errno(err, errno, "cannot create %s", empty);
    memcpy(p->empty, empty, sizeof empty);
    TRY(run_git(empty, create, NULL, err));
    return start(&p->git, p->root, words, err);
}

/* Asks whether git ignores the file. The answer has four fields: the file with the pattern, its
 * line, the pattern, and the path. */
static int ask(struct git_ignore *p, const char *file, struct err *err)
{
    char *answer = NULL;
    size_t size = 0;
    if (!p->git.pid)
        return explain(-1, p->root, err);
    FILE *out = open_memstream(&answer, &size);
    CHECK(out != NULL);
    (void)send(p->git.socket, file, strlen(file) + 1, MSG_NOSIGNAL); /* if not, no answer comes */
    const bool has_answer = read_output(&p->git, 4, out);
    CHECK(fclose(out) == 0);
    const char *pattern = has_answer ? strchr(strchr(answer, '\0') + 1, '\0') + 1 : "";
    const bool is_ignored = *pattern && *pattern != '!';
    free(answer);
    return has_answer ? is_ignored : explain(finish(&p->git, true), p->root, err);
}

int git_ignores(struct git_ignore **all, const char *file, const char *top, struct err *err)
{
    char folder[PATH_MAX], root[PATH_MAX];
    snprintf(folder, sizeof folder, "%.*s", (int)(strrchr(file, '/') - file), file);
    const bool has_repository = find_above(folder, 0, ".git", root);
    if (!has_repository && !find_above(folder, strlen(top), ".gitignore", root))
        return 0;
    if (!has_repository)
        snprintf(root, sizeof root, "%s", top);
    unsigned count = 0;
    for (struct git_ignore *p = *all; p; p = p->next, count++)
        if (strcmp(p->root, root) == 0)
            return ask(p, file, err);
    if (count == PROJECTS_MAX)
        git_ignore_close(*all), *all = NULL;
    struct git_ignore *p = calloc(1, sizeof *p);
    CHECK(p != NULL);
    memcpy(p->root, root, sizeof root);
    p->next = *all, *all = p;
    TRY(open_project(p, has_repository, err));
    return ask(p, file, err);
}
