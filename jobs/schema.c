/* JSON Schema (draft 7) from the table of keys. */
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/keys.h"

#define DURATION                                                                          \
    "\"type\": \"string\", \"pattern\": "                                                 \
    "\"^([1-9][0-9]{0,8}s|[1-9][0-9]{0,6}m|[1-9][0-9]{0,4}h|[1-9][0-9]{0,3}d|[0-9]{1,2}:" \
    "[0-5][0-9]:[0-5][0-9]|[0-9]{1,3}-[0-9]{1,2}(:[0-5][0-9]){0,2})$\""

/* A number may have quotes. Only the loader checks its range then. */
#define QUOTED_INT "{\"type\": \"string\", \"pattern\": \"^[-+]?[0-9]+$\"}"
#define QUOTED_NUMBER                      \
    "{\"type\": \"string\", \"pattern\": " \
    "\"^[-+]?([0-9]+[.]?[0-9]*|[.][0-9]+)([eE][-+]?[0-9]+)?$\"}"
#define SIZES QUOTED_INT ", {\"type\": \"integer\", \"minimum\": 1, \"maximum\": 65536}"

static void print_key(FILE *out, const struct key *k, unsigned indent);

static void print_children(FILE *out, const char *path, unsigned indent)
{
    const struct key *children[KEY_CHILDREN_MAX];
    unsigned n = key_children(path, children, KEY_CHILDREN_MAX), printed = 0;
    fprintf(out, "\"type\": \"object\", \"additionalProperties\": false, \"properties\": {");
    for (unsigned i = 0; i < n; i++) {
        if (children[i]->refused || (children[i]->later && strcmp(children[i]->later, "*") == 0))
            continue;
        fprintf(out, "%s\n%*s\"%s\": ", printed++ ? "," : "", (int)indent, "",
                key_last(children[i]));
        print_key(out, children[i], indent + 2);
    }
    fprintf(out, "}, \"required\": [");
    for (unsigned i = 0, r = 0; i < n; i++)
        if (children[i]->required && !children[i]->instead && strcmp(path, "data") != 0)
            fprintf(out, "%s\"%s\"", r++ ? ", " : "", key_last(children[i]));
    fprintf(out, "]");
}

static void print_choices(FILE *out, const char *choices)
{
    fprintf(out, "\"enum\": [");
    for (const char *p = choices; *p;) {
        size_t n = strcspn(p, "|");
        fprintf(out, "%s\"%.*s\"", p == choices ? "" : ", ", (int)n, p);
        p += n + (p[n] == '|');
    }
    fprintf(out, "]");
}

static void print_number(FILE *out, const struct key *k, const char *type, const char *quoted)
{
    char least[NUMBER_TEXT_BYTES], most[NUMBER_TEXT_BYTES];
    number_text(least, k->min);
    number_text(most, k->max);
    fprintf(out, "\"anyOf\": [%s, {\"type\": \"%s\", \"%s\": %s, \"maximum\": %s}]", quoted, type,
            k->exclusive_min ? "exclusiveMinimum" : "minimum", least, most);
}

#define ADDRESS_PATTERN                                                                  \
    "^.+:(0|[1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|" \
    "6553[0-5])$"

/* Opens an anyOf, which print_type closes. */
static void print_words(FILE *out, const struct key *k)
{
    if (k->modes[0])
        fprintf(out, "\"anyOf\": [{\"enum\": [\"%s\", \"%s\", \"%s\"]}, {", k->modes[0],
                k->modes[1], k->word);
    else if (k->word)
        fprintf(out, "\"anyOf\": [{\"enum\": [\"%s\"]}, {", k->word);
}

static void print_type(FILE *out, const struct key *k, unsigned indent)
{
    char item[200];
    print_words(out, k);
    switch (k->type) {
    case KEY_MAP: print_children(out, k->path, indent); break;
    case KEY_LIST:
        snprintf(item, sizeof item, "%s[]", k->path);
        if (k->or_one) {
            fputs("\"anyOf\": [", out);
            print_key(out, key_find(item), indent + 2);
            fputs(", {", out);
        }
        fprintf(out,
                "\"type\": \"array\", \"minItems\": %.0f, \"maxItems\": %.0f, \"items\": ", k->min,
                k->max);
        print_key(out, key_find(item), indent + 2);
        fputs(k->or_one ? "}]" : "", out);
        break;
    case KEY_NAME:
        fprintf(out, "\"type\": \"string\", \"pattern\": \"^[a-z0-9][a-z0-9-]{0,62}$\"");
        break;
    case KEY_ADDRESS:
        fprintf(out, "\"type\": \"string\", \"pattern\": \"%s\"", ADDRESS_PATTERN);
        break;
    case KEY_PATH:
        fprintf(out, "\"type\": \"string\", \"minLength\": 1, \"pattern\": \"^(?![^:/]+://)\"");
        break;
    case KEY_INT: print_number(out, k, "integer", QUOTED_INT); break;
    case KEY_NUMBER: print_number(out, k, "number", QUOTED_NUMBER); break;
    case KEY_BOOL: fprintf(out, "\"type\": \"boolean\""); break;
    case KEY_ENUM:
        fputs(k->file_at ? "\"anyOf\": [{\"type\": \"string\", \"pattern\": \"[.]py$\"}, {" : "",
              out);
        print_choices(out, k->choices);
        fputs(k->file_at ? "}]" : "", out);
        break;
    case KEY_STEPS:
        fprintf(out,
                "\"anyOf\": [{\"type\": \"integer\", \"minimum\": %.0f, \"maximum\": %.0f}, "
                "{\"type\": \"string\", \"pattern\": \"^[0-9]{1,12}( *steps?)?$\"}, {" DURATION
                "}]",
                k->min, k->max);
        break;
    case KEY_WORD:
        fprintf(out,
                "\"anyOf\": [{\"type\": \"integer\", \"minimum\": 0, \"maximum\": %.0f}, "
                "{\"type\": \"string\", \"pattern\": "
                "\"^[][A-Za-z0-9_.,:=+@%%/*()&|?]([][A-Za-z0-9_.,:=+@%%/*()&|? "
                "-]{0,%d}[][A-Za-z0-9_.,:=+@%%/*()&|?-])?$\"}]",
                WORD_NUMBER_MAX, WORD_MAX - 2);
        break;
    case KEY_TEXT: fprintf(out, "\"type\": [\"string\", \"number\", \"boolean\"]"); break;
    case KEY_VARIABLES:
        fprintf(out,
                "\"type\": \"object\", \"maxProperties\": %.0f, \"propertyNames\": {\"pattern\": "
                "\"^(?!VIADUCT_)[A-Za-z_][A-Za-z0-9_]*$\"}, \"additionalProperties\": {\"type\": "
                "[\"string\", \"number\", \"boolean\"]}",
                k->max);
        break;
    case KEY_DURATION: fputs(DURATION, out); break;
    case KEY_INTS:
        fprintf(out,
                "\"type\": \"array\", \"minItems\": %.0f, \"maxItems\": %.0f, \"items\": "
                "{\"anyOf\": [" SIZES "]}",
                k->min, k->max);
        break;
    }
    fprintf(out, "%s", k->word ? "}]" : "");
}

static void print_key(FILE *out, const struct key *k, unsigned indent)
{
    char doc[600];
    json_quote(doc, sizeof doc, k->doc);
    fprintf(out, "{\"description\": %s, ", doc);
    /* null puts a key back to its default */
    if ((!k->required || k->instead) && !strchr(k->path, ']'))
        fprintf(out, "\"anyOf\": [{\"type\": \"null\"}, {");
    else if (!k->required && k->path[strlen(k->path) - 1] != ']')
        fprintf(out, "\"anyOf\": [{\"type\": \"null\"}, {");
    else
        fprintf(out, "\"allOf\": [{");
    if (strcmp(k->path, "model.hidden") == 0)
        fprintf(out, "\"anyOf\": [" SIZES ", {");
    print_type(out, k, indent);
    if (strcmp(k->path, "model.hidden") == 0)
        fprintf(out, "}]");
    fprintf(out, "}]}");
}

/* Either the keys that another one replaces, or that one. */
static void print_instead(FILE *out)
{
    const char *other = NULL;
    char required[200] = "", null[400] = "", object[200] = "";
    for (const struct key *k = keys; k->path; k++) {
        if (!k->instead)
            continue;
        const char *comma = other ? ", " : "";
        size_t r = strlen(required), n = strlen(null), o = strlen(object);
        snprintf(required + r, sizeof required - r, "%s\"%s\"", comma, k->path);
        bool data = strcmp(k->path, "data") == 0; /* a script has only its `sources` */
        snprintf(null + n, sizeof null - n, "%s\"%s\": {%s}", comma, k->path,
                 data ? "\"required\": [\"sources\"], \"maxProperties\": 1" : "\"type\": \"null\"");
        snprintf(object + o, sizeof object - o, "%s\"%s\": {\"type\": \"object\"%s}", comma,
                 k->path, data ? ", \"required\": [\"train\"]" : "");
        other = k->instead;
    }
    fprintf(out,
            "{\"if\": {\"required\": [\"%s\"], \"properties\": {\"%s\": {\"not\": {\"type\": "
            "\"null\"}}}},\n  \"then\": {\"properties\": {%s}},\n  \"else\": {\"required\": [%s], "
            "\"properties\": {%s}}}",
            other, other, null, required, object);
}

void job_schema_print(FILE *out)
{
    fprintf(out, "{\"$schema\": \"http://json-schema.org/draft-07/schema#\", \"title\": \"Viaduct "
                 "job spec v1\", ");
    print_children(out, "", 2);
    fprintf(out, ",\n  \"allOf\": [");
    print_instead(out);
    fprintf(out, ",\n  {\"if\": {\"required\": [\"export\"], \"properties\": {\"export\": "
                 "{\"type\": \"object\", \"required\": [\"quantize\"], "
                 "\"properties\": {\"quantize\": {\"type\": \"object\"}}}}},\n"
                 "  \"then\": {\"properties\": {\"data\": {\"dependencies\": "
                 "{\"train\": [\"eval\"]}, "
                 "\"properties\": {\"eval\": {\"type\": \"object\"}}}}}}]}\n");
}
