/* The audit log of a run, RUN/audit.jsonl: who did what, one JSON object per line. Each line ends
 * with a hash of itself and of the line before. RUN/state/audit-head names the last line, so that a
 * cut end shows. See docs/manual/file-formats.md. These functions allocate memory. */
#ifndef VIADUCT_BASE_AUDIT_H
#define VIADUCT_BASE_AUDIT_H

#include <limits.h>
#include <stdint.h>
#include <sys/types.h>
#include "lib/base/checksum.h"
#include "lib/base/err.h"
#include "lib/base/log.h"

#define AUDIT_FILE "audit.jsonl"
#define AUDIT_HEAD_FILE "state/audit-head"
#define AUDIT_SPEC_FILE "state/audit-spec" /* of the last start: a user may edit RUN/spec.yaml */
#define AUDIT_FAILURE "cannot add to the audit log" /* `viaduct audit` finds it in RUN/log */
#define AUDIT_WHO_BYTES 200
#define AUDIT_TEXT_BYTES 2000 /* a longer text is cut */
#define AUDIT_LINE_BYTES 8192

/* Words that `viaduct audit` reads again: in RUN/log/run.jsonl, and in entries. */
#define AUDIT_WITNESS "the audit log has the head "
#define AUDIT_NEW_RUN "a new run"
#define AUDIT_RECOVERY "the recovery run"
#define AUDIT_READMITTED "admitted again"
#define AUDIT_UNDONE "the resume was refused, and its changes were undone"

enum audit_action {
    AUDIT_STARTED,
    AUDIT_CHANGED,
    AUDIT_JOINED,
    AUDIT_READ,
    AUDIT_DRAINED,
    AUDIT_STOPPED,
    AUDIT_ENDED,
    AUDIT_TAKEN_OVER,
    AUDIT_GRANTED,
    AUDIT_RENEWED,
    AUDIT_REVOKED,
    AUDIT_REFUSED,
    AUDIT_EXPORTED,
    AUDIT_REGISTERED,
    AUDIT_PROMOTED,
    AUDIT_CLEANED,
    AUDIT_GAP, /* the log's own: an entry may be missing before this one */
    AUDIT_ACTIONS
};
const char *audit_action_name(enum audit_action action);

struct audit_entry {
    enum audit_action action;
    const char *who;  /* NULL: the user of this process */
    const char *site; /* NULL: none */
    const char *text; /* never a script's words: only secrets are masked in it */
    bool once;        /* left out if an equal entry follows the last AUDIT_STARTED */
};

/* Adds an entry, from any process that sees the run directory. It is on the disk at the return. */
int audit_add(const char *run_dir, const struct audit_entry *e, struct err *err);
/* Adds an entry for what has happened in any case: a failure is a warning. log NULL: on stderr. */
void audit_note(const char *run_dir, struct log *log, const struct audit_entry *e);
/* Does audit_note for the run that contains this folder, if there is one. */
void audit_note_above(const char *folder, const struct audit_entry *e);
/* Notes that a command has written weights from one path to another. plain: it never encrypts. */
void audit_note_export(const char *from, const char *to, bool plain);
/* Names a user as "NAME (uid N) on HOST". */
void audit_user(uid_t uid, char out[AUDIT_WHO_BYTES]);
/* Finds the folder that has the log: a recovery run writes into the log of its first run. */
void audit_folder(const char *run_dir, char out[PATH_MAX]);

struct audit_head {
    uint64_t position; /* 0, with an empty chain: before the first line */
    char chain[SHA256_HEX];
};
/* Reads the stored head. It may fail with ERR_NOT_FOUND or ERR_CORRUPT. */
int audit_head_read(const char *folder, struct audit_head *out, struct err *err);

/* ---- the chain (audit_chain.c), without I/O ---- */
/* Decodes "POSITION:CHAIN", which may end with a newline. */
bool audit_head_decode(const char *text, struct audit_head *out);
/* Writes the line after *head, with its newline; *head then names it. members: JSON, no braces. */
size_t audit_line_encode(struct audit_head *head, const char *members, char out[AUDIT_LINE_BYTES]);
/* Decodes what a line, without its newline, claims to be. False: it is no entry. */
bool audit_line_decode(const char *line, size_t size, struct audit_head *out);
bool audit_line_follows(const struct audit_head *before, const char *line, size_t size);
/* Copies a text member of a terminated line; empty if it has none of that name. */
void audit_line_text(const char *line, const char *key, char out[AUDIT_TEXT_BYTES]);

#endif
