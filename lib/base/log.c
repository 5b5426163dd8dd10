#include "lib/base/log.h"

#include <ctype.h>
#include <errno.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/security/patterns.h"
#include "lib/base/text/utf8.h"

#define MESSAGE_BYTES 1024
#define ESCAPE_BYTES 6 /* the most that one byte takes in JSON */
#define FEW_MS 10000

static const char *const level_name[] = {"error", "warn", "info", "debug", "trace"};

void time_text(char *out)
{
    struct timespec now;
    struct tm tm;
    clock_gettime(CLOCK_REALTIME, &now);
    gmtime_r(&now.tv_sec, &tm);
    size_t n = strftime(out, 24, "%Y-%m-%dT%H:%M:%S", &tm);
    snprintf(out + n, 8, ".%03ldZ", now.tv_nsec / 1000000 % 1000);
}

/* Whether the character acts on the text around it. The joiners U+200C and U+200D do not count,
 * because Persian, Indic scripts and emoji need them. */
static bool is_control(uint32_t code)
{
    static const struct {
        uint32_t first, last;
    } controls[] = {{0x00, 0x08},     {0x0a, 0x1f},     {0x7f, 0x9f},    {0x061c, 0x061c},
                    {0x200e, 0x200f}, {0x2028, 0x202e}, {0x2066, 0x2069}};
    for (unsigned i = 0; i < ARRAY_LEN(controls) && code >= controls[i].first; i++)
        if (code <= controls[i].last)
            return true;
    return false;
}

char *text_plain(char *s)
{
    for (unsigned char *p = (unsigned char *)s; *p;) {
        uint32_t code = 0;
        const unsigned bytes = utf8_read(p, &code), taken = MAX(bytes, 1U);
        if (bytes == 0 || is_control(code))
            memset(p, '?', taken);
        p += taken;
    }
    return s;
}

void text_shorten(char *out, size_t size, const char *text)
{
    if ((size_t)snprintf(out, size, "%s", text) < size)
        return;
    size_t room = size - sizeof " ...", end = room;
    while (end && text[end] != ' ')
        end--;
    memcpy(out + (end ? end : room), " ...", sizeof " ...");
}

/* Writes the first character of s as JSON has it. Returns how many bytes of s that is. */
static unsigned escape(const unsigned char *s, char out[ESCAPE_BYTES + 1])
{
    const unsigned length = utf8_length(s);
    if (length == 0)
        snprintf(out, ESCAPE_BYTES + 1, "?");
    else if (*s == '"' || *s == '\\' || *s == '\n')
        snprintf(out, ESCAPE_BYTES + 1, "\\%c", *s == '\n' ? 'n' : *s);
    else if (*s < 0x20 || *s == 0x7f)
        snprintf(out, ESCAPE_BYTES + 1, "\\u%04x", *s);
    else
        *(char *)mempcpy(out, s, length) = '\0';
    return MAX(length, 1u);
}

int json_quote(char *out, size_t size, const char *s)
{
    size_t needed = 1, written = 1; /* with the first quote */
    for (const unsigned char *p = (const unsigned char *)s; *p;) {
        char escaped[ESCAPE_BYTES + 1];
        p += escape(p, escaped);
        const size_t length = strlen(escaped);
        needed += length;
        if (needed + sizeof "\"" <= size) {
            memcpy(out + written, escaped, length);
            written = needed;
        }
    }
    if (size >= sizeof "\"\"") {
        out[0] = '"';
        memcpy(out + written, "\"", sizeof "\"");
    } else if (size) {
        out[0] = '\0';
    }
    return (int)needed + 1;
}

/* YAML 1.1 takes 1e-08 for text. */
static void add_point(char out[NUMBER_TEXT_BYTES])
{
    char *e = strchr(out, 'e');
    if (!e || strchr(out, '.'))
        return;
    memmove(e + 2, e, strlen(e) + 1);
    memcpy(e, ".0", 2);
}

void number_text(char out[NUMBER_TEXT_BYTES], double v)
{
    if (v < 1e15 && v > -1e15 && v == (double)(int64_t)v) {
        snprintf(out, NUMBER_TEXT_BYTES, "%lld", (long long)v);
        return;
    }
    for (int digits = 1; digits <= 17; digits++) {
        snprintf(out, NUMBER_TEXT_BYTES, "%.*g", digits, v);
        if (strtod(out, NULL) == v)
            break;
    }
    add_point(out);
}

void number_text_float(char out[NUMBER_TEXT_BYTES], float v)
{
    for (int digits = 1; digits <= 9; digits++) {
        snprintf(out, NUMBER_TEXT_BYTES, "%.*g", digits, (double)v);
        if (strtof(out, NULL) == v)
            break;
    }
    add_point(out);
}

void json_print_short(FILE *out, const char *text)
{
    char number[NUMBER_TEXT_BYTES];
    for (bool quoted = false; *text;) {
        size_t n = quoted ? 0 : strspn(text, "0123456789+-.eE");
        if (n > 0 && isdigit((unsigned char)text[n - 1]) && memchr(text, '.', n)) {
            number_text(number, strtod(text, NULL));
            fputs(number, out);
            text += n;
            continue;
        }
        n = MAX(n, (size_t)1);
        if (quoted && *text == '\\')
            n = 2;
        else if (*text == '"')
            quoted = !quoted;
        fwrite(text, 1, n, out);
        text += n;
    }
}

FILE *lines_append(const char *path)
{
    FILE *f = fopen(path, "a+e");
    struct stat st;
    char last;
    if (f && fstat(fileno(f), &st) == 0 && st.st_size > 0 &&
        pread(fileno(f), &last, 1, st.st_size - 1) == 1 && last != '\n') {
        fputc('\n', f);
        fflush(f);
    }
    return f;
}

int log_open(struct log *l, const char *path, const char *who, const char *job)
{
    const char *wanted = getenv("VIADUCT_LOG");
    *l = (struct log){.file_level = wanted && strcmp(wanted, "debug") == 0 ? LOG_DEBUG : LOG_INFO,
                      .stderr_level = LOG_WARN};
    pthread_mutex_init(&l->lock, NULL);
    snprintf(l->who, sizeof l->who, "%s", who);
    snprintf(l->job, sizeof l->job, "%s", job ? job : "");
    if (path && !(l->file = lines_append(path)))
        return -errno;
    return 0;
}

void log_close(struct log *l)
{
    if (l->file)
        fclose(l->file);
    l->file = NULL;
    patterns_close(l->mask);
    l->mask = NULL;
    pthread_mutex_destroy(&l->lock);
}

void log_at(struct log *l, enum log_level level, const char *fmt, ...)
{
    if (!l || (level > l->stderr_level && (!l->file || level > l->file_level)))
        return;
    char text[2 * MESSAGE_BYTES], quoted[MESSAGE_BYTES * ESCAPE_BYTES], stamp[32];
    va_list ap;
    va_start(ap, fmt);
    vsnprintf(text, sizeof text, fmt, ap);
    va_end(ap);
    patterns_mask_text(l->mask, text); /* before the cut, which may go through a match */
    text[MESSAGE_BYTES - 1] = '\0';
    time_text(stamp);
    pthread_mutex_lock(&l->lock);
    if (l->file && level <= l->file_level) {
        json_quote(quoted, sizeof quoted, text);
        fprintf(l->file,
                "{\"@timestamp\":\"%s\",\"log.level\":\"%s\",\"service.name\":\"%s\",\"job\":\"%"
                "s\",\"message\":%s}\n",
                stamp, level_name[level], l->who, l->job, quoted);
        fflush(l->file);
    }
    if (level <= l->stderr_level)
        fprintf(stderr, "viaduct: %s: %s: %s\n", l->who, level_name[level], text);
    pthread_mutex_unlock(&l->lock);
}

void log_warn_few(struct log *l, struct log_few *few, const char *fmt, ...)
{
    char text[1000], more[60] = "";
    uint64_t now = clock_now_ms();
    va_list ap;
    if (now < few->quiet_until_ms) {
        few->untold++;
        return;
    }
    va_start(ap, fmt);
    vsnprintf(text, sizeof text, fmt, ap);
    va_end(ap);
    if (few->untold)
        snprintf(more, sizeof more, " (%llu more since the last such message)",
                 (unsigned long long)few->untold);
    log_warn(l, "%s%s", text, more);
    *few = (struct log_few){.quiet_until_ms = now + FEW_MS};
}
