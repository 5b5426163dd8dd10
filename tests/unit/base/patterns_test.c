/* Patterns mask the same bytes, however a stream is cut into writes. */
#include <setjmp.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cmocka.h>

#include "lib/base/base.h"
#include "lib/base/security/patterns.h"

static const char stored[] =
    "pattern.mail=[\\w.]+@[\\w.]+\0pattern.id=\\bP-\\d{6}\\b\0"
    "pattern.name=^name: \\K.+\0pattern.slow=(q+)+\\d\0mask.KEY=top P-000000 secret";
static struct secrets masks;

/* Each read of the filter gets one piece. */
static void check_stream(const char *text, size_t piece_bytes, const char *wanted)
{
    int ends[2];
    struct process_end end;
    size_t size = strlen(text);
    assert_int_equal(socketpair(AF_UNIX, SOCK_SEQPACKET, 0, ends), 0);
    pid_t pid = fork();
    for (size_t at = 0; pid == 0 && at < size; at += piece_bytes)
        if (write(ends[1], text + at, MIN(piece_bytes, size - at)) < 0)
            _exit(1);
    if (pid == 0)
        _exit(0);
    close(ends[1]);
    FILE *out = tmpfile();
    CHECK(out);
    char *got = calloc(size + 2, 1);
    secrets_mask_stream(&masks, ends[0], fileno(out));
    process_wait(pid, &end);
    assert_int_equal(pread(fileno(out), got, size + 1, 0), size);
    assert_string_equal(got, wanted);
    close(ends[0]);
    fclose(out);
    free(got);
}

static void writes_of_any_size(void **state)
{
    (void)state;
    char text[] = "to m\303\274ll@example.org, m\374ll@example.org\nname: A B\r\nP-1234567 "
                  "stays\rtop P-000000 secret\nP-123456@example.org P-123456";
    const char *wanted = "to [mail]***********, [mail]**********\nname: ***\r\nP-1234567 "
                         "stays\r[KEY[id]***********\n[id]**************** [id]****";
    for (size_t piece_bytes = 1; piece_bytes <= sizeof text; piece_bytes++)
        check_stream(text, piece_bytes, wanted);
    assert_string_equal(secrets_mask_text(&masks, text), wanted);
}

static void a_line_longer_than_the_buffer(void **state)
{
    (void)state;
    enum { WORD_BYTES = 9, BYTES = 50000 * WORD_BYTES };
    static char text[BYTES + 1], wanted[BYTES + 1];
    for (size_t i = 0; i < BYTES; i++) {
        text[i] = "P-123456 "[i % WORD_BYTES];
        wanted[i] = "[id]**** "[i % WORD_BYTES];
    }
    check_stream(text, 10007, wanted);
}

static void a_pattern_that_gives_up_masks_its_line(void **state)
{
    (void)state;
    check_stream("one\nqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqq 1\ntwo", 100,
                 "one\n[unchecked]*******************************\ntwo");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(writes_of_any_size),
        cmocka_unit_test(a_line_longer_than_the_buffer),
        cmocka_unit_test(a_pattern_that_gives_up_masks_its_line),
    };
    CHECK(secrets_decode(&masks, stored, sizeof stored));
    cmocka_set_message_output(CM_OUTPUT_TAP);
    int failed = cmocka_run_group_tests(tests, NULL, NULL);
    secrets_free(&masks);
    return failed;
}
