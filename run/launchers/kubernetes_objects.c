#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "run/launchers/kubernetes.h"

#define TOKEN_FOLDER "/var/run/viaduct"
#define LEAVE_S 60        /* for the drain itself, before worker.grace begins */
#define RETRIES_PER_POD 6 /* after failures that are neither certain nor evictions */
#define KEEP_S 86400      /* a finished Job that no supervisor deletes */

/* Keeps the name short: with its index it is a pod's host name, of at most 63 characters. */
void kubernetes_name(const struct job_spec *spec, unsigned site, const char *job,
                     char out[KUBERNETES_NAME_BYTES])
{
    snprintf(out, KUBERNETES_NAME_BYTES, "%.20s-%.16s-%.8s%u", spec->name, spec->sites[site].name,
             job, site);
}

static void print_text(FILE *out, const char *text)
{
    size_t size = 6 * strlen(text) + 3;
    char *quoted = malloc(size);
    CHECK(quoted != NULL);
    json_quote(quoted, size, text);
    fputs(quoted, out);
    explicit_bzero(quoted, size);
    free(quoted);
}

/* Prints an argument with each $ doubled, because Kubernetes replaces $(NAME), and $$ by $. */
static void print_argument(FILE *out, const char *text)
{
    char *escaped = calloc(2, strlen(text) + 1), *at = escaped;
    CHECK(escaped != NULL);
    for (; *text; text++) {
        *at++ = *text;
        if (*text == '$')
            *at++ = '$';
    }
    print_text(out, escaped);
    free(escaped);
}

static void print_labels(FILE *out, const char *name)
{
    fprintf(out,
            "\"labels\": {\"app.kubernetes.io/managed-by\": \"viaduct\", \"" KUBERNETES_LABEL
            "\": \"%s\"}",
            name);
}

static void print_head(FILE *out, const char *version, const char *kind, const char *name)
{
    fprintf(out, "{\"apiVersion\": \"%s\", \"kind\": \"%s\",\n \"metadata\": {\"name\": \"%s\", ",
            version, kind, name);
    print_labels(out, name);
    fputs("},\n", out);
}

void kubernetes_print_secret(FILE *out, const char *name, const char *token)
{
    print_head(out, "v1", "Secret", name);
    fputs(" \"stringData\": {\"token\": ", out);
    print_text(out, token);
    fputs("}}\n", out);
}

static void print_resources(FILE *out, const struct job_site *site)
{
    const struct job_kubernetes *k = &site->kubernetes;
    uint32_t gpus = job_required_gpus(site),
             cpus = k->cpus ? k->cpus : job_node_ranks(site) * site->threads + 2 * gpus;
    /* A limit is also the request. */
    fprintf(out, "     \"resources\": {\"requests\": {\"cpu\": \"%u\"}, \"limits\": {", cpus);
    if (k->memory)
        fprintf(out, "\"memory\": \"%s\"%s", k->memory, gpus ? ", " : "");
    if (gpus)
        fprintf(out, "\"nvidia.com/gpu\": \"%u\"", gpus);
    fputs("}},\n", out);
}

/* Prints the pod's container. jobs/check_joined.c allows no character in image, volume, mount or
 * memory that JSON escapes. */
static void print_container(FILE *out, const struct job_site *site, const char *name,
                            bool restricted)
{
    const struct job_kubernetes *k = &site->kubernetes;
    fprintf(out,
            "    \"containers\": [{\"name\": \"viaduct\", \"image\": \"%s\",\n"
            "     \"workingDir\": \"%s\", \"command\": [\"viaduct\"],\n"
            "     \"args\": [\"join\", \"--managed\", \"--token\", \"" TOKEN_FOLDER "/token\",\n"
            "      \"--dir\", \"%s/viaduct/%s\",\n"
            "      \"--node\", \"$(JOB_COMPLETION_INDEX)\", \"--patience\", \"%u\"",
            k->image, k->mount, k->mount, name, k->patience_hours);
    for (uint32_t i = 0; i < k->override_count; i++) {
        fputs(",\n      ", out);
        print_argument(out, k->overrides[i]);
    }
    fputs("],\n"
          "     \"env\": [{\"name\": \"JOB_COMPLETION_INDEX\", \"valueFrom\": {\"fieldRef\": {\n"
          "      \"fieldPath\": "
          "\"metadata.annotations['batch.kubernetes.io/job-completion-index']\"}}}],\n",
          out);
    print_resources(out, site);
    fprintf(out,
            "     \"terminationMessagePolicy\": \"%s\",\n"
            "     \"volumeMounts\": [{\"name\": \"data\", \"mountPath\": \"%s\"},\n"
            "      {\"name\": \"shm\", \"mountPath\": \"/dev/shm\"},\n"
            "      {\"name\": \"token\", \"mountPath\": \"" TOKEN_FOLDER "\", \"readOnly\": true}]"
            "}],\n",
            /* The run reads that message, and a pod's last lines may quote a sample. */
            restricted ? "File" : "FallbackToLogsOnError", k->mount);
}

/* Exit codes of `viaduct join`: 143 follows SIGTERM. The others would come again. */
static const char failure_policy[] =
    "  \"podFailurePolicy\": {\"rules\": [\n"
    "   {\"action\": \"Ignore\", \"onPodConditions\": [{\"type\": \"DisruptionTarget\", "
    "\"status\": \"True\"}]},\n"
    "   {\"action\": \"Ignore\", \"onExitCodes\": {\"containerName\": \"viaduct\", "
    "\"operator\": \"In\", \"values\": [143]}},\n"
    "   {\"action\": \"FailJob\", \"onExitCodes\": {\"containerName\": \"viaduct\", "
    "\"operator\": \"In\", \"values\": [2, 3, 5, 75]}}]},\n";

void kubernetes_print_job(FILE *out, const struct job_spec *spec, unsigned site, const char *name)
{
    const struct job_site *s = &spec->sites[site];
    print_head(out, "batch/v1", "Job", name);
    fprintf(out,
            " \"spec\": {\"completionMode\": \"Indexed\", \"completions\": %u, "
            "\"parallelism\": %u,\n"
            "  \"backoffLimit\": %u, \"ttlSecondsAfterFinished\": %u,\n%s"
            "  \"template\": {\"metadata\": {",
            s->nodes, s->nodes, RETRIES_PER_POD * s->nodes, KEEP_S, failure_policy);
    print_labels(out, name);
    /* The variables of a Service with the name viaduct would look like ours. */
    fprintf(out,
            "},\n   \"spec\": {\"restartPolicy\": \"Never\", "
            "\"terminationGracePeriodSeconds\": %llu,\n"
            "    \"automountServiceAccountToken\": false, \"enableServiceLinks\": false,\n",
            (unsigned long long)spec->worker.grace_s + LEAVE_S);
    print_container(out, s, name, job_site_has_restricted(spec, s->name));
    fputs("    \"volumes\": [{\"name\": \"data\", ", out);
    if (s->kubernetes.volume)
        fprintf(out, "\"persistentVolumeClaim\": {\"claimName\": \"%s\"}},\n",
                s->kubernetes.volume);
    else
        fputs("\"emptyDir\": {}},\n", out);
    fprintf(out,
            "     {\"name\": \"shm\", \"emptyDir\": {\"medium\": \"Memory\"}},\n"
            "     {\"name\": \"token\", \"secret\": {\"secretName\": \"%s\"}}]}}}}\n",
            name);
}
