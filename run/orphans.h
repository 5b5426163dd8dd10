/* Processes that a script started and that nobody has ended, as after a second Ctrl-C. */
#ifndef VIADUCT_RUN_ORPHANS_H
#define VIADUCT_RUN_ORPHANS_H

/* Kills what this process has adopted as a subreaper from the sessions of its agents.
 * keeps_spares: the spare processes of unchanged programs stay, for the start after a pause. */
void orphans_end(bool keeps_spares);

#endif
