/* Who may do what in a run: the table of roles, and the list of keys and revocations. access.c
 * decides without I/O, and access_file.c keeps the list in RUN/state/access.
 *
 * - A stored run may have keys that its list lacks. Such keys work until the first revocation at
 *   their site.
 * - A node's certificate names the key of its folder. The list has only that key, so it does not
 *   grow with nodes and their replacements.
 *
 * Rejected:
 * - CRLs or OCSP. They apply only at a handshake, and each renewal would add a serial number.
 * - The role in the certificate. A lower role would apply only after days.
 * - The list in the decision log. A resume may set that log aside, and a stopped run could not
 *   revoke.
 * - No key in the folder of several nodes. A scheduler may replace all nodes at once, and has no
 *   new token.
 * - Tokens that expire soon. A job may wait for weeks, and the token of a recovery run waits for
 *   the whole training.
 * - Certificates for Prometheus that expire soon. Prometheus cannot renew a copied file. */
#ifndef VIADUCT_BASE_ACCESS_H
#define VIADUCT_BASE_ACCESS_H

#include <limits.h>
#include <stddef.h>
#include <stdint.h>

#include "lib/base/err.h"

enum access_role {
    ACCESS_NOBODY,
    ACCESS_SITE,  /* any process of a site */
    ACCESS_AGENT, /* of a permanent site: it passes on the signals of a scheduler */
    ACCESS_SCRAPER,
    ACCESS_VIEWER,
    ACCESS_OPERATOR,
    ACCESS_OWNER,
    ACCESS_MAINTAINER, /* may run code on all machines of the run */
    ACCESS_ROLES
};
enum access_action {
    ACTION_METRICS,
    ACTION_STATUS,
    ACTION_LOGS,
    ACTION_STOP,
    ACTION_DRAIN,
    ACTION_GIVE_UP,
    ACTION_LIST,
    ACTION_REVOKE,
    ACTION_APPLY,
    ACTION_CLEAN,
    ACCESS_ACTIONS
};
bool access_allows(enum access_role role, enum access_action action);
const char *access_role_word(enum access_role role);
enum access_role access_role_named(const char *word); /* ACCESS_NOBODY: unknown */
const char *access_action_text(enum access_action action);

/* A holder of keys is a site, a person or Prometheus. The name of a site has no dot. */
#define ACCESS_USER "user."
#define ACCESS_METRICS "metrics.scraper"
enum {
    ACCESS_NAME_BYTES = 64,
    ACCESS_KEY_BYTES = 33, /* the first half of a public key's SHA-256, in hexadecimal */
    ACCESS_BY_BYTES = 160,
    ACCESS_ENTRIES_MAX = 16384,
    ACCESS_TEXT_MAX = ACCESS_ENTRIES_MAX * 320,
};
bool access_name_is_sound(const char *name);
const char *access_person(const char *name); /* without ACCESS_USER; NULL: not a person */

/* One key, or with key "" the holder itself. A holder with such an entry may use only listed keys.
 * Others may use any key that the authority has signed, because earlier releases listed none. */
struct access_entry {
    char name[ACCESS_NAME_BYTES], key[ACCESS_KEY_BYTES];
    enum access_role role;
    bool revoked;
    uint64_t changed_s; /* Unix time */
    char by[ACCESS_BY_BYTES];
};
struct access_entry access_entry_of(const char *name, const char *key, enum access_role role,
                                    const char *by);
struct access { /* zeroed: empty */
    struct access_entry *entry;
    unsigned count, room;
};
void access_free(struct access *a);
int access_decode(const void *text, size_t size, struct access *out, struct err *err);
/* Encodes the list; malloc. for_sites: only what other processes need to refuse a site's keys. */
int access_encode(const struct access *a, bool for_sites, char **text, size_t *size,
                  struct err *err);

struct access_entry *access_find(const struct access *a, const char *name, const char *key);
/* Checks that a holder's key works, or fails with ERR_DENIED, with a text for the holder. key NULL:
 * a token, whose secret is checked elsewhere. */
int access_check(const struct access *a, const char *name, const char *key, struct err *err);
enum access_role access_role_of(const struct access *a, const char *person);
/* Whether the holder is listed, and no key of it works. */
bool access_is_out(const struct access *a, const char *name);
/* "site edge", "user ada", "key 1f3a... of site edge" */
#define ACCESS_WHAT_BYTES 128
const char *access_describe(const struct access_entry *e, char out[ACCESS_WHAT_BYTES]);
/* Adds or changes an entry. A revoked holder loses all its keys. A revoked key stays revoked
 * (ERR_CONFLICT), and a revoked holder gets no key (ERR_DENIED). */
int access_put(struct access *a, const struct access_entry *e, struct err *err);

/* Adds a key, and revokes all others of its holder, also unlisted ones, `by` ACCESS_REPLACED. */
#define ACCESS_REPLACED "its replacement"
int access_put_alone(struct access *a, const struct access_entry *e, struct err *err);
bool access_was_replaced(const struct access_entry *e);

/* ---- access_file.c. A recovery run shares the list of its first run. ---- */
int access_read(const char *run_dir, struct access *out, struct err *err); /* no file: empty */
int access_write(const char *run_dir, const struct access *a, struct err *err);
/* Does access_put on the file, under its lock. Fills in the time. */
int access_store(const char *run_dir, struct access_entry e, struct err *err);
int access_store_alone(const char *run_dir, struct access_entry e, struct err *err); /* likewise */
/* Reads the holder's own entry; zeros if it has none. */
int access_holder(const char *run_dir, const char *name, struct access_entry *out, struct err *err);

#endif
