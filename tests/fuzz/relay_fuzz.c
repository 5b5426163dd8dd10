/* The input is a series of events at a relay: messages of any kind over eight connections, their
 * ends, and time. What it sends can be encoded, and in the end it holds nothing. */
#include "lib/base/base.h"
#include "ps/relay.h"

static void on_ready(void *peer)
{
    CHECK(peer != NULL);
}

static void on_replaced(void *peer)
{
    *(struct relay_seat **)peer = NULL;
}

/* From few values, so that ranks meet. frame_fuzz.c has the decoder. */
static struct msg_mail message_of(struct reader *r)
{
    unsigned a = get_u8(r), b = get_u8(r), c = get_u8(r);
    return (struct msg_mail){.kind = a % 8,
                             .rank = a / 8 % 4,
                             .to_count = a / 32,
                             .received = b,
                             .encoding = c % 6,
                             .open = {.world = {c % 4, 2, {0, 1}, {2, 1 + (c >> 2 & 1)}},
                                      .urgent = c & 8,
                                      .again = c & 16,
                                      .nonce = c >> 5}};
}

static int receive(struct relay *relay, struct relay_seat **seat, uint8_t site, struct reader *r)
{
    struct err err = ERR_INIT;
    struct msg_mail m = message_of(r);
    if (!*seat)
        return relay_open(relay, (void *)seat, site, &m, seat, &err);
    size_t size = get_u8(r) % 64;
    const uint8_t *payload = get_bytes(r, size);
    return payload ? relay_receive(relay, *seat, &m, (struct bytes){payload, size}, NULL, &err) : 0;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct relay relay = {.ready = on_ready, .replaced = on_replaced};
    struct relay_seat *seats[8] = {0};
    for (struct reader r = reader_over(data, size); reader_left(&r);) {
        unsigned event = get_u8(&r), what = event / 8 % 4;
        struct relay_seat **seat = &seats[event % 8];
        struct msg_mail m;
        const struct mail_item *item;
        uint8_t bytes[256];
        struct writer w = writer_over(bytes, sizeof bytes);
        bool ends = what == 1 || (what == 0 && receive(&relay, seat, event % 2, &r) < 0);
        if (ends && *seat) {
            relay_detach(*seat, r.pos + event / 32);
            *seat = NULL;
        }
        if (what == 2 && *seat && relay_next(*seat, &m, &item))
            CHECK(msg_encode(MSG_MAIL, &m, &w) && (item != NULL) == (m.kind >= MAIL_DATA));
        if (what == 3)
            relay_tick(&relay, r.pos);
    }
    relay_fini(&relay);
    CHECK(relay.held_bytes == 0 && relay.seats == 0);
    return 0;
}
