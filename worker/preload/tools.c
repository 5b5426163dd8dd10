/* A program that this library cannot enter would take a placeholder for a socket, and skip it. So
 * it starts only when all files have arrived. This code may run in the child of a vfork. */
#include "worker/preload/preload.h"

#include <elf.h>
#include <stdlib.h>

#define LIBRARY_NAME "viaduct-preload.so"
#define DEFAULT_PATH "/bin:/usr/bin"
#define GO_SECTION ".go.buildinfo"
#define SEGMENTS_MAX 64

static bool read_at(int fd, void *out, size_t bytes, uint64_t offset)
{
    return pread(fd, out, bytes, (off_t)offset) == (ssize_t)bytes;
}

static bool has_loader(int fd, const Elf64_Ehdr *head)
{
    Elf64_Phdr segment;
    for (uint64_t i = 0; i < head->e_phnum && i < SEGMENTS_MAX; i++)
        if (read_at(fd, &segment, sizeof segment, head->e_phoff + i * sizeof segment) &&
            segment.p_type == PT_INTERP)
            return true;
    return false;
}

/* Whether it is a program in Go, which makes its own system calls, also where it links libc. */
static bool is_go(int fd, const Elf64_Ehdr *head, char *scratch)
{
    Elf64_Shdr names;
    if (!read_at(fd, &names, sizeof names, head->e_shoff + head->e_shstrndx * sizeof names))
        return false;
    size_t bytes = names.sh_size < SCRATCH_BYTES ? names.sh_size : SCRATCH_BYTES;
    return read_at(fd, scratch, bytes, names.sh_offset) &&
           memmem(scratch, bytes, GO_SECTION, sizeof GO_SECTION);
}

/* Whether a program is static, not 64-bit or Go. `follows`: a script counts as its interpreter. */
static bool bypasses_libc(const char *path, bool follows)
{
    SCRATCH scratch = scratch_new();
    int fd = scratch ? raw_open(AT_FDCWD, path, O_RDONLY | O_NONBLOCK) : -1;
    if (fd < 0)
        return false;
    bool bypasses = false;
    Elf64_Ehdr head;
    if (read_at(fd, &head, sizeof head, 0) && memcmp(head.e_ident, ELFMAG, SELFMAG) == 0) {
        bypasses = head.e_ident[EI_CLASS] != ELFCLASS64 || !has_loader(fd, &head) ||
                   is_go(fd, &head, scratch);
    } else if (follows && pread(fd, scratch, PATH_MAX, 0) > 0 && memcmp(scratch, "#!", 2) == 0) {
        char *interpreter = scratch + 2 + strspn(scratch + 2, " \t");
        interpreter[strcspn(interpreter, " \t\n")] = '\0';
        bypasses = bypasses_libc(interpreter, false);
    }
    close(fd);
    return bypasses;
}

static bool is_executable(const char *path)
{
    struct stat file;
    return raw_stat(AT_FDCWD, path, &file, 0) == 0 && !S_ISDIR(file.st_mode) &&
           syscall(SYS_faccessat, AT_FDCWD, path, X_OK) == 0;
}

/* Returns a scratch with the path that the call will run, or NULL. */
static char *find_program(const char *name, bool searches)
{
    const char *folders = getenv("PATH");
    folders = !searches || strchr(name, '/') ? "" : folders ? folders : DEFAULT_PATH;
    char *path = strlen(name) < PATH_MAX ? scratch_new() : NULL;
    for (size_t bytes; path; folders += bytes + 1) {
        bytes = strcspn(folders, ":");
        if (bytes < PATH_MAX) {
            stpcpy(stpcpy(mempcpy(path, folders, bytes), bytes ? "/" : ""), name);
            if (is_executable(path))
                return path;
        }
        if (!folders[bytes])
            break;
    }
    scratch_free(&path);
    return NULL;
}

static bool has_variable(char *const *variables, const char *beginning, const char *part)
{
    for (; variables && *variables; variables++)
        if (strncmp(*variables, beginning, strlen(beginning)) == 0 && strstr(*variables, part))
            return true;
    return false;
}

static bool leads_to_folder(const char *word)
{
    SCRATCH path = resolved((struct name){AT_FDCWD, word, 0});
    return path && (path_below(path, folder_paths()) || path_is_above(path, folder_paths()));
}

static bool names_folder(char *const *arguments)
{
    for (size_t i = 1; arguments && arguments[0] && arguments[i]; i++) {
        const char *value = strchr(arguments[i], '=');
        if (leads_to_folder(arguments[i]) || (value && leads_to_folder(value + 1)))
            return true;
    }
    return false;
}

static bool is_bare(const char *name, bool searches, char *const *variables)
{
    SCRATCH path = find_program(name, searches);
    /* ctypes and Triton run this static program to find libraries, which must not cost a wait. */
    if (!path || strcmp(basename(path), "ldconfig") == 0)
        return false;
    TRIES t = tries_begin(AT_FDCWD, path, O_RDWR);
    await_file(&t); /* The program itself may be on its way. */
    return !has_variable(variables, "LD_PRELOAD=", LIBRARY_NAME) ||
           !has_variable(variables, "VIADUCT_FOLDER=", "/") || bypasses_libc(path, true);
}

int before_program(const char *path, bool searches, char *const *arguments, char *const *variables)
{
    if (!path || !server_folder() || !folder_paths())
        return -1;
    int before = errno, connection = -1;
    char answer[8];
    const bool bare = is_bare(path, searches, variables);
    const bool reads = bare && is_below_rank() && names_folder(arguments);
    if (bare)
        connection = server_ask_and_hold("tool", reads, false, answer, sizeof answer);
    /* No placeholder comes while the connection is open, so calls between sites wait for whole
     * files. That is too dear for the rank's launcher, and for a service that lives on but is not
     * told of the folder. */
    if (connection >= 0 && !(reads && fcntl(connection, F_SETFD, 0) == 0)) {
        close(connection);
        connection = -1;
    }
    errno = before;
    return connection < 0 ? -1 : connection;
}
