/* Machines that ask with the token of a site. */
#ifndef VIADUCT_COORDINATOR_SHELL_ENROL_H
#define VIADUCT_COORDINATOR_SHELL_ENROL_H

#include "coordinator/shell.h"

void shell_enrol(struct shell *s, struct link *link, const struct msg_enrol *m,
                 struct bytes request);
/* Tells those that wait for their turn that the run has ended. */
void shell_dismiss_applicants(struct shell *s);

#endif
