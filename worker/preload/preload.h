/* The parts of viaduct-preload.so.
 *
 * The library is in LD_PRELOAD of an unchanged program. It marks the program's own writes to the
 * files of its version. With several sites, it records what the program opens, and orders its
 * listings. In an own loop with several sites, it only records the opens. With a
 * `checkpoint.folder`, it holds a process that opens a file of that folder which is still on its
 * way. Such a file is a placeholder: a socket node under the final name. A reader without the
 * library gets `ENXIO`.
 *
 * The library also contains `client/exit_code.c`, for images that cannot load `libviaduct.so`. It
 * loads into programs with musl or with AddressSanitizer. It uses only libc and is never built with
 * a sanitizer or with `_FORTIFY_SOURCE`. A call takes no lock, no memory from `malloc` and little
 * stack.
 *
 * `VIADUCT_FOLDER_PATHS` has the folder's paths, one per line, and this site's is the first.
 * `VIADUCT_FOLDER` is a directory with `socket`, `words`, `appends` and, on NFS, `cached`. A
 * process keeps the first values that it sees. A process sends one request line per connection, and
 * a closed connection gives EIO. The answers are:
 *
 * - `size INODE`: the bytes, or `-` if that is no placeholder
 * - `await INODE`: after the arrival, the file's present path or an empty line; or `-`
 * - `spare INODE`, `release INODE`: an empty line; they surround a call that takes the file's name
 *   away. `spare 0` only waits for the end of an arrival.
 * - `read INODE`: an empty line, or none for a doubtful file. An open for reading in the folder
 *   asks only while the first word of `words` is set.
 * - `names 0`: an empty line when the keeper knows this node's new names. It follows an open for
 *   writing of a file that has several names.
 * - `tool 0`: an empty line when no placeholder is left. New files come whole until the connection
 *   closes, and until the process of a pidfd on it ends.
 * - `touch INODE` precedes each call on a path of the folder while names wait for their contents.
 *
 * Limits:
 *
 * - A signal handler interrupts only an `open` with `O_CLOEXEC`, such as Python's. Other callers
 *   wait on, as for a slow disk.
 * - An arrival changes the file's inode and its directory. `cp`, `install` and `tar` would fail at
 *   that, so their `stat` waits.
 * - Direct system calls, `dlopen`, `execl`, `fexecve`, and libc's `lockf`, `glob`, `nftw` and `fts`
 *   pass no wrapper. A 32-bit program gets a warning of the loader, and runs without the library.
 * - AddressSanitizer needs `verify_asan_link_order=0`. Viaduct puts that option in front of
 *   `ASAN_OPTIONS`, and into the library's `__asan_default_options`. A program that replaces both
 *   must set the option itself.
 * - `fstat` shows the real ctime, and so does `stat` of a link outside that leads to a file of the
 *   folder. A process remembers which paths of directories lead outside, even if a link in them
 *   changes later.
 * - Relative paths are not rewritten. `mkdir -p` uses them, so it does not follow another site's
 *   path. A missing ancestor of another site's path is a directory for `lstat`, and `mkdir` reports
 *   success for it. */
#ifndef VIADUCT_PRELOAD_H
#define VIADUCT_PRELOAD_H

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define INCOMING_PREFIX ".viaduct-incoming-"
#define EXPORTED __attribute__((visibility("default")))

/* ---- process.c: the next library's functions, the variables, memory ---- */

struct next {
    const char *name;
    void *_Atomic function;
};

/* Returns the function of a later library, or NULL if none has it. */
void *next_function(struct next *next);

/* Whether the constructor has found all functions. An allocator may read its settings before that,
 * and the dlsym of glibc before 2.34 would call that allocator. */
bool is_started(void);

/* Begins the definition of a libc function. Its name in C differs, because libc's headers have
 * inline forms, and declare that paths are never NULL. */
#define WRAPPER(type, name, ...)                                                            \
    static struct next next_##name __attribute__((section("nexts"), used)) = {#name, NULL}; \
    EXPORTED type wrap_##name(__VA_ARGS__) __asm__(#name);                                  \
    type wrap_##name(__VA_ARGS__)
#define NEXT(name) ((__typeof__(&wrap_##name))next_function(&next_##name))
#define UNPACK(...) __VA_ARGS__

/* Each returns a path from the environment, or NULL without its variable. */
const char *server_folder(void);
const char *appends_path(void);
const char *writes_path(void);
const char *folder_paths(void);
const char *marks_folder(void);
const char *opened_folder(void);
const char *reads_path(void);
const char *seen_path(void);
const char *order_folder(void);

/* Tells whether this process is a rank or was started by one. */
bool is_below_rank(void);

/* Tells whether the folder lies on a file system like NFS. It keeps errno. */
bool is_cached(void);

/* Room for two paths, from neither the stack nor malloc. A SCRATCH is freed with its scope. */
#define SCRATCH_BYTES ((size_t)2 * PATH_MAX)
#define SCRATCH __attribute__((cleanup(scratch_free))) char *
char *scratch_new(void);
void scratch_free(char **scratch);

/* Returns zeroed pages for munmap, or NULL. */
char *map_memory(size_t bytes);

/* Opens by a system call, because the library's own calls pass no wrapper. */
static inline int raw_open(int at, const char *path, int flags)
{
    return (int)syscall(SYS_openat, at, path, flags | O_CLOEXEC, 0600);
}

static inline int raw_stat(int at, const char *path, struct stat *out, int flags)
{
    return (int)syscall(SYS_newfstatat, at, path, out, flags);
}

/* ---- text.c: pure functions. A `folder` ends at a newline or at the end of its string. ---- */

/* Returns what follows the folder in an absolute path, or NULL if the path is not in it. */
const char *path_below(const char *path, const char *folder);
bool path_is_above(const char *path, const char *folder);

/* Appends a path to a folder's, which may be empty, and resolves "." and ".." by the text. */
void path_extend(char *folder, const char *path);

/* Returns the FNV-1a hash of a path. */
uint64_t hash_of(const char *path);

/* Writes at most 20 digits and a terminator, and returns the terminator's address. */
char *put_number(char *out, uint64_t number);

/* Parses a size. Returns -1 unless the text is a decimal number that fits. */
int64_t parse_size(const char *text);

/* ---- paths.c: the folder here and at other sites ---- */

/* Rewrites a path of another site into a new scratch. False: there is no memory. */
bool make_own(const char **path, char **scratch);
#define OWN(path, failure)               \
    SCRATCH own_##path = NULL;           \
    if (!make_own(&(path), &own_##path)) \
    return failure

bool is_foreign_ancestor(const char *path);
void make_ancestors(const char *of); /* NULL: of the own folder */

/* A name as the *at calls take it. `flags` is 0 or AT_SYMLINK_NOFOLLOW. */
struct name {
    int at;
    const char *path;
    int flags;
};

/* Each returns a scratch with the absolute path without links, or NULL. */
char *resolved(struct name name);
char *path_of_descriptor(int fd);

/* ---- inside.c ---- */

/* Tells whether a name lies below the folder. It follows no link at the end, and keeps errno. */
bool is_inside(int at, const char *path);

/* ---- server.c ---- */

/* Returns a connection to `socket` in that folder, or -1. */
int connect_in(const char *folder);

/* Sends a request, and reads the answer without its newline. Returns 0, EIO or an allowed EINTR. */
int server_ask(const char *verb, uint64_t inode, bool interruptible, char *answer, size_t bytes);

/* Asks in the same way, but returns the open connection, or minus the error. */
int server_ask_and_hold(const char *verb, uint64_t inode, bool interruptible, char *answer,
                        size_t bytes);

/* Sends a pidfd of that process, if the kernel has them. It keeps errno. */
void server_send_process(int connection, pid_t pid);

/* Records that a file was opened for writing, and how. It ignores a negative `fd`, and keeps
 * errno. */
void note_open(int fd, int flags);

/* ---- writes.c: these ignore files outside the folder ---- */

/* Records that this thread has opened a file for writing. It also marks any file of a version. */
void note_write(int fd);

/* Records a rename or a link with that result, which it returns. It keeps errno. */
int note_new_name(int result, struct name name);

/* ---- reads.c ---- */

/* The letters of the records. A capital says that the program gave a relative path. */
enum use { USE_READ = 'r', USE_WRITE = 'w', USE_UPDATE = 'u', USE_MISS = 'm', USE_FAILED = 'f' };

/* These record the use of a path for the trace, and keep errno. note_miss takes the result of a
 * call that looks for a path, and returns it. */
void note_use(enum use use, int at, const char *path);
int note_miss(int result, int at, const char *path);
void note_opening(int fd, int at, const char *path, int flags);

bool is_traced(void);

/* Makes a path absolute, and follows no link. False: it does not fit, or its folder has no name. */
bool absolute_path(int at, const char *path, char *out, size_t room);

/* Tells whether an absolute path is the kernel's or Python's. The parent leaves out more. */
bool is_of_machine(const char *path);

/* ---- order.c ---- */

struct listing;
typedef struct dirent *(*entry_reader)(DIR *stream);

/* Lets a new stream, which may be NULL, follow the common order. It returns the stream. */
DIR *listing_begin(DIR *stream, int at, const char *name);

/* Returns a stream's listing, or NULL if it keeps the order of its disk. */
struct listing *listing_of(DIR *stream);

/* Returns the next entry, like readdir. The first call reads the whole folder. */
struct dirent *listing_next(struct listing *listing, entry_reader read_entry);
size_t *listing_position(struct listing *listing);
void listing_rewind(struct listing *listing);
void listing_end(struct listing *listing);

/* Sorts what scandir has found. It keeps errno. */
void order_scanned(int at, const char *name, struct dirent **entries, size_t count);

/* ---- marks.c: these ignore a NULL path, and all but the first keep errno ---- */

/* Records that the program has changed the file of this absolute path without links. */
void mark_open(const char *path);

/* Returns a scratch with the path of a name that is about to go, or NULL if it needs no mark. */
char *path_to_mark(struct name name, bool may_be_folder);

/* These record a call with that result, which they return. A link has no `old_path`. */
int mark_deletion(int result, const char *path);
int mark_new_name(int result, const char *old_path, struct name name);

/* ---- cached.c: these keep errno ---- */

/* Makes this node see what others have done in the directory of a name on NFS. */
void refresh_parent(struct name name);

/* Surrounds a call that takes a name away from a file. The scope ends when Viaduct has let go of
 * that file. With `keeps_file`, the file only gets another name. */
#define TAKES_NAME(label, name, keeps_file) \
    __attribute__((cleanup(taking_end))) const uint64_t label = taking_begin(name, keeps_file)
uint64_t taking_begin(struct name name, bool keeps_file);
void taking_end(const uint64_t *inode);

/* ---- tools.c ---- */

/* Waits for all files if this library cannot enter the program. `searches`: as execvp does. Returns
 * a descriptor that the program must inherit, or -1. It keeps errno. */
int before_program(const char *path, bool searches, char *const *arguments, char *const *variables);

/* ---- placeholder.c ---- */

enum { SIZE_NONE = -1, SIZE_CHANGED = -2, SIZE_FAILED = -3 };

/* Returns the final size of the socket that a stat call has found. Only SIZE_FAILED sets errno. */
int64_t final_size(struct name name, uint64_t inode);

/* The tries of one call. */
struct tries {
    struct name name;
    int open_flags;   /* O_RDWR for a call that opens nothing */
    const char *path; /* for the next try */
    char *answer;
    int first_errno;
    uint64_t arrived_inode;
    unsigned stale, unexplained;
};
#define TRIES __attribute__((cleanup(tries_end))) struct tries
struct tries tries_begin(int at, const char *path, int open_flags);
void tries_end(struct tries *tries);

/* Waits after a failed call, if a placeholder is the cause. `symptom` is the errno that a socket
 * gives to that call. False: the call fails with the present errno. */
bool try_again(struct tries *tries, int symptom);

/* Waits before a call that cannot be repeated. Returns how often it has waited, or -1. */
int await_file(struct tries *tries);

/* ---- tree.c ---- */

/* Waits like await_file, but also for a directory with all that lies below it. */
int await_all(struct name name, mode_t mode);

#endif
