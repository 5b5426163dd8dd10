/* What the gate decided about each model of an export, of any format and trainer. Pure. */
#ifndef VIADUCT_EXPORT_VERDICT_H
#define VIADUCT_EXPORT_VERDICT_H

#include "export/parts.h"
#include "export/registry/registry.h"

#define VERDICTS_MAX 32
#define VERDICT_TEXT_BYTES 600

/* The median time on one thread. */
struct speed {
    double ms;       /* 0: not measured */
    bool per_token;  /* else per sample */
    char engine[40]; /* "ONNX Runtime" */
};

/* What the real server has shown of a model, against serve.limits. */
struct in_server {
    char text[REGISTRY_REASON_MAX]; /* "": it was not asked */
    enum registry_outcome outcome;
    char name[80], metric[16]; /* name "": it gave no figures */
    bool stand_in;             /* for Triton's ONNX backend */
    double score, p50_ms, p99_ms;
    int64_t samples, memory_bytes;
};

struct verdict {
    char folder[24], format[24], file[32]; /* in RUN/export; the folder's main file */
    char method[256];                      /* "float", "pruned", "Q8_0" */
    char metric[16]; /* accuracy, perplexity, loss or custom; "": not judged */
    bool quantized, passed, published;
    int64_t bytes;
    char sha256[SHA256_HEX]; /* of `file`, if it is published */
    double score, trained_score;
    struct gate total; /* against the model as trained */
    struct gate own;   /* if quantized: against the model that it was quantized from */
    struct speed speed;
    struct in_server server;
};

/* With `parallel: torchrun`: what was exported of the program's folder. */
struct saved_file {
    char path[512];     /* "": another kind of run */
    char left_out[400]; /* files and entries beside the weights; may be "" */
    uint64_t step;
    bool on_generated_text; /* the gate had only what the model wrote */
};

struct verdicts {
    struct saved_file saved;
    unsigned count;
    struct verdict at[VERDICTS_MAX]; /* the float model first */
    char base_model[256];
    char uncompared[200];        /* what was not compared with the model that trained; may be "" */
    char failure[520];           /* why a format could not be written; "": all could */
    uint64_t evaluation_samples; /* in the folder `evaluation`; 0: there is none */
    char evaluation_sha256[SHA256_HEX];
    bool on_training_samples; /* the gate had no others */
    char unjudged[400];       /* why the float model has no metric; may be "" */
    char warning[600];        /* what the files or their scores do not show; may be "" */
    int64_t trained_bytes;    /* of the model as trained, if the float model is another one */
    struct speed trained_speed;
};

/* NULL: no model of that folder is published. */
const struct verdict *verdicts_published(const struct verdicts *all, const char *folder);
/* The best model of the first folder in which none passed; NULL: there is no such folder. */
const struct verdict *verdicts_failed(const struct verdicts *all);
/* A quantized model, else another one that a server loads. NULL if the export has
 * failed in any part, because the spec then asked for something else, or if it is unjudged. */
const struct verdict *verdicts_served(const struct verdicts *all);
/* An unquantized model that a server loads, if it is measurably faster than the quantized one that
 * verdicts_served names. Else NULL. */
const struct verdict *verdicts_faster(const struct verdicts *all);
/* Whether a compressed model has not been compared with the model as trained. */
bool verdicts_unjudged(const struct verdicts *all);
/* Whether a model has missed serve.limits, and no other one has taken its place. */
bool verdicts_missed_limits(const struct verdicts *all);

/* ERR_JOB with the way out, or 0. kept: the folder of the uncompressed model. recovered: a
 * recovery run has made the model. */
int verdicts_check(const struct verdicts *all, const char *kept, bool recovered, struct err *err);

/* "evaluation":…,"models":[…],"rejected":[…],"served":… */
void verdicts_json(const struct verdicts *all, struct page *p);
void verdicts_markdown(const struct verdicts *all, struct page *p);
void verdicts_html(const struct verdicts *all, struct page *p);

#endif
