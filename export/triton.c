/* What a server of the best published model needs: a model repository for Triton Inference Server
 * (triton/NAME/config.pbtxt, labels.txt, 1/model.onnx), and serving/ with manifests and a
 * Dockerfile. */
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "export/labels.h"
#include "export/serving.h"
#include "export/stage.h"

static struct served served_by(const struct stage *s)
{
    const struct model_config *c = &s->model.config;
    const char *name = s->job.spec.name;
    return (struct served){.folder = name,
                           .model = name,
                           .version = 1,
                           .channels = c->channels,
                           .height = c->height,
                           .width = c->width,
                           .classes = c->classes,
                           .signature = s->script.signature,
                           .sha256 = stage_passed(s) ? s->integers.sha256 : s->floats.sha256,
                           .dockerfile = "serving/Dockerfile"};
}

/* The labels file may be on another machine only, which must not prevent an export here. */
static int write_texts(const char *labels_file, struct served served, const char *dir,
                       struct err *err)
{
    struct page config = {0}, labels = {0};
    char *names = NULL;
    if (labels_file && access(labels_file, F_OK) < 0)
        fprintf(stderr,
                "viaduct export: warning: the folder triton has numbers for the classes, because "
                "serve.labels, %s, does not exist\n",
                labels_file);
    else if (labels_file && labels_read(labels_file, labels_classes(&served), &names, err) < 0)
        return err_wrap(err, "cannot use serve.labels, %s", labels_file);
    served.labels = names;
    serving_labels(&served, &labels);
    int rc = page_publish(&labels, dir, "labels.txt", err);
    if (rc == 0) {
        serving_config(&served, &config);
        rc = page_publish(&config, dir, "config.pbtxt", err);
    }
    free(names);
    return rc;
}

int triton_write(const struct stage *s, struct err *err)
{
    char dir[PATH_MAX], name[100], version[PATH_MAX], serving[PATH_MAX];
    struct served served = served_by(s);
    snprintf(name, sizeof name, "triton/%s", s->job.spec.name);
    TRY(path_in(s->attempt_dir, name, dir, err));
    TRY(path_in(dir, "1", version, err));
    TRY(path_in(s->attempt_dir, "serving", serving, err));
    TRY(s->script.on ? script_copy_onnx(s, stage_passed(s) ? "quantized" : "float", version, err)
                     : exported_model_write(stage_passed(s) ? &s->ladder.best : &s->model, version,
                                            EXPORT_ONNX, err));
    TRY(write_texts(s->job.spec.serve_labels, served, dir, err));
    return serving_write(&served, serving, err);
}
