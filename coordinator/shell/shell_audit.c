/* What the audit log says of joins and stops. */
#include <string.h>

#include "lib/base/security/audit.h"
#include "lib/base/rundir/service.h"
#include "coordinator/shell/shell.h"

void shell_audit_join(struct shell *s, const struct member *me)
{
    char who[AUDIT_WHO_BYTES], text[AUDIT_TEXT_BYTES];
    const struct job_spec *spec = &s->job.spec;
    const struct job_site *site = &spec->sites[me->who.site];
    struct audit_entry e = {.who = who, .site = site->name, .text = text, .once = true};
    if (*link_peer_node_key(me->link)) {
        shell_who(s, me->who, text);
        log_info(&s->log, "%s has the node key %s, admitted by key %s", text,
                 link_peer_node_key(me->link), link_peer_key(me->link));
    }
    if (me->who.index != 0) /* one entry per site: each waits for the disk */
        return;
    snprintf(who, sizeof who, "site %s", site->name);
    if (me->who.role == ROLE_AGENT) {
        e.action = AUDIT_JOINED;
        const char *key = shell_visits(s, me->who.site) ? link_peer_key(me->link) : "";
        e.once = !*key; /* a joined site leaves and comes back */
        snprintf(text, sizeof text, "via: %s, nodes: %u, ranks: %u%s%s",
                 job_via_word(job_written_via(site)), site->nodes, site->ranks,
                 *key ? ", key: " : "", key);
        audit_note(s->run.path, &s->log, &e);
    } else if (me->who.role == ROLE_WORKER && !spec->worker.program) {
        e.action = AUDIT_READ;
        e.text = "data.train";
        audit_note(s->run.path, &s->log, &e);
    }
}

void shell_audit_enrolled(struct shell *s, const char *site, const char *key)
{
    char text[200];
    snprintf(text, sizeof text, "the key %s is admitted, and got the spec and its secrets", key);
    audit_note(s->run.path, &s->log,
               &(struct audit_entry){.action = AUDIT_GRANTED,
                                     .who = "a machine with the token",
                                     .site = site,
                                     .text = text});
}

void shell_audit_stop(struct shell *s, const char *cause)
{
    bool by_person = strncmp(cause, STOP_OF, strlen(STOP_OF)) == 0;
    audit_note(s->run.path, &s->log,
               &(struct audit_entry){.action = AUDIT_STOPPED,
                                     .who = by_person ? cause + strlen(STOP_OF) : "unknown",
                                     .text = by_person ? "viaduct stop" : cause,
                                     .once = true});
}
