/* The manifest as JSON: keys sorted, no time stamps, so that every site encodes the same bytes.
 * Those of own-loop runs differ between sites, because each rank has state of its own.
 * Publishing compares these bytes with stored ones. jansson only reads them, because it writes
 * tabs, other control characters and some real numbers differently. */
#include "ckpt/ckpt.h"

#include <inttypes.h>
#include <jansson.h>
#include <math.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/log.h"
#include "ckpt/files.h"

struct text {
    char *at;
    size_t size, used;
    bool failed;
};

static void add(struct text *t, const char *fmt, ...) __attribute__((format(printf, 2, 3)));
static void add(struct text *t, const char *fmt, ...)
{
    for (int turn = 0; turn < 2 && !t->failed; turn++) {
        va_list ap;
        va_start(ap, fmt);
        int n = vsnprintf(t->at ? t->at + t->used : NULL, t->size - t->used, fmt, ap);
        va_end(ap);
        if ((size_t)n < t->size - t->used) {
            t->used += (size_t)n;
            return;
        }
        size_t want = (t->size + (size_t)n) * 2 + 4096;
        char *grown = realloc(t->at, want);
        t->failed = !grown;
        if (grown) {
            t->at = grown;
            t->size = want;
        }
    }
}

static void add_quoted(struct text *t, const char *s)
{
    size_t n = 6 * strlen(s) + 3;
    char *quoted = malloc(n);
    t->failed = t->failed || !quoted;
    if (quoted) {
        json_quote(quoted, n, s);
        add(t, "%s", quoted);
    }
    free(quoted);
}

static void add_pace(struct text *t, const struct ckpt_meta *m)
{
    const struct pace *p = &m->pace;
    add(t, ",\"local_steps\":{");
    for (unsigned i = 0; i < p->cut_count; i++)
        add(t, "%s%" PRIu64 "%s", i ? "" : "\"cuts\":[", p->cut[i],
            i + 1 < p->cut_count ? "," : "],");
    add(t, "\"every\":%u,\"growth\":%u,%s\"trained\":%" PRIu64 "}", p->every, p->growth,
        p->span_epochs ? "\"span_epochs\":true," : "", m->trained_steps);
}

static void add_meta(struct text *t, const struct ckpt_meta *m)
{
    add(t, "\"data_sha256\":\"%s\",\"generation\":%u,\"job\":", m->data_sha256, m->generation);
    add_quoted(t, m->job_id);
    if (m->limited_pruning)
        add(t, ",\"limited_pruning\":true");
    if (pace_is_local(m->pace))
        add_pace(t, m);
    add(t, ",\"log_position\":%" PRIu64, m->log_position);
    if (m->merged_json) {
        add(t, ",\"merged_from\":");
        add_quoted(t, m->merged_json);
    }
    add(t, ",\"model\":");
    add_quoted(t, m->model_json ? m->model_json : "");
    add(t, ",\"optimizer\":");
    add_quoted(t, m->optimizer);
    add(t, ",\"pass\":%u", m->pass);
    if (m->past.norm > 0 || m->past.skipped) /* of a trainer's own optimizer */
        add(t, ",\"past\":{\"last_skipped\":%s,\"norm\":%.17g,\"skipped\":%" PRIu64 "}",
            m->past.last_skipped ? "true" : "false", isfinite(m->past.norm) ? m->past.norm : -1,
            m->past.skipped);
    add(t, ",\"phase\":");
    add_quoted(t, m->phase);
    add(t, ",\"position\":%" PRIu64 ",\"samples_per_pass\":%" PRIu64, m->position,
        m->samples_per_pass);
    if (m->script_json) {
        add(t, ",\"script\":");
        add_quoted(t, m->script_json);
    }
    add(t, ",\"seed\":%" PRIu64, m->seed);
    if (m->script_json)
        add(t, ",\"sequence\":%" PRIu64 ",\"site_index\":%u", m->sequence, m->site_index);
    add(t, ",\"slots\":[");
    for (uint32_t s = 0; s < m->slot_count; s++) {
        add(t, "%s", s ? "," : "");
        add_quoted(t, m->slot_name[s]);
    }
    add(t, "],\"spec\":");
    add_quoted(t, m->spec_yaml ? m->spec_yaml : "");
    add(t, ",\"spec_sha256\":\"%s\",\"step\":%" PRIu64 ",\"version\":%d,\"view\":%u",
        m->spec_sha256, m->step, m->script_json ? CKPT_VERSION_OWN : CKPT_VERSION, m->view);
}

/* "alias", "group", "rules" and "type" stand only where they say something: a checkpoint of plain
 * tensors has the bytes that it always had. */
static void add_tensor(struct text *t, const struct ckpt_manifest *m, const struct tensor_desc *d)
{
    add(t, "{");
    if (d->alias) {
        add(t, "\"alias\":");
        add_quoted(t, m->layout.tensors[d->alias - 1].name);
        add(t, ",");
    }
    add(t, "\"blocks\":["); /* [part, number of blocks] runs, in block order */
    for (uint32_t b = d->first_block, first = 1; b < d->first_block + d->block_count; first = 0) {
        uint32_t end = b;
        while (end < d->first_block + d->block_count &&
               m->part_of_block[end] == m->part_of_block[b])
            end++;
        add(t, "%s[%u,%u]", first ? "" : ",", m->part_of_block[b], end - b);
        b = end;
    }
    add(t, "],\"dims\":[");
    for (uint32_t k = 0; k < d->dim_count; k++)
        add(t, "%s%" PRIu64, k ? "," : "", d->dims[k]);
    add(t, "]");
    if (d->group)
        add(t, ",\"group\":%u", d->group);
    add(t, ",\"kind\":\"%s\",\"name\":", d->kind == TENSOR_STATE ? "state" : "parameter");
    add_quoted(t, d->name);
    if (d->rules)
        add(t, ",\"rules\":\"%s\"",
            d->rules & TENSOR_FROZEN    ? "frozen"
            : d->rules & TENSOR_ROUNDED ? "rounded"
                                        : "delta");
    if (d->type != TENSOR_FP32)
        add(t, ",\"type\":\"%s\"", tensor_type_name((enum tensor_type)d->type));
    add(t, "}");
}

static void add_own(struct text *t, const struct ckpt_manifest *m)
{
    char hex[SHA256_HEX];
    add(t, "\"empty\":[");
    for (uint32_t k = 0; k < m->empty_count; k++) {
        add(t, "%s", k ? ",\n" : "");
        add_tensor(t, m, &m->empty[k]);
    }
    add(t, "],\n\"files\":[");
    for (uint32_t f = 0; f < m->file_count; f++) {
        hex_of(m->file[f].sha256, SHA256_BYTES, hex);
        add(t, "%s{\"bytes\":%" PRIu64 ",\"name\":", f ? ",\n" : "", m->file[f].size_bytes);
        add_quoted(t, m->file[f].name);
        add(t, ",\"sha256\":\"%s\"}", hex);
    }
    add(t, "],\n");
}

int ckpt_manifest_encode(const struct ckpt_manifest *m, char **out, size_t *size, struct err *err)
{
    struct text t = {0};
    char hex[SHA256_HEX];
    add(&t, "{");
    if (m->meta.script_json)
        add_own(&t, m);
    add(&t, "\"meta\":{");
    add_meta(&t, &m->meta);
    add(&t, "},\n\"parts\":[");
    for (uint32_t p = 0; p < m->part_count; p++) {
        hex_of(m->part[p].sha256, SHA256_BYTES, hex);
        add(&t, "%s{\"bytes\":%" PRIu64 ",\"index\":%u,\"sha256\":\"%s\"}", p ? ",\n" : "",
            m->part[p].size_bytes, m->part[p].index, hex);
    }
    add(&t, "],\n\"tensors\":[");
    for (uint32_t k = 0; k < m->layout.tensor_count; k++) {
        add(&t, "%s", k ? ",\n" : "");
        add_tensor(&t, m, &m->layout.tensors[k]);
    }
    add(&t, "]}\n");
    if (t.failed) {
        free(t.at);
        return err_set(err, ERR_NO_MEMORY, "no memory for a manifest");
    }
    *out = t.at;
    *size = t.used;
    return 0;
}

/* ---- decoding ---- */
unsigned ckpt_own_item_bytes(enum tensor_type type)
{
    static const uint8_t bytes[TENSOR_TYPES] = {
        [TENSOR_FP64] = 8,     [TENSOR_INT64] = 8,   [TENSOR_INT32] = 4, [TENSOR_INT16] = 2,
        [TENSOR_INT8] = 1,     [TENSOR_UINT8] = 1,   [TENSOR_BOOL] = 1,  [TENSOR_COMPLEX64] = 8,
        [TENSOR_FP8_E4M3] = 1, [TENSOR_FP8_E5M2] = 1};
    return type < TENSOR_TYPES ? bytes[type] : 0;
}

bool ckpt_file_name_is_safe(const char *name)
{
    static const char *const taken[] = {".", "part-", "manifest", "model.h5"};
    size_t n = strspn(name, "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._-");
    for (unsigned i = 0; i < ARRAY_LEN(taken); i++)
        if (strncmp(name, taken[i], strlen(taken[i])) == 0)
            return false;
    return n > 0 && n < CKPT_FILE_NAME_MAX && name[n] == '\0';
}

struct source {
    bool bad;
};

static uint64_t number(struct source *s, const json_t *o, const char *key, uint64_t max)
{
    const json_t *v = json_object_get(o, key);
    if (!json_is_integer(v) || json_integer_value(v) < 0 || (uint64_t)json_integer_value(v) > max) {
        s->bad = true;
        return 0;
    }
    return (uint64_t)json_integer_value(v);
}

static void string(struct source *s, const json_t *o, const char *key, char *out, size_t size)
{
    const char *v = json_string_value(json_object_get(o, key));
    if (!v || strlen(v) >= size)
        s->bad = true;
    else
        snprintf(out, size, "%s", v);
}

static const char *text_in(struct source *s, struct arena *a, const json_t *o, const char *key)
{
    const char *v = json_string_value(json_object_get(o, key));
    char *copy = v ? arena_strdup(a, v) : NULL;
    s->bad = s->bad || !copy;
    return copy ? copy : "";
}

static void read_pace(struct source *s, const json_t *o, struct pace *p)
{
    const json_t *cuts = json_object_get(o, "cuts");
    *p = (struct pace){.every = (uint32_t)number(s, o, "every", PACE_EVERY_MAX),
                       .growth = (uint32_t)number(s, o, "growth", PACE_GROWTH_MAX),
                       .span_epochs = json_is_true(json_object_get(o, "span_epochs")),
                       .cut_count = (uint8_t)MIN(json_array_size(cuts), (size_t)PACE_CUTS_MAX)};
    for (unsigned i = 0; i < p->cut_count; i++)
        p->cut[i] = (uint64_t)MAX(json_integer_value(json_array_get(cuts, i)), 0);
    s->bad = s->bad || !pace_is_sound(p) || json_array_size(cuts) > PACE_CUTS_MAX;
}

static void read_meta(struct source *s, struct arena *a, const json_t *o, struct ckpt_meta *m)
{
    const json_t *slots = json_object_get(o, "slots");
    string(s, o, "job", m->job_id, sizeof m->job_id);
    string(s, o, "phase", m->phase, sizeof m->phase);
    m->limited_pruning = json_is_true(json_object_get(o, "limited_pruning"));
    string(s, o, "optimizer", m->optimizer, sizeof m->optimizer);
    string(s, o, "spec_sha256", m->spec_sha256, sizeof m->spec_sha256);
    string(s, o, "data_sha256", m->data_sha256, sizeof m->data_sha256);
    m->generation = (uint32_t)number(s, o, "generation", UINT32_MAX);
    m->view = (uint32_t)number(s, o, "view", UINT32_MAX);
    m->pass = (uint32_t)number(s, o, "pass", UINT32_MAX);
    m->step = number(s, o, "step", INT64_MAX);
    m->position = number(s, o, "position", INT64_MAX);
    m->log_position = number(s, o, "log_position", INT64_MAX);
    m->seed = number(s, o, "seed", INT64_MAX);
    m->samples_per_pass = number(s, o, "samples_per_pass", INT64_MAX);
    s->bad = s->bad || !m->samples_per_pass; /* steps are counted with it */
    m->trained_steps = m->step;
    const json_t *local = json_object_get(o, "local_steps");
    if (local) {
        read_pace(s, local, &m->pace);
        m->trained_steps = number(s, local, "trained", INT64_MAX);
    }
    const json_t *past = json_object_get(o, "past");
    m->past.norm = -1;
    if (past)
        m->past =
            (struct ckpt_past){.skipped = number(s, past, "skipped", INT64_MAX),
                               .norm = json_number_value(json_object_get(past, "norm")),
                               .last_skipped = json_is_true(json_object_get(past, "last_skipped"))};
    m->merged_json = json_object_get(o, "merged_from") ? text_in(s, a, o, "merged_from") : NULL;
    m->model_json = text_in(s, a, o, "model");
    m->spec_yaml = text_in(s, a, o, "spec");
    m->slot_count = (uint32_t)json_array_size(slots);
    if (!json_is_array(slots) || m->slot_count > CKPT_SLOTS_MAX) {
        s->bad = true;
        m->slot_count = 0;
    }
    for (uint32_t i = 0; i < m->slot_count; i++) {
        const char *name = json_string_value(json_array_get(slots, i));
        if (!name || !*name || strlen(name) >= sizeof m->slot_name[i] || strpbrk(name, "/."))
            s->bad = true;
        else
            snprintf(m->slot_name[i], sizeof m->slot_name[i], "%s", name);
    }
}

static void read_parts(struct source *s, const json_t *a, struct ckpt_manifest *m)
{
    if (!json_is_array(a) || json_array_size(a) > CKPT_PARTS_MAX) {
        s->bad = true;
        return;
    }
    m->part_count = (uint32_t)json_array_size(a);
    for (uint32_t p = 0; p < m->part_count; p++) {
        const json_t *o = json_array_get(a, p);
        char hex[SHA256_HEX] = "";
        m->part[p].index = (uint32_t)number(s, o, "index", CKPT_PARTS_MAX - 1);
        m->part[p].size_bytes = number(s, o, "bytes", INT64_MAX);
        string(s, o, "sha256", hex, sizeof hex);
        s->bad = s->bad || hex_read(hex, m->part[p].sha256, SHA256_BYTES) < 0;
    }
}

static void read_extras(struct source *s, const json_t *o, struct tensor_desc *t)
{
    char text[16] = "";
    if (json_object_get(o, "group"))
        t->group = (uint16_t)number(s, o, "group", TENSOR_GROUPS_MAX - 1);
    if (json_object_get(o, "rules")) {
        string(s, o, "rules", text, sizeof text);
        t->rules = strcmp(text, "frozen") == 0    ? TENSOR_FROZEN
                   : strcmp(text, "delta") == 0   ? TENSOR_DELTA
                   : strcmp(text, "rounded") == 0 ? TENSOR_DELTA | TENSOR_ROUNDED
                                                  : 0;
        s->bad = s->bad || !t->rules;
    }
    if (json_object_get(o, "type")) {
        string(s, o, "type", text, sizeof text);
        t->type = (uint8_t)tensor_type_of(text);
    }
}

/* Aliases name their tensor; `seen` knows where each is that came before. */
static void read_alias(struct source *s, const json_t *o, struct tensor_desc *t, json_t *seen,
                       uint32_t index)
{
    char of[TENSOR_NAME_MAX] = "";
    if (json_object_get(o, "alias")) {
        string(s, o, "alias", of, sizeof of);
        t->alias = (uint32_t)json_integer_value(json_object_get(seen, of));
        s->bad = s->bad || !t->alias;
    }
    s->bad = s->bad || json_object_set_new(seen, t->name, json_integer(index + 1)) < 0;
}

static void read_tensor(struct source *s, const json_t *o, json_int_t min_dim,
                        struct tensor_desc *t)
{
    const json_t *dims = json_object_get(o, "dims");
    char kind[16] = "";
    read_extras(s, o, t);
    string(s, o, "name", t->name, sizeof t->name);
    string(s, o, "kind", kind, sizeof kind);
    t->kind = strcmp(kind, "state") == 0 ? TENSOR_STATE : TENSOR_PARAMETER;
    t->dim_count = (uint32_t)json_array_size(dims);
    if ((strcmp(kind, "state") != 0 && strcmp(kind, "parameter") != 0) || !json_is_array(dims) ||
        t->dim_count > TENSOR_DIMS_MAX) {
        s->bad = true;
        t->dim_count = 0;
    }
    for (uint32_t k = 0; k < t->dim_count; k++) {
        const json_t *v = json_array_get(dims, k);
        s->bad = s->bad || !json_is_integer(v) || json_integer_value(v) < min_dim;
        t->dims[k] = (uint64_t)json_integer_value(v);
    }
}

static void read_boxes(struct source *s, const json_t *tensors, struct ckpt_manifest *m)
{
    for (uint32_t k = 0; k < m->layout.tensor_count && !s->bad; k++) {
        const struct tensor_desc *d = &m->layout.tensors[k];
        const json_t *runs = json_object_get(json_array_get(tensors, k), "blocks");
        uint32_t at = d->first_block, end = d->first_block + d->block_count;
        for (size_t i = 0; i < json_array_size(runs) && !s->bad; i++) {
            const json_t *run = json_array_get(runs, i), *part = json_array_get(run, 0),
                         *count = json_array_get(run, 1);
            s->bad = !json_is_integer(part) || !json_is_integer(count) ||
                     json_integer_value(part) < 0 || json_integer_value(part) >= m->part_count ||
                     json_integer_value(count) < 1 || json_integer_value(count) > end - at;
            for (json_int_t n = 0; !s->bad && n < json_integer_value(count); n++)
                m->part_of_block[at++] = (uint32_t)json_integer_value(part);
        }
        s->bad = s->bad || at != end;
    }
}

static void read_files(struct source *s, const json_t *a, struct ckpt_manifest *m)
{
    for (uint32_t i = 0; i < m->file_count && !s->bad; i++) {
        const json_t *o = json_array_get(a, i);
        struct ckpt_file *f = &m->file[i];
        char hex[SHA256_HEX] = "";
        f->size_bytes = number(s, o, "bytes", INT64_MAX);
        string(s, o, "name", f->name, sizeof f->name);
        string(s, o, "sha256", hex, sizeof hex);
        s->bad = s->bad || hex_read(hex, f->sha256, SHA256_BYTES) < 0 ||
                 !ckpt_file_name_is_safe(f->name) || (i > 0 && strcmp(f[-1].name, f->name) >= 0);
    }
}

/* seen: the names of the tensors so far. */
static void read_empty(struct source *s, const json_t *a, json_t *seen, struct ckpt_manifest *m)
{
    for (uint32_t i = 0; i < m->empty_count && !s->bad; i++) {
        struct tensor_desc *t = &m->empty[i];
        bool zero = false;
        read_tensor(s, json_array_get(a, i), 0, t);
        for (uint32_t k = 0; k < t->dim_count; k++)
            zero = zero || t->dims[k] == 0;
        s->bad = s->bad || !zero || t->type >= TENSOR_TYPES || !*t->name ||
                 json_object_get(seen, t->name) ||
                 json_object_set_new(seen, t->name, json_true()) < 0;
    }
}

static int read_own(struct source *s, const json_t *o, json_t *seen, struct ckpt_manifest *m,
                    struct err *err)
{
    const json_t *files = json_object_get(o, "files"), *empty = json_object_get(o, "empty");
    const json_t *meta = json_object_get(o, "meta");
    m->meta.script_json = text_in(s, &m->arena, meta, "script");
    m->meta.sequence = number(s, meta, "sequence", INT64_MAX);
    m->meta.site_index = (uint32_t)number(s, meta, "site_index", UINT32_MAX);
    s->bad = s->bad || m->meta.slot_count || !json_is_array(files) || !json_is_array(empty) ||
             json_array_size(files) > CKPT_FILES_MAX || json_array_size(empty) > LAYOUT_TENSORS_MAX;
    if (s->bad)
        return 0;
    m->file_count = (uint32_t)json_array_size(files);
    m->empty_count = (uint32_t)json_array_size(empty);
    m->file = calloc(m->file_count + 1, sizeof *m->file);
    m->empty = calloc(m->empty_count + 1, sizeof *m->empty);
    if (!m->file || !m->empty)
        return err_set(err, ERR_NO_MEMORY, "no memory for a manifest");
    read_files(s, files, m);
    read_empty(s, empty, seen, m);
    return 0;
}

/* Whether a tensor's type may occur in this manifest, and has the last dimension that it needs. */
static bool type_fits(const struct ckpt_manifest *m, const struct tensor_desc *t)
{
    if (!m->meta.script_json)
        return t->type <= TENSOR_BOOL;
    unsigned bytes = ckpt_own_item_bytes(t->type);
    return !bytes || (t->dim_count > 0 && t->dims[t->dim_count - 1] == bytes);
}

static int read_manifest(const json_t *o, struct ckpt_manifest *m, struct err *err)
{
    struct source s = {0};
    const json_t *tensors = json_object_get(o, "tensors"), *meta = json_object_get(o, "meta");
    uint64_t version = number(&s, meta, "version", 1000);
    if (version != CKPT_VERSION && version != CKPT_VERSION_OWN && !s.bad)
        return err_set(err, ERR_CONFLICT,
                       "the manifest has version %llu; this program reads version %d and %d",
                       (unsigned long long)version, CKPT_VERSION, CKPT_VERSION_OWN);
    size_t count = json_array_size(tensors);
    if (!json_is_array(tensors) || count == 0 || count > LAYOUT_TENSORS_MAX)
        return err_set(err, ERR_CORRUPT, "the manifest has no tensors or too many");
    read_meta(&s, &m->arena, meta, &m->meta);
    read_parts(&s, json_object_get(o, "parts"), m);
    struct tensor_desc *t = calloc(count, sizeof *t);
    if (!t)
        return err_set(err, ERR_NO_MEMORY, "no memory for a manifest");
    json_t *seen = json_object();
    for (size_t k = 0; k < count && !s.bad; k++) {
        read_tensor(&s, json_array_get(tensors, k), 1, &t[k]);
        read_alias(&s, json_array_get(tensors, k), &t[k], seen, (uint32_t)k);
    }
    int rc = version == CKPT_VERSION_OWN ? read_own(&s, o, seen, m, err) : 0;
    json_decref(seen);
    if (rc == 0 && !s.bad && layout_init(&m->layout, t, (uint32_t)count, err) < 0)
        rc = err->code = ERR_CORRUPT;
    free(t);
    TRY(rc);
    for (uint32_t k = 0; k < m->layout.tensor_count; k++)
        s.bad = s.bad || !type_fits(m, &m->layout.tensors[k]);
    if (!s.bad) {
        m->part_of_block = calloc(m->layout.block_count, sizeof *m->part_of_block);
        if (!m->part_of_block)
            return err_set(err, ERR_NO_MEMORY, "no memory for a manifest");
        read_boxes(&s, tensors, m);
    }
    return s.bad ? err_set(err, ERR_CORRUPT,
                           "the manifest is damaged: a field is missing or out of limits")
                 : 0;
}

int ckpt_manifest_decode(const char *text, size_t size, struct ckpt_manifest *out, struct err *err)
{
    struct ckpt_manifest m = {0};
    if (size > MANIFEST_FILE_MAX)
        return err_set(err, ERR_CORRUPT, "the manifest has %zu bytes; at most %zu are allowed",
                       size, MANIFEST_FILE_MAX);
    TRY(arena_init(&m.arena, 2 * size + 4096, err));
    json_error_t why;
    json_t *o = json_loadb(text, size, JSON_REJECT_DUPLICATES, &why);
    int rc = o ? read_manifest(o, &m, err)
               : err_set(err, ERR_CORRUPT, "the manifest is not valid JSON: %s", why.text);
    json_decref(o);
    if (rc < 0) {
        ckpt_manifest_fini(&m);
        return rc;
    }
    *out = m;
    return 0;
}

void ckpt_manifest_fini(struct ckpt_manifest *m)
{
    layout_fini(&m->layout);
    free(m->part_of_block);
    free(m->file);
    free(m->empty);
    if (m->arena.memory)
        arena_fini(&m->arena);
    *m = (struct ckpt_manifest){0};
}

void ckpt_sites_of(const struct ckpt_meta *meta, struct ckpt_sites *out)
{
    json_t *script =
        meta->script_json ? json_loads(meta->script_json, JSON_DECODE_INT_AS_REAL, NULL) : NULL;
    const json_t *members = json_object_get(json_object_get(script, "label"), "members");
    out->count = (unsigned)MIN(json_array_size(members), ARRAY_LEN(out->name));
    for (unsigned i = 0; i < out->count; i++) {
        const char *name = json_string_value(json_array_get(json_array_get(members, i), 0));
        (void)snprintf(out->name[i], sizeof out->name[i], "%s", name ? name : "");
    }
    json_decref(script);
}
