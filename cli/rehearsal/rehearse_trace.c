/* Compares the traces of `viaduct rehearse`. Only trace_read does I/O. */
#include <limits.h>
#include <stdlib.h>
#include <string.h>

#include "base/base.h"
#include "cli/rehearsal/rehearse.h"

#define HINTS_MAX 8
#define KEY_BYTES 512

static bool is_kind(const json_t *line, const char *kind)
{
    return strcmp(text_at(line, "kind"), kind) == 0;
}

/* A kill may have torn a line. */
static json_t *read_lines(const char *path)
{
    json_t *lines = json_array();
    FILE *f = fopen(path, "re");
    char *text = NULL;
    size_t size = 0;
    while (f && getline(&text, &size, f) > 0)
        json_array_append_new(lines, json_loads(text, 0, NULL));
    free(text);
    if (f)
        fclose(f);
    return lines;
}

json_t *trace_read(const char *folder, const struct rehearsal_sites *sites)
{
    char path[PATH_MAX + 200];
    json_t *trace = json_object();
    for (unsigned s = 0; s < sites->count; s++)
        for (unsigned r = 0; r < sites->ranks[s]; r++) {
            json_t *lives = json_array();
            for (unsigned life = 0; life < LIVES; life++) {
                snprintf(path, sizeof path, "%s/%s-%u.%u", folder, sites->name[s], r, life);
                json_array_append_new(lives, read_lines(path));
            }
            snprintf(path, sizeof path, "%s/%u", sites->name[s], r);
            json_object_set_new(trace, path, lives);
        }
    return trace;
}

/* jansson's iterators take no const. */
static void *first_of(const json_t *o)
{
    return json_object_iter((json_t *)(uintptr_t)o);
}

static void *next_of(const json_t *o, void *at)
{
    return json_object_iter_next((json_t *)(uintptr_t)o, at);
}

static const json_t *lines_of(const json_t *trace, const char *rank, enum life life)
{
    return json_array_get(json_object_get(trace, rank), life);
}

bool trace_has(const json_t *trace, enum life life)
{
    for (void *at = first_of(trace); at; at = next_of(trace, at))
        if (json_array_size(json_array_get(json_object_iter_value(at), life)))
            return true;
    return false;
}

/* ---- where to disturb ---- */
static bool begins_epoch(const json_t *lines, unsigned step)
{
    const json_t *before = NULL, *line;
    size_t i;
    json_array_foreach(lines, i, line)
    {
        if (!is_kind(line, "variable"))
            continue;
        if (number_at(line, "step") == step)
            return before && number_at(before, "epoch") != number_at(line, "epoch");
        before = line;
    }
    return false;
}

/* The top of an epoch sets its counters anew, so a restart there would hide them. */
static unsigned inside_epoch(const json_t *lines, unsigned step, unsigned steps)
{
    return step + (step + 1 < steps && begins_epoch(lines, step));
}

struct rehearsal_course trace_course(const json_t *calm)
{
    const json_t *lines = json_array_get(json_object_iter_value(first_of(calm)), LIFE_FIRST);
    struct rehearsal_course c = {
        .steps = (unsigned)number_at(json_array_get(lines, json_array_size(lines) - 1), "step"),
        .has_epochs = json_is_integer(json_object_get(json_array_get(lines, 0), "epoch"))};
    unsigned second_epoch = 1;
    while (second_epoch < c.steps && !begins_epoch(lines, second_epoch))
        second_epoch++;
    c.crosses_epoch = second_epoch + 1 < c.steps;
    c.kill = inside_epoch(lines, MAX(c.steps / 3, 1u), c.steps);
    c.stop = MAX(MAX(c.kill + 1, 2 * c.steps / 3), c.crosses_epoch ? second_epoch : 0);
    c.stop = inside_epoch(lines, c.stop, c.steps);
    return c;
}

/* ---- lines and their values ---- */
static void key_of(const json_t *line, char key[KEY_BYTES])
{
    snprintf(key, KEY_BYTES, "%lld %s %lld", number_at(line, "step"), text_at(line, "kind"),
             number_at(line, "count"));
}

/* The values of a rank's undisturbed lines, by key_of. */
static json_t *index_of(const json_t *calm, const char *rank)
{
    char key[KEY_BYTES];
    json_t *index = json_object(), *line;
    size_t i;
    json_array_foreach(lines_of(calm, rank, LIFE_FIRST), i, line)
    {
        key_of(line, key);
        json_object_set(index, key, json_object_get(line, "values"));
    }
    return index;
}

static void noise_key(const json_t *line, const char *name, char key[KEY_BYTES])
{
    snprintf(key, KEY_BYTES, "%s %s", text_at(line, "kind"), name);
}

/* {name: {name, undisturbed, found}} of a line; null stands for a value that one side lacks. */
static json_t *differing(const json_t *index, const json_t *line, const json_t *noise)
{
    char key[KEY_BYTES];
    key_of(line, key);
    const json_t *sides[] = {json_object_get(index, key), json_object_get(line, "values")};
    json_t *all = json_object();
    for (unsigned side = 0; side < ARRAY_LEN(sides); side++)
        for (void *at = first_of(sides[side]); at; at = next_of(sides[side], at)) {
            const char *name = json_object_iter_key(at);
            json_t *calm = json_object_get(sides[0], name),
                   *found = json_object_get(sides[1], name);
            noise_key(line, name, key);
            /* a restarted script has not yet set what its loop sets */
            bool unset = !(calm && found) && (is_kind(line, "variable") ||
                                              is_kind(line, "unnamed") || is_kind(line, "carried"));
            if (!json_equal(calm, found) && !unset && !json_object_get(noise, key))
                json_object_set_new(
                    all, name,
                    json_pack("{sssO?sO?}", "name", name, "undisturbed", calm, "found", found));
        }
    return all;
}

void trace_noise(const json_t *calm, const json_t *other, json_t *noise)
{
    char key[KEY_BYTES];
    for (void *rank = first_of(calm); rank; rank = next_of(calm, rank)) {
        json_t *index = index_of(calm, json_object_iter_key(rank)), *line;
        size_t i;
        json_array_foreach(lines_of(other, json_object_iter_key(rank), LIFE_FIRST), i, line)
        {
            if (!is_kind(line, "variable") && !is_kind(line, "named") &&
                !is_kind(line, "generator") && !is_kind(line, "carried"))
                continue;
            json_t *names = differing(index, line, noise);
            for (void *at = first_of(names); at; at = next_of(names, at)) {
                noise_key(line, json_object_iter_key(at), key);
                json_object_set_new(noise, key, json_true());
            }
            json_decref(names);
        }
        json_decref(index);
    }
}

/* ---- the first difference ---- */
struct finding {
    json_t *what;
    json_int_t step;
    size_t order; /* of the line in its step */
};

static void find_first(const json_t *index, const json_t *lines, const json_t *noise, bool carried,
                       struct finding *first)
{
    const json_t *line;
    size_t i, order = 0;
    json_array_foreach(lines, i, line)
    {
        order = is_kind(line, "variable") ? 0 : order + 1;
        json_int_t step = number_at(line, "step");
        if (first->what && (step > first->step || (step == first->step && order >= first->order)))
            return;
        bool counts = order && is_kind(line, "carried") == carried;
        json_t *names = counts ? differing(index, line, noise) : NULL;
        json_t *what = json_incref(json_object_iter_value(first_of(names)));
        json_decref(names);
        if (!what)
            continue;
        bool boundary = json_is_true(json_object_get(line, "boundary"));
        json_object_update_new(what, json_pack("{sIsbss}", "step", step + !boundary, "boundary",
                                               boundary, "kind", text_at(line, "kind")));
        json_decref(first->what);
        *first = (struct finding){what, step, order};
        return;
    }
}

static json_t *difference(const json_t *calm, const json_t *other, enum life first, enum life last,
                          const json_t *noise, bool carried)
{
    struct finding f = {0};
    for (unsigned life = first; life <= last && !f.what; life++)
        for (void *at = first_of(calm); at; at = next_of(calm, at)) {
            const char *rank = json_object_iter_key(at);
            json_t *index = index_of(calm, rank);
            find_first(index, lines_of(other, rank, life), noise, carried, &f);
            json_object_update_missing_new(f.what, json_pack("{sssi}", "rank", rank, "life", life));
            json_decref(index);
        }
    return f.what;
}

/* A carried value counts last: an effect that these steps show says more than a possible one. */
json_t *trace_difference(const json_t *calm, const json_t *other, enum life first, enum life last,
                         const json_t *noise)
{
    json_t *effect = difference(calm, other, first, last, noise, false);
    return effect ? effect : difference(calm, other, first, last, noise, true);
}

/* ---- hints ---- */
static void add_hints(const json_t *index, const json_t *lines, bool lasting, const json_t *noise,
                      json_t *hints)
{
    const json_t *first = json_array_get(lines, 0), *last = first, *line;
    size_t i;
    json_array_foreach(lines, i, line) last = lasting && is_kind(line, "variable") ? line : last;
    json_t *lost = differing(index, first, noise), *still = differing(index, last, noise);
    for (void *at = first_of(lost); at; at = next_of(lost, at))
        if (json_object_get(still, json_object_iter_key(at)) && json_object_size(hints) < HINTS_MAX)
            json_object_update_missing_new(
                hints, json_pack("{sO}", json_object_iter_key(at), json_object_iter_value(at)));
    json_decref(lost);
    json_decref(still);
}

json_t *trace_hints(const json_t *calm, const json_t *other, enum life life, bool lasting,
                    const json_t *noise)
{
    json_t *hints = json_object(), *list = json_array();
    for (void *at = first_of(calm); at; at = next_of(calm, at)) {
        json_t *index = index_of(calm, json_object_iter_key(at));
        add_hints(index, lines_of(other, json_object_iter_key(at), life), lasting, noise, hints);
        json_decref(index);
    }
    for (void *at = first_of(hints); at; at = next_of(hints, at))
        json_array_append(list, json_object_iter_value(at));
    json_decref(hints);
    return list;
}
