#include "run/agent/front.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

#define RETRY_MS 200

struct front {
    struct loop *loop;
    struct log *log;
    char address[ADDRESS_LIMIT], passing[108];
    struct front_door *door;
    struct timer *retry;
    struct forward *forward[SLOTS_LIMIT];
};

static int try_open(struct front *f, struct err *err)
{
    return front_door_open(f->loop, f->log, f->address, f->passing, &f->door, err);
}

static void stop_trying(struct front *f)
{
    timer_stop(f->retry);
    f->retry = NULL;
}

static void on_retry(void *arg)
{
    struct front *f = arg;
    struct err err = ERR_INIT;
    if (try_open(f, &err) < 0)
        return;
    log_info(f->log, "the gateway listens on %s again", f->address);
    stop_trying(f);
}

/* Everybody in the run has the address of the door before us: no other will do. Passed connections
 * go on meanwhile. */
static int open_again(struct front *f, struct err *err)
{
    int rc = try_open(f, err);
    if (rc == 0)
        log_info(f->log, "the gateway listens on %s again", f->address);
    if (rc != ERR_CONFLICT)
        return rc;
    log_warn(f->log, "the gateway accepts no new connections until its address is free again: %s",
             err->text);
    f->retry = timer_start(f->loop, RETRY_MS, RETRY_MS, on_retry, f);
    return 0;
}

static int open_first(struct front *f, const struct rundir *run, const char *site,
                      struct front_place place, struct err *err)
{
    const char *host_port = place.host_port;
    char shown[ADDRESS_LIMIT];
    if (snprintf(f->address, sizeof f->address, "tls:%s", host_port) >= (int)sizeof f->address)
        return err_set(err, ERR_USAGE, "the gateway address %s is too long", host_port);
    if (!place.shown && host_is_everywhere(host_port))
        return err_set(err, ERR_USAGE,
                       "gateway of site '%s': other machines cannot connect to %s; write the name "
                       "or address of the host",
                       site, host_port);
    if (try_open(f, err) < 0)
        return err_wrap(err, "gateway of site '%s'", site);
    snprintf(shown, sizeof shown, place.shown ? "tls:%.300s" : "%.300s",
             place.shown ? place.shown : front_door_address(f->door));
    log_info(f->log, "the gateway listens on %s%s%s", front_door_address(f->door),
             place.shown ? ", public address " : "", place.shown ? shown : "");
    return rundir_set_door(run, site, shown, front_door_address(f->door), err);
}

int front_open(struct loop *l, struct log *log, const struct rundir *run, const char *site,
               unsigned site_index, struct front_place place, struct front **out, struct err *err)
{
    struct err none = ERR_INIT;
    *out = NULL;
    if (!place.host_port || !*place.host_port)
        return 0;
    struct front *f = calloc(1, sizeof *f);
    if (!f)
        return err_set(err, ERR_NO_MEMORY, "no memory for the gateway");
    f->loop = l;
    f->log = log;
    rundir_door_socket(run, site_index, f->passing);
    int rc = rundir_door_stands(run, site, f->address, &none);
    if (rc == 0)
        rc = open_again(f, err);
    else if (rc == ERR_NOT_FOUND)
        rc = open_first(f, run, site, place, err);
    else
        *err = none;
    *out = f;
    if (rc < 0) {
        front_close(f);
        *out = NULL;
    }
    return rc;
}

int front_forward(struct front *f, const struct rundir *run, const char *site, unsigned slot,
                  const char *address, struct err *err)
{
    char name[RUNDIR_SERVER_NAME_BYTES];
    rundir_server_name(run, site, slot, name);
    if (!f->forward[slot])
        TRY(forward_open(f->loop, &(struct door_place){.passing = f->passing, .name = name},
                         &f->forward[slot], err));
    forward_to(f->forward[slot], strncmp(address, "tls:", 4) == 0 ? address + 4 : "");
    return 0;
}

void front_close(struct front *f)
{
    if (!f)
        return;
    stop_trying(f);
    for (unsigned s = 0; s < SLOTS_LIMIT; s++)
        forward_close(f->forward[s]);
    front_door_close(f->door);
    free(f);
}
