#include "tests/sim/decisions.h"

#include <stdio.h>

#include "tests/sim/sim.h"

static FILE *out;

bool decisions_open(const char *path)
{
    out = fopen(path, "we");
    return out != NULL;
}

bool decisions_close(void)
{
    if (!out)
        return true;
    bool ok = !ferror(out);
    return fclose(out) == 0 && ok;
}

/* ---- values ---- */
static const char *truth(bool value)
{
    return value ? "true" : "false";
}

static void put_key(const char *before, struct key key)
{
    if (key.generation)
        fprintf(out, "%s[%u,%lu,%lu]", before, key.generation, key.round, key.step);
    else
        fprintf(out, "%snull", before);
}

static void put_label(const struct state *state)
{
    fprintf(out, "{\"generation\":%u,\"round\":%lu,\"step\":%lu,\"final\":%s,\"members\":[",
            state->key.generation, state->key.round, state->key.step, truth(state->final));
    for (unsigned site = 0, count = 0; site < SCRIPT_SITES; site++)
        if (state->members >> site & 1)
            fprintf(out, "%s[\"%u\",1]", count++ ? "," : "", site);
    put_key("],\"after\":", state->after);
    fputs("}", out);
}

static void put_journal(struct world *w, const struct proc *p)
{
    unsigned count = 0;
    fputs(",[", out);
    for (uint64_t round = 0; round <= p->script.version; round++)
        if (script_journal(w, p, round))
            fprintf(out, "%s%lu", count++ ? "," : "", round);
    fputs("]", out);
}

static void put_note(const struct note *note)
{
    fprintf(out, "{\"meets\":%s,\"generation\":%u", truth(note->kind == NOTE_MEET),
            note->generation);
    fprintf(out, ",\"hashes\":%s,\"base\":%u", truth(note->hashes != 0), note->base);
    fprintf(out, ",\"drained\":%s", truth(note->drained));
    put_key(",\"running\":", note->running);
    put_key(",\"ready\":", note->ready);
    fputs(",\"holds\":[", out);
    for (unsigned i = 0; i < note->hold_count; i++) {
        fputs(i ? "," : "", out);
        put_label(&note->holds[i]);
    }
    fputs("]}", out);
}

/* ---- a meeting ---- */
void decided_seed(uint64_t seed)
{
    if (out)
        fprintf(out, "[\"seed\",[],%lu]\n", seed);
}

void decided_agenda(const struct world *w, const struct node *sum, const struct agenda *a)
{
    if (!out)
        return;
    fputs("[\"agenda\",[{", out);
    for (unsigned site = 0, count = 0; site < w->k.sites; site++) {
        const struct note *note = script_note(w, sum, site);
        if (!note || following_stays_out(w, sum, site))
            continue;
        fprintf(out, "%s\"%u\":", count++ ? "," : "", site);
        put_note(note);
    }
    if (!a->all_meet) {
        fputs("}],null]\n", out);
        return;
    }
    put_key("}],[", a->chosen);
    if (a->donor < 0)
        fprintf(out, ",%s,null]]\n", truth(a->over));
    else
        fprintf(out, ",%s,\"%d\"]]\n", truth(a->over), a->donor);
}

void decided_offer(struct key newest, uint32_t generation, uint64_t offered)
{
    if (out)
        fprintf(out, "[\"offered\",[[%u,%lu,%lu],%u],%lu]\n", newest.generation, newest.round,
                newest.step, generation, offered);
}

void decided_wait(const struct restorer *r, struct key chosen, struct key held, bool waits)
{
    if (out)
        fprintf(out, "[\"reason_to_wait\",[%s,%s,[%u,%lu,%lu],[%u,%lu,%lu],%lu],%s]\n",
                truth(r->failed), truth(r->is_empty), chosen.generation, chosen.round, chosen.step,
                held.generation, held.round, held.step, r->saved_step, truth(waits));
}

/* ---- faulty sites ---- */
void decided_strikes(unsigned before, bool has_failed, bool another_has_passed, unsigned strikes,
                     bool is_last)
{
    if (out)
        fprintf(out, "[\"strikes\",[%u,%s,%s],[%u,%s]]\n", before, truth(has_failed),
                truth(another_has_passed), strikes, truth(is_last));
}

void decided_winner(const int drift[SCRIPT_SITES], int site)
{
    if (out)
        fprintf(out, "[\"winner\",[%d,%d,%d],%d]\n", drift[0], drift[1], drift[2], site);
}

/* ---- a site by itself ---- */
void decided_reach(struct world *w, const struct proc *p, uint64_t round, bool took_part,
                   bool reaches)
{
    if (!out)
        return;
    fprintf(out, "[\"reaches\",[%lu", round);
    put_journal(w, p);
    fprintf(out, ",%lu,%s],%s]\n", p->script.version, truth(took_part), truth(reaches));
}

void decided_boundary(const struct world *w, const struct state *state, const struct boundary *b)
{
    if (out)
        fprintf(out,
                "[\"boundary\",[{\"step\":%lu,\"compared_step\":%lu,\"saved_step\":%lu,"
                "\"seal_every\":%u,\"checkpoint_every\":%u,\"first\":%s,\"restored\":%s,"
                "\"newcomers\":%s,\"pace\":%u,\"sealed_step\":%lu,"
                "\"save_asked\":%s}],[%s,%s,%s,%s]]\n",
                state->key.step, b->compared_step, state->saved_step, b->seal_every,
                w->k.checkpoint_every, truth(b->first), truth(b->restored), truth(state->welcomes),
                state->pace, b->sealed_step, truth(state->save_asked), truth(b->compares),
                truth(b->seals), truth(b->saves), truth(b->meets));
}

static void begin_slots(const char *function, const struct world *w, const struct proc *p)
{
    fprintf(out, "[\"%s\",[[", function);
    for (unsigned i = 0; i < SCRIPT_SLOTS; i++) {
        const struct state *seal = &w->site[p->site].script.memory.slot[i];
        fputs(i ? "," : "", out);
        if (seals_is_whole(p, seal))
            put_label(seal);
        else
            fputs("null", out);
    }
    fprintf(out, "],%u", p->script.generation);
}

static void end_slots(int slot)
{
    if (slot < 0)
        fputs("],null]\n", out);
    else
        fprintf(out, "],%d]\n", slot);
}

void decided_resume(struct world *w, const struct proc *p, bool took_part, int slot)
{
    if (!out)
        return;
    begin_slots("slot_to_resume", w, p);
    put_journal(w, p);
    fprintf(out, ",%lu,%s", p->script.version, truth(took_part));
    end_slots(slot);
}

void decided_kept(const struct world *w, const struct proc *p, int slot)
{
    if (!out)
        return;
    begin_slots("committed_slot", w, p);
    fprintf(out, ",%lu", p->script.version);
    end_slots(slot);
}

void decided_save(const struct world *w, const struct proc *p, int slot)
{
    if (!out)
        return;
    begin_slots("slot_to_save", w, p);
    fprintf(out, ",%lu,%lu,%s", p->keep.version, p->keep.step, truth(p->script.leaves));
    end_slots(slot);
}
