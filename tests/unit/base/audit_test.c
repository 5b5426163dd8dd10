/* The audit log under several writers, kills, torn lines and file systems without flock. */
#include <errno.h>
#include <setjmp.h>
#include <signal.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cmocka.h>

#include "lib/base/security/audit.h"
#include "lib/base/base.h"

static enum { WORKS, IS_MISSING, GRANTS_ALL, KINDS } locks;
static char top[32];
static unsigned lock_calls;

int flock(int fd, int operation)
{
    lock_calls++;
    errno = ENOSYS;
    return locks == WORKS ? (int)syscall(SYS_flock, fd, operation) : -(locks == IS_MISSING);
}

static int enter(void **state)
{
    (void)state;
    locks = WORKS;
    snprintf(top, sizeof top, "/tmp/viaduct-audit-XXXXXX");
    return !mkdtemp(top) || chdir(top) || mkdir("state", 0700);
}

static int leave(void **state)
{
    (void)state;
    struct process_end end;
    pid_t pid = fork();
    if (pid == 0)
        _exit(execlp("rm", "rm", "-r", top, NULL));
    process_wait(pid, &end);
    return end.code;
}

static int add(enum audit_action action, const char *text, bool once)
{
    return audit_add(".", &(struct audit_entry){.action = action, .text = text, .once = once},
                     &(struct err)ERR_INIT);
}

static off_t log_bytes(void)
{
    return fs_real.size(NULL, AUDIT_FILE);
}

/* Entries of that action, or -1 if the chain is broken. */
static int count(enum audit_action action)
{
    char line[AUDIT_LINE_BYTES], name[AUDIT_TEXT_BYTES];
    struct audit_head head = {0}, stored = {0};
    int found = 0;
    bool whole = audit_head_read(".", &stored, &(struct err)ERR_INIT) == 0;
    FILE *f = fopen(AUDIT_FILE, "re");
    CHECK(f);
    while (whole && fgets(line, sizeof line, f)) {
        whole = audit_line_follows(&head, line, strlen(line) - 1) &&
                audit_line_decode(line, strlen(line) - 1, &head);
        audit_line_text(line, "action", name);
        found += strcmp(name, audit_action_name(action)) == 0;
    }
    fclose(f);
    return whole && strcmp(head.chain, stored.chain) == 0 ? found : -1;
}

static pid_t start_writer(unsigned entries)
{
    pid_t pid = fork();
    for (unsigned i = 0; pid == 0 && i < entries; i++)
        if (add(AUDIT_READ, "a source", false) < 0)
            _exit(1);
    if (pid == 0)
        _exit(0);
    return pid;
}

static void writers_make_one_chain(void **state)
{
    (void)state;
    enum { WRITERS = 4, ENTRIES = 8 };
    for (locks = WORKS; locks < KINDS; locks++) {
        pid_t pid[WRITERS];
        struct process_end end;
        for (unsigned i = 0; i < WRITERS; i++)
            pid[i] = start_writer(ENTRIES);
        for (unsigned i = 0; i < WRITERS; i++)
            process_wait(pid[i], &end);
        assert_int_equal(count(AUDIT_READ), (locks + 1) * WRITERS * ENTRIES);
    }
}

static void a_killed_writer_breaks_nothing(void **state)
{
    (void)state;
    enum { KILLS = 6 };
    for (unsigned i = 0; i < KILLS; i++) {
        struct process_end end;
        off_t before = MAX(log_bytes(), 0);
        locks = i ? WORKS : IS_MISSING;
        pid_t pid = start_writer(UINT32_MAX);
        while (log_bytes() <= before)
            usleep(100 + 300 * i);
        kill(pid, SIGKILL);
        process_wait(pid, &end);
        assert_int_equal(add(AUDIT_STOPPED, "", false), 0);
    }
    assert_int_equal(count(AUDIT_STOPPED), KILLS);
}

static void a_full_disk_is_an_error_and_leaves_a_gap(void **state)
{
    (void)state;
    struct rlimit was;
    getrlimit(RLIMIT_FSIZE, &was);
    assert_int_equal(add(AUDIT_STARTED, "", false), 0);
    for (int i = 0; i < 5; i++) {
        setrlimit(RLIMIT_FSIZE,
                  &(struct rlimit){(rlim_t)(log_bytes() + 1 + 40L * i), was.rlim_max});
        int rc = add(AUDIT_READ, "", false);
        setrlimit(RLIMIT_FSIZE, &was);
        assert_int_equal(rc, ERR_IO);
        assert_int_equal(add(AUDIT_STOPPED, "", false), 0);
        assert_int_equal(count(AUDIT_GAP), i + 1);
    }
}

static void a_new_entry_hides_no_cut(void **state)
{
    (void)state;
    assert_int_equal(add(AUDIT_STARTED, "", false), 0);
    const off_t cuts[] = {log_bytes() + 20, log_bytes(), 0};
    assert_int_equal(add(AUDIT_EXPORTED, "", false), 0);
    for (unsigned i = 0; i < ARRAY_LEN(cuts); i++) {
        assert_int_equal(truncate(AUDIT_FILE, cuts[i]), 0);
        assert_int_equal(add(AUDIT_STOPPED, "", false), 0);
        assert_int_equal(count(AUDIT_STOPPED), -1);
    }
}

static void once_counts_per_start_whatever_the_text(void **state)
{
    (void)state;
    char text[3 * AUDIT_TEXT_BYTES] = "\n\t\033\377\"action\":\"started\"";
    memset(text + strlen(text), '\\', sizeof text - 100);
    for (unsigned i = 0; i < 6; i++)
        assert_int_equal(add(i % 3 ? AUDIT_READ : AUDIT_STARTED, text, i % 3), 0);
    assert_int_equal(count(AUDIT_READ), 2);
}

static void a_loop_waits_only_once_for_a_suspended_writer(void **state)
{
    (void)state;
    const struct audit_entry entry = {.action = AUDIT_READ};
    struct log log;
    log_open(&log, NULL, "coordinator", NULL);
    FILE *held = fopen("state/audit-lock", "we");
    CHECK(held);
    assert_int_equal(flock(fileno(held), LOCK_EX), 0);
    audit_note(".", &log, &entry);
    lock_calls = 0;
    audit_note(".", &log, &entry);
    assert_int_equal(lock_calls, 2); /* one attempt, and the release */
    fclose(held);
    audit_note(".", &log, &entry);
    assert_int_equal(count(AUDIT_READ), 1);
    log_close(&log);
}

int main(void)
{
#define IN_FOLDER(test) cmocka_unit_test_setup_teardown(test, enter, leave)
    const struct CMUnitTest tests[] = {
        IN_FOLDER(writers_make_one_chain),
        IN_FOLDER(a_killed_writer_breaks_nothing),
        IN_FOLDER(a_full_disk_is_an_error_and_leaves_a_gap),
        IN_FOLDER(a_loop_waits_only_once_for_a_suspended_writer),
        IN_FOLDER(a_new_entry_hides_no_cut),
        IN_FOLDER(once_counts_per_start_whatever_the_text),
    };
    cmocka_set_message_output(CM_OUTPUT_TAP);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
