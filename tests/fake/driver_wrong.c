/* Work that the fake GPU does wrongly on request. See FAKE_CUDA_WRONG in driver.h. */
#include <signal.h>
#include <sys/resource.h>
#include <unistd.h>

#include "tests/fake/driver_private.h"

void fake_cuda_crash(void)
{
    setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0});
    signal(SIGSEGV, SIG_DFL);
    raise(SIGSEGV);
    abort();
}

static bool is_due(const char *what, char how[16])
{
    static long calls;
    const char *text = getenv("FAKE_CUDA_WRONG");
    size_t n = strlen(what);
    if (!text || strncmp(text, what, n) != 0 || text[n] != ':')
        return false;
    text += n + 1;
    n = strcspn(text, ":");
    REQUIRE(n < 16 && text[n], "FAKE_CUDA_WRONG must be WHAT:HOW:GPU:N");
    snprintf(how, 16, "%.*s", (int)n, text);
    char *end;
    long gpu = strtol(text + n + 1, &end, 10);
    REQUIRE(*end == ':', "FAKE_CUDA_WRONG must be WHAT:HOW:GPU:N");
    return gpu == fake_context()->physical &&
           __atomic_add_fetch(&calls, 1, __ATOMIC_RELAXED) >= strtol(end + 1, NULL, 10);
}

int fake_cuda_wrong(const char *what)
{
    char how[16];
    if (!is_due(what, how))
        return FAKE_RIGHT;
    if (strcmp(how, "crash") == 0)
        fake_cuda_crash();
    while (strcmp(how, "hang") == 0)
        pause();
    if (strcmp(how, "short") == 0)
        return FAKE_SHORT;
    if (strncmp(how, "flip", 4) == 0)
        return (int)strtol(how + 4, NULL, 10);
    if (strcmp(how, "fault") == 0)
        __atomic_store_n(&fake_context()->fault, CUDA_ERROR_ILLEGAL_ADDRESS, __ATOMIC_RELAXED);
    else
        REQUIRE(strcmp(how, "skip") == 0, "FAKE_CUDA_WRONG has an unknown HOW");
    return FAKE_SKIP;
}
