/* Which connections of a run are encrypted, by its spec. */
#include <stdlib.h>
#include <strings.h>

#include "run/audit/findings.h"

/* Whether the site may have several hosts. With lanes, one that joins chooses its own ranks. */
static bool may_span_hosts(const struct job_spec *spec, const struct job_site *site)
{
    if (job_written_via(site) == VIA_JOIN)
        return site->ranks > 1 || spec->mode == MODE_LANES;
    return site->via == VIA_MPIRUN && site->ranks > 1;
}

static void check_store(struct audit *a, const char *address)
{
    static const char *const variables[] = {"RCLONE_S3_ENDPOINT", "AWS_ENDPOINT_URL_S3",
                                            "AWS_ENDPOINT_URL"};
    const char *endpoint = NULL;
    for (unsigned i = 0; i < ARRAY_LEN(variables) && !(endpoint && *endpoint); i++)
        endpoint = getenv(variables[i]);
    if (strncasecmp(address, "s3:", 3) == 0 && endpoint && strncasecmp(endpoint, "http:", 5) == 0)
        finding_add(a, FINDING_ATTENTION,
                    "With this audit's environment variables, the store %s is reached without TLS.",
                    address);
    else
        finding_add(a, FINDING_UNCHECKED,
                    "The settings of rclone decide whether the store %s is reached with TLS.",
                    address);
}

void audit_check_links(struct audit *a)
{
    finding_add(a, FINDING_NOTE,
                "Viaduct's own connections between machines and sites always use TLS 1.3, with a "
                "certificate at both ends. No setting turns that off.");
    for (unsigned i = 0; i < a->spec->site_count; i++) {
        const struct job_site *site = &a->spec->sites[i];
        bool through_library = a->spec->mode != MODE_LANES || job_model_ranks(a->spec) > 1 ||
                               job_required_gpus(site) > 0;
        if (site->ranks == 0)
            continue;
        if (site->nodes > 1 && through_library)
            finding_add(a, FINDING_ATTENTION,
                        "The %u machines of site %s exchange model updates through PyTorch or "
                        "NCCL, without encryption. Keep them in a private network.",
                        site->nodes, site->name);
        else if (site->nodes > 1)
            finding_add(a, FINDING_UNCHECKED,
                        "Site %s has %u machines. If they have GPUs, they exchange model updates "
                        "through NCCL, without encryption.",
                        site->name, site->nodes);
        else if (may_span_hosts(a->spec, site))
            finding_add(a, FINDING_UNCHECKED,
                        "If mpirun spread site %s over several machines, they exchanged model "
                        "updates without encryption.",
                        site->name);
        else
            finding_add(a, FINDING_PASSED,
                        "Site %s has one machine, so its ranks need no network among themselves.",
                        site->name);
    }
    for (unsigned i = 0; i < a->spec->checkpoint_to_count; i++)
        check_store(a, a->spec->checkpoint_to[i]);
    if (a->spec->worker.program)
        finding_add(a, FINDING_UNCHECKED, "The training script may open connections of its own.");
    if (a->spec->registry || a->spec->serve)
        finding_add(a, FINDING_UNCHECKED,
                    "Servers of the model are outside the run. `viaduct models serve` has no TLS "
                    "and no passwords.");
}
