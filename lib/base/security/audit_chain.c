/* Lines of the audit log. The chain is the registry's: the SHA-256 of the chain before, as text,
 * and of the line's JSON object without its member "chain". */
#include <inttypes.h>
#include <string.h>

#include "lib/base/security/audit.h"

#define OPENING "{\"position\":"
#define CHAIN ",\"chain\":\""
#define CLOSING "\"}"
#define DIGITS (SHA256_HEX - 1)
#define END_BYTES (sizeof CHAIN - 1 + DIGITS + sizeof CLOSING - 1)
#define POSITION_DIGITS_MAX 15

const char *audit_action_name(enum audit_action action)
{
    static const char *const names[AUDIT_ACTIONS] = {
        "started",  "changed",    "joined",   "read",    "drained", "stopped",
        "ended",    "taken-over", "granted",  "renewed", "revoked", "refused",
        "exported", "registered", "promoted", "cleaned", "gap"};
    return names[action];
}

static void chain_of(const char *before, const char *line, size_t size, char out[SHA256_HEX])
{
    uint8_t digest[SHA256_BYTES];
    struct sha256 *sum = sha256_new();
    sha256_add(sum, before, strlen(before));
    sha256_add(sum, line, size);
    sha256_add(sum, "}", 1);
    sha256_end(sum, digest);
    hex_of(digest, sizeof digest, out);
}

/* Reads a position, and returns the number of its digits. */
static size_t take_position(const char *text, uint64_t *out)
{
    size_t n = 0;
    for (*out = 0; n < POSITION_DIGITS_MAX && text[n] >= '0' && text[n] <= '9'; n++)
        *out = *out * 10 + (uint64_t)(text[n] - '0');
    return n;
}

static bool take_chain(const char *text, char out[SHA256_HEX])
{
    size_t n = strnlen(text, DIGITS);
    memcpy(out, text, n);
    out[n] = '\0';
    return strspn(out, "0123456789abcdef") == DIGITS;
}

bool audit_head_decode(const char *text, struct audit_head *out)
{
    struct audit_head head = {0};
    size_t n = take_position(text, &head.position);
    if (!n || text[n] != ':' || (head.position && !take_chain(text + n + 1, head.chain)))
        return false;
    text += n + 1 + strlen(head.chain);
    if (*text && strcmp(text, "\n") != 0)
        return false;
    *out = head;
    return true;
}

size_t audit_line_encode(struct audit_head *head, const char *members, char out[AUDIT_LINE_BYTES])
{
    size_t n = (size_t)snprintf(out, AUDIT_LINE_BYTES, OPENING "%" PRIu64 ",%s", ++head->position,
                                members);
    CHECK(n + END_BYTES + 1 < AUDIT_LINE_BYTES);
    chain_of(head->chain, out, n, head->chain);
    return n +
           (size_t)snprintf(out + n, AUDIT_LINE_BYTES - n, CHAIN "%s" CLOSING "\n", head->chain);
}

bool audit_line_decode(const char *line, size_t size, struct audit_head *out)
{
    struct audit_head head;
    if (size < sizeof OPENING + END_BYTES || size >= AUDIT_LINE_BYTES ||
        memcmp(line, OPENING, strlen(OPENING)) != 0)
        return false;
    const char *number = line + strlen(OPENING), *end = line + size - END_BYTES;
    if (number[take_position(number, &head.position)] != ',' || !head.position ||
        memcmp(end, CHAIN, strlen(CHAIN)) != 0 || !take_chain(end + strlen(CHAIN), head.chain) ||
        memcmp(end + strlen(CHAIN) + DIGITS, CLOSING, strlen(CLOSING)) != 0)
        return false;
    *out = head;
    return true;
}

bool audit_line_follows(const struct audit_head *before, const char *line, size_t size)
{
    struct audit_head head;
    char chain[SHA256_HEX];
    if (!audit_line_decode(line, size, &head) || head.position != before->position + 1)
        return false;
    chain_of(before->chain, line, size - END_BYTES, chain);
    return strcmp(chain, head.chain) == 0;
}

/* Copies a member without its escapes. An entry escapes only quotes and backslashes. */
void audit_line_text(const char *line, const char *key, char out[AUDIT_TEXT_BYTES])
{
    char member[40];
    size_t n = 0;
    snprintf(member, sizeof member, ",\"%s\":\"", key);
    const char *at = strstr(line, member);
    for (at = at ? at + strlen(member) : ""; *at && *at != '"' && n < AUDIT_TEXT_BYTES - 1; at++) {
        at += *at == '\\' && at[1];
        out[n++] = *at;
    }
    out[n] = '\0';
    text_plain(out);
}
