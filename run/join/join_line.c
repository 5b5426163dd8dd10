#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "run/live/echo.h"
#include "run/join/joined.h"

#define PAUSE_NS 100000000
#define LOOK_MS 500
#define PLAIN_EVERY_MS 10000
#define RESTART_S 5 /* a coordinator that restarts is back by then */

/* Returns the screen's width without the last column, which would wrap. */
static unsigned screen_columns(void)
{
    struct winsize w;
    return ioctl(STDERR_FILENO, TIOCGWINSZ, &w) == 0 && w.ws_col > 1 ? w.ws_col - 1U : 79U;
}

static void take_status(struct join_line *l, const char *json, bool has_screen)
{
    char line[sizeof l->printed];
    live_line(json, has_screen ? screen_columns() : 0, line, sizeof line);
    if (l->is_lost)
        fprintf(stderr, "the coordinator answers again\n");
    l->is_lost = false;
    l->has_contact = true;
    if (!has_screen) {
        if (clock_now_ms() < l->plain_ms || strcmp(line, l->printed) == 0)
            return;
        echo_print_open(l->echo);
        fprintf(stderr, "%s\n", line);
        l->plain_ms = clock_now_ms() + PLAIN_EVERY_MS;
    }
    memcpy(l->printed, line, sizeof line);
}

static void look(struct join_line *l, const char *dir, bool has_screen)
{
    char *json = NULL;
    l->look_ms = clock_now_ms() + LOOK_MS;
    if (joined_status(dir, &json)) {
        take_status(l, json, has_screen);
    } else if (l->has_contact && joined_silence_s(dir) >= RESTART_S) {
        joined_print_silence(dir, stderr);
        l->has_contact = false;
        l->is_lost = true;
    }
    free(json);
}

void join_line_pause(struct join_line *l, const char *dir, bool works)
{
    bool has_screen = process_has_screen(STDERR_FILENO) && !getenv("NO_LIVE");
    echo_follow(l->echo);
    if (!works || getenv(JOIN_LINE_OFF))
        l->has_contact = false;
    else if (clock_now_ms() >= l->look_ms)
        look(l, dir, has_screen);
    if (has_screen && l->has_contact)
        echo_draw(l->echo, l->printed);
    nanosleep(&(struct timespec){0, PAUSE_NS}, NULL);
    if (has_screen && l->has_contact)
        echo_erase(l->echo);
}
