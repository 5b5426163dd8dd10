/* Messages that have arrived and are not yet taken, by key. No I/O. */
#ifndef VIADUCT_CLIENT_MAILBOX_H
#define VIADUCT_CLIENT_MAILBOX_H

#include "ps/ps.h"

#define MAILBOX_BUCKETS 4096

struct mailbox { /* begins as zeros */
    struct mail_item *first[MAILBOX_BUCKETS], *last[MAILBOX_BUCKETS];
};

unsigned mailbox_bucket(const struct mail_key *key);
void mailbox_put(struct mailbox *b, struct mail_item *item);
/* The oldest one, or NULL. sender -1: anyone. */
struct mail_item *mailbox_find(struct mailbox *b, int sender, const struct mail_key *key,
                               bool takes);
void mailbox_clear(struct mailbox *b);

#endif
