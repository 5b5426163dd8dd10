/* Writes what the model decides in place of python/viaduct/loop/, as JSON lines:
 * [function, arguments, result]. test_replay.py gives the same arguments to the Python code. */
#ifndef VIADUCT_TESTS_SIM_DECISIONS_H
#define VIADUCT_TESTS_SIM_DECISIONS_H

#include "tests/sim/script.h"

bool decisions_open(const char *path); /* without it, nothing is written */
bool decisions_close(void);            /* false: a write has failed */
void decided_seed(uint64_t seed);
void decided_agenda(const struct world *w, const struct node *sum, const struct agenda *a);
void decided_offer(struct key newest, uint32_t generation, uint64_t offered);
void decided_reach(struct world *w, const struct proc *p, uint64_t round, bool took_part,
                   bool reaches);
void decided_wait(const struct restorer *r, struct key chosen, struct key held, bool waits);
void decided_boundary(const struct world *w, const struct state *state, const struct boundary *b);
void decided_strikes(unsigned before, bool has_failed, bool another_has_passed, unsigned strikes,
                     bool is_last);
void decided_winner(const int drift[SCRIPT_SITES], int site); /* -1: none */
/* slot -1: none */
void decided_resume(struct world *w, const struct proc *p, bool took_part, int slot);
void decided_kept(const struct world *w, const struct proc *p, int slot);
void decided_save(const struct world *w, const struct proc *p, int slot);

#endif
