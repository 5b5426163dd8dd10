/* The log knows sites by their numbers, and a start may add, remove or move sites. So what the
 * core remembers of earlier starts follows the names in each start's plan. */
#include <string.h>

#include "coordinator/core/core_private.h"

static uint8_t moved(const struct core *c, const struct msg_plan *plan, uint8_t sites)
{
    uint8_t now = 0;
    for (unsigned was = 0; was < SITES_LIMIT; was++)
        for (unsigned is = 0; sites >> was & 1 && is < plan->site_count; is++)
            if (strcmp(c->hub.site_name[was], plan->site_name[is]) == 0)
                now |= (uint8_t)(1U << is);
    return now;
}

void hub_follow_sites(struct core *c, const struct msg_plan *plan)
{
    struct own *own = &c->own;
    if (has_hub(c) && c->config.mode == MODE_TORCHRUN && c->hub.site_name[HUB_SITE][0]) {
        for (struct own_copies *k = own->copies; k < own->copies + own->copies_count; k++) {
            k->saved = moved(c, plan, k->saved);
            k->refused = moved(c, plan, k->refused);
            k->durable = k->durable && k->saved;
        }
        own->with_state = moved(c, plan, own->with_state);
        own->behind = moved(c, plan, own->behind);
    }
    memcpy(c->hub.site_name, plan->site_name, sizeof c->hub.site_name);
}
