/* docs/manual/commands.md, from the table of verbs. */
#include <ctype.h>
#include <string.h>

#include "base/base.h"
#include "cli/help.h"

/* Outside of `code`, these characters would be markup. */
static void print_text(FILE *out, const char *text)
{
    bool in_code = false;
    for (const char *p = text; *p; p++) {
        in_code = in_code != (*p == '`');
        fprintf(out, !in_code && strchr("|*{}", *p) ? "\\%c" : "%c", *p);
    }
}

static void print_row(FILE *out, const char *code, const char *text)
{
    fprintf(out, "| `%s` | ", code);
    print_text(out, text);
    fputs(" |\n", out);
}

static void print_options(FILE *out, const struct verb *v)
{
    char name[80], text[700];
    if (v->options[0].name || v->overrides)
        fputs("\n| option | meaning |\n| --- | --- |\n", out);
    for (const struct option *o = v->options; o < v->options + CLI_OPTIONS_MAX && o->name; o++) {
        if (o->hidden)
            continue;
        help_option_name(o, name, sizeof name);
        help_option_text(o, text, sizeof text);
        print_row(out, name, text);
    }
    if (v->overrides)
        print_row(out, "key.path=value", HELP_OF_OVERRIDES);
}

static void print_exits(FILE *out, const char *exits)
{
    char text[200];
    if (exits)
        fputs("\n| exit code | meaning |\n| --- | --- |\n", out);
    while (words_next(&exits, text, sizeof text)) {
        char *meaning = strchr(text, ' ');
        *meaning++ = '\0';
        print_row(out, text, meaning);
    }
}

static void print_command(FILE *out, const struct verb *v)
{
    if (v->parent)
        fprintf(out, "\n#### viaduct %s %s\n\n", v->parent, v->name);
    else
        fprintf(out, "\n### viaduct %s\n\n", v->name);
    fputc(toupper((unsigned char)*v->does), out);
    print_text(out, v->does + 1);
    fputs(v->more ? ". " : ".", out);
    print_text(out, v->more ? v->more : "");
    fputs("\n", out);
    if (v->subcommands)
        return;
    fputs("\n```text\n", out);
    help_print_synopsis(v, out);
    fputs("```\n", out);
    print_options(out, v);
    print_exits(out, v->exits);
    fputs("\n```bash\n", out);
    for (unsigned i = 0; i < ARRAY_LEN(v->examples) && v->examples[i]; i++)
        fprintf(out, "%s\n", v->examples[i]);
    fputs("```\n", out);
}

void help_print_markdown(FILE *out)
{
    char name[32];
    struct verb narrow;
    fputs("# Commands\n\n<!-- made by `make reference`, from cli/verbs*.c and cli/subcommands.c "
          "-->\n\n"
          "`viaduct COMMAND --help` prints the same text. Results go to stdout, and everything "
          "else to stderr.\n"
          "SPEC is a YAML file with [these keys](spec.md), and RUN is a run directory.\n",
          out);
    for (const struct help_entry *group = help_groups; group->name; group++) {
        fprintf(out, "\n## %s\n", group->name);
        for (const char *rest = group->text; words_next(&rest, name, sizeof name);) {
            const struct verb *v = verb_find(name);
            print_command(out, v);
            for (const struct subcommand *s = v->subcommands; s && s->name; s++)
                print_command(out, verb_narrow(v, s, &narrow));
        }
    }
    fputs("\n## Exit codes of all commands\n\n| exit code | meaning |\n| --- | --- |\n", out);
    for (const struct help_entry *e = help_exit_codes; e->name; e++)
        print_row(out, e->name, e->text);
}
