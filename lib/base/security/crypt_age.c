#include "lib/base/security/crypt_age.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <spawn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/process.h"
#include "lib/base/text/text_file.h"

#define BUFFER_BYTES (1 << 20)
#define KEY_BYTES_MAX 65536
enum { FIRST_KEY_FD = 3 };

int age_read_key(const char *path, void **text, size_t *size, struct err *err)
{
    struct stat st;
    if (stat(path, &st) < 0 || access(path, R_OK) < 0)
        return err_set(err, ERR_DENIED, "cannot read the key %s: %s", path, strerror(errno));
    if (!S_ISREG(st.st_mode))
        return err_set(err, ERR_DENIED, "the key %s is no regular file", path);
    if (fs_read_file(&fs_real, path, KEY_BYTES_MAX, text, size, err) < 0)
        return err->code = ERR_DENIED;
    bool decoded = text_file_decode(text, size);
    /* age accepts blanks in an SSH key, whose ID must not change. */
    return (strstr(*text, "AGE-SECRET-KEY-") && text_file_trim(*text, size)) || decoded;
}

/* Keys that age gets from memory, as its descriptors from FIRST_KEY_FD on. */
struct tidied {
    unsigned count;
    int fd[CRYPT_KEYS_MAX];
    char path[CRYPT_KEYS_MAX][32];
};

/* Returns a key's path for age: that of a tidied copy if needed. Age reports what is wrong with a
 * file that stays as it is. */
static const char *tidy_key(struct tidied *t, const char *path)
{
    void *text = NULL;
    size_t size = 0;
    bool differs = age_read_key(path, &text, &size, &(struct err)ERR_INIT) == 1;
    int made = differs ? memfd_create("age-key", MFD_CLOEXEC) : -1, fd = -1;
    if (made >= 0 && pwrite(made, text, size, 0) == (ssize_t)size)
        fd = fcntl(made, F_DUPFD_CLOEXEC, FIRST_KEY_FD + CRYPT_KEYS_MAX);
    if (made >= 0)
        close(made);
    if (text)
        explicit_bzero(text, size);
    free(text);
    if (fd < 0)
        return path;
    t->fd[t->count] = fd;
    snprintf(t->path[t->count], sizeof t->path[0], "/proc/self/fd/%u", FIRST_KEY_FD + t->count);
    return t->path[t->count++];
}

/* Starts age, and returns an errno value. No fork, which would stop a training process while its
 * page tables are copied. In a session of its own, age gets no Ctrl-C and cannot ask for a
 * passphrase. */
static int spawn(struct age *a, const char **argv, const struct tidied *keys, int input, int output)
{
    posix_spawn_file_actions_t files;
    posix_spawnattr_t how;
    sigset_t blocked;
    sigemptyset(&blocked);
    sigaddset(&blocked, SIGUSR1); /* Slurm's warning */
    posix_spawn_file_actions_init(&files);
    posix_spawnattr_init(&how);
    posix_spawnattr_setsigmask(&how, &blocked);
    posix_spawnattr_setflags(&how, POSIX_SPAWN_SETSID | POSIX_SPAWN_SETSIGMASK);
    const int standard[] = {input, output, a->errors};
    int why = 0;
    for (int i = 0; i < 3 && why == 0; i++)
        why = posix_spawn_file_actions_adddup2(&files, standard[i], i);
    for (unsigned i = 0; i < keys->count && why == 0; i++)
        why = posix_spawn_file_actions_adddup2(&files, keys->fd[i], FIRST_KEY_FD + (int)i);
    if (why == 0)
        why = posix_spawnp(&a->pid, argv[0], &files, &how, (char **)(void *)argv, environ);
    posix_spawnattr_destroy(&how);
    posix_spawn_file_actions_destroy(&files);
    return why;
}

int age_start(struct age *a, const struct crypt_keys *k, int input, struct err *err)
{
    const char *argv[3 + (2 * CRYPT_KEYS_MAX)] = {"age", input < 0 ? "-e" : "-d"};
    unsigned count = 2;
    int pair[2], why = 0;
    if (k->count == 0)
        return err_set(err, ERR_DENIED, "no key is given; set " CRYPT_VARIABLE "=FILE");
    for (unsigned i = 0; i < (input < 0 ? 1 : k->count); i++) {
        if (access(k->path[i], R_OK) == 0) {
            argv[count++] = "-i";
            argv[count++] = k->path[i];
        } else if (i == 0) { /* another key may do */
            why = errno;
        }
    }
    if (count == 2)
        return err_set(err, ERR_DENIED,
                       "cannot read the key %s: %s; put it there, or set " CRYPT_VARIABLE "=FILE",
                       k->path[0], strerror(why));
    /* Unlike a pipe, a socket can be ended while a fork of the script still holds it. */
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, pair) < 0)
        return err_errno(err, errno, "cannot start age");
    for (int i = 0; i < 2; i++)
        setsockopt(pair[i], SOL_SOCKET, SO_SNDBUF, &(int){BUFFER_BYTES}, sizeof(int));
    *a = (struct age){.parent = getpid(), .socket = pair[0]};
    struct tidied keys = {0};
    for (unsigned i = 3; i < count; i += 2) /* -i FILE */
        argv[i] = tidy_key(&keys, argv[i]);
    a->errors = memfd_create("age-errors", MFD_CLOEXEC);
    why = a->errors < 0 ? errno : spawn(a, argv, &keys, input < 0 ? pair[1] : input, pair[1]);
    for (unsigned i = 0; i < keys.count; i++)
        close(keys.fd[i]);
    close(pair[1]);
    if (why == 0)
        return 0;
    close(a->socket);
    if (a->errors >= 0)
        close(a->errors);
    a->pid = 0;
    return why == ENOENT ? err_set(err, ERR_DENIED,
                                   "encryption needs the program `age`, which is not on the PATH; "
                                   "install it, for example with `apt-get install age`")
                         : err_errno(err, why, "cannot start age");
}

void age_end(struct age *a, char words[AGE_WORDS_BYTES])
{
    static const char mark[] = "age: error: ";
    char all[4096] = "";
    struct process_end end;
    words[0] = '\0';
    if (!a->pid)
        return;
    if (a->parent == getpid()) {
        shutdown(a->socket, SHUT_RDWR);
        close(a->socket);
        process_wait(a->pid, &end);
    } else {
        close(a->socket);
    }
    const char *error = pread(a->errors, all, sizeof all - 1, 0) > 0 ? strstr(all, mark) : NULL;
    if (error) {
        error += strlen(mark);
        snprintf(words, AGE_WORDS_BYTES, "%.*s", (int)strcspn(error, "\n"), error);
        text_plain(words);
    }
    close(a->errors);
    a->pid = 0;
}
