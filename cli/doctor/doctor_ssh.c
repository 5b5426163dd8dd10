/* `viaduct doctor` for the sites with `via: ssh`. python/viaduct/machines asks their machines. */
#include <stdlib.h>

#include "lib/base/base.h"
#include "cli/doctor/doctor.h"
#include "cli/json_fields.h"
#include "run/run.h"

int doctor_check_ssh(struct checkup *c, const struct job_spec *spec, const char *site,
                     struct err *err)
{
    char *answer = NULL, name[sizeof c->finding[0].name];
    TRY(machines_ask(spec, "check", site, &answer, err));
    json_t *findings = json_loads(answer, 0, NULL);
    free(answer);
    c->has_other_machines = true;
    for (size_t i = 0; i < json_array_size(findings) && c->count < FINDINGS_MAX; i++) {
        const json_t *found = json_array_get(findings, i);
        (void)snprintf(name, sizeof name, "site %.18s", text_at(found, "site"));
        struct finding *f = doctor_add(c, name, true, "a site with `via: ssh`");
        text_shorten(f->found, sizeof f->found, text_at(found, "found"));
        if (*text_at(found, "fix")) {
            f->state = FAILED;
            text_shorten(f->fix, sizeof f->fix, text_at(found, "fix"));
        }
    }
    json_decref(findings);
    return 0;
}
