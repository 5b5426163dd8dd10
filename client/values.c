/* Values that the trainer gives itself: kept here for a moment, then told to the coordinator by the
 * loop's thread, as the times of steps are. No step waits for them. */
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "client/client.h"

/* More of them wait only when there is no link to the coordinator. Then the oldest give way. */
#define WAITING_MAX 4096

static void tell_now(void *arg)
{
    struct viaduct *v = arg;
    pthread_mutex_lock(&v->lock);
    values_tell(v);
    pthread_mutex_unlock(&v->lock);
}

static int note_name(struct viaduct *v, const char *name, struct err *err)
{
    for (unsigned i = 0; i < v->value_names; i++)
        if (strcmp(v->value_name[i], name) == 0)
            return 0;
    if (v->value_names == VALUE_NAMES_LIMIT)
        return err_set(err, ERR_USAGE, "viaduct_value: too many names at '%s'; a run can have %d",
                       name, VALUE_NAMES_LIMIT);
    memcpy(v->value_name[v->value_names++], name, strlen(name) + 1);
    return 0;
}

/* The place of that name's value in that round, perhaps one from before. */
static struct given_value *place_for(struct viaduct *v, uint64_t round, const char *name)
{
    for (unsigned i = v->given_count; i-- > 0 && v->given[i].round == round;)
        if (strcmp(v->given[i].name, name) == 0)
            return &v->given[i];
    if (v->given_count == v->given_room && v->given_room < WAITING_MAX) {
        unsigned room = v->given_room ? 2 * v->given_room : VALUES_LIMIT;
        struct given_value *more = realloc(v->given, room * sizeof *more);
        if (!more)
            return NULL;
        v->given = more;
        v->given_room = room;
    }
    if (v->given_count == v->given_room)
        memmove(v->given, v->given + 1, --v->given_count * sizeof *v->given);
    return &v->given[v->given_count++];
}

/* False: no memory. */
static bool keep(struct viaduct *v, const char *name, double value)
{
    /* what is measured after the last step is of that one */
    uint64_t round = v->version - (v->step.finished && v->version > 0);
    struct given_value *to = place_for(v, round, name);
    if (!to)
        return false;
    *to = (struct given_value){.round = round, .value = value};
    memcpy(to->name, name, strlen(name) + 1);
    return true;
}

int viaduct_value(struct viaduct *v, const char *name, double value, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    if (!v)
        return client_misused(v, error, "");
    if (!name || !value_name_is_sound(name))
        return err_set(&err, ERR_USAGE,
                       "viaduct_value: '%.80s' is not a valid name; use 1 to %d letters, digits "
                       "and \"_./-\"",
                       name ? name : "", VALUE_NAME_BYTES - 1),
               client_error(error, &err);
    if (!isfinite(value))
        return 0;
    pthread_mutex_lock(&v->lock);
    int rc = note_name(v, name, &err);
    if (rc == 0 && !keep(v, name, value))
        rc = err_set(&err, ERR_NO_MEMORY, "no memory for the value '%s'", name);
    bool many = v->given_count >= VALUES_LIMIT;
    pthread_mutex_unlock(&v->lock);
    if (rc == 0 && many) /* quick steps: do not wait for the next tick */
        loop_post(v->loop, tell_now, v);
    return rc < 0 ? client_error(error, &err) : 0;
}

static void keep_of_site(struct viaduct *v, const char *what, double value)
{
    char name[VALUE_NAME_BYTES + sizeof v->site];
    snprintf(name, sizeof name, "%s/%s", what, v->site);
    if (pace_is_local(v->plan.pace) && isfinite(value) && value_name_is_sound(name))
        keep(v, name, value);
}

void values_take_wait(struct viaduct *v, double seconds)
{
    keep_of_site(v, "wait_seconds", seconds);
}

void values_take_loss(struct viaduct *v, const struct coll_sums *sums)
{
    double sum = 0, weight = 0;
    for (unsigned i = 0; i < sums->count; i++) {
        const struct lane_totals *of = &sums->totals[i];
        sum += of->loss_sum;
        weight += of->weight > 0 ? of->weight : (double)of->samples;
    }
    if (weight > 0)
        keep_of_site(v, "loss", sum / weight);
}

void values_tell(struct viaduct *v)
{
    struct msg_values m = {.generation = v->view.view.generation};
    for (unsigned at = 0; at < v->given_count; at += m.count) {
        m.count = (uint8_t)MIN(v->given_count - at, (unsigned)VALUES_LIMIT);
        memcpy(m.value, v->given + at, m.count * sizeof *m.value);
        ps_member_send(v->member, MSG_VALUES, v->view.view.number, &m, NULL, 0);
    }
    v->given_count = 0;
}
