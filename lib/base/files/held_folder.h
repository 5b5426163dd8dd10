/* A folder as a lock for all hosts. Its holder is the process whose entry is alone in it. That
 * entry has a new random name each time, and a folder with an entry cannot be removed. So a process
 * may stall between any two calls, and still never removes or adopts the lock of a later holder. */
#ifndef VIADUCT_BASE_HELD_FOLDER_H
#define VIADUCT_BASE_HELD_FOLDER_H

#include <limits.h>
#include <stdint.h>

struct held_folder {
    char entry[PATH_MAX];   /* the own one; empty while the folder is not held */
    uint64_t seen, seen_ms; /* a hash of another holder's state, and since when it is known */
};

/* Tries once to take the folder. Returns 0, EEXIST if the caller should try again, or another
 * errno. It removes a holder that has shown no progress to the attempts of more than patience_ms.
 * progress: any number that changes while a holder works. */
int held_folder_try(struct held_folder *h, const char *folder, uint64_t progress,
                    uint64_t patience_ms);
/* Shows progress. False: the folder is not held, perhaps because this process has stalled. */
bool held_folder_renew(struct held_folder *h);
void held_folder_release(struct held_folder *h);

#endif
