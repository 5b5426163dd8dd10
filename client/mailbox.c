/* A hash table whose chains keep the order of arrival. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/checksum.h"
#include "client/mailbox.h"

unsigned mailbox_bucket(const struct mail_key *key)
{
    return (unsigned)(xxh64_of(key->bytes, key->size, 0) % MAILBOX_BUCKETS);
}

void mailbox_put(struct mailbox *b, struct mail_item *item)
{
    unsigned i = mailbox_bucket(&item->key);
    item->next = NULL;
    *(b->first[i] ? &b->last[i]->next : &b->first[i]) = item;
    b->last[i] = item;
}

struct mail_item *mailbox_find(struct mailbox *b, int sender, const struct mail_key *key,
                               bool takes)
{
    unsigned i = mailbox_bucket(key);
    for (struct mail_item *item = b->first[i], *before = NULL; item; item = item->next) {
        if ((sender < 0 || item->rank == sender) && item->key.size == key->size &&
            memcmp(item->key.bytes, key->bytes, key->size) == 0) {
            if (!takes)
                return item;
            *(before ? &before->next : &b->first[i]) = item->next;
            if (b->last[i] == item)
                b->last[i] = before;
            return item;
        }
        before = item;
    }
    return NULL;
}

void mailbox_clear(struct mailbox *b)
{
    for (unsigned i = 0; i < MAILBOX_BUCKETS; i++)
        while (b->first[i]) {
            struct mail_item *item = b->first[i];
            b->first[i] = item->next;
            mail_item_free(item);
        }
}
