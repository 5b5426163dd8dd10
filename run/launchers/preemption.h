/* What `parallel: torchrun` needs when a scheduler ends its job. */
#ifndef VIADUCT_RUN_PREEMPTION_H
#define VIADUCT_RUN_PREEMPTION_H

#include <stdint.h>

/* Tells the ranks which signal stops their site. left_s: until the kill; 0: not known. */
void preemption_note_signal(const char *run_dir, int signo, int64_t left_s);
/* Whether the program has run since that time. A joined site may only have waited for others. */
bool preemption_has_run(const char *run_dir, int64_t since_s);
/* Counts a time limit. True: too many have passed without a new save, and the user was told. */
bool preemption_gets_no_further(const char *run_dir, const char *verb, const char *resume);

#endif
