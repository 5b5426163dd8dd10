/* The runs that a model was made from: RUN/lineage.json, for the card. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "export/json_read.h"
#include "export/stage.h"
#include "lib/report/report.h"

static json_t *load(const struct stage *s)
{
    char path[PATH_MAX + 32];
    snprintf(path, sizeof path, "%s/" REPORT_LINEAGE_FILE, s->run);
    return json_load_file(path, 0, NULL);
}

void lineage_members(const struct stage *s, struct page *p)
{
    static const char *const names[] = {"merged_from", "recovers"};
    json_t *all = load(s);
    for (unsigned i = 0; i < ARRAY_LEN(names); i++) {
        char *text = json_dumps(json_object_get(all, names[i]), JSON_COMPACT);
        if (text)
            page_add(p, "\"%s\":%s,", names[i], text);
        free(text);
    }
    json_decref(all);
}

static const char *string(const json_t *o, const char *key)
{
    const char *text = json_string_value(json_object_get(o, key));
    return text ? text : "";
}

void lineage_text(const struct stage *s, char out[LINEAGE_TEXT_BYTES])
{
    struct page p = {0};
    json_t *all = load(s), *shrink = json_loads(s->script.shrink ? s->script.shrink : "", 0, NULL);
    const json_t *first = json_object_get(all, "recovers"),
                 *sources = json_object_get(all, "merged_from");
    for (size_t i = 0; i < json_array_size(sources); i++) {
        const json_t *source = json_array_get(sources, i);
        page_add(&p, "%s step %.0f of job %s (weight %.3g)%s", i ? "" : "The average of",
                 real(source, "step"), string(source, "job"), real(source, "weight"),
                 i + 1 < json_array_size(sources) ? "," : ".");
    }
    if (first)
        page_add(&p, "Recovered from step %.0f of job %s, with weights_sha256 %s.",
                 real(first, "step"), string(first, "job"), string(first, "weights_sha256"));
    if (*string(shrink, "summary"))
        page_add(&p, "%sChanges: %s", p.used ? " " : "", string(shrink, "summary"));
    text_shorten(out, LINEAGE_TEXT_BYTES, p.at && !p.failed ? p.at : "");
    page_free(&p);
    json_decref(shrink);
    json_decref(all);
}

void lineage_original(const struct stage *s, char out[PATH_MAX])
{
    char path[PATH_MAX + 32];
    if (!s->job.spec.recovery.teacher)
        return;
    json_t *all = load(s);
    snprintf(path, sizeof path, "%s/../export/float", s->run);
    if (!json_object_get(all, "recovers") || !realpath(path, out))
        snprintf(out, PATH_MAX, "%s", s->job.spec.recovery.teacher);
    json_decref(all);
}
