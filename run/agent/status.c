/* At a joined site: asks for the status of the run, and stores it for the people there. */
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "run/agent/agent_private.h"

#define ASK_MS 1500 /* so with every second heartbeat */

static void store(struct agent *a);

static void write_status(void *arg)
{
    const struct agent *a = arg;
    heard_write(a->run.path, &a->status.writing);
}

static void on_written(void *arg)
{
    struct agent *a = arg;
    a->status.busy = false;
    store(a);
}

static void store(struct agent *a)
{
    struct run_status *s = &a->status;
    if (!s->has_news || s->busy)
        return;
    free(s->writing.json);
    s->writing = s->newest;
    s->writing.json = strdup(s->newest.json);
    s->busy = s->writing.json && leader_ask_thread(a, write_status, on_written);
    s->has_news = !s->busy;
}

void status_ask(struct agent *a)
{
    struct run_status *s = &a->status;
    uint64_t now_ms = loop_now_ms(a->loop);
    if (a->node > 0 || !a->joined || !a->leader.has_view || a->stopping || s->is_asking ||
        now_ms < s->next_ms || !agent_is_visiting())
        return;
    s->is_asking = true;
    s->next_ms = now_ms + ASK_MS;
    agent_tell(a, MSG_STATUS, &(struct msg_status){0});
}

void status_heard(struct agent *a, struct bytes json)
{
    struct run_status *s = &a->status;
    free(s->newest.json);
    s->newest = (struct heard){.at_s = time(NULL),
                               .connected = true,
                               .json = json.size ? strndup(json.data, json.size) : NULL};
    s->is_asking = false;
    s->has_news = s->newest.json != NULL;
    store(a);
}

void status_lost(struct agent *a)
{
    struct run_status *s = &a->status;
    s->has_news |= s->newest.connected && s->newest.json;
    s->is_asking = s->newest.connected = false;
    store(a);
}

void status_end(struct agent *a)
{
    free(a->status.newest.json);
    free(a->status.writing.json);
    a->status = (struct run_status){0};
}
