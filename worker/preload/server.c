/* The socket and the words in VIADUCT_FOLDER. No descriptor is kept, since programs close them. */
#include "worker/preload/looks.h"
#include "worker/preload/preload.h"
#include "worker/preload/ways.h"

#include <stdatomic.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/un.h>

#define CALL_PIDFD_OPEN 434 /* on all architectures; older headers lack it */

int connect_in(const char *folder)
{
    const int at = raw_open(AT_FDCWD, folder, O_PATH);
    if (at < 0)
        return -1;
    /* The folder's own path may be too long for an address. */
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    stpcpy(put_number(stpcpy(address.sun_path, "/proc/self/fd/"), (uint64_t)at), "/socket");
    int connection = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (connection >= 0 &&
        TEMP_FAILURE_RETRY(connect(connection, (struct sockaddr *)&address, sizeof address)) != 0) {
        close(connection);
        connection = -1;
    }
    close(at);
    return connection;
}

static int read_line(int connection, bool interruptible, char *line, size_t bytes)
{
    for (size_t have = 0; have < bytes;) {
        ssize_t n = recv(connection, line + have, bytes - have, 0);
        if (n < 0 && errno == EINTR) {
            if (interruptible)
                return EINTR;
            continue;
        }
        if (n <= 0)
            break;
        have += (size_t)n;
        if (line[have - 1] == '\n') {
            line[have - 1] = '\0';
            return strlen(line) == have - 1 ? 0 : EIO;
        }
    }
    return EIO;
}

int server_ask_and_hold(const char *verb, uint64_t inode, bool interruptible, char *answer,
                        size_t bytes)
{
    char request[32];
    long length = stpcpy(put_number(stpcpy(stpcpy(request, verb), " "), inode), "\n") - request;
    int error = EIO, connection = connect_in(server_folder());
    if (connection < 0)
        return -error;
    if (TEMP_FAILURE_RETRY(send(connection, request, (size_t)length, MSG_NOSIGNAL)) == length)
        error = read_line(connection, interruptible, answer, bytes);
    if (error)
        close(connection);
    return error ? -error : connection;
}

int server_ask(const char *verb, uint64_t inode, bool interruptible, char *answer, size_t bytes)
{
    int connection = server_ask_and_hold(verb, inode, interruptible, answer, bytes);
    if (connection < 0)
        return -connection;
    close(connection);
    return 0;
}

void server_send_process(int connection, pid_t pid)
{
    int before = errno, pidfd = (int)syscall(CALL_PIDFD_OPEN, pid, 0);
    if (pidfd >= 0) {
        alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof pidfd)] = {0};
        struct iovec line = {"\n", 1};
        struct msghdr message = {.msg_iov = &line,
                                 .msg_iovlen = 1,
                                 .msg_control = control,
                                 .msg_controllen = sizeof control};
        *(struct cmsghdr *)control = (struct cmsghdr){
            .cmsg_len = CMSG_LEN(sizeof pidfd), .cmsg_level = SOL_SOCKET, .cmsg_type = SCM_RIGHTS};
        memcpy(CMSG_DATA((struct cmsghdr *)control), &pidfd, sizeof pidfd);
        sendmsg(connection, &message, MSG_NOSIGNAL);
        close(pidfd);
    }
    errno = before;
}

bool board_has(enum board_word index)
{
    static _Atomic uint64_t *_Atomic kept;
    const int at = kept || !server_folder() ? -1 : raw_open(AT_FDCWD, server_folder(), O_PATH);
    const int fd = at < 0 ? -1 : raw_open(at, "words", O_RDONLY);
    if (fd >= 0) {
        _Atomic uint64_t *none = NULL;
        _Atomic uint64_t *word =
            mmap(NULL, BOARD_WORDS * sizeof *word, PROT_READ, MAP_SHARED, fd, 0);
        close(fd);
        if (word != MAP_FAILED && !atomic_compare_exchange_strong(&kept, &none, word))
            munmap((void *)word, BOARD_WORDS * sizeof *word);
    }
    if (at >= 0)
        close(at);
    return kept && kept[index];
}

/* Asks the keeper before a read. A doubtful file gets no answer, so the program never reads it. */
static void ask_before_read(int fd, int flags)
{
    if (fd < 0 || (flags & O_ACCMODE) == O_WRONLY || (flags & (O_PATH | O_DIRECTORY | O_TRUNC)))
        return;
    const int before = errno;
    SCRATCH path = board_has(HAS_DOUBTS) && folder_paths() ? path_of_descriptor(fd) : NULL;
    struct stat file;
    if (path && path_below(path, folder_paths()) && syscall(SYS_fstat, fd, &file) == 0)
        server_ask(flags & O_APPEND ? "append" : "read", file.st_ino, false, path, SCRATCH_BYTES);
    errno = before;
}

/* Lets the keeper learn all names of a file before a write. inotify reports only the name that the
 * writer has used, which may be gone by the next look. */
static void show_links(int fd)
{
    SCRATCH path = server_folder() && folder_paths() ? path_of_descriptor(fd) : NULL;
    if (path && path_below(path, folder_paths()))
        server_ask("names", 0, false, path, SCRATCH_BYTES);
}

void note_open(int fd, int flags)
{
    ask_before_read(fd, flags);
    if (fd < 0 || (flags & O_ACCMODE) == O_RDONLY || (flags & O_PATH) ||
        !(appends_path() || marks_folder()))
        return;
    int before = errno;
    struct stat file;
    if (syscall(SYS_fstat, fd, &file) == 0 && S_ISREG(file.st_mode)) {
        if (appends_path())
            note_way(fd, &file, flags);
        note_write(fd);
        if (file.st_nlink > 1)
            show_links(fd);
    }
    errno = before;
}
