/* On a full disk the last report and the last words still find room: a file held for them, given up
 * at the end. */
#ifndef VIADUCT_COORDINATOR_ROOM_H
#define VIADUCT_COORDINATOR_ROOM_H

#include "coordinator/shell/shell.h"

void room_keep(struct shell *s);
void room_give_up(const struct shell *s);

#endif
