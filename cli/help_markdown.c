/* docs/manual/commands.md, from the table of verbs, and notices.md, from that of notices. */
#include <ctype.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/notice_kinds.h"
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
    if (v->options[0].name)
        fputs("\n| option | meaning |\n| --- | --- |\n", out);
    for (const struct option *o = v->options; o < v->options + CLI_OPTIONS_MAX && o->name; o++) {
        if (o->hidden)
            continue;
        help_option_name(o, name, sizeof name);
        help_option_text(o, text, sizeof text);
        print_row(out, name, text);
    }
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
          "SPEC is a YAML file with [these keys](spec.md), and RUN is a run directory.\n"
          "`key.path=value` " HELP_OF_OVERRIDES ".\n",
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

static const char notices_introduction[] =
    "# Notices\n\n<!-- made by `make reference`, from lib/base/notice_kinds.c -->\n\n"
    "A **notice** reports something that concerns your result, its safety or its speed. Its text "
    "on the terminal and in `RUN/report.html` has the details and any remedy.\n"
    "This page lists the notices by their **kind**, which `RUN/report.json` has under `notices`, "
    "and `RUN/events.jsonl` during the run.\n\n"
    "## Notices that stop the run\n\n"
    "The kinds that are marked with **Stop** end a run that would give a wrong result or lose "
    "work. The run keeps all saves, exports nothing, and exits with code 3.\n"
    "Slurm, systemd and Kubernetes do not start such a run again. Remove the cause that the "
    "message names, and [resume](../guide/failures.md).\n"
    "If you intend what the notice reports, add the line that the message prints to the spec, such "
    "as `accept: [not_resumed]`, and resume.\n\n"
    "Two cases do not end the run:\n\n"
    "- A joined site enters a run that is already training, and differs from the other sites. "
    "Viaduct sends that site away, and the site can join again.\n"
    "- A version from [`viaduct apply`](apply.md) gets such a notice before its first step. The "
    "run returns to the version before.\n";

static void print_notice(FILE *out, const struct notice_kind *row)
{
    char name[40];
    const char *before = "| ";
    for (const char *rest = row->names; words_next(&rest, name, sizeof name); before = ", ")
        (void)fprintf(out, "%s`%s`", before, name);
    (void)fprintf(out, " | %s%s |\n", row->effect == NOTICE_INFORMS ? "" : "**Stop.** ",
                  row->cause);
}

void help_print_notices(FILE *out)
{
    (void)fputs(notices_introduction, out);
    for (const struct notice_group *group = notice_groups; group->title; group++) {
        (void)fprintf(out, "\n## %s\n\n| kind | cause |\n| --- | --- |\n", group->title);
        for (const struct notice_kind *row = group->kinds; row->names; row++)
            print_notice(out, row);
    }
}
