/* process: what a process relies on from its parent, what it passes on to the programs that it
 * starts, and how its children ended. main() calls process_begin() first; a program is started by
 * process_fork() and, in the child, process_before_exec(); nobody else changes dispositions, masks
 * or limits for others. */
#ifndef VIADUCT_BASE_PROCESS_H
#define VIADUCT_BASE_PROCESS_H

#include <stdint.h>
#include <sys/types.h>

/* Whatever the parent left: descriptors 0 to 2 are open and block; signals have their default
 * action and none is blocked; SIGPIPE and SIGXFSZ are errors of a write; soft limits of open files,
 * file size and stack suffice; the umask leaves the owner his rights. Ignored INT, QUIT, TERM and
 * HUP stay ignored (nohup, `&` of a script). own_files: descriptors from 3 on are the parent's and
 * not for our children; false: `viaduct run` gave them. */
void process_begin(bool own_files);

/* As fork(); every signal is blocked in the child until process_before_exec(). */
pid_t process_fork(void);
/* In the child, before exec. ours: a role of this program, which outlives INT, TERM and HUP until
 * it decides otherwise; else default dispositions (an ignored HUP stays so, as nohup means it), an
 * empty mask and the soft limits of before process_begin. */
void process_before_exec(bool ours);

/* Descriptors from this one on are not for the program that this process starts. */
void process_close_at_exec(unsigned first);

/* Bytes that a file of a script may have (`ulimit -f`); UINT64_MAX: no limit. */
uint64_t process_file_limit_bytes(void);
/* Whether it is a terminal that obeys escape codes, and whether the user wants colours on it. */
bool process_has_screen(int fd);
bool process_has_colours(int fd);

/* Whether the parent wants a signal ignored: SIGHUP under nohup. */
bool process_ignores(int signo);

/* For a trainer of somebody else, in its own process: INT, TERM and HUP do not end it, unless it
 * has handlers of its own. What it starts gets the default. */
void process_outlive_signals(void);

/* An agent sends it to a script that has not noticed the end of the run. python/viaduct/ending.py
 * turns it into SystemExit. */
#define PROCESS_END_SIGNAL (SIGRTMIN + 6)
/* That signal flushes all streams before it kills, unless the program has a handler of its own. */
void process_flush_at_end_signal(void);

/* What follows "killed by signal N" for a person: "" or " (WORDS)". */
const char *process_signal_words(int signo);

/* How a child ended: signo 0: by itself, with `code`; else code is -1. */
struct process_end {
    int code, signo;
};
enum process_state {
    PROCESS_RUNS, /* or has ended, and a tracer has not let go of it yet */
    PROCESS_ENDED,
    /* no child of this process: nobody can know how it ended */
    PROCESS_LOST,
};
enum process_state process_look(pid_t child, struct process_end *end); /* never waits */
enum process_state process_wait(pid_t child, struct process_end *end); /* never PROCESS_RUNS */
/* How a child of another process has ended; {-1, -1} once that process has reaped it. */
struct process_end process_zombie_end(pid_t pid, uint64_t start_ticks);
/* as a shell has it: 128 + signal; 1: lost */
int process_exit_code(struct process_end end);
/* A subreaper gets children that it did not start. Takes the exit status of those that have ended;
 * of its own ones, for which is_own says so, it leaves it. */
void process_reap_adopted(bool (*is_own)(void *arg, pid_t child), void *arg);

/* Start time of a process in clock ticks since boot (field 22 of /proc/PID/stat): with the pid it
 * names one process for ever. 0: gone. */
uint64_t process_start_ticks(pid_t pid);
bool process_is_suspended(pid_t pid); /* by Ctrl-Z or SIGSTOP; false when there is none */
bool process_is_busy(pid_t pid);      /* it runs, or waits for a core or a disk */

/* Signals that come within a second are one wish to stop: a terminal, a wrapper and a service
 * manager may all pass on the same one. */
/* first_ms 0: nobody wishes it; again: somebody does not want to wait */
struct process_wishes {
    uint64_t first_ms;
    bool again;
};
/* AGAIN: a second or more after the first: end at once */
enum process_wish { WISH_FIRST, WISH_SAME, WISH_AGAIN };
enum process_wish process_wish(struct process_wishes *w, uint64_t now_ms);
/* Restarts the one-second window. Call it if handling the first signal can block, because signals
 * that arrive in that time are seen late. */
void process_wish_handled(struct process_wishes *w, uint64_t now_ms);

#endif
