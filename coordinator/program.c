#include "coordinator/program.h"

#include <string.h>

#include "lib/base/base.h"

/* python/viaduct/torchrun/sight/names.py */
#define LOSS "viaduct.loss"
#define LEARNING_RATE "viaduct.lr"
#define STARTING "viaduct.starting"
#define AWAITED "viaduct.awaited"

enum { AWAITED_MS = 3000 };

bool program_take(struct program *p, unsigned site, const struct given_value *v, uint64_t now_ms)
{
    if (strcmp(v->name, STARTING) == 0) {
        p->is_starting = v->value > 0;
        p->starting_ms = p->is_starting ? now_ms : p->starting_ms;
        return true;
    }
    if (strcmp(v->name, AWAITED) != 0)
        return false;
    if (site < SITES_LIMIT && v->value >= 0 && v->value <= UINT32_MAX &&
        (now_ms >= p->awaited[site].until_ms || v->value <= p->awaited[site].rank))
        p->awaited[site] = (struct awaited_rank){(uint32_t)v->value, now_ms + AWAITED_MS};
    return true;
}

bool alarms_take(struct alarms *a, const struct msg_notice *m)
{
    const char *text = strcmp(m->text, "-") == 0 ? "" : m->text;
    if (strcmp(m->kind, "program/nan") == 0) {
        text_shorten(a->nan, sizeof a->nan, text);
        a->nan_step = m->step;
    } else if (strcmp(m->kind, "program/uncopied") == 0) {
        text_shorten(a->uncopied, sizeof a->uncopied, text);
    } else {
        return false;
    }
    return true;
}

void program_fill_line(struct program *p, struct metric_values *values, struct metric *line)
{
    unsigned kept = 0;
    for (unsigned i = 0; i < values->count; i++)
        if (strcmp(values->at[i].name, LOSS) == 0)
            p->loss = line->loss = values->at[i].value;
        else if (strcmp(values->at[i].name, LEARNING_RATE) == 0)
            p->lr = line->lr = values->at[i].value;
        else
            values->at[kept++] = values->at[i];
    values->count = kept;
}

int64_t program_awaited_rank(const struct program *p, unsigned site, uint64_t now_ms)
{
    return now_ms < p->awaited[site].until_ms ? (int64_t)p->awaited[site].rank : -1;
}
