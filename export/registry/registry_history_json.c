/* A history as the JSON file in a copy. Names in it become paths, so the decoder checks them. */
#include <stddef.h>
#include <stdlib.h>

#include "lib/base/base.h"
#include "export/json_read.h"
#include "export/registry/registry_history.h"

#define FORMAT 1
#define ORDER_MAX ((int64_t)1 << 53)
#define EVENTS_MAX 200000
#define VERSIONS_MAX 20000

static const struct field event_fields[] = {
    {"chain", FIELD_TEXT, offsetof(struct event, line.chain), SHA256_HEX},
    {"order", FIELD_NUMBER, offsetof(struct event, order), 0},
    {"after", FIELD_TEXT, offsetof(struct event, after), sizeof((struct event *)NULL)->after}};

void event_encode(const struct event *e, struct page *p)
{
    page_add(p, "{");
    row_json(audit_fields, AUDIT_FIELDS, &e->line, p);
    page_add(p, ",");
    row_json(event_fields, ARRAY_LEN(event_fields), e, p);
    page_add(p, "}");
    CHECK(!p->failed);
}

void history_encode(const struct history *h, struct page *p)
{
    page_add(p, "{\"format\":%d,\"versions\":[", FORMAT);
    for (size_t i = 0; i < h->version_count; i++) {
        page_add(p, "%s\n{", i ? "," : "");
        row_json(version_fields, VERSION_FIELDS, &h->version[i], p);
        page_add(p, "}");
    }
    page_add(p, "],\"events\":[");
    for (size_t i = 0; i < h->event_count; i++) {
        page_add(p, "%s\n", i ? "," : "");
        event_encode(&h->event[i], p);
    }
    page_add(p, "]}\n");
    CHECK(!p->failed);
}

/* Fills a row from a JSON object. A text is cut if it has grown: JSON has three bytes for each byte
 * that is no UTF-8. */
static bool read_row(const json_t *o, const struct field *fields, unsigned count, void *row)
{
    for (const struct field *f = fields; f < fields + count; f++) {
        const json_t *value = json_object_get(o, f->name);
        void *at = (char *)row + f->at;
        if (f->type == FIELD_REAL)
            *(double *)at = real(o, f->name);
        else if (f->type == FIELD_TEXT && json_is_string(value))
            snprintf(at, f->size, "%s", json_string_value(value));
        else if (f->type != FIELD_TEXT && json_is_integer(value))
            *(int64_t *)at = json_integer_value(value);
        else if (!json_is_null(value))
            return false;
    }
    return true;
}

/* Whether the text is no hash, one, or several in a row. */
static bool are_hashes(const char *text)
{
    size_t n = strspn(text, "0123456789abcdef");
    return !text[n] && n % (SHA256_HEX - 1) == 0;
}

static bool read_event(const json_t *o, struct event *e)
{
    struct registry_audit *a = &e->line;
    *e = (struct event){0};
    if (!read_row(o, audit_fields, AUDIT_FIELDS, a) ||
        !read_row(o, event_fields, ARRAY_LEN(event_fields), e))
        return false;
    text_plain(a->at), text_plain(a->user), text_plain(a->host), text_plain(a->reason);
    bool moves = strcmp(a->action, "promote") == 0 || strcmp(a->action, "rollback") == 0;
    return *a->chain && are_hashes(a->chain) && are_hashes(e->after) && e->order > 0 &&
           e->order < ORDER_MAX && registry_name_ok(a->action) &&
           (!*a->model || registry_name_ok(a->model)) &&
           (moves ? registry_name_ok(a->alias) : !*a->alias);
}

int event_decode(const char *text, struct event *out, struct err *err)
{
    json_t *o = json_loads(text, 0, NULL);
    bool ok = read_event(o, out);
    json_decref(o);
    return ok ? 0 : err_set(err, ERR_CORRUPT, "a line from another registry is damaged");
}

static bool read_version(const json_t *o, struct registry_version *v)
{
    memset(v, 0, sizeof *v);
    return read_row(o, version_fields, VERSION_FIELDS, v) && registry_name_ok(v->model) &&
           v->version > 0 && v->version <= INT32_MAX && *v->sha256 && are_hashes(v->sha256) &&
           are_hashes(v->files_sha256);
}

static bool read_all(const json_t *versions, const json_t *events, struct history *out)
{
    struct registry_version v;
    struct event e;
    if (json_array_size(versions) > VERSIONS_MAX || json_array_size(events) > EVENTS_MAX)
        return false;
    for (size_t i = 0; i < json_array_size(versions); i++) {
        if (!read_version(json_array_get(versions, i), &v))
            return false;
        history_add_version(out, &v);
    }
    for (size_t i = 0; i < json_array_size(events); i++) {
        if (!read_event(json_array_get(events, i), &e) || history_has(out, &e) ||
            ((*e.line.alias || strcmp(e.line.action, "register") == 0) &&
             !history_version(out, e.line.model, e.line.to)) ||
            (*e.line.alias && e.line.from && !history_version(out, e.line.model, e.line.from)))
            return false;
        history_add_event(out, &e);
    }
    history_sort(out);
    return out->event_count > 0;
}

int history_decode(const void *text, size_t size, struct history *out, struct err *err)
{
    json_t *o = size <= HISTORY_BYTES_MAX ? json_loadb(text, size, 0, NULL) : NULL;
    json_int_t format = json_integer_value(json_object_get(o, "format"));
    *out = (struct history){0};
    bool ok = format == FORMAT &&
              read_all(json_object_get(o, "versions"), json_object_get(o, "events"), out);
    json_decref(o);
    if (format > FORMAT)
        return err_set(err, ERR_CONFLICT, "a newer release wrote its history; install that one");
    return ok ? 0 : err_set(err, ERR_CORRUPT, "its history is damaged");
}
