/* Templates of what a server reads. `@key@` in a template is replaced; names are lowercase letters,
 * digits and dashes, so nothing needs quoting. */
#include "export/serving.h"

#include <ctype.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"

#define MAX_BATCH 64
#define LABEL_MAX 63 /* of a DNS label, which names of services are */
#define HASH_CHARS 8
/* KServe's default, 23.05, has an ONNX Runtime that is too old for many files. */
#define TRITON_TAG "25.01-py3"
/* KServe makes the DNS label NAME-predictor-NAMESPACE. This leaves 25 letters to the namespace, as
 * in `kubeflow-user-example-com`. */
#define KSERVE_NAME_MAX (LABEL_MAX - 11 - 25)

/* ---- Triton ---- */
static void image_signature(const struct served *s, struct page *p)
{
    page_add(p, "max_batch_size: %d\n", MAX_BATCH);
    page_add(p, "input [ { name: \"input\" data_type: TYPE_FP32 dims: [ %lld, %lld, %lld ] } ]\n",
             (long long)s->channels, (long long)s->height, (long long)s->width);
    page_add(p,
             "output [ { name: \"logits\" data_type: TYPE_FP32 dims: [ %lld ] label_filename: "
             "\"labels.txt\" } ]\n",
             (long long)s->classes);
}

const char *serving_first_output_end(const char *signature)
{
    const char *output = strstr(signature, "\noutput "),
               *dims = output ? strstr(output, " dims: [") : NULL;
    return dims ? strchr(dims, ']') : NULL;
}

static void own_signature(const struct served *s, struct page *p)
{
    const char *end = s->labels ? serving_first_output_end(s->signature) : NULL;
    if (end)
        page_add(p, "%.*s] label_filename: \"labels.txt\"", (int)(end - s->signature),
                 s->signature);
    page_add(p, "%s", end ? end + 1 : s->signature);
}

void serving_config(const struct served *s, struct page *p)
{
    bool images = !s->signature || !*s->signature;
    page_add(p, "name: \"%s\"\nbackend: \"onnxruntime\"\n", s->folder);
    if (images)
        image_signature(s, p);
    else
        own_signature(s, p);
    page_add(p, "version_policy { specific { versions: [ %lld ] } }\n", (long long)s->version);
    if (images || !strstr(s->signature, "max_batch_size: 0"))
        page_add(p,
                 "dynamic_batching { preferred_batch_size: [ 8, %d ] max_queue_delay_microseconds: "
                 "500 }\n",
                 MAX_BATCH);
    page_add(p, "instance_group [ { kind: KIND_CPU count: 1 } ]\n");
    /* Triton's default is all optimizations, as in the gate. Level 1 turns some of them off. */
    if (s->edition != EDITION_NOW)
        page_add(p, "optimization { graph { level: 1 } }\n");
    page_add(p, "parameters { key: \"intra_op_thread_count\" value: { string_value: \"1\" } }\n");
    if (images)
        page_add(
            p,
            "model_warmup [ { name: \"random\" batch_size: 1 inputs { key: \"input\" "
            "value: { data_type: TYPE_FP32 dims: [ %lld, %lld, %lld ] random_data: true } } } ]\n",
            (long long)s->channels, (long long)s->height, (long long)s->width);
}

void serving_labels(const struct served *s, struct page *p)
{
    page_add(p, "%s", s->labels ? s->labels : ""); /* a model without classes has an empty file */
    for (int64_t i = 0; !s->labels && i < s->classes; i++)
        page_add(p, "%lld\n", (long long)i);
}

/* ---- Kubernetes, KServe, Docker ---- */
#define METADATA_OF(name)                                                                         \
    "metadata:\n"                                                                                 \
    "  name: \"" name "\"\n"                                                                      \
    "  labels: {app.kubernetes.io/name: \"@object@\", app.kubernetes.io/version: \"@version@\", " \
    "app.kubernetes.io/managed-by: viaduct}\n"
#define METADATA METADATA_OF("@object@")

static const struct template
{
    const char *file, *text;
}
templates[] = {
    /* A pod counts as ready when the version asked for answers, is sent nothing new before it ends,
     * and there is never one fewer than wanted: a roll-out drops no request. How many there are is
     * the autoscaler's alone, so no `replicas`. */
    {"deployment.yaml",
     "# The image is what the Dockerfile beside this builds; in your overlay: kustomize "
     "edit set image @object@=HOST/@object@:@version@\n"
     "apiVersion: apps/v1\n"
     "kind: Deployment\n" METADATA "spec:\n"
     "  selector: {matchLabels: {app.kubernetes.io/name: \"@object@\"}}\n"
     "  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}\n"
     "  template:\n"
     "    metadata:\n"
     "      labels: {app.kubernetes.io/name: \"@object@\", app.kubernetes.io/version: "
     "\"@version@\"}\n"
     "      annotations: {viaduct/model-sha256: \"@sha256@\", prometheus.io/scrape: \"true\", "
     "prometheus.io/port: \"8002\"}\n"
     "    spec:\n"
     "      automountServiceAccountToken: false\n"
     "      terminationGracePeriodSeconds: 60\n"
     "      securityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, "
     "seccompProfile: {type: RuntimeDefault}}\n"
     "      containers:\n"
     "        - name: triton\n"
     "          image: \"@object@:@version@\"\n"
     "          args: [\"--model-repository=/models\", \"--exit-timeout-secs=40\"]\n"
     "          ports: [{name: http, containerPort: 8000}, {name: grpc, containerPort: 8001}, "
     "{name: metrics, containerPort: 8002}]\n"
     "          startupProbe: {httpGet: {path: /v2/health/live, port: http}, periodSeconds: 2, "
     "failureThreshold: 60}\n"
     "          readinessProbe: {httpGet: {path: /v2/models/@folder@/versions/@version@/ready, "
     "port: http}, periodSeconds: 2, timeoutSeconds: 2}\n"
     "          livenessProbe: {httpGet: {path: /v2/health/live, port: http}, periodSeconds: 10, "
     "timeoutSeconds: 5}\n"
     "          lifecycle: {preStop: {exec: {command: [sleep, \"5\"]}}}\n"
     "          resources: {requests: {cpu: \"1\", memory: 1Gi}, limits: {memory: 2Gi}}\n"
     "          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, "
     "capabilities: {drop: [ALL]}}\n"
     "          volumeMounts: [{name: tmp, mountPath: /tmp}, {name: shm, mountPath: /dev/shm}]\n"
     "      volumes: [{name: tmp, emptyDir: {}}, {name: shm, emptyDir: {medium: Memory, sizeLimit: "
     "256Mi}}]\n"},
    {"service.yaml", "apiVersion: v1\n"
                     "kind: Service\n" METADATA "spec:\n"
                     "  selector: {app.kubernetes.io/name: \"@object@\"}\n"
                     "  ports: [{name: http, port: 8000, targetPort: http}, {name: grpc, port: "
                     "8001, targetPort: grpc}]\n"},
    {"hpa.yaml", "apiVersion: autoscaling/v2\n"
                 "kind: HorizontalPodAutoscaler\n" METADATA "spec:\n"
                 "  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: \"@object@\"}\n"
                 "  minReplicas: 2\n"
                 "  maxReplicas: 8\n"
                 "  metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, "
                 "averageUtilization: 70}}}]\n"
                 "  behavior: {scaleDown: {stabilizationWindowSeconds: 300}}\n"},
    {"pdb.yaml", "apiVersion: policy/v1\n"
                 "kind: PodDisruptionBudget\n" METADATA "spec:\n"
                 "  selector: {matchLabels: {app.kubernetes.io/name: \"@object@\"}}\n"
                 "  minAvailable: 1\n"},
    /* Triton polls the volume: a promote that re-renders it needs no new pod. So a pod is ready
     * when any version of its model answers. Triton's own /v2/health/ready would wait for all
     * models on the volume, and one damaged model would take the pods of all others out of service;
     * without --exit-on-error=false it would keep new ones from starting. */
    {"inferenceservice.yaml",
     "# storageUri: a volume claim `models` whose root is the folder that contains triton/\n"
     "# KServe allows 63 letters for NAME-predictor-NAMESPACE.\n"
     "apiVersion: serving.kserve.io/v1beta1\n"
     "kind: InferenceService\n" METADATA_OF(
         "@kserve@") "  annotations: {viaduct/model-sha256: \"@sha256@\"}\n"
                     "spec:\n"
                     "  predictor:\n"
                     "    minReplicas: 2\n"
                     "    maxReplicas: 8\n"
                     "    model:\n"
                     "      modelFormat: {name: onnx}\n"
                     "      protocolVersion: v2\n"
                     "      runtime: kserve-tritonserver\n"
                     "      runtimeVersion: " TRITON_TAG "\n"
                     "      storageUri: \"pvc://models/triton\"\n"
                     "      args: [\"--model-control-mode=poll\", \"--repository-poll-secs=5\", "
                     "\"--exit-on-error=false\"]\n"
                     "      readinessProbe: {httpGet: {path: /v2/models/@folder@/ready, port: "
                     "8080}, periodSeconds: 2}\n"
                     "      resources: {requests: {cpu: \"1\", memory: 1Gi}, limits: {cpu: \"2\", "
                     "memory: 2Gi}}\n"
                     "      securityContext: {allowPrivilegeEscalation: false, capabilities: "
                     "{drop: [ALL]}}\n"},
    {"Dockerfile",
     "# docker build -f @dockerfile@ -t @object@:@version@ .   in the folder that triton/ lies in\n"
     "FROM nvcr.io/nvidia/tritonserver:" TRITON_TAG "\n"
     "LABEL org.opencontainers.image.title=\"@object@\" "
     "org.opencontainers.image.version=\"@version@\" viaduct.model.sha256=\"@sha256@\"\n"
     "COPY --chown=1000:1000 triton/@folder@/config.pbtxt triton/@folder@/labels.txt "
     "/models/@folder@/\n"
     "COPY --chown=1000:1000 triton/@folder@/@version@ /models/@folder@/@version@\n"
     "USER 1000:1000\n"
     "EXPOSE 8000 8001 8002\n"
     "HEALTHCHECK CMD [\"curl\", \"-fsS\", "
     "\"http://localhost:8000/v2/models/@folder@/versions/@version@/ready\"]\n"
     "ENTRYPOINT [\"tritonserver\"]\n"
     "CMD [\"--model-repository=/models\"]\n"},
    /* The last one, because earlier editions lack it. */
    {"kustomization.yaml",
     "# Viaduct writes this folder again at each promotion: keep changes in an overlay.\n"
     "apiVersion: kustomize.config.k8s.io/v1beta1\n"
     "kind: Kustomization\n"
     "resources: [deployment.yaml, service.yaml, hpa.yaml, pdb.yaml]\n"},
};

/* Users' registries hold the texts of every release, and `models verify` compares them. So whoever
 * changes a template adds an edition: what stands there now, and what stood there. */
static const struct {
    enum serving_edition last; /* that had `was` */
    const char *file, *now, *was;
} changes[] = {
    {EDITION_SECOND, "deployment.yaml", "in your overlay", "with one of your registry"},
    {EDITION_FIRST, "inferenceservice.yaml",
     "contains triton/\n# KServe allows 63 letters for NAME-predictor-NAMESPACE.\n",
     "triton/ lies in\n"},
    {EDITION_FIRST, "inferenceservice.yaml", "@kserve@", "@object@"},
    {EDITION_SECOND, "inferenceservice.yaml", "      runtimeVersion: " TRITON_TAG "\n", ""},
    {EDITION_FIRST, "inferenceservice.yaml", ", \"--exit-on-error=false\"", ""},
    {EDITION_FIRST, "inferenceservice.yaml", "/v2/models/@folder@/ready", "/v2/health/ready"},
    {EDITION_FIRST, "Dockerfile", "/v2/models/@folder@/versions/@version@/ready",
     "/v2/health/ready"},
};

static void template_of(const struct template *t, enum serving_edition edition, struct page *p)
{
    const char *rest = t->text;
    for (unsigned i = 0; i < ARRAY_LEN(changes); i++) {
        if (edition < changes[i].last || strcmp(changes[i].file, t->file) != 0)
            continue;
        const char *at = strstr(rest, changes[i].now);
        CHECK(at != NULL);
        page_add(p, "%.*s%s", (int)(at - rest), rest, changes[i].was);
        rest = at + strlen(changes[i].now);
    }
    page_add(p, "%s", rest);
}

/* A name that Kubernetes takes for a service: it begins with a letter and does not end with a dash,
 * as a model's name may. One that is too long is cut and ends with a hash of the whole, so that two
 * long names stay apart. */
static void object_name(const char *model, size_t most, char out[LABEL_MAX + 1])
{
    char whole[LABEL_MAX + sizeof "model-"], hash[SHA256_HEX];
    uint8_t sha256[SHA256_BYTES];
    snprintf(whole, sizeof whole, "%s%s", isalpha((unsigned char)*model) ? "" : "model-", model);
    for (size_t n = strlen(whole); n && whole[n - 1] == '-'; n--)
        whole[n - 1] = '\0';
    sha256_of(whole, strlen(whole), sha256);
    hex_of(sha256, sizeof sha256, hash);
    if (strlen(whole) <= most)
        snprintf(out, LABEL_MAX + 1, "%.*s", LABEL_MAX, whole);
    else
        snprintf(out, LABEL_MAX + 1, "%.*s-%.*s", (int)most - HASH_CHARS - 1, whole, HASH_CHARS,
                 hash);
}

/* The first edition cut a long name, without a hash. */
static void first_object_name(const char *model, char out[LABEL_MAX + 1])
{
    char cut[LABEL_MAX + 1];
    int room = LABEL_MAX - (isalpha((unsigned char)*model) ? 0 : (int)strlen("model-"));
    snprintf(cut, sizeof cut, "%.*s", room, model);
    object_name(cut, LABEL_MAX, out);
}

static void fill(const struct served *s, const char *template, struct page *p)
{
    char object[LABEL_MAX + 1], kserve[LABEL_MAX + 1], version[24];
    if (s->edition == EDITION_FIRST)
        first_object_name(s->model, object);
    else
        object_name(s->model, LABEL_MAX, object);
    object_name(s->model, KSERVE_NAME_MAX, kserve);
    snprintf(version, sizeof version, "%lld", (long long)s->version);
    const struct {
        const char *key, *value;
    } values[] = {{"@object@", object},   {"@kserve@", kserve},    {"@folder@", s->folder},
                  {"@version@", version}, {"@sha256@", s->sha256}, {"@dockerfile@", s->dockerfile}};
    for (const char *at; (at = strchr(template, '@'));) {
        unsigned k = 0;
        while (k < ARRAY_LEN(values) && strncmp(at, values[k].key, strlen(values[k].key)) != 0)
            k++;
        CHECK(k < ARRAY_LEN(values));
        page_add(p, "%.*s%s", (int)(at - template), template, values[k].value);
        template = at + strlen(values[k].key);
    }
    page_add(p, "%s", template);
}

const char *serving_manifest(const struct served *s, unsigned i, struct page *p)
{
    if (i == ARRAY_LEN(templates) - (s->edition != EDITION_NOW))
        return NULL;
    struct page text = {0};
    template_of(&templates[i], s->edition, &text);
    CHECK(!text.failed);
    fill(s, text.at, p);
    page_free(&text);
    return templates[i].file;
}

int serving_write(const struct served *s, const char *dir, struct err *err)
{
    struct page p = {0};
    const char *name;
    TRY(fs_mkdirs(&fs_real, dir, err));
    for (unsigned i = 0; (name = serving_manifest(s, i, &p)); i++)
        TRY(page_publish(&p, dir, name, err));
    return 0;
}
