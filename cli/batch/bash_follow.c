/* Follows the script twice: to choose the command that trains, and to read what leads to it. */
#include <limits.h>
#include <string.h>

#include "lib/base/base.h"
#include "cli/batch/private.h"

struct walk {
    struct bash_reader reader;
    struct bash_command command;
    unsigned depth;  /* of conditions, loops and functions */
    unsigned number; /* of the command, from 1 */
    bool exports;    /* to the program, which has not started yet */
};

static void assign_count(struct bash_state *s, const char *names, unsigned count)
{
    for (const char *at = names; count && *at; at += strcspn(at, "|"), at += *at == '|')
        bash_assign(s, batch_text(s->batch, "%.*s", (int)strcspn(at, "|"), at),
                    batch_text(s->batch, "%u", count));
}

/* Starts a walk with the variables of Slurm that have the same value in each start of the job. */
static void begin(struct walk *w, struct bash_state *s, const char *text, const struct resources *r)
{
    w->reader = (struct bash_reader){.state = s, .at = text, .line = 1};
    w->depth = w->number = s->variable_count = 0;
    s->has_unseen = false;
    for (const struct batch_item *i = s->batch->item; i < s->batch->item + s->batch->item_count;
         i++)
        s->has_unseen |= i->place == BATCH_SLURM && strcmp(i->name, "export") == 0 &&
                         (!i->value || strchr(i->value, '='));
    assign_count(s, "SLURM_NNODES|SLURM_JOB_NUM_NODES", sbatch_nodes(r));
    assign_count(s, "SLURM_GPUS_ON_NODE|SLURM_GPUS_PER_NODE", sbatch_node_gpus(r));
    assign_count(s, "SLURM_NTASKS_PER_NODE", r->node_tasks);
    assign_count(s, "SLURM_NTASKS|SLURM_NPROCS", sbatch_nodes(r) * sbatch_node_tasks(r));
    assign_count(s, "SLURM_CPUS_PER_TASK", r->task_cpus);
    if (s->batch->name)
        bash_assign(s, "SLURM_JOB_NAME", s->batch->name);
    bash_assign(s, "SLURM_SUBMIT_DIR", ".");
    bash_assign(s, "PWD", ".");
}

static void drop_first(struct bash_command *c)
{
    memmove((void *)c->word, (const void *)(c->word + 1), --c->count * sizeof *c->word);
}

/* Strips the keywords from the command, and tracks the depth. No word stays if it only steers. */
static void follow_keywords(struct walk *w)
{
    static const char unknown[] = {MARK_UNKNOWN, '\0'};
    struct bash_command *c = &w->command;
    while (c->count && batch_is_among(c->word[0], "if|while|until|{|then|else|elif|do|!")) {
        w->depth += batch_is_among(c->word[0], "if|while|until|{");
        drop_first(c);
    }
    if (c->count > 1 && strcmp(c->word[0], "for") == 0)
        bash_assign(w->reader.state, c->word[1], unknown);
    if (c->count && batch_is_among(c->word[0], "for|case|function")) {
        w->depth += strcmp(c->word[0], "function") != 0 || strcmp(c->word[c->count - 1], "{") == 0;
        c->count = 0;
    } else if (c->count && batch_is_among(c->word[0], "fi|done|esac|}")) {
        w->depth -= w->depth > 0;
        c->count = 0;
    }
}

static void assign(struct walk *w, const char *word, bool is_export)
{
    struct bash_state *s = w->reader.state;
    struct batch *b = s->batch;
    const size_t length = bash_name_length(word);
    const char *name = length ? batch_text(b, "%.*s", (int)length, word) : word;
    const char *before = bash_value(s, name);
    const char *value = length ? strchr(word, '=') + 1 : before;
    if (!value)
        return;
    if (length && (w->depth || w->command.is_chained))
        value = batch_text(b, "%c", MARK_UNKNOWN);
    else if (length && word[length] == '+' && before)
        value = batch_text(b, "%s%s", before, value);
    bash_assign(s, name, value);
    for (unsigned i = 0; i < b->item_count; i++)
        is_export |= b->item[i].place == BATCH_ENV && strcmp(b->item[i].name, name) == 0;
    if (w->exports && (is_export || b->environment(name)))
        starter_export(b, name, value, w->command.line);
}

static bool follow_assignments(struct walk *w)
{
    const struct bash_command *c = &w->command;
    const bool declares = batch_is_among(c->word[0], "export|declare|local|readonly");
    for (unsigned i = 0; !declares && i < c->count; i++)
        if (!bash_name_length(c->word[i]))
            return false;
    for (unsigned i = declares; i < c->count; i++)
        assign(w, c->word[i], strcmp(c->word[0], "export") == 0);
    return true;
}

/* Forgets the variables at `source`, since the file may set any, unless it only activates an
 * environment. */
static void follow_source(struct bash_state *s, const struct bash_command *c)
{
    if (c->count < 2 || !batch_is_among(c->word[0], "source|."))
        return;
    const char *slash = strrchr(c->word[1], '/');
    if (batch_is_among(slash ? slash + 1 : c->word[1],
                       "activate|conda.sh|.bashrc|.bash_profile|.profile|profile|modules.sh"))
        return;
    s->has_unseen = true;
    for (unsigned i = 0; i < s->variable_count; i++)
        if (strncmp(s->variable[i].name, "SLURM", strlen("SLURM")) != 0 &&
            strcmp(s->variable[i].name, "PWD") != 0)
            s->variable[i].value = batch_text(s->batch, "%c", MARK_UNKNOWN);
}

/* The next command that is no assignment. */
static bool next_command(struct walk *w)
{
    while (bash_next(&w->reader, &w->command)) {
        follow_keywords(w);
        follow_source(w->reader.state, &w->command);
        if (w->command.count && !follow_assignments(w))
            return ++w->number;
    }
    return false;
}

/* Notes a command that the job does not run, by name alone, because its arguments may be secret. */
static void leave_out(struct batch *b, const struct walk *w)
{
    static const char harmless[] =
        "echo|printf|set|date|hostname|pwd|nvidia-smi|tee|wait|exit|true|"
        "printenv|which|[|[[|test";
    const struct bash_command *c = &w->command;
    const char *name = c->word[0];
    if (w->exports && strcmp(name, "cd") == 0 && c->count == 2 && batch_is_known(c->word[1]) &&
        !w->depth) {
        const char *to = batch_expanded(b, c->word[1]);
        b->folder = *to == '/' || !b->folder ? to : batch_text(b, "%s/%s", b->folder, to);
    } else if (batch_is_among(name, "module|ml|source|.|conda|mamba|micromamba|spack|unset|cd")) {
        batch_note(b, c->line, "`%s`: run it before `viaduct submit`; the job inherits its effect",
                   name);
    } else if (!batch_is_among(name, harmless) || (c->redirects && strcmp(name, "echo") == 0)) {
        batch_note(b, c->line, "`%.*s`: the job does not run this command",
                   (int)strcspn(batch_expanded(b, name), "="), batch_expanded(b, name));
    }
}

void bash_follow(struct bash_state *s, const char *text, const struct resources *r)
{
    struct batch *b = s->batch;
    struct walk w = {0};
    unsigned best = 0;
    unsigned chosen = 0;
    for (begin(&w, s, text, r); next_command(&w);) {
        const unsigned likelihood = starter_likelihood(&w.command);
        chosen = likelihood > best ? w.number : chosen;
        best = MAX(best, likelihood);
    }
    w.exports = true;
    for (begin(&w, s, text, r); next_command(&w);) {
        if (w.number != chosen) {
            leave_out(b, &w);
            continue;
        }
        w.exports = false;
        if (w.depth)
            batch_note(b, w.command.line,
                       "the loop, condition or function around this command: the job runs it once");
        starter_read(s, &w.command, r);
    }
}
