#include "lib/base/security/access.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

#define HEAD "viaduct-access-1\n"
#define TAIL "end\n" /* a list that was cut off would lack revocations */
#define LINE_BYTES 320

/* ---- roles ---- */
#define ROLE(name) (1U << ACCESS_##name)
#define OWNERS (ROLE(OWNER) | ROLE(MAINTAINER))
#define OPERATORS (ROLE(OPERATOR) | OWNERS)
#define VIEWERS (ROLE(VIEWER) | OPERATORS)
static const struct {
    const char *text;
    unsigned roles;
} actions[ACCESS_ACTIONS] = {
    [ACTION_METRICS] = {"read the metrics", VIEWERS | ROLE(SCRAPER)},
    [ACTION_STATUS] = {"read the status", VIEWERS | ROLE(SITE) | ROLE(AGENT)},
    [ACTION_LOGS] = {"read the logs", VIEWERS},
    [ACTION_STOP] = {"stop the run", OPERATORS | ROLE(AGENT)},
    [ACTION_DRAIN] = {"drain a site", OPERATORS},
    [ACTION_GIVE_UP] = {"give up a site's checkpoints", OWNERS},
    [ACTION_LIST] = {"list who has access", OWNERS},
    [ACTION_REVOKE] = {"revoke access", OWNERS},
    [ACTION_APPLY] = {"apply a change, which needs the role maintainer", ROLE(MAINTAINER)},
    [ACTION_CLEAN] = {"clean the run, which needs the role maintainer", ROLE(MAINTAINER)},
};
static const char *const role_words[ACCESS_ROLES] = {"nobody", "site",     "agent", "scraper",
                                                     "viewer", "operator", "owner", "maintainer"};

bool access_allows(enum access_role role, enum access_action action)
{
    return role < ACCESS_ROLES && action < ACCESS_ACTIONS && actions[action].roles >> role & 1;
}

const char *access_role_word(enum access_role role)
{
    return role_words[role];
}

enum access_role access_role_named(const char *word)
{
    for (unsigned i = 0; i < ACCESS_ROLES; i++)
        if (strcmp(word, role_words[i]) == 0)
            return (enum access_role)i;
    return ACCESS_NOBODY;
}

const char *access_action_text(enum access_action action)
{
    return actions[action].text;
}

/* ---- names ---- */
bool access_name_is_sound(const char *name)
{
    size_t n = strlen(name);
    return n > 0 && n < ACCESS_NAME_BYTES && name[0] != '.' &&
           strspn(name, "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_.") == n;
}

const char *access_person(const char *name)
{
    return strncmp(name, ACCESS_USER, strlen(ACCESS_USER)) == 0 ? name + strlen(ACCESS_USER) : NULL;
}

const char *access_describe(const struct access_entry *e, char out[ACCESS_WHAT_BYTES])
{
    const char *person = access_person(e->name);
    int n = e->key[0] ? snprintf(out, ACCESS_WHAT_BYTES, "key %s of ", e->key) : 0;
    if (strcmp(e->name, ACCESS_METRICS) == 0)
        snprintf(out + n, (size_t)(ACCESS_WHAT_BYTES - n), "Prometheus");
    else
        snprintf(out + n, (size_t)(ACCESS_WHAT_BYTES - n), "%s %s", person ? "user" : "site",
                 person ? person : e->name);
    return out;
}

struct access_entry access_entry_of(const char *name, const char *key, enum access_role role,
                                    const char *by)
{
    struct access_entry e = {.role = role};
    snprintf(e.name, sizeof e.name, "%s", name);
    snprintf(e.key, sizeof e.key, "%s", key);
    snprintf(e.by, sizeof e.by, "%s", by);
    for (char *c = e.by; *c; c++)
        if (*c < ' ' || *c > '~')
            *c = '?';
    return e;
}

/* ---- the list ---- */
void access_free(struct access *a)
{
    free(a->entry);
    *a = (struct access){0};
}

struct access_entry *access_find(const struct access *a, const char *name, const char *key)
{
    for (unsigned i = 0; i < a->count; i++)
        if (strcmp(a->entry[i].key, key) == 0 && strcmp(a->entry[i].name, name) == 0)
            return &a->entry[i];
    return NULL;
}

static int refuse(const struct access_entry *e, int code, struct err *err)
{
    char what[ACCESS_WHAT_BYTES];
    return err_set(err, code, "%s was revoked; ask an owner of the run for a new token",
                   access_describe(e, what));
}

int access_check(const struct access *a, const char *name, const char *key, struct err *err)
{
    const struct access_entry *holder = access_find(a, name, "");
    if (holder && holder->revoked)
        return refuse(holder, ERR_DENIED, err);
    if (!key)
        return 0;
    const struct access_entry *own = *key ? access_find(a, name, key) : NULL;
    if (own ? !own->revoked : !holder && !access_person(name))
        return 0;
    if (own && access_was_replaced(own))
        return err_set(err, ERR_DENIED, "another machine has replaced this one as site %s", name);
    const struct access_entry shown = access_entry_of(name, key, ACCESS_NOBODY, "");
    return refuse(&shown, ERR_DENIED, err);
}

enum access_role access_role_of(const struct access *a, const char *person)
{
    const struct access_entry *holder = access_person(person) ? access_find(a, person, "") : NULL;
    return holder && !holder->revoked ? holder->role : ACCESS_NOBODY;
}

bool access_is_out(const struct access *a, const char *name)
{
    for (unsigned i = 0; i < a->count; i++)
        if (a->entry[i].key[0] && !a->entry[i].revoked && strcmp(a->entry[i].name, name) == 0)
            return false;
    return access_find(a, name, "") != NULL;
}

static int append(struct access *a, const struct access_entry *e, struct err *err)
{
    if (a->count >= ACCESS_ENTRIES_MAX)
        return err_set(err, ERR_CORRUPT, "it has more than %d entries", ACCESS_ENTRIES_MAX);
    if (a->count == a->room) {
        unsigned room = MAX(2 * a->room, 8U);
        struct access_entry *more = realloc(a->entry, room * sizeof *more);
        if (!more)
            return err_set(err, ERR_NO_MEMORY, "no memory for the access list");
        a->entry = more;
        a->room = room;
    }
    a->entry[a->count++] = *e;
    return 0;
}

static int revoke_too(struct access *a, const struct access_entry *e, struct err *err)
{
    struct access_entry other = *e;
    for (unsigned i = 0; i < a->count && !e->key[0]; i++)
        if (!a->entry[i].revoked && strcmp(a->entry[i].name, e->name) == 0) {
            memcpy(other.key, a->entry[i].key, sizeof other.key);
            a->entry[i] = other;
        }
    /* The machine may also have unlisted keys, from an earlier release. */
    other.key[0] = '\0';
    other.revoked = false;
    return access_find(a, e->name, "") ? 0 : append(a, &other, err);
}

int access_put(struct access *a, const struct access_entry *e, struct err *err)
{
    enum { KEPT_FOR_REVOCATIONS = 64 };
    struct access_entry *old = access_find(a, e->name, e->key);
    if (e->key[0] && !e->revoked) {
        TRY(access_check(a, e->name, NULL, err));
        if (old)
            return old->revoked ? refuse(old, ERR_CONFLICT, err) : 0;
    }
    if (!old && !e->revoked && a->count >= ACCESS_ENTRIES_MAX - KEPT_FOR_REVOCATIONS)
        return err_set(err, ERR_USAGE,
                       "the access list is full; start a new run from this run's checkpoint");
    if (!old)
        TRY(append(a, e, err));
    else if (!old->revoked || !e->revoked)
        *old = *e;
    return e->revoked ? revoke_too(a, e, err) : 0;
}

int access_put_alone(struct access *a, const struct access_entry *e, struct err *err)
{
    struct access_entry holder = *e;
    TRY(access_put(a, e, err));
    for (struct access_entry *old = a->entry; old < a->entry + a->count; old++) {
        if (!old->key[0] || old->revoked || strcmp(old->name, e->name) != 0 ||
            strcmp(old->key, e->key) == 0)
            continue;
        old->revoked = true;
        old->changed_s = e->changed_s;
        snprintf(old->by, sizeof old->by, ACCESS_REPLACED);
    }
    holder.key[0] = '\0';
    return access_find(a, e->name, "") ? 0 : append(a, &holder, err);
}

bool access_was_replaced(const struct access_entry *e)
{
    return e->revoked && strcmp(e->by, ACCESS_REPLACED) == 0;
}

/* ---- as text: NAME KEY ROLE STATE TIME BY ---- */
static bool decode_line(char *rest, struct access_entry *e)
{
    char *word[5];
    for (unsigned i = 0; i < ARRAY_LEN(word); i++)
        word[i] = strsep(&rest, " ");
    if (!rest)
        return false;
    bool has_key = strcmp(word[1], "-") != 0;
    size_t digits = strspn(word[4], "0123456789"), hex = strspn(word[1], "0123456789abcdef");
    *e = access_entry_of(word[0], has_key ? word[1] : "", access_role_named(word[2]), rest);
    e->revoked = strcmp(word[3], "revoked") == 0;
    e->changed_s = strtoull(word[4], NULL, 10);
    return access_name_is_sound(word[0]) && e->role != ACCESS_NOBODY &&
           (!has_key || (hex == ACCESS_KEY_BYTES - 1 && !word[1][hex])) &&
           (e->revoked || strcmp(word[3], "valid") == 0) && digits > 0 && digits < 12 &&
           !word[4][digits];
}

static int decode_lines(const char *at, const char *end, struct access *a, struct err *err)
{
    while (at < end) {
        char line[LINE_BYTES] = "";
        struct access_entry e;
        const char *stop = memchr(at, '\n', MIN((size_t)(end - at), sizeof line));
        if (stop)
            memcpy(line, at, (size_t)(stop - at));
        if (!stop || !decode_line(line, &e))
            return err_set(err, ERR_CORRUPT, "line %u is damaged", a->count + 2);
        TRY(append(a, &e, err));
        at = stop + 1;
    }
    return 0;
}

int access_decode(const void *text, size_t size, struct access *out, struct err *err)
{
    const char *at = text;
    struct access a = {0};
    if (size < strlen(HEAD TAIL) || memchr(at, '\0', size) || memcmp(at, HEAD, strlen(HEAD)) != 0 ||
        memcmp(at + size - strlen(TAIL), TAIL, strlen(TAIL)) != 0)
        return err_set(err, ERR_CORRUPT, "it is damaged, or of a later release");
    int rc = decode_lines(at + strlen(HEAD), at + size - strlen(TAIL), &a, err);
    if (rc < 0)
        access_free(&a);
    else
        *out = a;
    return rc;
}

static size_t encode_line(char *out, const struct access_entry *e, const char *by)
{
    return (size_t)snprintf(out, LINE_BYTES, "%s %s %s %s %llu %s\n", e->name,
                            e->key[0] ? e->key : "-", role_words[e->role],
                            e->revoked ? "revoked" : "valid", (unsigned long long)e->changed_s, by);
}

int access_encode(const struct access *a, bool for_sites, char **text, size_t *size,
                  struct err *err)
{
    char *out = malloc(((size_t)a->count + 2) * LINE_BYTES);
    if (!out)
        return err_set(err, ERR_NO_MEMORY, "no memory for the access list");
    size_t n = (size_t)snprintf(out, LINE_BYTES, HEAD);
    for (unsigned i = 0; i < a->count; i++) {
        const struct access_entry *e = &a->entry[i];
        if (!for_sites)
            n += encode_line(out + n, e, e->by);
        else if (e->role == ACCESS_SITE && access_find(a, e->name, ""))
            n += encode_line(out + n, e, access_was_replaced(e) ? e->by : "an owner");
    }
    *size = n + (size_t)snprintf(out + n, LINE_BYTES, TAIL);
    *text = out;
    return 0;
}
