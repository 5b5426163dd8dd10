/* The rows of keys.c for the section `serve`. */
#ifndef VIADUCT_JOBS_KEYS_SERVE_H
#define VIADUCT_JOBS_KEYS_SERVE_H

/* clang-format off */
#define SERVE_KEYS                                                                                \
    {"serve", KEY_MAP,                                                                            \
     .doc = "how `viaduct models serve` and `deploy` run the model; stored with each version"},   \
    {"serve.cpus", KEY_INT, 1, 1024, .fallback = "1", .doc = "cores of one replica"},             \
    {"serve.gpus", KEY_INT, 0, 16, .fallback = "0", .doc = "GPUs of one replica"},                \
    {"serve.memory_mib", KEY_INT, 64, 1e7,                                                        \
     .doc = "memory of one replica on Kubernetes; default: twice the model's size plus 1 GiB"},   \
    {"serve.instances", KEY_INT, 1, 256,                                                          \
     .doc = "requests that a replica computes at once: for ONNX (default 1), "                    \
            "llama.cpp's slots (4), vLLM's sequences"},                                           \
    {"serve.context", KEY_INT, 64, 1e7,                                                           \
     .doc = "language models: most tokens of one request; default 4096, or fewer if the "         \
            "model has "                                                                          \
            "fewer"},                                                                             \
    {"serve.cache_mib", KEY_INT, 0, 1e7, .fallback = "0",                                         \
     .doc = "size of the server's own cache: responses in Triton, prompts in llama.cpp; "         \
            "above 0, "                                                                           \
            "vLLM caches prefixes"},                                                              \
    {"serve.labels", KEY_PATH, .doc = "text file with one class name per line"},                  \
    {"serve.limits", KEY_MAP,                                                                     \
     .doc = "limits that the export, `promote` and `rollout` check in the real server; "          \
            "default: none"},                                                                     \
    {"serve.limits.p50_ms", KEY_NUMBER, 0, 1e7, .exclusive_min = true,                            \
     .doc = "median latency of one sample, or of one token"},                                     \
    {"serve.limits.p99_ms", KEY_NUMBER, 0, 1e7, .exclusive_min = true,                            \
     .doc = "99th percentile of that latency"},                                                   \
    {"serve.limits.memory_mib", KEY_INT, 1, 1e7, .doc = "peak resident memory of the server"},    \
    {"serve.limits.min_accuracy", KEY_NUMBER, 0, 1,                                               \
     .doc = "classifiers: accuracy on the evaluation samples stored with the version"},           \
    {"serve.limits.max_perplexity", KEY_NUMBER, 0, 1e9, .exclusive_min = true,                    \
     .doc = "language models: perplexity on the evaluation text stored with the version"},        \
    {"serve.image", KEY_WORD,                                                                     \
     .doc = "container image of the server; default: the server's official image"},               \
    {"serve.claim", KEY_NAME, .fallback = "models",                                               \
     .doc = "PersistentVolumeClaim whose root is the registry"},                                  \
    {"serve.key_secret", KEY_NAME,                                                                \
     .doc = "encrypted versions: Secret whose entries are key files"},                            \
    {"serve.age_image", KEY_WORD,                                                                 \
     .doc = "encrypted versions: container image with a shell and `age`"},                        \
    {"serve.scaling", KEY_ENUM, CHOICES("auto", "fixed", "demand"), .fallback = "auto",           \
     .doc = "auto: by CPU load; fixed: always `replicas`; demand: by requests, down to zero "     \
            "(needs KServe)"},                                                                    \
    {"serve.replicas", KEY_INT, 1, 10000, .fallback = "2",                                        \
     .doc = "number of replicas; with auto, the smallest number"},                                \
    {"serve.max_replicas", KEY_INT, 1, 10000,                                                     \
     .doc = "auto, demand: largest number of replicas; default 8, or `replicas` if that "         \
            "is more"},                                                                           \
    {"serve.clients", KEY_LIST, 1, 16,                                                            \
     .doc = "other namespaces that may send requests or read metrics; default: none"},            \
    {"serve.clients[]", KEY_NAME, .doc = "name of a namespace"},                                  \
    {"serve.clusters", KEY_LIST, 1, 16,                                                           \
     .doc = "one kustomize overlay per entry; default: one overlay, `default`"},                  \
    {"serve.clusters[]", KEY_MAP, .doc = "a cluster; missing keys come from `serve`"},            \
    {"serve.clusters[].name", KEY_NAME, .required = true, .doc = "name of the overlay"},          \
    {"serve.clusters[].scaling", KEY_ENUM, CHOICES("auto", "fixed", "demand"),                    \
     .doc = "as serve.scaling"},                                                                  \
    {"serve.clusters[].replicas", KEY_INT, 1, 10000, .doc = "as serve.replicas"},                 \
    {"serve.clusters[].max_replicas", KEY_INT, 1, 10000, .doc = "as serve.max_replicas"},         \
    {"serve.clusters[].cpus", KEY_INT, 1, 1024, .doc = "as serve.cpus"},                          \
    {"serve.clusters[].gpus", KEY_INT, 0, 16, .doc = "as serve.gpus"},                            \
    {"serve.clusters[].memory_mib", KEY_INT, 64, 1e7, .doc = "as serve.memory_mib"}
/* clang-format on */

#endif
