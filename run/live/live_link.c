/* Asks the coordinator for the live line of `viaduct run`, and shows it. */
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/home.h"
#include "lib/report/report.h"
#include "run/live/echo.h"
#include "run/live/export_progress.h"
#include "run/live/live.h"

#define PLAIN_EVERY_MS 10000 /* without a terminal: a line this often */

struct live {
    struct loop *loop;
    const struct rundir *run;
    struct link *link;
    bool open, terminal, shown, stop_sent;
    char stop_wanted[200]; /* who wants it; empty: nobody */
    uint64_t heard_ms;     /* the coordinator's newest answer; 0: none yet */
    uint64_t next_plain_ms;
    char last[512], printed[512]; /* newest line; the one last printed without a terminal */
    long notices;                 /* offset in events.jsonl up to which they are shown */
    time_t began;
    struct echo *echo;
    char drawn[512]; /* the newest line, as wide as the terminal */
};

void live_clear(struct live *l)
{
    if (l->terminal && l->shown)
        echo_erase(l->echo);
    l->shown = false;
}

static void draw(struct live *l)
{
    echo_draw(l->echo, l->drawn);
    l->shown = true;
}

static void print_plain(struct live *l)
{
    echo_print_open(l->echo);
    if (l->last[0] && strcmp(l->last, l->printed) != 0)
        fprintf(stderr, "%s\n", l->last);
    snprintf(l->printed, sizeof l->printed, "%s", l->last);
}

static void show(struct live *l, const char *json)
{
    uint64_t now = loop_now_ms(l->loop);
    live_line(json, 0, l->last, sizeof l->last);
    bool exports = strncmp(l->last, "finishing", 9) == 0 &&
                   export_progress(l->run->path, l->began, l->last, sizeof l->last);
    if (l->terminal) {
        struct winsize w;
        bool sized = ioctl(STDERR_FILENO, TIOCGWINSZ, &w) == 0 && w.ws_col > 1;
        /* the last column would wrap */
        unsigned width = sized ? w.ws_col - 1u : 79u;
        if (exports)
            snprintf(l->drawn, sizeof l->drawn, "%.*s", (int)width, l->last);
        else
            live_line(json, width, l->drawn, sizeof l->drawn);
        draw(l);
    } else if (now >= l->next_plain_ms) {
        print_plain(l);
        l->next_plain_ms = now + PLAIN_EVERY_MS;
    }
}

static void on_opened(void *arg, struct link *link, const struct msg_hello *peer)
{
    (void)link;
    (void)peer;
    ((struct live *)arg)->open = true;
}

static void on_message(void *arg, struct link *link, enum msg_type type, void *msg,
                       const uint8_t *payload, size_t size)
{
    (void)link;
    (void)msg;
    if (type != MSG_STATUSREPLY)
        return;
    ((struct live *)arg)->heard_ms = clock_now_ms();
    char *json = strndup((const char *)payload, size);
    if (json)
        show(arg, json);
    free(json);
}

static void on_closed(void *arg, struct link *link, const struct err *why)
{
    struct live *l = arg;
    (void)link;
    (void)why;
    l->link = NULL;
    l->open = l->stop_sent = false; /* a coordinator that restarts knows nothing of the stop */
}

static const struct link_ops live_ops = {on_opened, on_message, on_closed};

int live_open(struct loop *loop, const struct rundir *run, struct live **out, struct err *err)
{
    struct live *l = calloc(1, sizeof *l);
    if (!l)
        return err_set(err, ERR_NO_MEMORY, "no memory for the live line");
    *l = (struct live){.loop = loop,
                       .run = run,
                       .terminal = process_has_screen(STDERR_FILENO) && !getenv("NO_LIVE")};
    l->notices = notices_end(run->path);
    l->began = time(NULL);
    *out = l;
    return 0;
}

void live_show_output(struct live *l, const char *site)
{
    l->echo = echo_open(l->run->path, site);
}

static void show_notice(void *live, const char *line)
{
    live_note(live, line);
}

void live_close(struct live *l)
{
    if (!l)
        return;
    live_clear(l);
    echo_close(l->echo);
    l->echo = NULL;
    notices_follow(l->run->path, &l->notices, show_notice, l);
    if (!l->terminal)
        print_plain(l);
    free(l);
}

void live_tick(struct live *l)
{
    struct err err = ERR_INIT;
    char address[ADDRESS_LIMIT];
    struct msg_status ask = {0};
    struct msg_stop stop = {.why = STOP_REQUESTED};
    if (echo_follow(l->echo) && l->terminal)
        draw(l);
    notices_follow(l->run->path, &l->notices, show_notice, l);
    if (l->open && *l->stop_wanted && !l->stop_sent) {
        /* on a full disk the reason is lost, not the stop */
        (void)rundir_ask_stop(l->run->path, l->stop_wanted, &err);
        l->stop_sent = link_send(l->link, MSG_STOP, 0, &stop, NULL, 0, &err) == 0;
    }
    if (l->open) {
        if (link_send(l->link, MSG_STATUS, 0, &ask, NULL, 0, &err) < 0)
            l->open = false;
    } else if (!l->link && !home_is_copy(l->run->path) &&
               rundir_coordinator(l->run, "unix", address, &err) == 0) {
        struct msg_hello hello = hello_from((struct process_id){.role = ROLE_CLI}, l->run->job);
        if (net_dial(l->loop, address, NULL, &hello, &live_ops, l, &l->link, &err) < 0)
            l->link = NULL; /* tried again at the next tick */
    }
}

uint64_t live_heard_ms(const struct live *l)
{
    return l->heard_ms;
}

void live_want_stop(struct live *l, const char *who)
{
    if (!*l->stop_wanted)
        snprintf(l->stop_wanted, sizeof l->stop_wanted, "%s", who);
    live_tick(l);
}

void live_note(struct live *l, const char *text)
{
    live_clear(l);
    fprintf(stderr, "%s\n", text);
}
