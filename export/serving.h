/* What a server of one version reads: the configuration in Triton's model repository, manifests for
 * Kubernetes and KServe, a Dockerfile. Texts are a pure function of `struct served`. */
#ifndef VIADUCT_EXPORT_SERVING_H
#define VIADUCT_EXPORT_SERVING_H

#include <stdint.h>

#include "lib/base/err.h"
#include "export/page.h"

/* The texts of each release, newest first: a registry keeps them until a promote. */
enum serving_edition { EDITION_NOW, EDITION_SECOND, EDITION_FIRST };

struct served {
    /* in the model repository, which is the name that clients ask for */
    const char *folder;
    const char *model; /* names the objects of Kubernetes */
    int64_t version;
    int64_t channels, height, width, classes; /* of an image classifier */
    /* of any other model: what config.pbtxt says of batch, inputs and outputs; "": none */
    const char *signature;
    const char *labels; /* the names of the classes, one per line; NULL: their numbers */
    const char *sha256; /* of model.onnx */
    /* where it lies below its build context: "serving/Dockerfile" */
    const char *dockerfile;
    enum serving_edition edition;
};

void serving_config(const struct served *s, struct page *p); /* config.pbtxt */
void serving_labels(const struct served *s, struct page *p); /* labels.txt */
/* Where the dimensions of the first output end, at their "]". NULL: there is none. */
const char *serving_first_output_end(const char *signature);
/* deployment.yaml, service.yaml, hpa.yaml, pdb.yaml, inferenceservice.yaml, Dockerfile,
 * kustomization.yaml: number i's text and name; NULL past the last. */
const char *serving_manifest(const struct served *s, unsigned i, struct page *p);
/* All of them into dir, which is made. */
int serving_write(const struct served *s, const char *dir, struct err *err);

#endif
