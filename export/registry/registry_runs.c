/* A move of an alias also goes into the audit logs of the runs whose versions it concerns. */
#include <errno.h>
#include <unistd.h>

#include "lib/base/security/audit.h"
#include "lib/base/base.h"
#include "export/registry/registry_db.h"

void registry_tell_runs(struct registry *r, const struct registry_audit *move)
{
    char who[400], text[REGISTRY_REASON_MAX + 300], from[40] = "";
    if (move->from)
        snprintf(from, sizeof from, " from version %lld", (long long)move->from);
    snprintf(who, sizeof who, "%s (uid %lld) on %s", move->user, (long long)move->uid, move->host);
    snprintf(text, sizeof text, "%s of '%s' of model '%s'%s to version %lld, at %s%s%s",
             strcmp(move->action, "promote") == 0 ? "promotion" : "rollback", move->alias,
             move->model, from, (long long)move->to, move->at, *move->reason ? ": " : "",
             move->reason);
    const struct audit_entry entry = {
        .action = AUDIT_PROMOTED, .who = who, .text = text, .once = true};
    for (unsigned i = 0; i < 2; i++) {
        struct registry_version v;
        struct rundir run;
        struct err gone = ERR_INIT;
        if (registry_db_version(r->db, move->model, i ? move->from : move->to, &v, &gone) < 0)
            continue;
        if (access(v.run, W_OK | X_OK) < 0 && errno == EACCES)
            fprintf(stderr,
                    "viaduct models: warning: you may not write %s, so only the registry's audit "
                    "log has this change\n",
                    v.run);
        else if (rundir_look(&run, v.run, &gone) == 0 && strcmp(run.job, v.job) == 0)
            audit_note(run.path, NULL, &entry);
    }
}
