/* What a run has on its host: addresses as text, the folder of its sockets, and shared memory that
 * goes with its last process. */
#include "tests/unit/unit.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>

static void addresses(void **state)
{
    (void)state;
    static const char *const every[] = {"0.0.0.0", "0.0.0.0:7000", "::", "[::]", "[::]:0",
                                        "*",       "*:9464"};
    static const char *const one[] = {"0.0.0.0.example.org:1", "::1",       "[::1]:7000",
                                      "10.0.0.1:7000",         "trainer:1", ""};
    char out[64];
    for (unsigned i = 0; i < ARRAY_LEN(every); i++)
        assert_true(host_is_everywhere(every[i]));
    for (unsigned i = 0; i < ARRAY_LEN(one); i++)
        assert_false(host_is_everywhere(one[i]));
    assert_true(host_is_localhost("localhost") && host_is_localhost("ip6-localhost") &&
                host_is_localhost("a.localhost"));
    assert_false(host_is_localhost("trainer1"));
    assert_true(host_join("tls:", "fd00::1", "7000", out, sizeof out));
    assert_string_equal(out, "tls:[fd00::1]:7000");
    assert_true(host_join("tls:", "[fd00::1]", "0", out, sizeof out));
    assert_string_equal(out, "tls:[fd00::1]:0");
    assert_true(host_join("", "trainer", "1", out, sizeof out));
    assert_string_equal(out, "trainer:1");
    assert_false(host_join("",
                           "a-name-that-does-not-fit-at-all-into-sixty-four-bytes-with-its-port",
                           "1", out, sizeof out));
}

/* ---- sockets ---- */
struct run {
    char dir[64], job[24], sockets[SOCKET_DIR_BYTES];
};

static int setup(void **state)
{
    struct run *r = calloc(1, sizeof *r);
    char path[128];
    uint8_t id[8];
    struct err e = ERR_INIT;
    assert_non_null(r);
    snprintf(r->dir, sizeof r->dir, "/tmp/viaduct-host-XXXXXX");
    assert_non_null(mkdtemp(r->dir));
    snprintf(path, sizeof path, "%s/state", r->dir);
    assert_int_equal(mkdir(path, 0700), 0);
    random_bytes(id, sizeof id);
    hex_of(id, sizeof id, r->job);
    assert_ok(socket_dir_open(r->dir, r->job, r->sockets, &e));
    *state = r;
    return 0;
}

static int teardown(void **state)
{
    struct run *r = *state;
    char command[256];
    snprintf(command, sizeof command, "rm -rf %s %s", r->dir, r->sockets);
    int rc = system(command);
    free(r);
    return rc;
}

static void a_removed_folder_is_made_again(void **state)
{
    struct run *r = *state;
    char socket_path[SOCKET_DIR_BYTES + 8];
    struct stat st;
    struct err e = ERR_INIT;
    snprintf(socket_path, sizeof socket_path, "%s/c", r->sockets);
    assert_int_equal(rmdir(r->sockets), 0);
    assert_ok(socket_dir_mend(socket_path, &e));
    assert_int_equal(stat(r->sockets, &st), 0);
    assert_int_equal(st.st_mode & 0777, 0700);
    /* Somebody else's, or open to others: no socket goes there. */
    assert_int_equal(chmod(r->sockets, 0755), 0);
    assert_int_equal(socket_dir_mend(socket_path, &e), ERR_DENIED);
    assert_int_equal(chmod(r->sockets, 0700), 0);
}

/* A later process of the run goes where the first one went, whatever its own environment says. */
static void another_folder_is_recorded(void **state)
{
    struct run *r = *state;
    char before[SOCKET_DIR_BYTES], again[SOCKET_DIR_BYTES], found[SOCKET_DIR_BYTES];
    struct err e = ERR_INIT;
    memcpy(before, r->sockets, sizeof before);
    assert_int_equal(chmod(before, 0755), 0); /* as unusable as another user's */
    assert_ok(socket_dir_open(r->dir, r->job, r->sockets, &e));
    assert_string_not_equal(r->sockets, before);
    assert_int_equal(chmod(before, 0700), 0);
    assert_ok(socket_dir_open(r->dir, r->job, again, &e));
    assert_string_equal(again, r->sockets);
    socket_dir_find(r->dir, r->job, found);
    assert_string_equal(found, r->sockets);
    assert_int_equal(rmdir(before), 0);
}

/* ---- shared memory ---- */
static bool there(const struct run *r)
{
    char path[80];
    snprintf(path, sizeof path, "/dev/shm/viaduct-%s-a-1-1", r->job);
    return access(path, F_OK) == 0;
}

/* Each run on this machine sweeps too. It may take the folder while the lock is new and free. */
static struct shm_hold hold(const struct run *r)
{
    char path[SOCKET_DIR_BYTES + 8];
    struct err e = ERR_INIT;
    struct shm_hold h = shm_hold(r->job, r->sockets);
    snprintf(path, sizeof path, "%s/c", r->sockets);
    assert_ok(socket_dir_mend(path, &e));
    return h;
}

/* A sweep passes over what the sweep of another process is removing. */
static void sweep_until_gone(const struct run *r)
{
    uint64_t until_ms = clock_now_ms() + 10000;
    shm_sweep();
    while (there(r) && clock_now_ms() < until_ms)
        usleep(10000);
}

static void segments_go_with_the_last_process(void **state)
{
    struct run *r = *state;
    char name[64];
    int ready[2], status;
    struct shm_hold own = shm_hold(r->job, r->sockets);
    if (!own.lock)
        test_skip("no /dev/shm here");
    snprintf(name, sizeof name, "/viaduct-%s-lock", r->job);
    /* at a logout systemd removes all of a user's */
    shm_remove(name);
    shm_hold_on(&own, r->job, r->sockets);
    int lock = shm_file(name, O_RDONLY);
    assert_true(lock >= 0);
    close(lock);
    snprintf(name, sizeof name, "/viaduct-%s-a-1-1", r->job);
    int fd = shm_file(name, O_RDWR | O_CREAT);
    assert_true(fd >= 0);
    close(fd);
    shm_sweep();
    assert_true(there(r));
    assert_int_equal(pipe(ready), 0);
    pid_t child = fork();
    if (child == 0) {
        shm_hold(r->job, r->sockets);
        (void)!write(ready[1], "x", 1);
        for (;;)
            pause();
    }
    assert_int_equal(read(ready[0], name, 1), 1);
    shm_sweep();
    assert_true(there(r));
    shm_let_go(&own);
    shm_sweep();
    assert_true(there(r)); /* the child holds it */
    kill(child, SIGKILL);
    assert_int_equal(waitpid(child, &status, 0), child);
    sweep_until_gone(r);
    assert_false(there(r));
    assert_int_equal(access(r->sockets, F_OK), -1);
    close(ready[0]);
    close(ready[1]);
}

static void kept_segments_outlive_all_processes(void **state)
{
    struct run *r = *state;
    char name[64];
    struct shm_hold own = shm_hold(r->job, r->sockets);
    snprintf(name, sizeof name, "/viaduct-%s-a-1-1", r->job);
    assert_int_equal(close(shm_file(name, O_RDWR | O_CREAT)), 0);
    shm_keep(&own, 600);
    shm_let_go(&own);
    shm_sweep();
    assert_true(there(r));
    own = shm_hold(r->job, r->sockets);
    shm_keep(&own, 0);
    shm_let_go(&own);
    sweep_until_gone(r);
    assert_false(there(r));
}

/* Another user can make a folder with the name of ours, and the mark of a run that is over. */
static void a_sweep_spares_folders_that_are_not_private(void **state)
{
    struct run *r = *state;
    char path[SOCKET_DIR_BYTES + 8];
    struct shm_hold own = hold(r);
    if (!own.lock)
        test_skip("no /dev/shm here");
    snprintf(path, sizeof path, "%s/file", r->sockets);
    int fd = open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    assert_true(fd >= 0);
    close(fd);
    assert_int_equal(chmod(r->sockets, 0755), 0);
    shm_let_go(&own);
    shm_sweep();
    assert_int_equal(access(path, F_OK), 0);
}

/* The names are known to who reads the run's report. */
static void what_another_user_made_is_not_used(void **state)
{
    struct run *r = *state;
    char name[64], path[80], draft[80];
    static const char *const names[] = {"lock", "a-1-1"};
    if (geteuid() != 0 || !shm_room("/dev/shm"))
        test_skip("only root can make another user's file");
    for (unsigned i = 0; i < ARRAY_LEN(names); i++) {
        snprintf(name, sizeof name, "/viaduct-%s-%s", r->job, names[i]);
        snprintf(path, sizeof path, "/dev/shm%s", name);
        /* While the lock is ours, the sweep of any run on this machine would remove it. */
        snprintf(draft, sizeof draft, "/dev/shm/viaduct-%s-draft", r->job);
        int fd = open(draft, O_RDWR | O_CREAT | O_CLOEXEC, 0666);
        assert_true(fd >= 0);
        assert_int_equal(fchown(fd, 65534, 65534), 0);
        assert_int_equal(rename(draft, path), 0);
        close(fd);
    }
    assert_int_equal(shm_file(name, O_RDWR | O_CREAT), -1);
    struct shm_hold own = shm_hold(r->job, r->sockets);
    assert_int_equal(own.lock, 0);
    shm_let_go(&own);
    shm_sweep(); /* that lock says nothing about our run */
    assert_true(there(r));
    shm_remove_run(r->job);
}

static void count_call(void *calls)
{
    ++*(unsigned *)calls;
}

static void memory_is_reserved_and_freed_in_pieces(void **state)
{
    struct run *r = *state;
    const uint64_t size_bytes = (24 << 20) + 1, room = shm_room("/dev/shm");
    char name[64];
    struct stat st;
    unsigned calls = 0;
    if (room < 2 * size_bytes)
        test_skip("no room in /dev/shm");
    snprintf(name, sizeof name, "/viaduct-%s-pieces", r->job);
    int fd = shm_file(name, O_RDWR | O_CREAT);
    shm_remove(name);
    assert_int_equal(shm_reserve(fd, size_bytes, count_call, &calls), 0);
    assert_int_equal(fstat(fd, &st), 0);
    assert_true(calls == 4 && (uint64_t)st.st_blocks * 512 >= size_bytes);
    assert_int_equal(shm_reserve(fd, 1ull << 50, count_call, &calls), ENOSPC);
    assert_int_equal(calls, 4); /* it has not filled the file system first */
    assert_int_equal(shm_shrink(fd, 5, count_call, &calls), 0);
    assert_int_equal(fstat(fd, &st), 0);
    assert_true(calls == 7 && st.st_size == 5);
    close(fd);
}

static void another_place_where_there_is_no_room(void **state)
{
    struct run *r = *state;
    char note[400];
    struct err e = ERR_INIT;
    uint64_t room = shm_room("/dev/shm"), other = shm_room(r->dir);
    if (!room)
        test_skip("no /dev/shm here");
    assert_ok(shm_choose(r->job, 4096, r->dir, note, &e));
    assert_string_equal(note, "");
    assert_string_equal(shm_dir(), "/dev/shm");
    if (other > 2 * room) {
        assert_ok(shm_choose(r->job, room + room / 2, r->dir, note, &e));
        assert_non_null(strstr(note, "--shm-size"));
        assert_string_equal(shm_dir(), r->dir);
    }
    assert_int_equal(shm_choose(r->job, 2 * (MAX(room, other) + 1), r->dir, note, &e),
                     ERR_NO_MEMORY);
    assert_non_null(strstr(e.text, "remount,size="));
    assert_int_equal(unsetenv("VIADUCT_SHM_DIR"), 0);
}

int main(void)
{
#define T(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(addresses),
        T(a_removed_folder_is_made_again),
        T(another_folder_is_recorded),
        T(segments_go_with_the_last_process),
        T(kept_segments_outlive_all_processes),
        T(a_sweep_spares_folders_that_are_not_private),
        T(what_another_user_made_is_not_used),
        T(memory_is_reserved_and_freed_in_pieces),
        T(another_place_where_there_is_no_room),
    };
    return cmocka_run_group_tests_name("host", tests, NULL, NULL);
}
