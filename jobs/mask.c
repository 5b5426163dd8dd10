/* log.mask: its patterns join the job's secrets. */
#include "lib/base/security/patterns.h"

#include <string.h>

#include "jobs/check.h"

void read_mask(struct job *job, const struct tree *root)
{
    const struct tree *map = tree_at(root, "log.mask");
    for (uint32_t i = 0; map && map->kind == TREE_MAP && i < map->count && i < PATTERNS_MAX; i++) {
        const struct tree *t = map->item[i];
        const char *name = map->key[i]->text;
        struct err why = ERR_INIT;
        if (!name || t->kind != TREE_SCALAR) /* check_map has told of it */
            continue;
        const char *key = job_text(job, SECRET_PATTERN "%s", name);
        job->spec.mask_count++;
        if (pattern_check(t->text, &why) == 0)
            secrets_add(&job->secrets, key, t->text, strlen(t->text));
        if (!secrets_get(&job->secrets, key))
            problem_at(job, t, job_text(job, "log.mask.%s", name), NULL, "%s",
                       why.code ? why.text : "the spec has too many private values");
    }
}
