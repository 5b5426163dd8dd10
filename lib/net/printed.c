/* The codec of MSG_PRINTED. */
#include "lib/net/printed.h"
#include "lib/base/output.h"
#include "lib/net/codec.h"
#include "lib/net/msg.h"

void code_printed(struct codec *c, struct msg_printed *m)
{
    choice(c, &m->kind, PRINTED_TAKEN);
    choice(c, &m->policy, OUTPUT_POLICIES - 1);
    count16(c, &m->rank, RANKS_LIMIT - 1);
    u64(c, &m->stream);
    u64(c, &m->from);
    u64(c, &m->place.end);
    u64(c, &m->place.open_end);
}
