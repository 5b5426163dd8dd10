/* The result of `viaduct rehearse` in words. Pure. */
#include <string.h>

#include "base/base.h"
#include "base/console.h"
#include "cli/rehearsal/rehearse.h"

#define IN_FRAMEWORKS                                                                    \
    " With Accelerate, use accelerator.register_for_checkpointing(). With a Trainer or " \
    "Lightning, use an attribute of a callback."
#define NAME_IT                                                                             \
    "Keep such a value in a dict, and name that: my = {\"count\": 0}; viaduct.join(model, " \
    "state={..., \"my\": my})." IN_FRAMEWORKS
#define SAMPLES                                                                                    \
    "Take batches from run.loader(...), or name the script's own loader, sampler or generator in " \
    "state=. Take each batch when its step needs it: one that was read ahead is in no snapshot."
#define COMPUTED                                                                                  \
    "The step uses a value that a restart does not restore, such as a counter, a carried hidden " \
    "state or a generator of the script's own. " NAME_IT
#define UPDATED                                                                                \
    "The gradients agree, so the code that follows run.average() uses a value that a restart " \
    "does not restore, such as a counter. " NAME_IT
#define UNREPEATABLE                                                                      \
    "Give each generator a fixed seed, and let no clock decide anything. On a GPU, each " \
    "operation needs a deterministic kernel, also those of other libraries."
#define FAILS                                                                                  \
    "A restarted script runs from its first line, and then goes on inside its loop. Set each " \
    "variable before the loop, and name in state= what the loop carries from step to step."
#define ONE_SITE                                                                                  \
    "With `parallel: script`, RANK, WORLD_SIZE and torch.distributed span one site, also inside " \
    "libraries. Use viaduct.rank(), viaduct.world_size(), run.mean and run.gather, or run the "   \
    "unchanged script with `parallel: torchrun`."

static const struct kind {
    const char *kind, *words, *way_out;
} kinds[] = {
    {"batch", "", SAMPLES},
    {"input", "the model's input ", SAMPLES " If the batches are right: " COMPUTED},
    {"rate", "",
     "It follows a schedule or a counter that a restart does not restore. Name the schedule in "
     "state=, or compute the value from run.step."},
    {"generator", "the random number generator of ",
     "After a restart the script draws other random numbers, often because it opens a loader of "
     "its own again, or seeds by a counter. Use run.loader(...) and run.step."},
    {"named", "the named value ",
     "Either its state_dict() lacks something, or it follows a value that a restart does not "
     "restore. " NAME_IT},
    {"unnamed", "the state of ",
     "A restart begins it anew. Name it: viaduct.join(model, state={..., \"NAME\": "
     "it})." IN_FRAMEWORKS},
    {"carried", "the variable ", "A restart begins it anew, and the script uses it. " NAME_IT},
    {"loss", "the ", COMPUTED},
    {"gradient", "the gradient of ", COMPUTED},
    {"optimizer", "the state of ", UPDATED},
    {"last", "the final weight ", UPDATED},
    {"weight", "the weight ", UPDATED},
};

static bool is(const json_t *result, const char *verdict)
{
    return strcmp(text_or(result, "verdict", ""), verdict) == 0;
}

static const struct kind *kind_of(const json_t *difference)
{
    unsigned i = 0;
    while (i + 1 < ARRAY_LEN(kinds) && strcmp(kinds[i].kind, text_or(difference, "kind", "")) != 0)
        i++;
    return &kinds[i];
}

bool verdict_passes(const json_t *result)
{
    return is(result, "same") && !is(json_object_get(result, "torchrun"), "differs");
}

void verdict_advise(json_t *result)
{
    if (json_object_get(result, "summary")) /* an unchanged program's result has its own words */
        return;
    json_t *torchrun = json_object_get(result, "torchrun");
    if (is(torchrun, "differs"))
        json_object_set_new(torchrun, "way_out", json_string(ONE_SITE));
    const json_t *difference = json_object_get(result, "difference");
    if (!is(result, "same"))
        json_object_set_new(result, "way_out",
                            json_string(is(result, "unrepeatable") ? UNREPEATABLE
                                        : difference               ? kind_of(difference)->way_out
                                                                   : FAILS));
}

static void print_difference(const json_t *result, const json_t *d, FILE *out)
{
    const char *after = text_or(result, "after", NULL);
    fprintf(out, "%s: ", after ? "differs" : "two undisturbed runs differ");
    if (!number_at(d, "step"))
        fprintf(out, "before the first step");
    else
        fprintf(out, "%s step %lld", json_is_true(json_object_get(d, "boundary")) ? "after" : "in",
                number_at(d, "step"));
    fprintf(out, ", %s%s, at rank %s\n", kind_of(d)->words, text_or(d, "name", ""),
            text_or(d, "rank", ""));
    fprintf(out, "  undisturbed: %s\n", text_or(d, "undisturbed", "none"));
    if (!after)
        fprintf(out, "  once more:   ");
    else if (strcmp(after, "kill") == 0)
        fprintf(out, "  after a kill in step %lld: ", number_at(result, "kill_step"));
    else
        fprintf(out, "  after a stop and a resume at step %lld: ", number_at(result, "stop_step"));
    fprintf(out, "%s\n", text_or(d, "found", "none"));
}

static void print_hints(const json_t *result, FILE *out)
{
    const json_t *hint;
    size_t i;
    json_array_foreach(json_object_get(result, "hints"), i, hint)
    {
        if (i == 0)
            fprintf(out, "hint: a restart does not restore these variables of the script%s:\n",
                    is(result, "same") ? ". Name those in state= that act in later steps" : "");
        fprintf(out, "  %s is %s instead of %s\n", text_or(hint, "name", ""),
                text_or(hint, "found", ""), text_or(hint, "undisturbed", ""));
    }
}

static void print_torchrun(const json_t *t, FILE *out)
{
    const json_t *d = json_object_get(t, "difference");
    if (is(t, "same"))
        fprintf(out, "same as torchrun: %lld step%s with %lld ranks, up to rounding\n",
                number_at(t, "steps"), number_at(t, "steps") == 1 ? "" : "s",
                number_at(t, "ranks"));
    else if (d)
        fprintf(out,
                "differs from torchrun: in step %lld, %s, at rank %s\n"
                "  under torchrun with %lld ranks: %s\n  over the sites: %s\n%s\n",
                number_at(d, "step"), text_at(d, "name"), text_at(d, "rank"), number_at(t, "ranks"),
                text_at(d, "torchrun"), text_at(d, "found"), text_at(t, "way_out"));
    else if (!is(t, "differs")) /* else the summary has said how */
        fprintf(out, "not compared with torchrun: %s\n", text_at(t, "why"));
}

static void print_row(const char *name, double run_s, double plain_s, bool has_plain, FILE *out)
{
    fprintf(out, "  %-15s %9.1f ms", name, 1e3 * run_s);
    if (has_plain)
        fprintf(out, " %9.1f ms", 1e3 * plain_s);
    fputc('\n', out);
}

static void print_times(const json_t *t, FILE *out)
{
    static const char *const parts[][2] = {{"compute", "computing"},
                                           {"sums", "sums in a site"},
                                           {"seals", "seals"},
                                           {"link", "commit"}};
    const json_t *run = json_object_get(t, "viaduct"), *plain = json_object_get(t, "torchrun");
    double run_s = 0, plain_s = 0;
    if (run) {
        fprintf(out, "a step of site %s alone, with %lld rank%s (mean of %lld):\n%30s%s\n",
                text_at(t, "site"), number_at(t, "ranks"), number_at(t, "ranks") == 1 ? "" : "s",
                number_at(t, "steps"), "Viaduct", plain ? "     torchrun" : "");
        for (unsigned i = 0; i < ARRAY_LEN(parts); i++) {
            double one_s = json_number_value(json_object_get(run, parts[i][0])),
                   other_s = json_number_value(json_object_get(plain, parts[i][0]));
            print_row(parts[i][1], one_s, other_s, plain != NULL, out);
            run_s += one_s;
            plain_s += other_s;
        }
        print_row("together", run_s, plain_s, plain != NULL, out);
    }
    if (plain_s > 0)
        fprintf(out, "a step takes %.2f times as long as under torchrun\n", run_s / plain_s);
    else if (t)
        fprintf(out, "not timed: %s\n", text_at(t, "why"));
}

void verdict_print(const json_t *result, FILE *out)
{
    const json_t *difference = json_object_get(result, "difference"), *note;
    size_t i;
    if (json_object_get(result, "summary"))
        console_list(out, "", text_at(result, "summary"));
    else if (is(result, "same"))
        fprintf(out,
                "same: %lld steps have the same bits with a kill in step %lld, and a stop and a "
                "resume after step %lld\n",
                number_at(result, "steps"), number_at(result, "kill_step"),
                number_at(result, "stop_step"));
    else if (difference)
        print_difference(result, difference, out);
    else
        fprintf(out, "differs: the script fails after the %s: %s\n", text_or(result, "after", ""),
                text_or(result, "error", ""));
    print_hints(result, out);
    json_array_foreach(json_object_get(result, "notes"), i, note)
        fprintf(out, "note: %s\n", json_string_value(note));
    if (!is(result, "same"))
        console_list(out, "", text_at(result, "way_out"));
    print_torchrun(json_object_get(result, "torchrun"), out);
    print_times(json_object_get(result, "step_seconds"), out);
    if (!verdict_passes(result))
        fprintf(out, "The runs and their logs are in %s\n", text_at(result, "folder"));
}
