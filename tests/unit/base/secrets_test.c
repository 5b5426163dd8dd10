/* What counts as a secret, and its masks in texts, files and streams. */
#include <fcntl.h>

#include "lib/base/security/secrets.h"
#include "tests/unit/unit.h"

#define KEY "k3y-0123456789abcdef"

static void expect(const char *name, const char *value, const char *printed, const char *shown)
{
    struct secrets s = {0};
    char text[300];
    snprintf(text, sizeof text, "%s", printed);
    secrets_note(&s, name, value);
    assert_string_equal(secrets_mask_text(&s, text), shown ? shown : printed);
    secrets_free(&s);
}

static void secrets_are_masked(void **state)
{
    (void)state;
    expect("A", KEY, "(" KEY ")", "([A]*****************)");
    expect("PGPASSWORD", "hunter", "hunter!", "******!");
    expect("U", "https://me:s3cr%40t@host/x", "me:s3cr%40t@host", "me:[U]*****@host");
    expect("U", "redis://:abc@host", "redis://:abc@host", "redis://[U]*@host");
    expect("J", "{\"a\":\n\"" KEY "\"}", "\\n'" KEY "'", "\\n'[J]*****************'");
    expect("C", "x\\nAbCdEfGh/0123456789+AbCdEfGh/0123\\n", "AbCdEfGh/0123456789+AbCdEfGh/0123",
           "[C]******************************");
    expect("A", KEY, "cut k3y-0123", "cut ********");
    expect("A", KEY, "cut k3y-0123... here", "cut ********... here");
}

static void ordinary_values_are_left_alone(void **state)
{
    (void)state;
    expect("DTYPE", "bfloat16", "torch.bfloat16", NULL);
    expect("METRIC_KEY", "accuracy", "accuracy 0.9", NULL);
    expect("TOKENIZER", "roberta", "roberta", NULL);
    expect("DATA", "/data/imagenet-2012-train", "/data/imagenet-2012-train/x", NULL);
    expect("MODEL", "meta-llama/Llama-3.1-8B-Instruct-v2", "meta-llama/Llama-3.1-8B-Instruct-v2",
           NULL);
    expect("KEY_FILE", "/proc/self", "/proc/self", NULL);
    expect("MAX_TOKEN", "512", "step 512", NULL);
}

static void a_file_is_masked_wherever_a_piece_ends(void **state)
{
    char path[] = "/tmp/viaduct-secrets-XXXXXX";
    const size_t size = (size_t)3 << 20, n = strlen(KEY);
    struct secrets s = {0};
    char *bytes = malloc(size);
    int fd = mkstemp(path);
    (void)state;
    secrets_note(&s, "A", KEY);
    memset(bytes, '\0', size);
    for (size_t at = 0; at + n + 3 <= size; at += n + 3)
        memcpy(bytes + at, KEY, n + 1);
    const size_t first = 2 * n; /* within the second one */
    assert_int_equal(write(fd, bytes, first), first);
    secrets_mask_file(&s, path, 0);
    assert_int_equal(write(fd, bytes + first, size - first), size - first);
    secrets_mask_file(&s, path, first);
    assert_int_equal(pread(fd, bytes, size, 0), size);
    assert_null(memmem(bytes, size, "k3y", 3));
    close(fd);
    unlink(path);
    free(bytes);
    secrets_free(&s);
}

static void a_stream_is_masked_and_loses_nothing(void **state)
{
    struct process_end end;
    char got[100] = "";
    int ends[2];
    (void)state;
    assert_int_equal(pipe(ends), 0);
    pid_t pid = fork();
    if (pid == 0) {
        struct secrets s = {0};
        secrets_note(&s, "A", KEY);
        dup2(ends[1], STDOUT_FILENO);
        secrets_mask_output(&s);
        for (const char *at = "a " KEY " k3y b k3"; *at; at++, usleep(500))
            (void)!write(STDOUT_FILENO, at, 1);
        _exit(0);
    }
    close(ends[1]);
    for (size_t n = 0; n + 1 < sizeof got && read(ends[0], got + n, 1) == 1;)
        n++;
    close(ends[0]);
    process_wait(pid, &end);
    assert_string_equal(got, "a [A]***************** k3y b k3");
}

/* The file comes from another site. */
static void any_bytes_decode_or_are_refused(void **state)
{
    static const char sound[] = "mask.A=" KEY "\0env.A=x=y\0mask.=\0mask.B=*\0args.0=";
    struct test_random r = {.seed = 11};
    unsigned refused = 0;
    (void)state;
    for (unsigned turn = 0; turn < 5000; turn++) {
        struct secrets s = {0};
        char bytes[sizeof sound], text[] = "** " KEY "... k3y-01";
        memcpy(bytes, sound, sizeof sound);
        for (unsigned i = 0; i < turn % 4; i++)
            bytes[test_u32(&r) % sizeof bytes] = "\0=*m"[test_u32(&r) % 4];
        bool decodes = secrets_decode(&s, bytes, sizeof bytes - (turn % 4 ? turn % 3 : 0));
        refused += !decodes;
        if (turn % 4 == 0)
            assert_string_equal(secrets_get(&s, "env.A"), "x=y");
        assert_int_equal(strlen(secrets_mask_text(&s, text)), sizeof text - 1);
        secrets_free(&s);
    }
    assert_true(refused > 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(secrets_are_masked),
        cmocka_unit_test(ordinary_values_are_left_alone),
        cmocka_unit_test(a_file_is_masked_wherever_a_piece_ends),
        cmocka_unit_test(a_stream_is_masked_and_loses_nothing),
        cmocka_unit_test(any_bytes_decode_or_are_refused),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
