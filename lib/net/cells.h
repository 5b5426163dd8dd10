/* Shared memory that carries the large payloads of one direction of a local link. The sender copies
 * a payload into a cell, and names the cell in its frame. The receiver uses the payload in place.
 *
 * The memory is a sealed memfd. It begins with flags: the receiver raises one when it has mapped
 * the file, and lowers that of a cell when it is done with it. So neither needs a message, and
 * nobody waits: without a free cell, a payload takes the socket.
 *
 * - A file belongs to one connection, although that costs the sender a copy. A receiver may hold a
 *   message after the connection has ended. With one pool per process, the sender could overwrite
 *   that message.
 * - The sender allocates a cell's pages before it uses them. It can then take the socket if the
 *   system refuses. A failed page fault would end the process. The memory limit of a cgroup gives
 *   no refusal, and counts cells like other memory.
 *
 * The receiver maps only a file of the exact size that is sealed against shrinking. A sender can
 * still change a message after it has sent the frame. So the server copies the list of receivers
 * before it checks that list, and never interprets the rest. */
#ifndef VIADUCT_NET_CELLS_H
#define VIADUCT_NET_CELLS_H

#include <stdatomic.h>

#include "lib/net/buffer.h"

#define CELLS 64u                           /* numbered from 1 */
#define CELL_BYTES ((size_t)1088 << 10)     /* the largest payload of MSG_MAIL */
#define CELLS_FLAG_BYTES ((size_t)64 << 10) /* whole pages on each platform, as is a cell */
#define CELLS_FILE_BYTES (CELLS_FLAG_BYTES + CELLS * CELL_BYTES)
struct cells_flags {
    atomic_uchar mapped, busy[CELLS];
};

#define CELL_LEAST_BYTES ((size_t)128 << 10) /* a smaller payload is not worth a cell */
/* Of a process: files that it sends with, files that it receives with, own cells with memory. */
#define CELLS_FILES_MAX 64u
#define CELLS_BACKED_MAX 256u

/* ---- the sender; one thread ---- */
struct cells_out;
struct cells_out *cells_out_new(void); /* NULL: the system or a limit refuses it */
int cells_out_descriptor(const struct cells_out *c);
unsigned cells_out_find(struct cells_out *c, size_t size); /* a free cell for it, or 0 */
void cells_out_fill(struct cells_out *c, unsigned cell, const void *payload, size_t size);
void cells_out_trim(struct cells_out *c); /* as buffer_trim */
/* Frees the cells; NULL is none. Busy ones stay as they are, as long as the receiver uses them. */
void cells_out_free(struct cells_out *c);

/* ---- the receiver, which trusts nothing of the sender ---- */
struct cells_in;
struct cells_in *cells_in_map(int fd); /* NULL: it is no such file, or is refused. Closes fd. */
bool cells_hold(unsigned cell, size_t size); /* whether a frame may name these */
/* Returns a buffer over a cell, which is busy until the last release, in any thread. Its bytes are
 * read-only, and a faulty sender can still change them: copy what you check. NULL: no memory. */
struct buffer *cells_in_take(struct cells_in *c, unsigned cell, size_t size);
void cells_in_release(struct cells_in *c); /* NULL is none. Its buffers stay valid. */

#endif
