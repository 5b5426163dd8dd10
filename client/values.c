/* Values and notices that the trainer gives itself, and the values of each site. */
#include <math.h>
#include <stdio.h>

#include "client/client.h"

/* What is measured after the last step is of that one. */
static uint64_t round_of_values(const struct viaduct *v)
{
    return v->version - (v->step.finished && v->version > 0);
}

int viaduct_value(struct viaduct *v, const char *name, double value, struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    if (!v)
        return client_misused(v, error, "");
    membership_lock(v->member);
    int rc = membership_value(v->member, name, round_of_values(v), value, true, &err);
    membership_unlock(v->member);
    return rc < 0 ? client_error(error, &err) : 0;
}

int viaduct_notice(struct viaduct *v, const char *kind, const char *text,
                   struct viaduct_error *error)
{
    struct err err = ERR_INIT;
    if (!v)
        return client_misused(v, error, "");
    /* of no step: ranks that find the same at different steps, or after a restart, say it once */
    return membership_notice(v->member, kind, 0, text, &err) < 0 ? client_error(error, &err) : 0;
}

static void keep_of_site(struct viaduct *v, const char *what, double value)
{
    struct err unused = ERR_INIT;
    char name[VALUE_NAME_BYTES + sizeof v->is->site];
    snprintf(name, sizeof name, "%s/%s", what, v->is->site);
    if (pace_is_local(v->is->plan.pace) && isfinite(value) && value_name_is_sound(name))
        membership_value(v->member, name, round_of_values(v), value, false, &unused);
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
