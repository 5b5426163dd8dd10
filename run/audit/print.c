/* The report for a terminal, and for programs. */
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "run/audit/findings.h"

enum { LINE_COLUMNS = 80, TEXT_COLUMN = 19 };

/* Wraps text, from a cursor at `indent`. A long path stays whole, and moves left to fit. */
static void put_wrapped(FILE *out, int indent, const char *text)
{
    for (int column = 0; *text; text += strspn(text, " ")) {
        int n = (int)strcspn(text, " ");
        if (!column) {
            column = indent;
        } else if (column + 1 + n > LINE_COLUMNS) {
            column = n < LINE_COLUMNS ? MIN(indent, LINE_COLUMNS - n) : 0;
            fprintf(out, "\n%*s", column, "");
        } else {
            fputc(' ', out);
            column++;
        }
        fprintf(out, "%.*s", n, text);
        column += n;
        text += n;
    }
    fputc('\n', out);
}

void audit_print_text(const struct audit *a, FILE *out)
{
    for (unsigned i = 0; i < a->finding_count; i++) {
        const struct finding *f = &a->finding[i];
        if (i == 0 || f->topic != f[-1].topic)
            fprintf(out, "%s\n", topic_words[f->topic].title);
        fprintf(out, "  %-*s", TEXT_COLUMN - 2, result_words[f->result].title);
        put_wrapped(out, TEXT_COLUMN, f->text);
    }
    fprintf(out, "\n%s Not checked: %u.\n", audit_verdict(a), audit_count(a, FINDING_UNCHECKED));
    put_wrapped(out, 0, audit_limits[0]);
    if (*a->head)
        fprintf(out, "head: %s\n", a->head);
}

static void put(FILE *out, const char *before, const char *text)
{
    size_t size = (size_t)json_quote(NULL, 0, text) + 1;
    char *quoted = malloc(size);
    CHECK(quoted != NULL);
    json_quote(quoted, size, text);
    fprintf(out, "%s%s", before, quoted);
    free(quoted);
}

void audit_print_json(const struct audit *a, FILE *out)
{
    put(out, "{\"format\":1,\"run\":", a->run.path);
    put(out, ",\"job\":", a->run.job);
    put(out, ",\"at\":", a->at);
    put(out, ",\"by\":", a->by);
    if (*a->head)
        put(out, ",\"head\":", a->head);
    else
        fputs(",\"head\":null", out);
    for (unsigned r = 0; r < FINDING_RESULTS; r++)
        fprintf(out, "%s\"%s\":%u", r ? "," : ",\"counts\":{", result_words[r].key,
                audit_count(a, (enum finding_result)r));
    fputs("},\"findings\":[", out);
    for (unsigned i = 0; i < a->finding_count; i++) {
        const struct finding *f = &a->finding[i];
        fprintf(out, "%s{\"topic\":\"%s\",\"result\":\"%s\"", i ? "," : "",
                topic_words[f->topic].key, result_words[f->result].key);
        put(out, ",\"text\":", f->text);
        fputc('}', out);
    }
    fputs("],\"entries\":[", out);
    for (unsigned i = 0; i < a->entry_count; i++) {
        const struct logged *e = &a->entry[i];
        fprintf(out, "%s{\"position\":%" PRIu64, i ? "," : "", e->head.position);
        for (unsigned k = 0; k < LOGGED_FIELDS; k++) {
            put(out, ",", logged_keys[k]);
            put(out, ":", e->field[k]);
        }
        fputc('}', out);
    }
    for (unsigned i = 0; audit_limits[i]; i++)
        put(out, i ? "," : "],\"limits\":[", audit_limits[i]);
    fputs("]}\n", out);
}
