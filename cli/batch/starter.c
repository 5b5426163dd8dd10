/* From the command that starts all ranks to the command of one rank. */
#include <string.h>

#include "lib/base/base.h"
#include "cli/batch/private.h"

#define PYTHON_FLAGS "-u|-B|-O|-OO"

/* The spec decides these. A launcher takes them with dashes or with underscores. */
static const char placement[] =
    "nnodes|nproc-per-node|node-rank|master-addr|master-port|local-addr|rdzv-id|rdzv-backend|"
    "rdzv-endpoint|rdzv-conf|max-restarts|monitor-interval|num-processes|num-machines|"
    "machine-rank|main-process-ip|main-process-port|num-gpus|num-nodes|hostfile|launcher|role|tee|"
    "log-dir|redirects";
static const char placement_flags[] = "standalone|no-ssh|same-network";
static const char rank_variables[] = "MASTER_ADDR|MASTER_PORT|WORLD_SIZE|RANK|LOCAL_RANK|NODE_RANK|"
                                     "LOCAL_WORLD_SIZE";

static const char *base_name(const char *word)
{
    return strrchr(word, '/') ? strrchr(word, '/') + 1 : word;
}

static bool is_python(const char *word)
{
    const char *name = base_name(word);
    return strncmp(name, "python", 6) == 0 && !name[6 + strspn(name + 6, "0123456789.")];
}

static bool is_script(const char *word)
{
    const char *dot = strrchr(word, '.');
    return *word != '-' && dot && strcmp(dot, ".py") == 0;
}

static bool is_launcher(const char *word)
{
    return batch_is_among(base_name(word), "torchrun|accelerate|deepspeed|torch.distributed.run|"
                                           "torch.distributed.launch|accelerate.commands.launch");
}

/* The index of the program behind assignments and commands that only pass it on. */
static unsigned skip_prefix(const struct bash_command *c, unsigned i)
{
    while (i < c->count && (bash_name_length(c->word[i]) ||
                            batch_is_among(base_name(c->word[i]), "time|exec|env|nohup|eval")))
        i++;
    return i;
}

unsigned starter_likelihood(const struct bash_command *c)
{
    static const char others[] = "echo|printf|which|type|command|module|ml|source|.|cd|cp|mv|rm|ls|"
                                 "mkdir|rsync|git|cat";
    const unsigned first = skip_prefix(c, 0);
    if (first == c->count || batch_is_among(c->word[first], others))
        return 0;
    const bool has_srun = strcmp(base_name(c->word[first]), "srun") == 0;
    bool has_launcher = false;
    bool has_program = batch_is_among(c->word[first], "trl|llamafactory-cli|swift|litgpt|tune");
    bool has_python = false;
    bool trains = false;
    for (unsigned i = first; i < c->count; i++) {
        const char *word = c->word[i];
        const char *next = i + 1 < c->count ? c->word[i + 1] : "";
        if (!has_program && !has_launcher && batch_is_among(word, "pip|pip3|install|activate"))
            return 0;
        has_launcher |= is_launcher(word) && *next && !batch_is_among(next, "env|config|--version");
        has_launcher |=
            has_srun && (strstr(word, "torchrun ") || strstr(word, "accelerate launch"));
        has_program |= has_python && (is_script(word) || !batch_is_known(word) ||
                                      strcmp(c->word[i - 1], "-m") == 0);
        has_python |= is_python(word);
        trains |= strstr(word, "train") != NULL;
    }
    const unsigned likelihood = 8U * has_launcher + 4U * has_program + 2U * has_srun;
    return likelihood ? likelihood + trains : 0;
}

void starter_export(struct batch *b, const char *name, const char *value, unsigned line)
{
    if (batch_is_among(name, rank_variables))
        return;
    if (!batch_is_known(value))
        batch_note(b, line, "%s: only the job knows its value", name);
    batch_put(b, BATCH_ENV, name, batch_is_known(value) ? value : NULL, line);
}

static unsigned take_prefix(struct batch *b, const struct bash_command *c, unsigned i)
{
    for (const unsigned end = skip_prefix(c, i); i < end; i++) {
        const size_t length = bash_name_length(c->word[i]);
        if (length)
            starter_export(b, batch_text(b, "%.*s", (int)length, c->word[i]),
                           strchr(c->word[i], '=') + 1, b->launch_line);
    }
    return i;
}

/* Reads srun's options into *step, which begins as the job's. Returns the index behind them. */
static unsigned take_srun(struct batch *b, const struct bash_command *c, unsigned i,
                          struct resources *step)
{
    static const char ours[] = "|jobid|label|unbuffered|wait|kill-on-bad-exit|verbose|export";
    for (i++; i < c->count && c->word[i][0] == '-';) {
        const struct sbatch_option o = sbatch_next(b, c, &i);
        if (strcmp(o.name, "ntasks-per-node") == 0)
            step->tasks = 0;
        if (!sbatch_count(b, o, b->launch_line, step) && !batch_is_among(o.name, ours))
            batch_note(b, b->launch_line, "srun --%s: if the job needs it, add it to slurm.srun",
                       batch_expanded(b, o.name));
    }
    return i;
}

/* Replaces `bash -c TEXT` with the command in TEXT that trains. */
static bool open_shell(struct bash_state *s, struct bash_command *c, unsigned i)
{
    if (i + 2 >= c->count || !batch_is_among(base_name(c->word[i]), "bash|sh") ||
        !batch_is_among(c->word[i + 1], "-c|-lc"))
        return false;
    struct bash_reader reader = {.state = s, .at = c->word[i + 2]};
    struct bash_command each;
    unsigned best = 0;
    unsigned count = 0;
    for (; bash_next(&reader, &each); count++)
        if (starter_likelihood(&each) > best) {
            best = starter_likelihood(&each);
            *c = each;
        }
    if (best && count > 1)
        batch_note(s->batch, s->batch->launch_line,
                   "the other commands behind `-c`: the job does not run them");
    return best > 0;
}

/* 0: not given. */
struct asked {
    bool has_launcher, has_node_ranks, is_torchrun;
    unsigned node_ranks, ranks;
};

static const char *option_name(struct batch *b, const char *word)
{
    if (strncmp(word, "--", 2) != 0)
        return "";
    char *name = batch_text(b, "%.*s", (int)strcspn(word + 2, "="), word + 2);
    for (char *at = name; (at = strchr(at, '_'));)
        *at = '-';
    return name;
}

/* Copies the words, without the options by which a launcher places its ranks. */
static struct asked copy_words(struct batch *b, const struct bash_command *c, unsigned i)
{
    struct asked asked = {0};
    bool is_in_launcher = false;
    bool is_in_program = false;
    for (; i < c->count; i++) {
        const char *word = c->word[i];
        const char *name = is_in_launcher ? option_name(b, word) : "";
        if (*name && batch_is_among(name, placement)) {
            const char *value = strchr(word, '=') ? strchr(word, '=') + 1 : NULL;
            if (!value && i + 1 < c->count)
                value = c->word[++i];
            if (batch_is_among(name, "nproc-per-node|num-gpus")) {
                asked.has_node_ranks = true;
                asked.node_ranks = batch_count(value);
            }
            asked.ranks = strcmp(name, "num-processes") == 0 ? batch_count(value) : asked.ranks;
        } else if (!batch_is_among(name, placement_flags)) {
            b->word[b->word_count++] = word;
        }
        if (!is_in_program && !asked.has_launcher && is_launcher(word)) {
            asked.has_launcher = is_in_launcher = true;
            asked.is_torchrun = batch_is_among(base_name(word), "torchrun|torch.distributed.run");
        } else if (is_script(word) || (is_in_launcher && batch_is_among(word, "-m|--module"))) {
            is_in_launcher = false;
            is_in_program = true;
        }
    }
    return asked;
}

static void drop_words(struct batch *b, unsigned count)
{
    b->word_count -= count;
    memmove((void *)b->word, (const void *)(b->word + count), b->word_count * sizeof *b->word);
}

/* Drops torchrun or python, whose work Viaduct does, unless an option asks for more. */
static void unwrap(struct batch *b)
{
    unsigned i = 1;
    const char *const *word = b->word;
    if (b->word_count < 2 || !(is_python(word[0]) || strcmp(base_name(word[0]), "torchrun") == 0))
        return;
    while (i < b->word_count && batch_is_among(word[i], PYTHON_FLAGS))
        i++;
    if (i + 1 < b->word_count && strcmp(word[i], "-m") == 0 &&
        strcmp(word[i + 1], "torch.distributed.run") == 0)
        i += 2;
    const bool is_module = i + 1 < b->word_count && batch_is_among(word[i], "-m|--module");
    if (!is_module && (i == b->word_count || !is_script(word[i])))
        return;
    if (strchr(word[0], '/'))
        batch_note(b, b->launch_line, "%s: activate that environment before `viaduct submit`",
                   batch_expanded(b, word[0]));
    b->is_module = is_module;
    drop_words(b, i + is_module);
}

/* Returns how many ranks the command starts on all nodes. tasks: on each node. */
static unsigned count_ranks(struct batch *b, struct asked asked, unsigned tasks,
                            const struct resources *r)
{
    const unsigned nodes = sbatch_nodes(r);
    const unsigned gpus = sbatch_node_gpus(r);
    if (asked.ranks)
        return asked.ranks;
    if (asked.node_ranks)
        return nodes * asked.node_ranks;
    if (tasks > 1 || (asked.is_torchrun && !asked.has_node_ranks))
        return nodes * tasks;
    if (!asked.has_launcher && gpus > 1)
        batch_note(b, b->launch_line,
                   "one process for %u GPUs: the spec has one rank per GPU, as under torchrun",
                   gpus);
    else if (asked.has_launcher && !gpus)
        batch_note(b, b->launch_line, "the launcher's number of ranks: the spec has one per node");
    return nodes * MAX(gpus, 1U);
}

void starter_read(struct bash_state *s, const struct bash_command *c, const struct resources *r)
{
    struct batch *b = s->batch;
    struct bash_command command = *c;
    b->launch_line = c->line;
    unsigned i = take_prefix(b, c, 0);
    const bool has_srun = i < c->count && strcmp(base_name(c->word[i]), "srun") == 0;
    struct resources step = *r;
    step.nodes = sbatch_nodes(r);
    if (has_srun)
        i = take_prefix(b, c, take_srun(b, c, i, &step));
    if (step.nodes != sbatch_nodes(r))
        batch_note(b, c->line, "srun --nodes: the spec has ranks on all nodes of the job");
    if (open_shell(s, &command, i))
        i = take_prefix(b, &command, 0);
    b->ranks =
        count_ranks(b, copy_words(b, &command, i), has_srun ? sbatch_node_tasks(&step) : 1, r);
    unwrap(b);
    for (i = 1; i < b->word_count; i++)
        if (!batch_is_known(b->word[i]))
            batch_note(b, c->line,
                       "an argument whose value only the job knows: replace " BATCH_UNKNOWN
                       " in worker.args");
    if (!b->word_count)
        b->launch_line = 0;
}
