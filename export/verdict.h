/* What the gate decided about each model of an export, of any format and trainer. Pure. */
#ifndef VIADUCT_EXPORT_VERDICT_H
#define VIADUCT_EXPORT_VERDICT_H

#include "export/parts.h"

#define VERDICTS_MAX 32
#define VERDICT_TEXT_BYTES 600

struct verdict {
    char folder[24], format[24], file[24]; /* in RUN/export; the folder's main file */
    char method[256];                      /* "float", "pruned", "Q8_0" */
    char metric[16]; /* accuracy, perplexity, loss or custom; "": not judged */
    bool quantized, passed, published;
    int64_t bytes;
    char sha256[SHA256_HEX]; /* of `file`, if it is published */
    double score, trained_score;
    struct gate total; /* against the model as trained */
    struct gate own;   /* if quantized: against the model that it was quantized from */
};

struct verdicts {
    unsigned count;
    struct verdict at[VERDICTS_MAX]; /* the float model first */
    char base_model[256];
    char failure[520];           /* why a format could not be written; "": all could */
    uint64_t evaluation_samples; /* in the folder `evaluation`; 0: there is none */
    char evaluation_sha256[SHA256_HEX];
};

/* NULL: no model of that folder is published. */
const struct verdict *verdicts_published(const struct verdicts *all, const char *folder);
/* The best model of the first folder in which none passed; NULL: there is no such folder. */
const struct verdict *verdicts_failed(const struct verdicts *all);
/* A quantized model, else another one that a server loads. NULL if the export has
 * failed in any part, because the spec then asked for something else. */
const struct verdict *verdicts_served(const struct verdicts *all);

/* "perplexity 10.06, as trained 9.99; loss +0.30 % ...", with the limit that decided. */
void verdict_text(const struct verdict *v, char out[VERDICT_TEXT_BYTES]);
/* ERR_JOB with the way out, or 0. kept: the folder of the uncompressed model. */
int verdicts_check(const struct verdicts *all, const char *kept, struct err *err);

/* "evaluation":…,"models":[…],"rejected":[…],"served":… */
void verdicts_json(const struct verdicts *all, struct page *p);
void verdicts_markdown(const struct verdicts *all, struct page *p);
void verdicts_html(const struct verdicts *all, struct page *p);

#endif
