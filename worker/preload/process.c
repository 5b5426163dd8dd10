/* What the library keeps for its process. It takes no lock, so a fork may happen at any time. */
#include "worker/preload/preload.h"

#include <dlfcn.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/mman.h>

#ifdef __aarch64__
#define FIRST_GLIBC "GLIBC_2.17"
#define FIRST_GLIBC_WITH_AT "GLIBC_2.17"
#else
#define FIRST_GLIBC "GLIBC_2.2.5"
#define FIRST_GLIBC_WITH_AT "GLIBC_2.4"
#endif

/* musl lacks it, and would refuse to start a program with a library that needs it. */
#pragma weak dlvsym

EXPORTED const int viaduct_folder_preloaded = 1;

/* Turns off AddressSanitizer's check that its library comes first, which would end the program.
 * entry/preload.py sets the same option, but a program may replace ASAN_OPTIONS. */
EXPORTED const char *sanitizer_options(void) __asm__("__asan_default_options");

const char *sanitizer_options(void)
{
    return "verify_asan_link_order=0";
}

extern struct next first_next[] __asm__("__start_nexts"), end_of_nexts[] __asm__("__stop_nexts");
__asm__(".hidden __start_nexts, __stop_nexts");

static atomic_bool started;

bool is_started(void)
{
    return started;
}

void *next_function(struct next *next)
{
    if (started || next->function)
        return next->function;
    int before = errno;
    void *found = dlsym(RTLD_NEXT, next->name);
    /* Some versions of glibc keep the __xstat family only under its old version. */
    if (!found && dlvsym)
        found = dlvsym(RTLD_NEXT, next->name, FIRST_GLIBC);
    if (!found && dlvsym)
        found = dlvsym(RTLD_NEXT, next->name, FIRST_GLIBC_WITH_AT);
    if (!found)
        dlerror();
    next->function = found;
    errno = before;
    return found;
}

char *map_memory(size_t bytes)
{
    void *pages = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    return pages == MAP_FAILED ? NULL : pages;
}

char *scratch_new(void)
{
    return map_memory(SCRATCH_BYTES);
}

void scratch_free(char **scratch)
{
    if (*scratch)
        munmap(*scratch, SCRATCH_BYTES);
}

/* Returns a variable's path with the suffix, or NULL. It keeps a copy of the first value, because
 * programs clear and overwrite their environment. */
static const char *variable(char *_Atomic *kept, const char *name, const char *suffix)
{
    const char *value = *kept ? NULL : getenv(name);
    if (value && *value == '/') {
        size_t bytes = strlen(value) + strlen(suffix) + 1;
        char *copy = map_memory(bytes), *none = NULL;
        if (copy) {
            stpcpy(stpcpy(copy, value), suffix);
            if (!atomic_compare_exchange_strong(kept, &none, copy))
                munmap(copy, bytes);
        }
    }
    return *kept;
}

const char *server_folder(void)
{
    static char *_Atomic kept;
    return variable(&kept, "VIADUCT_FOLDER", "");
}

const char *folder_paths(void)
{
    static char *_Atomic kept;
    if (!kept && variable(&kept, "VIADUCT_FOLDER_PATHS", "")) {
        appends_path(); /* The environment may be gone when the other variable is needed. */
        writes_path();
        is_cached();
    }
    return kept;
}

const char *writes_path(void)
{
    static char *_Atomic kept;
    return folder_paths() ? variable(&kept, "VIADUCT_PARENT", "/writes") : NULL;
}

const char *marks_folder(void)
{
    static char *_Atomic kept;
    return variable(&kept, "VIADUCT_WRITTEN", "");
}

const char *opened_folder(void)
{
    static char *_Atomic kept;
    return variable(&kept, "VIADUCT_PINNED", "-opened/");
}

const char *reads_path(void)
{
    static char *_Atomic kept;
    return variable(&kept, "VIADUCT_READS", "");
}

const char *seen_path(void)
{
    static char *_Atomic kept;
    return variable(&kept, "VIADUCT_READS_SEEN", "");
}

const char *order_folder(void)
{
    static char *_Atomic kept;
    return variable(&kept, "VIADUCT_ORDER", "");
}

const char *appends_path(void)
{
    static char *_Atomic kept;
    return server_folder() ? variable(&kept, "VIADUCT_FOLDER", "/appends") : NULL;
}

bool is_below_rank(void)
{
    static atomic_bool was; /* `env -i` clears the environment before it starts a tool. */
    if (getenv("VIADUCT_FOLDER_BELOW_RANK"))
        was = true;
    return was;
}

bool is_cached(void)
{
    static char *_Atomic kept;
    static atomic_int known; /* 1 for no, and 2 for yes */
    if (!known && server_folder()) {
        int before = errno;
        const char *mark = variable(&kept, "VIADUCT_FOLDER", "/cached");
        known = 1 + (mark && syscall(SYS_faccessat, AT_FDCWD, mark, F_OK) == 0);
        errno = before;
    }
    return known == 2;
}

/* Finds all functions now: dlsym takes a lock and much stack, so no later call may need it. */
__attribute__((constructor)) static void start(void)
{
    for (struct next *next = first_next; next != end_of_nexts; next++)
        next_function(next);
    started = true;
    is_below_rank();
    folder_paths();
    marks_folder();
    opened_folder();
    reads_path();
    seen_path();
    order_folder();
}
