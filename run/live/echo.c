#include "run/live/echo.h"

#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/console.h"
#include "lib/base/text/rows.h"
#include "lib/base/security/mask.h"

#define STACK_PREFIX "viaduct: stack: " /* python/viaduct/torchrun/sight/stacks.py */

enum { CHUNK_BYTES = 2048, FOLLOW_MS = 50, BACKLOG_BYTES = 1 << 20, KEPT_BYTES = 1 << 16 };
enum { LAST_WAIT_MS = 2000 };

struct echo {
    char path[PATH_MAX + 100];
    off_t offset;
    struct secrets masks; /* the agent masks the file only some time after a write */
    struct rows rows;
    char printed[ROW_BYTES]; /* by echo_print_open */
    bool has_screen, has_drawn_rows;
};

static void print_row(void *arg, const char *text)
{
    struct echo *e = arg;
    /* A stack would look like an error during a long evaluation. It may follow an open line. */
    const char *stack = strstr(text, STACK_PREFIX);
    if (stack == text)
        return;
    if (e->has_screen)
        echo_erase(e);
    fprintf(stderr, "%.*s\n", stack ? (int)(stack - text) : ROW_BYTES, text);
}

struct echo *echo_open(const char *run_dir, const char *site)
{
    struct stat st;
    struct echo *e = calloc(1, sizeof *e);
    CHECK(e != NULL);
    if (secrets_read(&e->masks, run_dir, &(struct err)ERR_INIT) < 0) {
        secrets_free(&e->masks);
        free(e);
        return NULL;
    }
    secrets_note_environment(&e->masks);
    snprintf(e->path, sizeof e->path, "%s/log/worker-%s-0.out", run_dir, site);
    e->offset = stat(e->path, &st) == 0 ? st.st_size : 0;
    e->has_screen = process_has_screen(STDERR_FILENO) && !getenv("NO_LIVE");
    e->rows.finished = print_row;
    e->rows.arg = e;
    return e;
}

static void skip_to(struct echo *e, off_t offset)
{
    char text[100];
    snprintf(text, sizeof text, "[%lld bytes of output are left out here; see viaduct logs]",
             (long long)(offset - e->offset));
    rows_finish(&e->rows, true);
    print_row(e, text);
    e->offset = offset;
}

/* Feeds the next chunk to the rows, masked with the bytes around it, because a secret may cross its
 * ends. False: no news. */
static bool take_chunk(struct echo *e, int fd, bool is_last)
{
    const size_t margin = secrets_longest_mask(&e->masks), before = MIN(margin, (size_t)e->offset),
                 room = before + CHUNK_BYTES + margin;
    char *bytes = calloc(1, room + 1);
    CHECK(bytes != NULL);
    const ssize_t got = pread(fd, bytes, room, e->offset - (off_t)before);
    const size_t size = got > 0 ? (size_t)got : 0;
    secrets_mask(&e->masks, bytes, size);
    size_t end = size - secrets_open_end(&e->masks, bytes, size);
    if (is_last && size < room) {
        secrets_mask_values(&e->masks, bytes + end);
        end = size;
    }
    const size_t count = end - MIN(end, before);
    rows_feed(&e->rows, bytes + before, count);
    e->offset += (off_t)count;
    free(bytes);
    return count > 0;
}

/* Whether stderr has room. Half of a pipe stays free for the run's own writes, which block. */
static bool can_print(void)
{
    const int room_bytes = fcntl(STDERR_FILENO, F_GETPIPE_SZ);
    int unread_bytes = 0;
    if (room_bytes > 0 && ioctl(STDERR_FILENO, FIONREAD, &unread_bytes) == 0 &&
        unread_bytes > room_bytes / 2)
        return false;
    return poll(&(struct pollfd){.fd = STDERR_FILENO, .events = POLLOUT}, 1, 0) > 0;
}

/* Waits for room, but briefly: a caller may read the pipe only after this process has ended. */
static bool can_print_soon(void)
{
    for (unsigned waited_ms = 0; waited_ms < LAST_WAIT_MS && !can_print(); waited_ms++)
        (void)poll(NULL, 0, 1);
    return can_print();
}

static bool follow(struct echo *e, bool is_last)
{
    const int fd = open(e->path, O_RDONLY | O_CLOEXEC); /* each time, so that NFS looks again */
    const uint64_t until_ms = clock_now_ms() + FOLLOW_MS;
    const off_t before = e->offset;
    if (fd < 0)
        return false;
    const off_t size = lseek(fd, 0, SEEK_END);
    if (size >= 0 && size < e->offset) /* someone has emptied the log */
        e->offset = 0;
    if (size - e->offset > BACKLOG_BYTES)
        skip_to(e, size - KEPT_BYTES);
    while (e->offset < size && take_chunk(e, fd, is_last))
        if (is_last ? !can_print_soon() : clock_now_ms() > until_ms || !can_print())
            break;
    close(fd);
    rows_finish(&e->rows, is_last);
    return e->offset != before;
}

bool echo_follow(struct echo *e)
{
    return e && can_print() && follow(e, false);
}

void echo_close(struct echo *e)
{
    if (!e)
        return;
    follow(e, true);
    secrets_free(&e->masks);
    free(e);
}

void echo_erase(struct echo *e)
{
    console_raw(stderr, e && e->has_drawn_rows ? "\r\033[J" : "\r\033[K");
    if (e)
        e->has_drawn_rows = false;
}

/* Draws rows without wrapping, so that they can be counted. The cursor then returns to the first,
 * so that no erasure ever reaches a line that someone else has printed. */
void echo_draw(struct echo *e, const char *live_line)
{
    char text[ROW_BYTES], all[ROWS_MAX * ROW_BYTES + 16] = "\r\033[J\033[?7l";
    size_t size = strlen(all);
    unsigned count = 0;
    for (unsigned i = 0; e && i <= e->rows.last; i++)
        if (*rows_text(&e->rows, i, text)) {
            size += (size_t)snprintf(all + size, sizeof all - size, "%s\n", text);
            count++;
        }
    if (count) {
        console_raw(stderr, all);
        console_command(stderr, "\033[?7h%s\r\033[%uA", live_line, count);
    } else {
        console_command(stderr, "\r\033[%c%s", e && e->has_drawn_rows ? 'J' : 'K', live_line);
    }
    if (e)
        e->has_drawn_rows = count > 0;
}

void echo_print_open(struct echo *e)
{
    char text[ROW_BYTES];
    if (!e || !can_print() || !*rows_text(&e->rows, e->rows.cursor, text) ||
        strcmp(text, e->printed) == 0)
        return;
    print_row(e, text);
    snprintf(e->printed, sizeof e->printed, "%s", text);
}
