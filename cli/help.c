/* What the tables of verbs and keys look like to a reader: --help, the man pages,
 * docs/manual/spec.md. */
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "cli/help.h"

#define COLUMNS 79

const struct help_entry help_groups[] = {
    {"A first run", "init|doctor|rehearse|run|status|stop"},
    {"Check and watch", "validate|plan|top|logs|report"},
    {"Change a live run", "apply"},
    {"Other machines", "join|token|drain|takeover|submit|slurm|relay"},
    {"Checkpoints and models", "ckpt|clean|export|eval|models"},
    {"Access and encryption", "grant|login|access|revoke|audit|decrypt|rekey"},
    {"Tools", "bench|schema|completion|help|version"},
    {NULL, NULL},
};
const struct help_entry help_exit_codes[] = {
    {"0", "success"},
    {"1", "failure"},
    {"2", "usage or invalid spec"},
    {"3", "the job failed"},
    {"4", "not found"},
    {"5", "not allowed"},
    {"6", "conflict"},
    {"75", "temporary failure: try again"},
    {"128+n", "ended by signal n"},
    {NULL, NULL},
};
static const struct help_entry environment[] =
    {
        {"NO_COLOR", "disables colours."},
        {"VIADUCT_PLUGINS", "folder of the MPI and CUDA plugins, if not beside the program."},
        {"VIADUCT_CUDA_LIBRARIES", "folders to search first for NVIDIA's libraries."},
        {"VIADUCT_FAILPOINT", "name:action[:n] kills, stops or ends a process at a named place in "
                              "the code, for tests. `viaduct doctor --json` lists the names."},
},
                               files[] = {
                                   {"RUN/spec.yaml", "the spec with all defaults"},
                                   {"RUN/report.json, RUN/report.html",
                                    "the result of the run, for programs and for people"},
                                   {"RUN/metrics.jsonl, RUN/tb/",
                                    "metrics, one line per step, and the same for TensorBoard"},
                                   {"RUN/events.jsonl, RUN/log/",
                                    "events, and the log of each process"},
                                   {"RUN/audit.jsonl", "the audit log: who did what"},
                                   {"RUN/ckpt/SITE/step-N/", "checkpoints"},
                                   {"RUN/export/", "the exported model"},
                                   {"RUN/state/", "internal state of the run; do not change it"},
};

bool words_next(const char **words, char *word, size_t size)
{
    if (!*words || !**words)
        return false;
    size_t n = strcspn(*words, "|");
    snprintf(word, size, "%.*s", (int)n, *words);
    *words += n + ((*words)[n] == '|');
    return true;
}

bool words_have(const char *words, const char *word)
{
    char one[80];
    while (words_next(&words, one, sizeof one))
        if (strcmp(one, word) == 0)
            return true;
    return false;
}

/* ---- --help ---- */
static bool is_last(const struct verb *v, const struct option *o)
{
    return o == v->options + CLI_OPTIONS_MAX || !o->name;
}

void verb_synopsis(const struct verb *v, char *out, size_t size)
{
    size_t n =
        (size_t)snprintf(out, size, "%s%s%s%s%s", v->parent ? v->parent : "", v->parent ? " " : "",
                         v->name, *v->arguments ? " " : "", v->arguments);
    if (v->subcommands)
        return;
    for (const struct option *o = v->options; !is_last(v, o) && n < size; o++)
        if (!o->hidden)
            n += (size_t)snprintf(out + n, size - n, o->required ? " %s%s%s" : " [%s%s%s]", o->name,
                                  o->value ? " " : "", o->value ? o->value : "");
    if (v->overrides && n < size)
        snprintf(out + n, size - n, " [key.path=value ...]");
}

/* In a command, what stands in brackets or quotes is one word. */
static size_t word_length(const char *text, bool command)
{
    const char *close = command && *text == '['    ? strchr(text, ']')
                        : command && *text == '\'' ? strchr(text + 1, '\'')
                                                   : NULL;
    size_t n = close ? (size_t)(close - text) : 0;
    return n + strcspn(text + n, " ");
}

void help_print_lines(FILE *out, unsigned column, unsigned indent, const char *text,
                      const char *line_end)
{
    const char *end = line_end ? line_end : "";
    for (bool first = true; *text; first = false) {
        size_t n = word_length(text, line_end != NULL);
        if (!first && column + 1 + n + (text[n] ? strlen(end) : 0) > COLUMNS) {
            fprintf(out, "%s\n%*s", end, (int)indent, "");
            column = indent;
            first = true;
        }
        fprintf(out, "%s%.*s", first ? "" : " ", (int)n, text);
        column += (unsigned)n + !first;
        text += n + (text[n] == ' ');
    }
    fputs("\n", out);
}

/* A name, and its text from column `indent` on. */
static void print_entry(FILE *out, const char *name, unsigned indent, const char *text)
{
    if (*name && strlen(name) + 4 > indent)
        fprintf(out, "  %s\n%*s", name, (int)indent, "");
    else
        fprintf(out, "  %-*s", (int)indent - 2, name);
    help_print_lines(out, indent, indent, text, NULL);
}

void help_option_name(const struct option *o, char *out, size_t size)
{
    char letter[8] = "";
    if (o->letter)
        snprintf(letter, sizeof letter, "-%c, ", o->letter);
    snprintf(out, size, "%s%s%s%s", letter, o->name, o->value ? " " : "", o->value ? o->value : "");
}

void help_option_text(const struct option *o, char *out, size_t size)
{
    char choices[120] = "", word[60];
    const char *rest = o->choices;
    size_t n = 0;
    while (words_next(&rest, word, sizeof word) && n < sizeof choices)
        n += (size_t)snprintf(choices + n, sizeof choices - n, "%s%s", n ? ", " : ": ", word);
    snprintf(out, size, "%s%s", o->help, choices);
}

void help_print_synopsis(const struct verb *v, FILE *out)
{
    char text[700];
    verb_synopsis(v, text, sizeof text);
    fputs("viaduct ", out);
    help_print_lines(out, 8, 8, text, "");
}

static void print_options(const struct verb *v, FILE *out)
{
    char text[700], name[80];
    if (v->options[0].name || v->overrides)
        fputs("\noptions:\n", out);
    for (const struct option *o = v->options; !is_last(v, o); o++) {
        if (o->hidden)
            continue;
        help_option_name(o, name, sizeof name);
        help_option_text(o, text, sizeof text);
        print_entry(out, name, 22, text);
    }
    if (v->overrides)
        print_entry(out, "key.path=value", 22, HELP_OF_OVERRIDES);
}

static void print_subcommands(const struct verb *v, FILE *out)
{
    fputs("\nsubcommands:\n", out);
    for (const struct subcommand *s = v->subcommands; s->name; s++)
        print_entry(out, s->name, 14, s->does);
    fprintf(out, "\n`viaduct %s SUBCOMMAND --help` shows arguments and options.\n", v->name);
}

void cli_print_verb(const struct verb *v, FILE *out)
{
    char text[200];
    help_print_synopsis(v, out);
    print_entry(out, "", 2, v->does);
    if (v->more) {
        fputs("\n", out);
        print_entry(out, "", 2, v->more);
    }
    if (v->subcommands)
        print_subcommands(v, out);
    else
        print_options(v, out);
    if (v->exits)
        fputs("\nexit codes (`viaduct --help` lists the general ones):\n", out);
    for (const char *rest = v->exits; words_next(&rest, text, sizeof text);)
        print_entry(out, "", 2, text);
    fputs("\nexamples:\n", out);
    for (unsigned i = 0; i < ARRAY_LEN(v->examples) && v->examples[i]; i++) {
        fputs("  ", out);
        help_print_lines(out, 2, 6, v->examples[i], " \\");
    }
}

void cli_print_help(FILE *out)
{
    char name[32];
    fputs("viaduct " VIADUCT_VERSION ": trains one model across several sites\n\n"
          "To train a PyTorch script, begin with these commands:\n"
          "    viaduct init --torch train.py\n"
          "    viaduct run train.yaml\n",
          out);
    for (const struct help_entry *group = help_groups; group->name; group++) {
        fprintf(out, "\n%s:\n", group->name);
        for (const char *rest = group->text; words_next(&rest, name, sizeof name);)
            print_entry(out, name, 14, verb_find(name)->does);
    }
    fputs("\n`viaduct COMMAND --help` shows options and examples.\n", out);
    int column = fprintf(out, "Exit codes:");
    for (const struct help_entry *e = help_exit_codes; e->name; e++) {
        if ((size_t)column + strlen(e->name) + strlen(e->text) + 3 > COLUMNS)
            column = fprintf(out, "\n ");
        column += fprintf(out, " %s %s%s", e->name, e->text, e[1].name ? "," : ".\n");
    }
}

/* ---- roff ---- */
/* Text as a man page has it: a dash is a dash, and no word that begins a line is a request. */
static void roff_word(FILE *out, const char *text, size_t n)
{
    if (n && *text == '.')
        fputs("\\&", out);
    for (const char *p = text; p < text + n; p++)
        if (*p == '\\')
            fputs("\\e", out);
        else if (*p == '-')
            fputs("\\-", out);
        else if (*p == '`' || *p == '\'')
            fputs(*p == '`' ? "\\(ga" : "\\(aq", out);
        else if (*p == '^' || *p == '~')
            fputs(*p == '^' ? "\\(ha" : "\\(ti", out);
        else
            fputc(*p, out);
}

static void roff(FILE *out, const char *text)
{
    for (size_t column = 0; *text;) {
        size_t n = strcspn(text, " ");
        roff_word(out, text, n);
        column += n + 1;
        text += n;
        if (*text == ' ')
            fputc(column + strcspn(text + 1, " ") > 60 ? '\n' : ' ', out);
        if (*text == ' ' && column + strcspn(text + 1, " ") > 60)
            column = 0;
        text += *text == ' ';
    }
}

/* A tagged paragraph: name in bold, text below it. */
static void roff_entry(FILE *out, const char *name, const char *text)
{
    fputs(".TP\n\\fB", out);
    roff(out, name);
    fputs("\\fR\n", out);
    roff(out, text);
    fputs("\n", out);
}

static void roff_line(FILE *out, const char *before, const char *text, const char *after)
{
    fputs(before, out);
    roff(out, text);
    fputs(after, out);
}

static void roff_verb(FILE *out, const struct verb *v)
{
    char text[700], name[80];
    fprintf(out, ".SS %s%s%s\n", v->parent ? v->parent : "", v->parent ? " " : "", v->name);
    verb_synopsis(v, text, sizeof text);
    roff_line(out, "\\fBviaduct ", text, "\\fR\n.PP\n");
    roff_line(out, "", v->does, ".\n");
    if (v->more)
        roff_line(out, "", v->more, "\n");
    if (v->subcommands)
        return;
    for (const struct option *o = v->options; !is_last(v, o); o++) {
        if (o->hidden)
            continue;
        help_option_name(o, name, sizeof name);
        help_option_text(o, text, sizeof text);
        roff_entry(out, name, text);
    }
    const char *rest = v->exits;
    if (rest)
        fputs(".PP\nExit codes:\n", out);
    while (words_next(&rest, text, sizeof text))
        roff_line(out, "", text, *rest ? ";\n" : ".\n");
    fputs(".PP\n.EX\n", out);
    for (unsigned i = 0; i < ARRAY_LEN(v->examples) && v->examples[i]; i++) {
        roff_word(out, v->examples[i], strlen(v->examples[i]));
        fputs("\n", out);
    }
    fputs(".EE\n", out);
}

static void roff_title(FILE *out, const char *name, const char *section)
{
    /* names of files and keys stay whole */
    fprintf(out,
            ".TH %s %s " VIADUCT_DATE " \"Viaduct " VIADUCT_VERSION "\" \"Viaduct\"\n.nh\n.ad l\n",
            name, section);
}

static void print_man(FILE *out)
{
    roff_title(out, "VIADUCT", "1");
    fputs(".SH NAME\nviaduct \\- trains one model across several sites as if they were one "
          "machine\n.SH SYNOPSIS\n\\fBviaduct\\fR \\fICOMMAND\\fR [\\fISUBCOMMAND\\fR] "
          "[\\fIoptions\\fR] "
          "[\\fIkey.path=value\\fR ...]\n.SH DESCRIPTION\nA coordinator assigns training data to "
          "ranks at several sites.\nRanks sum their gradients inside a site.\nA sharded "
          "parameter server combines the sums of all sites over TLS.\nIf a process dies, the run "
          "restarts it and continues.\nResults go to stdout, everything else to "
          "stderr.\nA YAML file describes the job, see\n.BR viaduct\\-spec (5).\nYou can override "
          "any key on the command line with \\fIkey.path=value\\fR.\nThe value is YAML; null "
          "restores the default.\n.SH COMMANDS\n",
          out);
    for (const struct verb *v = verb_after(NULL); v; v = verb_after(v)) {
        struct verb narrow;
        if (!v->role)
            roff_verb(out, v);
        for (const struct subcommand *s = v->subcommands; s && s->name; s++)
            roff_verb(out, verb_narrow(v, s, &narrow));
    }
    fputs(".SH EXIT STATUS\n", out);
    for (const struct help_entry *e = help_exit_codes; e->name; e++)
        roff_entry(out, e->name, e->text);
    fputs(".SH ENVIRONMENT\n", out);
    for (unsigned i = 0; i < ARRAY_LEN(environment); i++)
        roff_entry(out, environment[i].name, environment[i].text);
    fputs(".SH FILES\n", out);
    for (unsigned i = 0; i < ARRAY_LEN(files); i++)
        roff_entry(out, files[i].name, files[i].text);
    fputs(".SH SEE ALSO\n.BR viaduct\\-spec (5),\n.BR sbatch (1),\n.BR mpirun (1)\n", out);
}

int verb_help(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    if (args_parse(&a, argc, argv, &err) < 0)
        return err_print("help", &err);
    if (args_value(&a, "--man")) {
        print_man(stdout);
        return 0;
    }
    if (a.positional_count && strcmp(a.positional[0], "notices") == 0) {
        help_print_notices(stdout);
        return 0;
    }
    if (args_value(&a, "--markdown")) {
        help_print_markdown(stdout);
        return 0;
    }
    struct verb narrow;
    const struct verb *v = a.positional_count ? verb_find(a.positional[0]) : NULL;
    if (a.positional_count && (!v || v->role))
        return cli_unknown_verb(a.positional[0]);
    if (v)
        cli_print_verb(verb_narrow(v, subcommand_find(v, a.positional[1]), &narrow), stdout);
    else
        cli_print_help(stdout);
    return 0;
}

/* ---- keys of the spec ---- */
static void key_text(const struct job_key *k, char *out, size_t size)
{
    size_t n = (size_t)snprintf(out, size, "%s", k->takes);
    if (k->fallback && n < size) /* a description names a default only as an exception */
        n += (size_t)snprintf(out + n, size - n, "; default %s%s", k->fallback,
                              k->doc && strstr(k->doc, "default") ? " in the other cases" : "");
    if (k->required && n < size)
        snprintf(out + n, size - n, "; required");
}

void cli_print_spec_man(FILE *out)
{
    struct job_key k;
    char text[600];
    roff_title(out, "VIADUCT-SPEC", "5");
    fputs(".SH NAME\nviaduct\\-spec \\- the job spec of viaduct\n.SH DESCRIPTION\nA spec is a YAML "
          "file; scalars follow the core schema of YAML 1.2.\nIt needs \\fBviaduct\\fR, "
          "\\fBname\\fR, and either \\fBworker\\fR,\nor \\fBmodel\\fR and \\fBdata\\fR.\nUnknown "
          "keys, wrong "
          "units, duplicate keys and impossible combinations\nare errors. To list all of them, "
          "use\n.BR \"viaduct validate\" .\n\\fB${VAR}\\fR and \\fB${VAR:\\-default}\\fR in values "
          "are environment variables. A key that ends with [] is an element of a list.\n.BR "
          "\"viaduct init\" \" writes a spec to begin with.\"\n.SH KEYS\n",
          out);
    for (unsigned i = 0; job_key(i, &k); i++) {
        if (k.refused)
            continue;
        roff_line(out, ".TP\n\\fB", k.path, "\\fR\n");
        key_text(&k, text, sizeof text);
        roff_line(out, "", k.doc, "\n.br\n");
        roff_line(out, "(", text, ")\n");
    }
    fputs(".SH REFUSED KEYS\n", out);
    for (unsigned i = 0; job_key(i, &k); i++)
        if (k.refused)
            roff_entry(out, k.path, k.refused);
    fputs(".SH SEE ALSO\n.BR viaduct (1)\n", out);
}

static void markdown(FILE *out, const char *text)
{
    for (const char *p = text; *p; p++)
        fprintf(out, *p == '|' ? "\\%c" : "%c", *p);
}

void cli_print_spec_markdown(FILE *out)
{
    struct job_key k;
    char text[600];
    fputs("# Keys of the spec\n\n<!-- made by `viaduct schema --markdown`, from jobs/keys.c "
          "-->\n\nValues follow the core schema of YAML 1.2. `${VAR}` and `${VAR:-default}` in "
          "values are [environment variables](environment.md#variables-in-the-spec), and `$$` is a "
          "dollar sign. A key that ends with `[]` is an element of a "
          "list.\n`null` restores the default of a key. `viaduct schema` prints this table as a "
          "JSON Schema for editors, and `viaduct schema --man` as a man page.\n\n| key | meaning | "
          "value |\n| --- | --- | --- |\n",
          out);
    for (unsigned i = 0; job_key(i, &k); i++) {
        if (k.refused)
            continue;
        fprintf(out, "| `%s` | ", k.path);
        markdown(out, k.doc);
        fputs(" | ", out);
        key_text(&k, text, sizeof text);
        markdown(out, text);
        fputs(" |\n", out);
    }
}
