#include "lib/base/training/pace.h"

#include "lib/base/base.h"

struct place {
    uint64_t round, step;
};

static uint64_t most_steps(const struct pace *p, uint64_t step)
{
    return p->growth ? MIN(p->every, MAX(step / p->growth, 1)) : p->every;
}

static uint64_t steps_to_cut(const struct pace *p, uint64_t step)
{
    for (unsigned i = 0; i < p->cut_count; i++)
        if (p->cut[i] > step)
            return p->cut[i] - step;
    return UINT64_MAX - step;
}

/* Until a round must end. */
static uint64_t steps_left(const struct pace *p, uint64_t epoch, uint64_t step)
{
    uint64_t to_cut = steps_to_cut(p, step);
    return p->span_epochs ? to_cut : MIN(to_cut, epoch - step % epoch);
}

/* The first round from 0 on that is `round`, or begins with step `step` or later. Where rounds have
 * stopped growing, it passes over whole epochs and over whole rounds at once. */
static struct place walk(const struct pace *p, struct ledger l, uint64_t round, uint64_t step)
{
    struct place at = {0, 0};
    uint64_t epoch = ledger_epoch_steps(l), each = (epoch + p->every - 1) / p->every;
    while (at.round < round && at.step < step) {
        uint64_t left = steps_left(p, epoch, at.step), length = most_steps(p, at.step);
        if (length == p->every) {
            uint64_t room = MIN(step - at.step, steps_to_cut(p, at.step));
            bool by_epochs = !p->span_epochs && left == epoch;
            uint64_t epochs = by_epochs ? MIN((round - at.round) / each, room / epoch) : 0,
                     rounds = MIN(MIN(left, room) / length, round - at.round);
            if (epochs || rounds) {
                at.round += epochs ? epochs * each : rounds;
                at.step += epochs ? epochs * epoch : rounds * length;
                continue;
            }
        }
        at.step += MIN(length, left);
        at.round++;
    }
    return at;
}

struct round_steps pace_round(struct pace p, struct ledger l, uint64_t round)
{
    struct round_steps r = {.first = round, .count = 1};
    uint64_t epoch = ledger_epoch_steps(l);
    if (!epoch)
        return r;
    if (pace_is_local(p)) {
        r.first = walk(&p, l, round, UINT64_MAX).step;
        r.count = (uint32_t)MIN(most_steps(&p, r.first), steps_left(&p, epoch, r.first));
    }
    r.samples = ledger_step(l, r.first);
    struct ledger_span next = ledger_step(l, r.first + r.count);
    r.samples.count =
        (uint32_t)((next.pass - r.samples.pass) * l.samples + next.first - r.samples.first);
    return r;
}

uint64_t pace_rounds(struct pace p, struct ledger l, uint64_t steps)
{
    return pace_is_local(p) && ledger_epoch_steps(l) ? walk(&p, l, UINT64_MAX, steps).round : steps;
}

void pace_cut(struct pace *p, struct ledger l, uint64_t step)
{
    if (p->cut_count < PACE_CUTS_MAX && pace_round(*p, l, pace_rounds(*p, l, step)).first != step)
        p->cut[p->cut_count++] = step;
}

bool pace_is_sound(const struct pace *p)
{
    bool sound = pace_is_local(*p) && p->every <= PACE_EVERY_MAX && p->growth <= PACE_GROWTH_MAX &&
                 p->cut_count <= PACE_CUTS_MAX;
    for (unsigned i = 0; sound && i < p->cut_count; i++)
        sound = p->cut[i] > (i ? p->cut[i - 1] : 0);
    return sound;
}
