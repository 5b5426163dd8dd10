/* Payloads in shared memory: they arrive as over the socket, and a faulty peer can do no harm. */
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>

#include "lib/net/link_private.h"
#include "tests/unit/net/link_bench.h"

#define COUNT (CELLS + 8)

static size_t size_of(unsigned i)
{
    static const size_t sizes[] = {
        CELL_LEAST_BYTES, CELL_LEAST_BYTES - 1, CELL_BYTES, 7, CELL_BYTES + 1, 300001};
    return i < ARRAY_LEN(sizes) ? sizes[i] : CELL_LEAST_BYTES + i;
}

static bool fits(unsigned i)
{
    return size_of(i) >= CELL_LEAST_BYTES && size_of(i) <= CELL_BYTES;
}

/* ---- over a link: the dialer sends the next message when the server has answered ---- */
static struct talk {
    bool server_uses, dialer_uses, holds;
    void (*tamper)(struct link *link); /* in place of the second message */
    unsigned in_cells;
    struct buffer *held[COUNT];
    const uint8_t *came[COUNT];
} talk;

static void send_next(struct side *s)
{
    struct err e = ERR_INIT;
    unsigned i = s->messages;
    struct bytes payload = {s->b->pattern + i, size_of(i)};
    if (i == COUNT)
        link_close(s->link);
    else if (i == 1 && talk.tamper)
        talk.tamper(s->link);
    else
        assert_ok(link_send_from(s->link, MSG_STATUS, &(struct msg_status){0}, payload, NULL, &e));
}

static void on_answer(void *arg, struct link *link, enum msg_type type, void *msg,
                      const uint8_t *payload, size_t size)
{
    struct side *s = arg;
    (void)link, (void)type, (void)msg, (void)payload, (void)size;
    s->messages++;
    send_next(s);
}

static void on_payload(void *arg, struct link *link, enum msg_type type, void *msg,
                       const uint8_t *payload, size_t size)
{
    struct side *s = arg;
    struct err e = ERR_INIT;
    unsigned i = s->messages++;
    assert_int_equal(size, size_of(i));
    assert_int_equal((uintptr_t)payload % 16, 0);
    assert_true(memcmp(payload, s->b->pattern + i, size) == 0);
    talk.in_cells += link->cells.taken != NULL;
    talk.held[i] = talk.holds ? buffer_hold(link_buffer(link)) : NULL;
    talk.came[i] = payload;
    assert_ok(link_send(link, type, 0, msg, NULL, 0, &e));
}

static void adopt(void *arg, struct link *link, const struct msg_hello *peer)
{
    server_opened(arg, link, peer);
    link->ops.message = on_payload;
    if (talk.server_uses)
        link_use_cells(link);
}

static void begin(void *arg, struct link *link, const struct msg_hello *peer)
{
    on_opened(arg, link, peer);
    link->ops.message = on_answer;
    if (talk.dialer_uses)
        link_use_cells(link);
    send_next(arg);
}

/* Returns how many payloads came in cells. */
static unsigned converse(struct bench *b, bool tls, struct talk how)
{
    static const struct link_ops ops = {adopt, on_payload, server_closed};
    struct err e = ERR_INIT;
    struct msg_hello server = hello_of(ROLE_PS, "job-a"), dialer = hello_of(ROLE_WORKER, "job-a");
    char address[ADDRESS_LIMIT];
    snprintf(address, sizeof address, tls ? "tls:127.0.0.1:0" : "unix:%s/s", b->dir);
    talk = how;
    b->server = b->dialer = (struct side){.b = b};
    assert_ok(net_listen(b->loop, address, b->ps, &server, &ops, b, &b->listener, &e));
    dial_as(b, b->worker, &dialer);
    b->dialer.link->ops.opened = begin;
    run(b);
    loop_free(b->loop); /* also what lingers of the links */
    assert_ok(loop_new(&b->loop, &e));
    assert_int_equal(b->server.messages, how.tamper ? 1 : COUNT);
    return talk.in_cells;
}

static const struct talk both = {.server_uses = true, .dialer_uses = true};

static void cells_serve_again_and_again(void **state)
{
    unsigned fitting = 0;
    for (unsigned i = 1; i < COUNT; i++) /* the first one brings the file */
        fitting += fits(i);
    assert_true(fitting > CELLS);
    assert_int_equal(converse(*state, false, both), fitting);
}

static void held_payloads_outlive_the_link_and_later_ones_take_the_socket(void **state)
{
    struct bench *b = *state;
    struct talk how = both;
    how.holds = true;
    assert_int_equal(converse(b, false, how), CELLS);
    for (unsigned i = 0; i < COUNT; i++) {
        assert_true(memcmp(talk.came[i], b->pattern + i, size_of(i)) == 0);
        buffer_release(talk.held[i]);
    }
}

static void one_unwilling_end_and_tls_get_all_bytes_over_the_socket(void **state)
{
    assert_int_equal(converse(*state, false, (struct talk){.dialer_uses = true}), 0);
    assert_int_equal(converse(*state, false, (struct talk){.server_uses = true}), 0);
    assert_int_equal(converse(*state, true, both), 0);
}

static void a_refused_file_leaves_the_socket(void **state)
{
    struct rlimit before;
    assert_int_equal(getrlimit(RLIMIT_FSIZE, &before), 0);
    assert_int_equal(setrlimit(RLIMIT_FSIZE, &(struct rlimit){32 << 20, before.rlim_max}), 0);
    unsigned in_cells = converse(*state, false, both);
    assert_int_equal(setrlimit(RLIMIT_FSIZE, &before), 0);
    assert_int_equal(in_cells, 0);
}

static void a_refused_descriptor_leaves_the_bytes(void **state)
{
    int ends[2];
    char bytes[] = "abc", came[8];
    struct err e = ERR_INIT;
    (void)state;
    assert_int_equal(socketpair(AF_UNIX, SOCK_STREAM, 0, ends), 0);
    struct wire out = {.fd = ends[0], .passes_file = true, .file_out = -1},
                in = {.fd = ends[1], .takes_file = true};
    assert_int_equal(wire_send(&out, &(struct iovec){bytes, 3}, 1, &e), 3);
    assert_int_equal(wire_recv(&in, came, sizeof came, &e), 3);
    assert_false(out.passes_file || in.has_file);
    close(ends[0]);
    close(ends[1]);
}

static struct frame_head wrong_head;

static void send_wrong_head(struct link *link)
{
    uint8_t frame[256];
    const char *wrong;
    struct frame_head h;
    size_t size = raw_frame(frame, MSG_STATUS, &(struct msg_status){0}, link->next_out, "");
    assert_true(frame_head_decode(frame, &h, &wrong));
    h.cell = wrong_head.cell;
    h.payload_size = wrong_head.payload_size;
    frame_finish(&h, frame);
    assert_int_equal(write(link->wire.fd, frame, size), size);
}

static void a_payload_outside_the_cells_ends_the_link(void **state)
{
    struct bench *b = *state;
    const struct frame_head heads[] = {{.cell = 1, .payload_size = 1}, /* without a file */
                                       {.cell = CELLS + 1, .payload_size = 1},
                                       {.cell = UINT32_MAX},
                                       {.cell = CELLS, .payload_size = CELL_BYTES + 1}};
    for (unsigned i = 0; i < ARRAY_LEN(heads); i++) {
        wrong_head = heads[i];
        converse(b, false,
                 (struct talk){.server_uses = true, .dialer_uses = i, .tamper = send_wrong_head});
        assert_int_equal(b->server.why.code, ERR_CORRUPT);
        assert_non_null(strstr(b->server.why.text, "outside the shared memory"));
    }
}

/* ---- the memory alone ---- */
static bool is_mapped(size_t size, int seals)
{
    int fd = memfd_create("test", MFD_ALLOW_SEALING);
    assert_int_equal(ftruncate(fd, (off_t)size), 0);
    assert_int_equal(fcntl(fd, F_ADD_SEALS, seals), 0);
    struct cells_in *in = cells_in_map(fd);
    cells_in_release(in);
    assert_int_equal(fcntl(fd, F_GETFD), -1);
    return in != NULL;
}

static void only_a_sealed_file_of_the_right_size_is_mapped(void **state)
{
    (void)state;
    assert_true(is_mapped(CELLS_FILE_BYTES, F_SEAL_SHRINK));
    assert_false(is_mapped(CELLS_FILE_BYTES, F_SEAL_GROW));
    assert_false(is_mapped(CELLS_FILE_BYTES - 4096, F_SEAL_SHRINK));
    assert_false(is_mapped(CELLS_FILE_BYTES, F_SEAL_SHRINK | F_SEAL_WRITE));
    assert_null(cells_in_map(open("/dev/zero", O_RDWR)));
}

static size_t cells_with_memory(const struct cells_out *out)
{
    struct stat file;
    assert_int_equal(fstat(cells_out_descriptor(out), &file), 0);
    return (size_t)file.st_blocks * 512 / CELL_BYTES;
}

static void idle_cells_lose_their_memory_and_busy_ones_keep_it(void **state)
{
    struct cells_out *out = cells_out_new();
    (void)state;
    assert_int_equal(cells_out_find(out, CELL_BYTES), 0);
    struct cells_in *in = cells_in_map(dup(cells_out_descriptor(out)));
    struct buffer *taken[8];
    for (unsigned i = 0; i < ARRAY_LEN(taken); i++) {
        assert_int_equal(cells_out_find(out, CELL_BYTES), i + 1);
        cells_out_fill(out, i + 1, "kept", 5);
        taken[i] = cells_in_take(in, i + 1, 5);
    }
    for (unsigned i = 1; i < ARRAY_LEN(taken); i++)
        buffer_release(taken[i]);
    cells_out_trim(out);
    assert_true(cells_with_memory(out) >= ARRAY_LEN(taken));
    cells_out_trim(out);
    assert_in_range(cells_with_memory(out), 1, 2); /* a system may give huge pages */
    assert_int_equal(cells_out_find(out, CELL_BYTES), 2);
    cells_out_free(out);
    cells_in_release(in);
    assert_string_equal((const char *)buffer_data(taken[0]), "kept");
    buffer_release(taken[0]);
}

static void a_cell_grows_with_its_payloads(void **state)
{
    struct cells_out *out = cells_out_new();
    struct cells_in *in = cells_in_map(dup(cells_out_descriptor(out)));
    (void)state;
    assert_int_equal(cells_out_find(out, CELL_LEAST_BYTES), 1);
    assert_int_equal(cells_out_find(out, CELL_BYTES), 1);
    assert_true(cells_with_memory(out) >= 1);
    cells_out_free(out);
    cells_in_release(in);
}

static void a_process_has_only_so_many_files_and_cells(void **state)
{
    struct cells_out *out[CELLS_FILES_MAX];
    struct cells_in *in[CELLS_FILES_MAX];
    (void)state;
    for (unsigned turn = 0; turn < 2; turn++) { /* the second shows that all was given back */
        unsigned filled = 0;
        for (unsigned i = 0; i < CELLS_FILES_MAX; i++) {
            assert_non_null(out[i] = cells_out_new());
            assert_non_null(in[i] = cells_in_map(dup(cells_out_descriptor(out[i]))));
            for (unsigned cell; (cell = cells_out_find(out[i], CELL_BYTES)); filled++)
                cells_out_fill(out[i], cell, "", 1);
        }
        assert_int_equal(filled, CELLS_BACKED_MAX);
        assert_null(cells_out_new());
        assert_null(cells_in_map(dup(cells_out_descriptor(out[0]))));
        for (unsigned i = 0; i < CELLS_FILES_MAX; i++) {
            cells_out_free(out[i]);
            cells_in_release(in[i]);
        }
    }
}

#define T(f) cmocka_unit_test_setup_teardown(f, set_up, tear_down)
int main(void)
{
    const struct CMUnitTest tests[] = {
        T(cells_serve_again_and_again),
        T(held_payloads_outlive_the_link_and_later_ones_take_the_socket),
        T(one_unwilling_end_and_tls_get_all_bytes_over_the_socket),
        T(a_refused_file_leaves_the_socket),
        cmocka_unit_test(a_refused_descriptor_leaves_the_bytes),
        T(a_payload_outside_the_cells_ends_the_link),
        cmocka_unit_test(only_a_sealed_file_of_the_right_size_is_mapped),
        cmocka_unit_test(idle_cells_lose_their_memory_and_busy_ones_keep_it),
        cmocka_unit_test(a_cell_grows_with_its_payloads),
        cmocka_unit_test(a_process_has_only_so_many_files_and_cells),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
