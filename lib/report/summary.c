/* What a script's checkpoint says of its run. */
#include "lib/report/report.h"

#include <limits.h>
#include <math.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/report/whole.h"

bool summary_read(const char *script_json, struct summary *out)
{
    json_t *script = script_json ? json_loads(script_json, 0, NULL) : NULL;
    const json_t *all = json_object_get(script, "summary"),
                 *ledger = json_object_get(all, "ledger"), *epochs = json_object_get(all, "epochs");
    *out = (struct summary){.have = json_is_object(all),
                            .have_ledger = json_is_object(ledger),
                            .steps = count_at(all, "steps"),
                            .samples = count_at(all, "samples"),
                            .batch = count_at(all, "batch"),
                            .epochs = json_is_number(epochs) ? json_number_value(epochs) : NAN,
                            .passes = count_at(ledger, "passes"),
                            .missing = count_at(ledger, "missing"),
                            .skipped = count_at(ledger, "skipped"),
                            .duplicated = count_at(ledger, "duplicated")};
    out->has_nan = json_object_get(json_object_get(script, "label"), "nan_step") != NULL;
    out->finite_step = count_at(json_object_get(script, "label"), "finite_step");
    out->have_loss = json_is_number(json_object_get(all, "train_loss"));
    out->train_loss = json_number_value(json_object_get(all, "train_loss"));
    const json_t *sources = json_object_get(all, "sources");
    if (json_is_array(sources)) /* one that is cut off does not load */
        json_dumpb(sources, out->sources_json, sizeof out->sources_json - 1, JSON_COMPACT);
    json_decref(script);
    return out->have;
}

int report_rounds(const char *run_dir, const char *script_json, struct err *err)
{
    char path[PATH_MAX + 32];
    json_t *script = script_json ? json_loads(script_json, 0, NULL) : NULL;
    const json_t *rounds = json_object_get(json_object_get(script, "label"), "rounds");
    const char *text = json_string_value(rounds);
    snprintf(path, sizeof path, "%s/rounds.txt", run_dir);
    int rc = text ? fs_publish_file(&fs_real, path, text, strlen(text), err) : 0;
    json_decref(script);
    return rc;
}
