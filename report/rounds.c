#include "report/rounds.h"

#include <limits.h>
#include <string.h>

#include "base/base.h"
#include "report/whole.h"

int report_rounds(const char *run_dir, const char *script_json, struct err *err)
{
    char path[PATH_MAX + 32];
    json_t *script = script_json ? json_loads(script_json, 0, NULL) : NULL;
    const json_t *rounds = json_object_get(json_object_get(script, "label"), "rounds");
    const char *text = json_string_value(rounds);
    snprintf(path, sizeof path, "%s/rounds.txt", run_dir);
    int rc = text ? fs_publish_shared(path, text, strlen(text), err) : 0;
    json_decref(script);
    return rc;
}
