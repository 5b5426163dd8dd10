/* Secrets are overwritten in texts, in files and in streams. */
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/security/mask.h"
#include "lib/base/security/patterns.h"
#include "lib/base/security/secrets.h"

#define CHUNK_BYTES (1u << 20)
#define CUT_BYTES_MIN 6 /* a shorter beginning of a secret is more likely a chance */
#define LINE_BYTES_MAX ((size_t)64 << 10) /* a longer line is written in parts */
#define MATCH_BYTES_MAX 4096              /* ... which overlap by this */
#define DESCRIPTORS_CLOSED 4096

/* Returns the name of a mask. NULL: the pair is no mask. */
static const char *name_of(const struct secret *pair)
{
    size_t n = strlen(SECRET_MASK);
    return strncmp(pair->key, SECRET_MASK, n) == 0 && *pair->value ? pair->key + n : NULL;
}

size_t secrets_longest_mask(const struct secrets *s)
{
    for (unsigned i = 0; i < s->count; i++)
        if (name_of(&s->item[i]))
            return strlen(s->item[i].value);
    return 0;
}

void secrets_overwrite(char *at, size_t size, const char *name)
{
    size_t n = strlen(name);
    memset(at, '*', size);
    if (!n || n + 2 > size)
        return;
    at[0] = '[';
    for (size_t i = 0; i < n; i++)
        at[1 + i] = name[i];
    at[1 + n] = ']';
}

bool secrets_mask(const struct secrets *s, char *bytes, size_t size)
{
    bool found = false;
    for (unsigned i = 0; i < s->count; i++) {
        const char *name = name_of(&s->item[i]), *value = s->item[i].value;
        size_t n = strlen(value);
        for (char *at = bytes; name && (at = memmem(at, size - (size_t)(at - bytes), value, n));
             at += n) {
            secrets_overwrite(at, n, name);
            found = true;
        }
    }
    return found;
}

size_t secrets_open_end(const struct secrets *s, const char *bytes, size_t size)
{
    size_t most = 0;
    for (unsigned i = 0; i < s->count; i++) {
        const char *value = s->item[i].value;
        for (size_t n = name_of(&s->item[i]) ? MIN(size, strlen(value) - 1) : 0; n > most; n--)
            if (memcmp(bytes + size - n, value, n) == 0)
                most = n;
    }
    return most;
}

static void mask_cut(const struct secrets *s, char *text, size_t size)
{
    size_t n = secrets_open_end(s, text, size);
    if (n >= CUT_BYTES_MIN)
        secrets_overwrite(text + size - n, n, "");
}

char *secrets_mask_values(const struct secrets *s, char *text)
{
    secrets_mask(s, text, strlen(text));
    mask_cut(s, text, strlen(text));
    for (char *dots = text; (dots = strstr(dots, "...")); dots += 3)
        mask_cut(s, text, (size_t)(dots - text));
    return text;
}

char *secrets_mask_with(const struct secrets *s, const struct patterns *compiled, char *text)
{
    char *raw = compiled ? strdup(text) : NULL;
    secrets_mask_values(s, text);
    patterns_mask(compiled, raw ? raw : text, text, strlen(text));
    free(raw);
    return text;
}

char *secrets_mask_text(const struct secrets *s, char *text)
{
    struct patterns *p = patterns_open(s);
    secrets_mask_with(s, p, text);
    patterns_close(p);
    return text;
}

static char *mask_of_run(const char *run_dir, char *text,
                         char *mask(const struct secrets *, char *))
{
    struct secrets s = {0};
    (void)secrets_read(&s, run_dir, NULL); /* a script that has the values can read the file */
    secrets_note_environment(&s);
    mask(&s, text);
    secrets_free(&s);
    return text;
}

char *secrets_mask_of_run(const char *run_dir, char *text)
{
    return mask_of_run(run_dir, text, secrets_mask_text);
}

char *secrets_mask_values_of_run(const char *run_dir, char *text)
{
    return mask_of_run(run_dir, text, secrets_mask_values);
}

void secrets_mask_file(const struct secrets *s, const char *path, uint64_t from)
{
    size_t overlap = secrets_longest_mask(s), room = CHUNK_BYTES + overlap;
    int fd = overlap ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (fd < 0)
        return;
    char *bytes = malloc(room);
    CHECK(bytes != NULL);
    off_t end = lseek(fd, 0, SEEK_END); /* a script may print faster than this reads */
    for (off_t at = (off_t)(from - MIN(from, overlap)); at < end; at += CHUNK_BYTES) {
        ssize_t n = pread(fd, bytes, room, at);
        if (n <= 0 || (secrets_mask(s, bytes, (size_t)n) && pwrite(fd, bytes, (size_t)n, at) < 0))
            break;
    }
    free(bytes);
    close(fd);
}

/* ---- streams ---- */
static void write_out(int to, const char *bytes, size_t size)
{
    while (size) {
        ssize_t n = write(to, bytes, size);
        if (n < 0 && errno != EINTR && errno != EAGAIN)
            return;
        bytes += MAX(n, (ssize_t)0);
        size -= (size_t)MAX(n, (ssize_t)0);
    }
}

/* Returns how many of the last bytes wait for the end of their line. */
static size_t open_line(const char *bytes, size_t size)
{
    size_t n = 0;
    while (n < size && bytes[size - n - 1] != '\n' && bytes[size - n - 1] != '\r')
        n++;
    return n < LINE_BYTES_MAX ? n : MATCH_BYTES_MAX;
}

/* Copies and masks. Patterns see the bytes as they came, so that no mask spoils another's match. */
void secrets_mask_stream(const struct secrets *s, int from, int to)
{
    size_t room = 2 * LINE_BYTES_MAX + secrets_longest_mask(s), held = 0;
    char *raw = malloc(room), *bytes = malloc(room + 1);
    struct patterns *p = patterns_open(s);
    CHECK(raw != NULL && bytes != NULL);
    for (ssize_t n; (n = read(from, raw + held, room - held)) > 0;) {
        size_t size = held + (size_t)n;
        memcpy(bytes + held, raw + held, (size_t)n);
        secrets_mask(s, bytes, size);
        held = secrets_open_end(s, bytes, size);
        held += p ? open_line(raw, size - held) : 0;
        size_t done = size - held;
        bool within_line = done && raw[done - 1] != '\n' && raw[done - 1] != '\r';
        if (done)
            patterns_mask(p, raw, bytes, within_line ? size : done);
        write_out(to, bytes, done);
        memmove(raw, raw + done, held);
        memmove(bytes, bytes + done, held);
    }
    bytes[held] = '\0';
    secrets_mask_values(s, bytes);
    patterns_mask(p, raw, bytes, held);
    write_out(to, bytes, held);
    patterns_close(p);
    free(raw);
    free(bytes);
}

/* Masks a stream and exits, only after the script: signals for it must not take its last words. */
void secrets_filter(const struct secrets *s, int from, int to)
{
    sigset_t all;
    sigfillset(&all);
    sigprocmask(SIG_BLOCK, &all, NULL);
    for (int fd = 0; fd < DESCRIPTORS_CLOSED; fd++)
        if (fd != from && fd != to)
            close(fd);
    secrets_mask_stream(s, from, to);
    _exit(0);
}

void secrets_mask_output(const struct secrets *s)
{
    bool masks = secrets_longest_mask(s) || patterns_exist(s);
    for (int fd = STDOUT_FILENO; masks && fd <= STDERR_FILENO; fd++) {
        int ends[2];
        struct process_end end;
        if (pipe2(ends, O_CLOEXEC) < 0)
            return;
        pid_t between = fork(); /* the filter is no child for the script to wait for */
        if (between == 0) {
            pid_t pid = fork();
            if (pid == 0)
                secrets_filter(s, ends[0], fd);
            _exit(pid < 0);
        }
        if (between > 0)
            process_wait(between, &end);
        if (between > 0 && end.code == 0)
            dup2(ends[1], fd);
        close(ends[0]);
        close(ends[1]);
    }
}
