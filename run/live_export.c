#include "run/live_export.h"

void live_print_saved(FILE *out, const json_t *export)
{
    const json_t *saved = json_object_get(export, "saved");
    const char *missing = json_string_value(json_object_get(export, "missing")),
               *path = json_string_value(json_object_get(saved, "path"));
    const char *warning = json_string_value(json_object_get(export, "warning"));
    if (warning)
        fprintf(out, "  %-18s %s\n", "export warning", warning);
    if (missing)
        fprintf(out, "  %-18s %s\n", "not exported", missing);
    if (path)
        fprintf(out, "  %-18s %s, of step %.0f\n", "saved model", path,
                json_number_value(json_object_get(saved, "step")));
    const char *left_out = json_string_value(json_object_get(saved, "left_out"));
    if (left_out)
        fprintf(out, "  %-18s %s\n", "left out", left_out);
    if (json_is_true(json_object_get(export, "on_generated_text")))
        fprintf(out, "  %-18s text that this model wrote; export.script can give your samples\n",
                "judged on");
}

void live_print_registered(FILE *out, const json_t *export)
{
    const json_t *registered = json_object_get(export, "registered");
    const char *model = json_string_value(json_object_get(registered, "model")),
               *registry = json_string_value(json_object_get(registered, "registry"));
    if (model && registry)
        fprintf(out, "  %-18s %s version %.0f in %s\n", "registered", model,
                json_number_value(json_object_get(registered, "version")), registry);
}
