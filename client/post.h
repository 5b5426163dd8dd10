/* Messages between the ranks of `parallel: torchrun`, for python/viaduct/common/messages/post.py.
 * Like link.h, this is no part of the promise of viaduct.h.
 *
 * A line is the stream to one server for one urgency; the caller chooses among them. Any thread may
 * call. Calls wait for `wait_ms` at most, so that Python's signal handlers get their turn.
 * The caller has checked ranks, lines, and sizes against lib/net/mail.h.
 *
 * - Small messages have their own connections and threads. The sum of a loss does not wait behind
 *   the gradients.
 * - A message is kept until it is acknowledged, and a sender may have only a limited number of
 *   bytes under way (its credit). A connection may break, and a server's memory is bounded.
 * - Small data travels in its call's description, and acknowledgements travel with later messages.
 *   Each message wakes a server and two threads. */
#ifndef VIADUCT_CLIENT_POST_H
#define VIADUCT_CLIENT_POST_H

#include "client/viaduct.h"

enum viaduct_post_result {
    VIADUCT_POST_DONE,
    VIADUCT_POST_AGAIN,  /* the time is over, and nothing was done */
    VIADUCT_POST_LOST,   /* viaduct_post_loss says why */
    VIADUCT_POST_CLOSED, /* the sender has closed */
    VIADUCT_POST_DIED,   /* the sender has gone without that */
};

struct viaduct_post;

struct viaduct_post_line {
    const char *address;
    uint32_t site, slot, instance;
    bool urgent;
};

struct viaduct_post_config {
    const char *run_dir, *site, *node_key;
    uint64_t start, nonce;
    uint32_t channel, rank, site_rank, site_count, line_count;
    const uint32_t *site_index, *site_ranks;
    const struct viaduct_post_line *line;
    /* for each rank, a bit for each line that brings its messages */
    const uint64_t *lines_from;
};

struct viaduct_post_taken {
    void *item; /* for viaduct_post_release */
    const void *body;
    uint32_t size, sender;
};

/* Bytes of any size, as the messages KEY/0, KEY/1, ... One that is not full is the last. */
struct viaduct_post_row {
    const void *key;
    uint32_t key_size;
    uint8_t *data;
    uint64_t size, done; /* after VIADUCT_POST_AGAIN, the next call goes on at `done` */
};
#define VIADUCT_POST_TURN_PIECES 16 /* sent in one call, so that other receivers get their turn */

enum viaduct_post_use {
    VIADUCT_POST_MEASURE, /* the messages stay */
    VIADUCT_POST_COPY,
    VIADUCT_POST_ADD_FP32,
};

VIADUCT_API int viaduct_post_open(const struct viaduct_post_config *config,
                                  struct viaduct_post **out, struct viaduct_error *error);
/* Done when all servers have answered. */
VIADUCT_API int viaduct_post_connect(struct viaduct_post *p, uint32_t wait_ms);
/* line -1: to this rank itself. to: ranks of 16 bits, little-endian.
 * encoding -1: they get the body. Otherwise it is an addend, and they get the sum of theirs. */
VIADUCT_API int viaduct_post_send(struct viaduct_post *p, int32_t line, const void *to,
                                  uint32_t to_count, const void *key, uint32_t key_size,
                                  const void *body, uint32_t size, int32_t encoding,
                                  uint32_t wait_ms);
/* sender -1: anyone. out->sender also names a rank that has gone. */
VIADUCT_API int viaduct_post_take(struct viaduct_post *p, int32_t sender, const void *key,
                                  uint32_t key_size, struct viaduct_post_taken *out,
                                  uint32_t wait_ms);
VIADUCT_API void viaduct_post_release(void *item);
/* The messages take these lines in turn. */
VIADUCT_API int viaduct_post_send_row(struct viaduct_post *p, const int8_t *lines,
                                      uint32_t line_count, const void *to, uint32_t to_count,
                                      struct viaduct_post_row *row, uint32_t wait_ms);
/* In the end, `done` is what the sender has sent. Messages that reach beyond `size` are dropped. */
VIADUCT_API int viaduct_post_take_row(struct viaduct_post *p, int32_t sender,
                                      enum viaduct_post_use use, struct viaduct_post_row *row,
                                      uint32_t wait_ms);
/* Returns the line that failed, or -1. */
VIADUCT_API int viaduct_post_loss(struct viaduct_post *p, struct viaduct_error *error);
/* Done when the servers hold all that was sent, or cannot get it. */
VIADUCT_API int viaduct_post_close(struct viaduct_post *p, uint32_t wait_ms);
/* The only call for a forked child: it closes its copies of the sockets. */
VIADUCT_API void viaduct_post_disown(struct viaduct_post *p);
VIADUCT_API void viaduct_post_free(struct viaduct_post *p); /* when no call is under way */

#endif
