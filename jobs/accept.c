/* `accept`: the kinds of notice that do not stop this run. */
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/notice_kinds.h"
#include "jobs/check.h"

enum { KINDS_MAX = 64 };

static void refuse(struct job *job, const struct tree *item)
{
    const char *names[KINDS_MAX];
    unsigned count = 0;
    for (const struct notice_group *group = notice_groups; group->title; group++)
        for (const struct notice_kind *row = group->kinds; row->names; row++)
            if (row->effect != NOTICE_INFORMS) {
                CHECK(count < KINDS_MAX);
                names[count++] = row->names;
            }
    const char *near = nearest_name(item->text, names, count);
    problem_at(job, item, "accept",
               near ? job_text(job, "did you mean '%s'?", near)
                    : "copy the line from the message of the stop",
               "'%.60s' is no kind of notice that stops a run", item->text);
}

void read_accept(struct job *job, const struct tree *root, bool is_new)
{
    const struct tree *list = tree_at(root, "accept");
    struct job_patterns *accept = &job->spec.accept;
    for (uint32_t i = 0; list && list->kind == TREE_LIST && i < list->count; i++) {
        const struct tree *item = list->item[i];
        if (item->kind != TREE_SCALAR || accept->count == ARRAY_LEN(accept->pattern))
            continue;
        accept->pattern[accept->count++] = item->text;
        if (is_new && notice_effect_of(item->text) == NOTICE_INFORMS)
            refuse(job, item);
    }
}

enum notice_effect job_notice_effect(const struct job_spec *spec, const char *kind)
{
    for (uint32_t i = 0; i < spec->accept.count; i++)
        if (strcmp(spec->accept.pattern[i], kind) == 0)
            return NOTICE_INFORMS;
    return notice_effect_of(kind);
}
