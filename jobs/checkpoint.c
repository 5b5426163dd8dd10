/* What the table of keys cannot say about `checkpoint`. */
#include <stdio.h>
#include <string.h>

#include "jobs/check.h"
#include "lib/store/store.h"

#define STORE_ROOT_MAX 300 /* the names of a copy follow it */

void check_stores(struct job *job, const struct tree *root)
{
    const struct job_spec *s = &job->spec;
    const struct tree *list = tree_at(root, "checkpoint.to");
    char address[CHECKPOINT_STORES_MAX][STORE_ADDRESS_BYTES] = {""};
    for (uint32_t i = 0; i < s->checkpoint_to_count; i++) {
        struct err why = ERR_INIT;
        if (store_join(s->checkpoint_to[i], "", address[i], &why) == 0 &&
            strlen(address[i]) > STORE_ROOT_MAX)
            err_set(&why, ERR_USAGE, "it has more than %d characters", STORE_ROOT_MAX);
        for (uint32_t k = 0; k < i && !why.code; k++)
            if (strcmp(address[k], address[i]) == 0)
                err_set(&why, ERR_USAGE, "this store is listed twice");
        if (why.code)
            problem_at(job, list->item[i], job_text(job, "checkpoint.to[%u]", i), NULL, "%s",
                       why.text);
    }
    uint32_t places = s->site_count - job_has_hub(s) + s->checkpoint_to_count;
    if (s->checkpoint_to_count && s->checkpoint_replicas > places)
        problem_at(job, tree_at(root, "checkpoint.replicas"), "checkpoint.replicas", NULL,
                   "%u copies need as many sites that train and stores, but there are only %u",
                   s->checkpoint_replicas, places);
}

/* The table reads checkpoint.every as steps. */
void read_checkpoint_time(const struct tree *root, struct job_spec *s)
{
    const struct tree *every = tree_at(root, "checkpoint.every");
    double seconds;
    if (every && scalar_duration(every, &seconds)) {
        s->checkpoint_every = 0;
        s->checkpoint_every_s = (uint32_t)seconds;
    }
}
