/* The section `serve`. No process of a run reads it: it travels as JSON to the registry, and from
 * there to python/viaduct/serve, which has the defaults. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"
#include "jobs/keys.h"

#define KEY_PATH_BYTES 100

static void print_scalar(const struct key *k, const struct tree *t, FILE *out)
{
    double number;
    if ((k->type == KEY_INT || k->type == KEY_NUMBER) && scalar_number(t, &number)) {
        fprintf(out, "%.15g", number);
        return;
    }
    size_t size = 6 * strlen(t->text) + 8;
    char *quoted = malloc(size);
    CHECK(quoted != NULL);
    json_quote(quoted, size, t->text);
    fputs(quoted, out);
    free(quoted);
}

/* NOLINTNEXTLINE(misc-no-recursion): as deep as the table of keys */
static void print_json(const struct tree *t, const char *path, FILE *out)
{
    char below[KEY_PATH_BYTES];
    const char *comma = "";
    if (t->kind == TREE_SCALAR) {
        print_scalar(key_find(path), t, out);
        return;
    }
    fputc(t->kind == TREE_MAP ? '{' : '[', out);
    for (uint32_t i = 0; i < t->count; i++) {
        if (tree_is_null(t->item[i]))
            continue;
        fputs(comma, out);
        comma = ", ";
        if (t->kind == TREE_MAP) {
            snprintf(below, sizeof below, "%.50s.%.40s", path, t->key[i]->text);
            fprintf(out, "\"%s\": ", t->key[i]->text);
        } else {
            snprintf(below, sizeof below, "%.50s[]", path);
        }
        print_json(t->item[i], below, out);
    }
    fputc(t->kind == TREE_MAP ? '}' : ']', out);
}

/* A cluster takes from `serve` what it does not say itself. */
static void check_replicas(struct job *job, const struct tree *own, const struct tree *serve)
{
    const struct tree *least = tree_at(own, "replicas"), *most = tree_at(own, "max_replicas");
    double low, high;
    if (!least && !most)
        return;
    least = least ? least : tree_at(serve, "replicas");
    most = most ? most : tree_at(serve, "max_replicas");
    if (least && most && scalar_number(least, &low) && scalar_number(most, &high) && high < low)
        problem_at(job, most, "serve.max_replicas", NULL,
                   "max_replicas (%s) is less than replicas (%s)", line_of(job, most),
                   line_of(job, least));
}

static void check_clusters(struct job *job, const struct tree *serve)
{
    const struct tree *list = tree_at(serve, "clusters");
    for (uint32_t i = 0; list && i < list->count; i++) {
        const struct tree *name = tree_at(list->item[i], "name");
        check_replicas(job, list->item[i], serve);
        for (uint32_t k = 0; name && k < i; k++)
            if (scalar_is(tree_at(list->item[k], "name"), name->text))
                problem_at(job, name, "serve.clusters", NULL, "two clusters have the name '%s'",
                           name->text);
    }
}

void read_serve(struct job *job, const struct tree *root)
{
    const struct tree *serve = tree_at(root, "serve");
    char *text;
    size_t size;
    if (!serve || job->problems.errors)
        return;
    check_replicas(job, serve, serve);
    check_clusters(job, serve);
    FILE *out = open_memstream(&text, &size);
    CHECK(out != NULL);
    print_json(serve, "serve", out);
    CHECK(fclose(out) == 0);
    if (size >= JOB_SERVE_MAX)
        problem_at(job, serve, "serve", NULL, "the section is longer than %d bytes",
                   JOB_SERVE_MAX - 1);
    else
        job->spec.serve = arena_strdup(&job->arena, text);
    free(text);
    if (tree_at(serve, "labels"))
        job->spec.serve_labels = tree_at(serve, "labels")->text;
}

int job_load_serve(struct job *job, const char *json, const char *const *overrides,
                   unsigned override_count, struct err *err)
{
    char *text;
    size_t size;
    FILE *out = open_memstream(&text, &size);
    CHECK(out != NULL);
    fputs("viaduct: v1\nname: served\nworker: {program: /none}\nserve: ", out);
    for (const char *c = json && *json ? json : "{}"; *c; c++)
        fprintf(out, *c == '$' ? "$%c" : "%c", *c);
    CHECK(fclose(out) == 0);
    int rc = job_load_text(job, "the settings", text, size, overrides, override_count, false, err);
    free(text);
    return rc;
}
