#include "lib/base/text/console.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/plain.h"

struct stream {
    FILE *file;
    int fd;
    bool is_raw;
    struct plain_filter filter;
};

static struct stream output = {.fd = STDOUT_FILENO}, errors = {.fd = STDERR_FILENO};

/* ---- the streams ---- */
static bool write_all(int fd, const char *bytes, size_t size)
{
    for (size_t done = 0; done < size;) {
        const ssize_t n = write(fd, bytes + done, size - done);
        if (n < 0 && errno != EINTR)
            return false;
        done += (size_t)MAX(n, (ssize_t)0);
    }
    return true;
}

/* Filters and writes bytes. It allocates nothing: a process without memory must still say so. */
static ssize_t on_write(void *cookie, const char *bytes, size_t size)
{
    struct stream *s = cookie;
    if (s->is_raw)
        return write_all(s->fd, bytes, size) ? (ssize_t)size : 0;
    for (size_t done = 0; done < size;) {
        char shown[BUFSIZ];
        size_t used = 0;
        while (done < size && used + PLAIN_OUT_BYTES <= sizeof shown)
            used += plain_filter_put(&s->filter, bytes[done++], shown + used);
        if (!write_all(s->fd, shown, used))
            return 0;
    }
    return (ssize_t)size;
}

static FILE *open_stream(struct stream *s, int buffering)
{
    s->file = fopencookie(s, "w", (cookie_io_functions_t){.write = on_write});
    CHECK(s->file != NULL);
    s->file->_fileno = s->fd; /* Open MPI prints its errors to fileno(stderr) */
    (void)setvbuf(s->file, NULL, buffering, 0);
    return s->file;
}

void console_open(void)
{
    stdout = open_stream(&output, isatty(STDOUT_FILENO) ? _IOLBF : _IOFBF);
    stderr = open_stream(&errors, _IONBF);
}

void console_quote_stdout(void)
{
    output.filter.quotes = true;
}

/* ---- lines ---- */
bool console_guards(const FILE *out)
{
    if (out == output.file)
        return !output.filter.quotes && !output.is_raw;
    return out == errors.file;
}

int console_print(FILE *out, const char *format, va_list arguments)
{
    size_t size = 0;
    const int before = errno;
    char *text = plain_format(&size, format, arguments);
    errno = before;
    if (!text) /* no memory; the format says at least what has happened */
        console_lines(out, format);
    const bool is_written = text && fwrite(text, 1, size, out) == size;
    free(text);
    return is_written ? (int)size : -1;
}

void console_lines(FILE *out, const char *text)
{
    (void)fwrite(text, 1, strlen(text), out);
}

void console_list(FILE *out, const char *title, const char *lines)
{
    (void)fputs(title, out);
    console_lines(out, lines);
    (void)fputc('\n', out);
}

/* ---- past the filter ---- */
void console_raw(FILE *out, const char *text)
{
    struct stream *s = out == output.file ? &output : &errors;
    flockfile(out);
    (void)fflush(out);
    const bool was_raw = s->is_raw;
    s->is_raw = true;
    console_lines(out, text);
    (void)fflush(out);
    s->is_raw = was_raw;
    funlockfile(out);
}

void console_command(FILE *out, const char *format, ...)
{
    size_t size = 0;
    va_list arguments;
    va_start(arguments, format);
    char *text = plain_format(&size, format, arguments);
    va_end(arguments);
    CHECK(text != NULL);
    console_raw(out, text);
    free(text);
}

FILE *console_data(void)
{
    (void)fflush(stdout);
    output.is_raw = !isatty(STDOUT_FILENO);
    return stdout;
}

void console_path(const char *path)
{
    bool is_exact = !isatty(STDOUT_FILENO);
    for (const char *p = path; *p; p++)
        is_exact &= (unsigned char)*p >= ' ';
    if (is_exact)
        console_raw(stdout, path);
    else
        (void)fputs(path, stdout);
    (void)putchar('\n');
}
