/* The report as one HTML file without scripts, for the screen and for print. */
#include <inttypes.h>
#include <string.h>

#include "run/audit/findings.h"

static const char style[] = {
#embed "page.css" suffix(, 0)
};

/* Words in backticks become code. */
static void put(FILE *out, const char *before, const char *text, const char *after)
{
    bool code = false;
    fputs(before, out);
    for (; *text; text++) {
        if (*text == '`' && (code || strchr(text + 1, '`'))) {
            fputs(code ? "</code>" : "<code>", out);
            code = !code;
        } else if (strchr("<>&", *text)) {
            fprintf(out, "&#%d;", *text);
        } else {
            fputc(*text, out);
        }
    }
    fputs(after, out);
}

static void put_time(FILE *out, const char *before, const char *at, const char *after)
{
    char text[24];
    snprintf(text, sizeof text, "%.10s %.8s", at, at + strnlen(at, 11));
    put(out, before, text, after);
}

static void put_summary(const struct audit *a, FILE *out)
{
    fprintf(out, "<section><p class=verdict>%s</p><p>", audit_verdict(a));
    for (unsigned r = 0; r < FINDING_NOTE; r++) {
        unsigned count = audit_count(a, (enum finding_result)r);
        if (count)
            fprintf(out, "<b class=%s>%s: %u</b> ", result_words[r].key, result_words[r].title,
                    count);
    }
    fprintf(out, "</p><p>%s</p></section>\n<dl>", audit_limits[0]);
    put(out, "<dt>Run directory<dd>", a->run.path, "");
    put(out, "<dt>Job ID<dd>", a->run.job, "");
    put_time(out, "<dt>Audited<dd>", a->at, " UTC");
    put(out, ", by ", a->by, ", with Viaduct " VIADUCT_VERSION);
    if (*a->head)
        put(out, "<dt>Head of the log<dd><code>", a->head, "</code>");
    fputs("</dl>\n<p class=soft>A <i>run</i> trains one model. A <i>site</i> is a group of "
          "machines in one place. A <i>checkpoint</i> is a saved state of the model. The "
          "<i>head</i> is a fingerprint of the whole audit log.</p>\n",
          out);
}

static void put_topic(const struct audit *a, unsigned topic, FILE *out)
{
    fprintf(out, "<h2>%s</h2><table class=findings>\n", topic_words[topic].title);
    for (unsigned r = 0; r < FINDING_RESULTS; r++)
        for (unsigned i = 0; i < a->finding_count; i++)
            if (a->finding[i].topic == topic && a->finding[i].result == r) {
                fprintf(out, "<tr><td><b class=%s>%s</b>", result_words[r].key,
                        result_words[r].title);
                put(out, "<td>", a->finding[i].text, "\n");
            }
    fputs("</table>\n", out);
}

static void put_entries(const struct audit *a, FILE *out)
{
    fputs("<h2>Who did what?</h2>", out);
    if (audit_count(a, FINDING_DAMAGED))
        fputs("<p><b class=damaged>Damaged</b> These entries may be false or incomplete.</p>", out);
    if (!a->entry_count) {
        fputs("<p>There are no entries.</p>\n", out);
        return;
    }
    fputs("<div class=wide><table class=entries><thead><tr><th>No.<th>Time "
          "(UTC)<th>Action<th>Who<th>Site<th>Details<tbody>\n",
          out);
    for (unsigned i = 0; i < a->entry_count; i++) {
        const struct logged *e = &a->entry[i];
        fprintf(out, "<tr%s><td>%" PRIu64, e->verified ? "" : " class=damaged", e->head.position);
        put_time(out, "<td>", e->field[LOGGED_AT], "");
        for (unsigned k = LOGGED_ACTION; k < LOGGED_FIELDS; k++)
            put(out, "<td>", e->field[k], "\n");
    }
    fputs("</table></div>\n", out);
}

void audit_print_html(const struct audit *a, FILE *out)
{
    const char *name = a->spec ? a->spec->name : a->run.job;
    fprintf(out,
            "<!doctype html>\n<html lang=en><meta charset=utf-8><meta name=viewport "
            "content=\"width=device-width,initial-scale=1\"><style>%s</style>",
            style);
    put(out, "<title>Audit of ", name, "</title>\n<main>");
    put(out, "<h1>Audit of the training run &ldquo;", name, "&rdquo;</h1>\n");
    put_summary(a, out);
    for (unsigned topic = 0; topic < TOPICS; topic++)
        put_topic(a, topic, out);
    fputs("<h2>What this report cannot show</h2><ul>\n", out);
    for (unsigned i = 1; audit_limits[i]; i++)
        put(out, "<li>", audit_limits[i], "\n");
    fputs("</ul>\n", out);
    put_entries(a, out);
    fputs("</main></html>\n", out);
}
