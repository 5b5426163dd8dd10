/* Whether a site that joins lets the output of its ranks go to the coordinator. */
#include <errno.h>
#include <unistd.h>

#include "lib/base/output.h"
#include "run/join/joining.h"

bool joining_is_first(const struct joining *j)
{
    char path[PATH_MAX + 16];
    (void)snprintf(path, sizeof path, "%s/state/job", j->dir);
    return access(path, F_OK) < 0 && errno == ENOENT;
}

int joining_choose_output(const struct joining *j, bool is_first_join, struct err *err)
{
    enum output_choice choice = OUTPUT_DEFAULT;
    TRY(output_choice_parse(j->q->logs, &choice, err));
    return is_first_join || j->q->logs ? output_consent_write(j->dir, choice, err) : 0;
}

void joining_tell_output(const struct joining *j, const struct job_spec *spec)
{
    const enum output_choice choice = output_consent_read(j->dir).choice;
    const enum output_policy policy =
        output_policy_of(choice, spec->encryption.key != NULL, j->q->ranks > 0);
    if (spec->mode != MODE_TORCHRUN && j->q->logs && choice == OUTPUT_SEND)
        (void)fprintf(stderr,
                      "viaduct %s: warning: --logs send has no effect without `parallel: "
                      "torchrun`\n",
                      j->q->verb);
    if (spec->mode != MODE_TORCHRUN || j->q->node)
        return;
    if (policy == OUTPUT_SENT)
        (void)fprintf(stderr,
                      "site %s sends its ranks' output to the coordinator, with secrets masked; to "
                      "decline, join with --logs keep\n",
                      j->site);
    else
        (void)fprintf(stderr, "site %s keeps its ranks' output here, because %s%s\n", j->site,
                      output_policy_cause(policy),
                      j->q->ranks || policy == OUTPUT_DECLINED
                          ? ""
                          : "; to send it to the coordinator, join with --logs send");
}
