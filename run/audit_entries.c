#include "run/audit_entries.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/security/audit.h"

#define FILE_BYTES_MAX ((size_t)16 << 20)

/* Logs the changed keys. Many keys take several entries. */
static int add_keys(const char *dir, char *keys, struct err *err)
{
    for (char *next; keys && *keys; keys = next ? next + 2 : NULL) {
        next = strstr(keys + strnlen(keys, AUDIT_TEXT_BYTES / 2), ", ");
        if (next)
            *next = '\0';
        TRY(audit_add(dir, &(struct audit_entry){.action = AUDIT_CHANGED, .text = keys}, err));
    }
    return 0;
}

int record_changes(const char *dir, struct job *old, const struct job *now, struct err *err)
{
    char path[PATH_MAX + 32], *keys = NULL, *stored = old->resolved_yaml;
    void *started = NULL;
    size_t size = 0;
    snprintf(path, sizeof path, "%s/" AUDIT_SPEC_FILE, dir);
    if (fs_read_file(&fs_real, path, FILE_BYTES_MAX, &started, &size, &(struct err)ERR_INIT) == 0)
        old->resolved_yaml = started;
    FILE *f = open_memstream(&keys, &size);
    CHECK(f != NULL);
    if (job_changed_keys(old, now, f, &(struct err)ERR_INIT) < 0)
        fputs("unknown keys: " AUDIT_SPEC_FILE " is damaged", f);
    CHECK(fclose(f) == 0);
    old->resolved_yaml = stored;
    int rc = add_keys(dir, keys, err);
    free(started);
    free(keys);
    return rc;
}

/* Notes the audit log's head in log/run.jsonl. That shows that there was a log, even if the log and
 * its head are deleted. No mask may touch it. */
static void leave_witness(const struct rundir *run)
{
    char folder[PATH_MAX], path[PATH_MAX + 32];
    struct audit_head head;
    struct log log;
    audit_folder(run->path, folder);
    snprintf(path, sizeof path, "%s/log/run.jsonl", folder);
    log_open(&log, path, "run", run->job);
    if (audit_head_read(folder, &head, &(struct err)ERR_INIT) == 0)
        log_info(&log, AUDIT_WITNESS "%" PRIu64 ":%s", head.position, head.chain);
    log_close(&log);
}

int record_start(struct supervisor *s, const char *from, struct err *err)
{
    char text[AUDIT_TEXT_BYTES], hex[SHA256_HEX], path[PATH_MAX];
    uint8_t digest[SHA256_BYTES];
    const char *spec = s->job.resolved_yaml, *kind = s->dir.resumed ? "a resume" : AUDIT_NEW_RUN;
    sha256_of(spec, strlen(spec), digest);
    hex_of(digest, sizeof digest, hex);
    snprintf(text, sizeof text, "%s%s%.600s; job %s; Viaduct " VIADUCT_VERSION "; spec sha256 %s",
             s->job.spec.recovery.teacher ? AUDIT_RECOVERY : kind, from ? " from " : "",
             from ? from : "", s->dir.run.job, hex);
    const struct audit_entry e = {.action = AUDIT_STARTED, .text = text};
    TRY(audit_add(s->dir.run.path, &e, err));
    leave_witness(&s->dir.run);
    snprintf(path, sizeof path, "%s/" AUDIT_SPEC_FILE, s->dir.run.path);
    return fs_publish_secret(&fs_real, path, spec, strlen(spec), err);
}

void record_end(struct supervisor *s, int code, bool refused)
{
    char status[32], text[200];
    rundirs_end_status(s->dir.run.path, status, sizeof status);
    snprintf(text, sizeof text, "%s; exit code %d", refused ? AUDIT_UNDONE : status, code);
    audit_note(s->dir.run.path, &s->log,
               &(struct audit_entry){.action = AUDIT_ENDED, .text = text});
    leave_witness(&s->dir.run);
}
