/* The gate in the real server: serve.limits, for the model that the export would register. */
#include <string.h>

#include "lib/base/base.h"
#include "export/stage.h"

#define ANSWER_BYTES 4096

bool server_has_limits(const struct job_spec *spec)
{
    return spec->serve && strstr(spec->serve, "\"limits\": {\"");
}

bool server_wanted(const struct stage *s)
{
    const struct verdict *v = verdicts_served(&s->verdicts);
    return server_has_limits(&s->job.spec) && v && !v->server.text[0];
}

/* python/viaduct/compress/in_server.py reads the request. */
static int ask(const struct stage *s, const struct verdict *v, struct in_server *out,
               struct err *err)
{
    char folder[PATH_MAX], evaluation[PATH_MAX], answer[ANSWER_BYTES];
    const struct model_config *c = &s->model.config;
    struct page p = {0};
    TRY(path_in(s->attempt_dir, v->folder, folder, err));
    TRY(path_in(s->attempt_dir, "evaluation", evaluation, err));
    page_add(&p, "{\"format\":\"%s\",\"serve\":%s,\"sizes\":[%u,%u,%u,%u],\"folder\":", v->format,
             s->job.spec.serve, c->channels, c->height, c->width, c->classes);
    page_quote(&p, folder);
    page_add(&p, ",\"evaluation\":");
    page_quote(&p, evaluation);
    page_add(&p, ",\"signature\":");
    page_quote(&p, s->script.signature);
    page_add(&p, "}");
    const char *const words[] = {"in-server", p.at, NULL};
    int rc = p.failed ? err_set(err, ERR_NO_MEMORY, "no memory for a request")
                      : registry_python("viaduct.compress", words, answer, sizeof answer, err);
    page_free(&p);
    return rc < 0 ? rc : server_answer_decode(answer, strlen(answer), out, err);
}

static void withdraw(struct stage *s, struct verdict *v)
{
    bool is_float = v == s->verdicts.at;
    v->passed = false;
    v->published = is_float && strcmp(v->method, "float") == 0; /* that one is always kept */
    if (!v->published)
        v->sha256[0] = '\0';
    if (is_float)
        s->floats.done = v->published;
    if (strcmp(v->folder, "quantized") == 0)
        s->integers.done = s->ladder.rung[s->ladder.chosen].gate.passed = false;
}

int server_measure(struct stage *s, struct err *err)
{
    struct verdict *v = s->verdicts.at + (verdicts_served(&s->verdicts) - s->verdicts.at);
    struct in_server *m = &v->server;
    struct err why = ERR_INIT;
    (void)err; /* the server may be installed only where `promote` runs, which measures again */
    log_info(&s->log, "measures %s in its server, for serve.limits", v->folder);
    if (ask(s, v, m, &why) < 0) {
        *m = (struct in_server){.outcome = REGISTRY_UNKNOWN};
        (void)err_wrap(&why, "not measured");
        text_shorten(m->text, sizeof m->text, why.text);
    }
    secrets_mask_of_run(s->run, m->text);
    if (m->outcome == REGISTRY_FAILED)
        withdraw(s, v);
    else if (m->outcome != REGISTRY_PASSED)
        log_warn(&s->log, "serve.limits are left to `viaduct models promote`: %s", m->text);
    return 0;
}
