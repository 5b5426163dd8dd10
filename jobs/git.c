#include "jobs/git.h"

#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/base.h"

enum { GIT_MS = 20000, OUTPUT_BYTES = 64 << 20, WORDS_MAX = 20, NOT_STARTED = 127 };

static void become_git(const char *folder, const char *const *words, int out)
{
    /* A hook of another repository may have started Viaduct, and has set these variables. */
    const char *argv[WORDS_MAX] = {
        "env",  "-uGIT_DIR", "-uGIT_WORK_TREE",     "-uGIT_INDEX_FILE", "git", "-C",
        folder, "-c",        "core.fsmonitor=false"};
    unsigned n = 0;
    while (argv[n])
        n++;
    while (*words)
        argv[n++] = *words++;
    process_before_exec(false);
    process_close_at_exec(STDERR_FILENO + 1);
    const int none = open("/dev/null", O_RDWR | O_CLOEXEC);
    if (none >= 0 && dup2(none, STDIN_FILENO) >= 0 && dup2(out, STDOUT_FILENO) >= 0 &&
        dup2(none, STDERR_FILENO) >= 0)
        execv("/usr/bin/env", (char *const *)(uintptr_t)argv);
    _exit(NOT_STARTED);
}

/* False: the output takes too long, or is too large. out may be NULL. */
static bool read_output(int fd, FILE *out)
{
    char more[16384];
    const uint64_t until_ms = clock_now_ms() + GIT_MS;
    for (size_t total = 0; total <= OUTPUT_BYTES && clock_now_ms() < until_ms;) {
        if (poll(&(struct pollfd){fd, POLLIN, 0}, 1, 1000) <= 0)
            continue;
        const ssize_t n = read(fd, more, sizeof more);
        if (n == 0)
            return true;
        total += n > 0 ? (size_t)n : 0;
        if (n > 0 && out)
            CHECK(fwrite(more, 1, (size_t)n, out) == (size_t)n);
    }
    return false;
}

/* Returns the exit code, which is at most `highest`. */
static int run_git(const char *folder, const char *const *words, int highest, FILE *out,
                   struct err *err)
{
    int ends[2];
    struct process_end end = {.code = -1};
    if (pipe2(ends, O_CLOEXEC) < 0)
        return err_errno(err, errno, "cannot start git");
    const pid_t pid = process_fork();
    if (pid == 0)
        become_git(folder, words, ends[1]);
    close(ends[1]);
    if (pid > 0 && !read_output(ends[0], out))
        kill(pid, SIGKILL);
    close(ends[0]);
    if (pid > 0)
        process_wait(pid, &end);
    if (end.code == NOT_STARTED)
        return err_set(err, ERR_NOT_FOUND, "git is not on the PATH; install it");
    if (end.code < 0 || end.code > highest)
        return err_set(err, ERR_USAGE, "git has failed in %s; try `git status` there", folder);
    return end.code;
}

/* Whether the folder, or one above it with at least `top_bytes`, has that entry. */
static bool has_above(const char *folder, size_t top_bytes, const char *entry)
{
    char path[PATH_MAX + 16];
    for (size_t n = strlen(folder);; n--) {
        if (n < top_bytes)
            return false;
        if (folder[n] && folder[n] != '/')
            continue;
        snprintf(path, sizeof path, "%.*s/%s", (int)n, folder, entry);
        if (access(path, F_OK) == 0)
            return true;
        if (!n)
            return false;
    }
}

int git_tracked(const char *folder, char **names, size_t *size, struct err *err)
{
    static const char *const words[] = {"ls-files", "-z", "--recurse-submodules", NULL};
    FILE *out = open_memstream(names, size);
    CHECK(out != NULL);
    const int rc = has_above(folder, 0, ".git") ? run_git(folder, words, 0, out, err) : 0;
    CHECK(fclose(out) == 0);
    if (rc < 0)
        *size = 0;
    return rc;
}

static int remove_entry(const char *path, const struct stat *st, int kind, struct FTW *at)
{
    (void)st, (void)kind, (void)at;
    return remove(path);
}

/* Images and copied checkouts have .gitignore but no repository, so git gets an empty one. */
static int ask_without_repository(const char *file, const char *top, struct err *err)
{
    char empty[PATH_MAX];
    const char *temporary = getenv("TMPDIR");
    snprintf(empty, sizeof empty, "%s/viaduct-git-XXXXXX",
             temporary && *temporary == '/' ? temporary : "/tmp");
    if (!mkdtemp(empty))
        return err_errno(err, errno, "cannot create %s", empty);
    const char *const create[] = {"init", "-q", "--bare", "--template=", NULL};
    const char *const ask[] = {"--git-dir",    empty, "--work-tree", top,
                               "check-ignore", "-q",  file,          NULL};
    int rc = run_git(empty, create, 0, NULL, err);
    if (rc == 0)
        rc = run_git(top, ask, 1, NULL, err);
    nftw(empty, remove_entry, 8, FTW_DEPTH | FTW_PHYS);
    return rc;
}

int git_ignores(const char *file, const char *top, struct err *err)
{
    char folder[PATH_MAX];
    const char *const ask[] = {"check-ignore", "-q", file, NULL};
    int rc = 1;
    snprintf(folder, sizeof folder, "%.*s", (int)(strrchr(file, '/') - file), file);
    if (has_above(folder, 0, ".git"))
        rc = run_git(folder, ask, 1, NULL, err);
    else if (has_above(folder, strlen(top), ".gitignore"))
        rc = ask_without_repository(file, top, err);
    return rc < 0 ? rc : rc == 0;
}
