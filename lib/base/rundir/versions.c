#include "lib/base/rundir/versions.h"

#include <dirent.h>
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/rundir/rundir.h"
#include "lib/base/files/trees.h"

#define PROPOSAL_FILE VERSIONS_DIR "/proposed"
#define BATCH_FILE VERSIONS_DIR "/batch"
#define ID_FILE "state/version-id"
enum { NUMBERS_MAX = 3, NUMBERS_BYTES = 80, CREATE_TRIES = 100 };

static const char *const outcome_words[VERSION_OUTCOMES] = {"open", "refused", "agreed", "failed",
                                                            "trains"};

static const char *path_in(const char *dir, const char *name, char out[PATH_MAX])
{
    CHECK(snprintf(out, PATH_MAX, "%s/%s", dir, name) < PATH_MAX);
    return out;
}

const char *version_folder(const char *run_dir, uint32_t number, char out[PATH_MAX])
{
    CHECK(snprintf(out, PATH_MAX, "%s/" VERSIONS_DIR "/%u", run_dir, number) < PATH_MAX);
    return out;
}

/* Returns a file's text, from malloc, or NULL. */
static char *read_text(const char *dir, const char *name, size_t most_bytes)
{
    char path[PATH_MAX];
    void *text = NULL;
    size_t size = 0;
    struct err none = ERR_INIT;
    path_in(dir, name, path);
    return fs_read_file(&fs_real, path, most_bytes, &text, &size, &none) < 0 ? NULL : text;
}

static void read_numbers(const char *dir, const char *name, uint64_t out[NUMBERS_MAX])
{
    char *text = read_text(dir, name, NUMBERS_BYTES), *at = text;
    for (unsigned i = 0; i < NUMBERS_MAX; i++)
        out[i] = at ? strtoull(at, &at, 10) : 0;
    free(text);
}

static int write_text(const char *dir, const char *name, const char *text, struct err *err)
{
    char path[PATH_MAX];
    return fs_publish_file(&fs_real, path_in(dir, name, path), text, strlen(text), err);
}

struct version_facts versions_read(const char *run_dir)
{
    uint64_t now[NUMBERS_MAX], proposed[NUMBERS_MAX];
    /* In this order, because a start names the new version before it removes the proposal. */
    read_numbers(run_dir, PROPOSAL_FILE, proposed);
    read_numbers(run_dir, VERSIONS_FILE, now);
    struct version_facts f = {
        .now = {(uint32_t)now[0], (uint32_t)now[1]},
        .proposal = {(uint32_t)proposed[0], (uint32_t)proposed[1], proposed[2] != 0}};
    f.of_current = version_outcome(run_dir, f.now.current, NULL);
    f.of_proposal = version_outcome(run_dir, f.proposal.number, NULL);
    return f;
}

int versions_write(const char *run_dir, struct versions now, struct err *err)
{
    char text[NUMBERS_BYTES];
    (void)snprintf(text, sizeof text, "%u %u\n", now.current, now.fallback);
    return write_text(run_dir, VERSIONS_FILE, text, err);
}

int versions_propose(const char *run_dir, struct proposal p, struct err *err)
{
    char text[NUMBERS_BYTES];
    (void)snprintf(text, sizeof text, "%u %u %d\n", p.number, p.base, p.is_forced);
    return write_text(run_dir, PROPOSAL_FILE, text, err);
}

void versions_withdraw(const char *run_dir, uint32_t number)
{
    char path[PATH_MAX];
    if (number && versions_read(run_dir).proposal.number == number)
        unlink(path_in(run_dir, PROPOSAL_FILE, path));
}

enum version_outcome version_outcome(const char *run_dir, uint32_t number,
                                     char text[VERSION_TEXT_BYTES])
{
    char dir[PATH_MAX];
    char *stored = number ? read_text(version_folder(run_dir, number, dir), "outcome",
                                      VERSION_TEXT_BYTES + NUMBERS_BYTES)
                          : NULL;
    char *rest = stored;
    const char *word = strsep(&rest, "\n");
    enum version_outcome found = VERSION_OPEN;
    for (unsigned i = 0; word && i < VERSION_OUTCOMES; i++)
        if (strcmp(word, outcome_words[i]) == 0)
            found = (enum version_outcome)i;
    if (text)
        (void)snprintf(text, VERSION_TEXT_BYTES, "%s", rest ? rest : "");
    free(stored);
    return found;
}

int version_settle(const char *run_dir, uint32_t number, enum version_outcome outcome,
                   const char *text, struct err *err)
{
    char dir[PATH_MAX], all[VERSION_TEXT_BYTES + NUMBERS_BYTES];
    (void)snprintf(all, sizeof all, "%s\n%.*s", outcome_words[outcome], VERSION_TEXT_BYTES - 1,
                   text);
    return write_text(version_folder(run_dir, number, dir), "outcome", all, err);
}

/* Returns the highest number of a version below that one, other than `except`; or 0. */
static uint32_t highest_below(const char *run_dir, uint32_t below, uint32_t except)
{
    char path[PATH_MAX], *end = NULL;
    uint32_t highest = 0;
    DIR *d = opendir(path_in(run_dir, VERSIONS_DIR, path));
    for (const struct dirent *e; d && (e = readdir(d));) {
        const unsigned long long number = strtoull(e->d_name, &end, 10);
        if (!*end && number < below && number != except)
            highest = MAX(highest, (uint32_t)number);
    }
    if (d)
        closedir(d);
    return highest;
}

int version_create(const char *run_dir, uint32_t *number, struct err *err)
{
    char path[PATH_MAX];
    TRY(fs_mkdirs(&fs_real, path_in(run_dir, VERSIONS_DIR, path), err));
    *number = highest_below(run_dir, UINT32_MAX - CREATE_TRIES, 0);
    for (unsigned i = 0; i < CREATE_TRIES; i++) {
        if (mkdir(version_folder(run_dir, ++*number, path), S_IRWXU) == 0)
            return fs_fsync_parent(&fs_real, path, err);
        if (errno != EEXIST)
            break;
    }
    return err_errno(err, errno, "cannot create %s", path);
}

void version_remove(const char *run_dir, uint32_t number)
{
    char path[PATH_MAX];
    tree_remove(version_folder(run_dir, number, path));
}

void versions_prune(const char *run_dir, uint32_t below, uint32_t spared)
{
    while ((below = highest_below(run_dir, below, spared)))
        version_remove(run_dir, below);
}

void versions_describe(const char *run_dir, uint32_t number, FILE *out)
{
    char text[VERSION_TEXT_BYTES];
    const struct version_facts f = versions_read(run_dir);
    const enum version_outcome outcome = version_outcome(run_dir, number, text);
    (void)fprintf(out, "%u %u %u %u %u %u %u\n%s", f.now.current, f.now.fallback, f.of_current,
                  f.proposal.number, f.proposal.base, f.of_proposal, outcome, text);
}

/* ---- marks ---- */
static const char *mark_path(const char *run_dir, const char *mark, const char *site,
                             char out[PATH_MAX])
{
    CHECK(snprintf(out, PATH_MAX, "%s/" VERSIONS_DIR "/%s%s%s", run_dir, mark, *site ? "-" : "",
                   site) < PATH_MAX);
    return out;
}

bool versions_has_mark(const char *run_dir, const char *mark, const char *site)
{
    char path[PATH_MAX];
    return access(mark_path(run_dir, mark, site, path), F_OK) == 0;
}

int versions_set_mark(const char *run_dir, const char *mark, const char *site, bool wanted,
                      struct err *err)
{
    char path[PATH_MAX];
    if (versions_has_mark(run_dir, mark, site) == wanted)
        return 0;
    mark_path(run_dir, mark, site, path);
    if (wanted)
        return fs_publish_file(&fs_real, path, "", 0, err);
    return unlink(path) == 0 ? fs_fsync_parent(&fs_real, path, err)
                             : err_errno(err, errno, "cannot remove %s", path);
}

bool versions_pause(const char *run_dir)
{
    char who[200];
    return versions_has_mark(run_dir, MARK_PAUSE, "") && !rundir_stop_asked(run_dir, who);
}

struct version_batch versions_batch(const char *run_dir)
{
    uint64_t stored[NUMBERS_MAX];
    read_numbers(run_dir, BATCH_FILE, stored);
    return (struct version_batch){(uint32_t)stored[0], (uint32_t)stored[1]};
}

int versions_keep_batch(const char *run_dir, const char *told, struct err *err)
{
    char text[NUMBERS_BYTES];
    (void)snprintf(text, sizeof text, "%.*s\n", (int)MIN(strspn(told, "0123456789 "), 40UL), told);
    return write_text(run_dir, BATCH_FILE, text, err);
}

uint64_t version_id_read(const char *site_dir)
{
    uint64_t stored[NUMBERS_MAX];
    read_numbers(site_dir, ID_FILE, stored);
    return stored[0];
}

int version_id_write(const char *site_dir, uint64_t id, struct err *err)
{
    char text[NUMBERS_BYTES];
    (void)snprintf(text, sizeof text, "%" PRIu64 "\n", id);
    return write_text(site_dir, ID_FILE, text, err);
}
