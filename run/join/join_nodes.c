/* Each node rewrites DIR/state/node-K.beat. The first node calls the roll there with a random ID,
 * and the others answer with that ID once their agents have the same spec. So no file of an earlier
 * start counts, and no clocks are compared. */
#include "run/join/join_nodes.h"

#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "lib/base/base.h"

#define WORD_BYTES 17 /* 16 hexadecimal digits */
#define LINE_BYTES 120
#define WAITING_MS 200 /* between two looks */
#define WORKING_MS 1000
/* Network file systems may show a change a minute late. Only the pauses between looks count,
 * because this node may have hung on that file system too. */
#define QUIET_MS 120000
#define TELL_MS 3000
#define LEFT_MS 5000 /* for a mark that was written before the drain to show here */
#define SPEC_BYTES_MAX ((size_t)2 << 20)
#define LEFT_FILE "node-left"

struct beat {
    char call[WORD_BYTES], spec[WORD_BYTES], overrides[WORD_BYTES];
    unsigned nodes;
    unsigned long long number;
};

struct other {
    struct beat beat;  /* the newest that was read */
    bool moved;        /* it has changed, so its writer lived */
    uint64_t quiet_ms; /* since then */
};

struct nodes {
    const char *dir, *site;
    unsigned node;
    struct beat own;
    char left[LINE_BYTES]; /* LEFT_FILE, as it was seen last */
    uint64_t patience_ms, pause_ms, looked_ms, waits_since_ms;
    bool ready, told, leaving;
    struct other other[];
};

/* ---- files ---- */
static void random_word(char out[WORD_BYTES])
{
    uint8_t bytes[WORD_BYTES / 2];
    random_bytes(bytes, sizeof bytes);
    hex_of(bytes, sizeof bytes, out);
}

static void hash_word(const void *bytes, size_t size, char out[WORD_BYTES])
{
    uint8_t digest[SHA256_BYTES];
    sha256_of(bytes, size, digest);
    hex_of(digest, WORD_BYTES / 2, out);
}

static void read_line(const char *dir, const char *name, char out[LINE_BYTES])
{
    char path[PATH_MAX + 64];
    snprintf(path, sizeof path, "%s/state/%s", dir, name);
    FILE *f = fopen(path, "re");
    if (!f || !fgets(out, LINE_BYTES, f))
        out[0] = '\0';
    if (f)
        (void)fclose(f);
}

/* Replaces a file in state/, unsynced: it only has to be seen. A node that cannot write is soon
 * missed by the others. */
static void write_line(const struct nodes *n, const char *name, const char *line)
{
    char path[PATH_MAX + 64], temporary[PATH_MAX + 80];
    snprintf(path, sizeof path, "%s/state/%s", n->dir, name);
    snprintf(temporary, sizeof temporary, "%s.new-%u", path, n->node);
    int fd = open(temporary, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    if (fd < 0)
        return;
    bool whole = write(fd, line, strlen(line)) == (ssize_t)strlen(line);
    if (close(fd) < 0 || !whole || rename(temporary, path) < 0)
        unlink(temporary);
}

static void write_beat(struct nodes *n)
{
    char name[32], line[LINE_BYTES];
    snprintf(name, sizeof name, "node-%u.beat", n->node);
    snprintf(line, sizeof line, "%s %s %s %u %llu\n", n->own.call, n->own.spec, n->own.overrides,
             n->own.nodes, ++n->own.number);
    write_line(n, name, line);
}

static void read_beat(const char *dir, unsigned node, uint64_t pause_ms, struct other *o)
{
    char name[32], line[LINE_BYTES], *rest;
    struct beat b = {0};
    int used = 0;
    snprintf(name, sizeof name, "node-%u.beat", node);
    read_line(dir, name, line);
    o->quiet_ms += pause_ms;
    if (sscanf(line, "%16s %16s %16s%n", b.call, b.spec, b.overrides, &used) != 3)
        return;
    b.nodes = (unsigned)strtoul(line + used, &rest, 10);
    b.number = strtoull(rest, NULL, 10);
    if (b.number == o->beat.number && strcmp(b.call, o->beat.call) == 0)
        return;
    o->moved = o->beat.number != 0;
    o->beat = b;
    o->quiet_ms = 0;
}

static void hash_spec(const char *dir, char out[WORD_BYTES])
{
    char path[PATH_MAX + 16];
    void *bytes = NULL;
    size_t size = 0;
    struct err ignored = ERR_INIT; /* the agent reports it */
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    bool has = fs_read_file(&fs_real, path, SPEC_BYTES_MAX, &bytes, &size, &ignored) == 0;
    hash_word(has ? bytes : "", has ? size : 0, out);
    free(bytes);
}

static void hash_overrides(const struct join_request *q, char out[WORD_BYTES])
{
    char *text = NULL;
    size_t size = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    for (unsigned i = 0; i < q->override_count && !q->job; i++)
        fprintf(f, "%s%c", q->overrides[i], '\0');
    CHECK(fclose(f) == 0);
    hash_word(text, size, out);
    free(text);
}

/* ---- the other nodes follow the first ---- */
static int check_first(const struct beat *first, unsigned node, const char *overrides,
                       struct err *err)
{
    if (node >= first->nodes)
        return err_set(err, ERR_USAGE, "--node %u: this site has nodes 0 to %u", node,
                       first->nodes - 1);
    if (strcmp(first->overrides, overrides) != 0)
        return err_set(err, ERR_USAGE,
                       "node 0 was started with other overrides (key=value) than this node; give "
                       "all nodes the same command, except for --node");
    return 0;
}

static void tell_wait(const char *dir, const char *missing)
{
    fprintf(stderr,
            "waiting for node %s; each node of this site runs `viaduct join` with its own --node, "
            "and all must share the folder %s\n",
            missing, dir);
}

static int waited_in_vain(const char *dir, const char *missing, struct err *err)
{
    return err_set(err, ERR_TEMPORARY,
                   "node %s of this site did not come; check that it runs `viaduct join` and sees "
                   "%s, or wait longer with --patience HOURS",
                   missing, dir);
}

int nodes_await_first(const char *dir, const struct join_request *q, uint64_t patience_ms,
                      struct err *err)
{
    char overrides[WORD_BYTES];
    struct other first = {0};
    bool told = false;
    for (uint64_t began_ms = clock_now_ms(); !first.moved;
         nanosleep(&(struct timespec){0, WAITING_MS * 1000000L}, NULL)) {
        if (clock_now_ms() - began_ms > patience_ms)
            return waited_in_vain(dir, "0", err);
        if (!told && clock_now_ms() - began_ms > TELL_MS) {
            tell_wait(dir, "0");
            told = true;
        }
        read_beat(dir, 0, WAITING_MS, &first);
    }
    hash_overrides(q, overrides);
    return check_first(&first.beat, q->node, overrides, err);
}

static bool is_quiet(const struct other *o)
{
    return o->quiet_ms > QUIET_MS;
}

static int follow_first(struct nodes *n, bool agent_runs, struct err *err)
{
    struct other *first = &n->other[0];
    read_beat(n->dir, 0, n->pause_ms, first);
    if (!agent_runs) /* else it keeps the spec that it has read */
        hash_spec(n->dir, n->own.spec);
    n->ready = !is_quiet(first) && strcmp(first->beat.spec, n->own.spec) == 0;
    if (!n->ready)
        return 0;
    TRY(check_first(&first->beat, n->node, n->own.overrides, err));
    if (!n->leaving)
        memcpy(n->own.call, first->beat.call, WORD_BYTES);
    return 0;
}

/* ---- the first node calls the roll ---- */
static bool has_answered(const struct nodes *n, unsigned node)
{
    return !is_quiet(&n->other[node]) && strcmp(n->other[node].beat.call, n->own.call) == 0;
}

static void call_roll(struct nodes *n)
{
    random_word(n->own.call);
    n->ready = false;
    n->looked_ms = 0;
}

/* Reads the other nodes' beats, and calls the roll if one falls quiet. A node that was replaced may
 * not have answered yet. Its ranks are awaited meanwhile. */
static void hear_others(struct nodes *n)
{
    bool all = true, lost = false;
    for (unsigned i = 1; i < n->own.nodes; i++) {
        read_beat(n->dir, i, n->pause_ms, &n->other[i]);
        all = all && has_answered(n, i);
        lost = lost || is_quiet(&n->other[i]);
    }
    if (n->ready && lost)
        call_roll(n);
    else
        n->ready = n->ready || all;
}

/* Writes the numbers of the missing nodes, as in "2, 3, 7". */
static void name_missing(const struct nodes *n, char *out, size_t size)
{
    size_t used = 0;
    snprintf(out, size, "0");
    for (unsigned i = 1; n->node == 0 && i < n->own.nodes; i++) {
        if (has_answered(n, i))
            continue;
        if (used + 16 > size) {
            snprintf(out + used, size - used, ", ...");
            return;
        }
        used += (size_t)snprintf(out + used, size - used, "%s%u", used ? ", " : "", i);
    }
}

/* ---- both ---- */
struct nodes *nodes_open(const char *dir, const struct join_request *q, unsigned count,
                         uint64_t patience_ms)
{
    if (count <= 1)
        return NULL;
    struct nodes *n = calloc(1, sizeof *n + count * sizeof n->other[0]);
    CHECK(n != NULL);
    n->dir = dir;
    n->site = q->site;
    n->node = q->node;
    n->own.nodes = count;
    n->patience_ms = patience_ms;
    random_word(n->own.call); /* of another node: no answer to any call */
    hash_spec(dir, n->own.spec);
    hash_overrides(q, n->own.overrides);
    read_line(dir, LEFT_FILE, n->left);
    nodes_forget_store(n);
    return n;
}

void nodes_close(struct nodes *n)
{
    free(n);
}

static int keep_waiting(struct nodes *n, uint64_t now_ms, struct err *err)
{
    char missing[80];
    if (!n->waits_since_ms)
        n->waits_since_ms = now_ms;
    name_missing(n, missing, sizeof missing);
    if (now_ms - n->waits_since_ms > n->patience_ms)
        return waited_in_vain(n->dir, missing, err);
    if (!n->told && now_ms - n->waits_since_ms > TELL_MS) {
        tell_wait(n->dir, missing);
        n->told = true;
    }
    return 0;
}

int nodes_look(struct nodes *n, bool agent_runs, bool *ready, struct err *err)
{
    uint64_t now_ms = clock_now_ms();
    *ready = !n || n->ready;
    if (!n)
        return 0;
    n->pause_ms = agent_runs ? WORKING_MS : WAITING_MS;
    if (now_ms - n->looked_ms < n->pause_ms)
        return 0;
    n->looked_ms = now_ms;
    if (n->node) {
        TRY(follow_first(n, agent_runs, err));
    } else {
        hash_spec(n->dir, n->own.spec); /* a takeover changes it */
        hear_others(n);
    }
    write_beat(n);
    *ready = n->ready;
    if (!n->ready && !agent_runs)
        return keep_waiting(n, now_ms, err);
    n->waits_since_ms = 0;
    n->told = false;
    return 0;
}

void nodes_forget_store(const struct nodes *n)
{
    char path[PATH_MAX + 160];
    if (!n || n->node)
        return;
    snprintf(path, sizeof path, "%s/state/gang-%.64s.store.0", n->dir, n->site);
    unlink(path);
}

void nodes_leave(struct nodes *n)
{
    char word[WORD_BYTES];
    if (!n)
        return;
    n->leaving = true;
    random_word(word);
    write_line(n, LEFT_FILE, word);
}

bool nodes_one_has_left(struct nodes *n)
{
    char now[LINE_BYTES];
    if (!n)
        return false;
    for (unsigned waited_ms = 0;; waited_ms += WAITING_MS) {
        read_line(n->dir, LEFT_FILE, now);
        if (strcmp(now, n->left) != 0)
            break;
        if (waited_ms >= LEFT_MS)
            return false;
        nanosleep(&(struct timespec){0, WAITING_MS * 1000000L}, NULL);
    }
    memcpy(n->left, now, sizeof now);
    if (n->node == 0)
        call_roll(n);
    return true;
}
