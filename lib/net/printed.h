/* MSG_PRINTED: the agent of a joined site sends what its ranks print, beside the protocol. Other
 * folders include lib/net/msg.h. */
#ifndef VIADUCT_NET_PRINTED_H
#define VIADUCT_NET_PRINTED_H

#include "lib/net/decision.h"

/* How far the coordinator has a rank's file, in bytes. */
struct printed_place {
    uint64_t end;      /* of the last whole line */
    uint64_t open_end; /* of the last unfinished line that was sent as it stood */
};

enum printed_kind {
    PRINTED_POLICY, /* agent: whether it sends; first on each link */
    PRINTED_ASK,    /* agent: how far is the rank's stream? One that is new begins at `from` */
    PRINTED_PLACE,  /* the answer */
    PRINTED_LINES,  /* agent: bytes from `from` up to `place`; payload: lines of base/output.h */
    PRINTED_TAKEN,  /* the answer, also if the lines could not be stored */
};

struct msg_printed {
    uint8_t kind;   /* enum printed_kind */
    uint8_t policy; /* enum output_policy */
    uint16_t rank;  /* in its site */
    uint64_t stream, from;
    struct printed_place place;
};

void code_printed(struct codec *c, struct msg_printed *m);

#endif
