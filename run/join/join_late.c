/* A reusable token has a second part for the recovery run. Both runs use one address, so a new
 * machine tries both parts to learn which run is there. */
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/rundir/routes.h"
#include "lib/base/security/token_text.h"
#include "lib/base/rundir/shm.h"
#include "lib/base/files/trees.h"
#include "run/join/join_leader.h"
#include "run/join/joining.h"
#include "run/takeover/successor.h"

enum { PATH_BYTES = PATH_MAX + 64, PATIENCE_MS = 600000, EARLY_MS = 3000, ANSWER_MS = 15000 };
enum { QUIET_TRIES = 10 };

struct part {
    struct enrol_token token;
    struct identity *identity;
};

static int load_part(const char *file, const char *scratch, struct part *p, struct err *err)
{
    TRY(enrol_read_token(file, scratch, &p->token, err));
    return identity_load_run(scratch, p->token.site, ROLE_JOIN, &p->identity, err);
}

static int store_second(const char *dir, const char *text, char path[PATH_BYTES], struct err *err)
{
    snprintf(path, PATH_BYTES, "%s/state", dir);
    TRY(rundir_make(dir, err));
    TRY(fs_mkdirs(&fs_real, path, err));
    snprintf(path, PATH_BYTES, "%s/" ENROL_NEXT_TOKEN_FILE, dir);
    return fs_publish_secret(&fs_real, path, text, strlen(text), err);
}

/* Loads both tokens in a scratch folder. The site's folder stays as it is, until a run answers. */
static int load_parts(const char *file, const char *second, struct part part[2], struct err *err)
{
    char scratch[PATH_MAX], path[PATH_BYTES];
    snprintf(scratch, sizeof scratch, "%s/viaduct-token.XXXXXX", shm_dir());
    if (!mkdtemp(scratch))
        return err_set(err, ERR_IO, "cannot create a folder in %s", shm_dir());
    int rc = load_part(file, scratch, &part[0], err);
    if (rc == 0)
        rc = store_second(scratch, second, path, err);
    if (rc == 0)
        rc = load_part(path, scratch, &part[1], err);
    tree_remove(scratch);
    return rc;
}

static bool answers(const struct part *p, const char *address)
{
    char list[2 * ADDRESS_LIMIT];
    const struct msg_hello hello = hello_from(
        (struct process_id){.role = ROLE_JOIN, .site = (uint8_t)p->token.index}, p->token.job);
    snprintf(list, sizeof list, "%.*s%s", (int)strcspn(address, "/"), address,
             p->token.address + strcspn(p->token.address, "/"));
    return probe_coordinator(list, p->identity, &hello, ANSWER_MS);
}

/* Waits until one of the two runs answers. None does between the first's end and the next start. */
static int find_run(const struct join_request *q, const struct part part[2], bool *is_late,
                    struct err *err)
{
    const bool waits = q->managed || q->patience_ms;
    const uint64_t until_ms =
        clock_now_ms() + (waits ? MAX(q->patience_ms, (uint64_t)PATIENCE_MS) : EARLY_MS);
    TRY(routes_check(q->address, err));
    if (!part[0].token.reusable || strcmp(part[0].token.job, part[1].token.job) == 0)
        return 0;
    join_end_at_sigterm(q);
    for (unsigned tries = 0; clock_now_ms() < until_ms; sleep(1)) {
        if (++tries == QUIET_TRIES)
            fprintf(stderr, JOIN_SILENCE_TEXT, q->address);
        if (answers(&part[0], q->address))
            return 0;
        *is_late = answers(&part[1], q->address);
        if (*is_late || successor_find(q->successor, false))
            return 0;
    }
    return waits ? err_set(err, ERR_TEMPORARY, "no coordinator of this token answers at %s (%s)",
                           q->address, JOIN_TAKEOVER_HINT)
                 : 0;
}

int join_is_late(const struct join_request *q, const char *dir, bool *is_late, struct err *err)
{
    char path[PATH_BYTES];
    struct part part[2] = {0};
    char *second = q->ranks || q->has_old_token ? NULL : token_text_read_second(q->token);
    *is_late = false;
    if (!second)
        return 0;
    int rc = load_parts(q->token, second, part, err);
    struct rundir own;
    bool is_foreign = rundir_look(&own, dir, &(struct err)ERR_INIT) == 0 &&
                      strcmp(own.job, part[0].token.job) != 0;
    if (rc == 0 && !is_foreign)
        rc = find_run(q, part, is_late, err);
    if (rc == 0 && *is_late)
        rc = store_second(dir, second, path, err);
    identity_free(part[0].identity);
    identity_free(part[1].identity);
    explicit_bzero(second, strlen(second));
    free(second);
    return rc;
}
