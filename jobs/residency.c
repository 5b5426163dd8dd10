/* data.residency of built-in models, and data.sources of scripts: which sites may read what. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/check.h"

#define SOURCES "data.sources"

static bool is_listed(const struct job_residency *r, const char *site)
{
    for (uint32_t i = 0; i < r->count; i++)
        if (strcmp(r->site[i], site) == 0)
            return true;
    return false;
}

bool job_permits(const struct job_residency *r, const char *site)
{
    return r->count == 0 || is_listed(r, site);
}

unsigned job_source_sites(const struct job_spec *s, const struct job_source *source)
{
    unsigned sites = 0;
    for (uint32_t i = 0; i < s->site_count; i++)
        if (s->sites[i].ranks && job_permits(&source->residency, s->sites[i].name))
            sites |= 1U << i;
    return sites;
}

bool job_site_has_restricted(const struct job_spec *s, const char *site)
{
    for (uint32_t i = 0; i < s->source_count; i++)
        if (is_listed(&s->sources[i].residency, site))
            return true;
    return false;
}

const char *job_source_shares_folder(const struct job_spec *s, const struct job_source *source)
{
    const char *excluded = NULL;
    bool read_there = false;
    for (const struct job_site *site = s->sites; site < s->sites + s->site_count; site++) {
        if (site->via != VIA_JOIN && job_permits(&source->residency, site->name))
            read_there = true;
        else if (site->via != VIA_JOIN && !excluded)
            excluded = site->name;
    }
    return read_there ? excluded : NULL;
}

const char *job_home_site(const struct job_spec *s)
{
    for (uint32_t i = 0; i < s->site_count; i++)
        if (s->sites[i].via != VIA_JOIN)
            return s->sites[i].name;
    return "";
}

char *job_sources_override(const struct job_spec *s, const char *const *sites, unsigned site_count)
{
    char *text = NULL;
    size_t size = 0;
    unsigned kept = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    for (const struct job_source *one = s->sources; one < s->sources + s->source_count; one++) {
        if (!job_permits(&one->residency, job_home_site(s)))
            continue;
        fprintf(f, "%s{name: \"%s\", share: %.17g", kept++ ? ", " : SOURCES "=[", one->name,
                one->share);
        for (unsigned i = 0; one->residency.count && i < site_count; i++)
            fprintf(f, "%s\"%s\"", i ? ", " : ", residency: [", sites[i]);
        fputs(one->residency.count ? "]}" : "}", f);
    }
    fputs(kept ? "]" : "data=null", f);
    CHECK(fclose(f) == 0);
    if (kept || !s->source_count)
        return text;
    free(text);
    return NULL;
}

/* ---- the rules ---- */
static bool names_sites(struct job *job, const struct tree *list, const char *path)
{
    const struct job_spec *s = &job->spec;
    struct job_residency all = {.count = s->site_count};
    bool known = true;
    for (uint32_t i = 0; i < s->site_count; i++)
        all.site[i] = s->sites[i].name;
    for (uint32_t k = 0; list && list->kind == TREE_LIST && k < list->count; k++) {
        const struct tree *name = list->item[k];
        if (name->kind != TREE_SCALAR || is_listed(&all, name->text))
            continue;
        const char *near = nearest_name(name->text, all.site, all.count);
        problem_at(job, name, job_text(job, "%s[%u]", path, k),
                   near ? job_text(job, "did you mean '%s'?", near) : NULL,
                   "there is no site named '%.60s'", name->text);
        known = false;
    }
    return known;
}

/* Any lane may move to any site, so each site needs all the data. */
static void check_built_in(struct job *job, const struct tree *list)
{
    const struct job_spec *s = &job->spec;
    names_sites(job, list, "data.residency");
    for (uint32_t i = 0; i < s->site_count; i++)
        if (!job_permits(&s->residency, s->sites[i].name))
            problem_at(job, list, "data.residency", NULL,
                       "site '%s' may not read the data, so its ranks cannot train; this version "
                       "does not support ranks without data",
                       s->sites[i].name);
}

/* Returns the sites that train on it; all, if that is not known. */
static unsigned read_source(struct job *job, const struct tree *t, uint32_t index)
{
    struct job_spec *s = &job->spec;
    struct job_source *source = &s->sources[index];
    const struct tree *list = tree_at(t, "residency");
    const char *path = job_text(job, SOURCES "[%u].residency", index);
    read_keys(t, SOURCES "[]", source);
    source->name = source->name ? source->name : "";
    for (uint32_t i = 0; i < index && *source->name; i++)
        if (strcmp(s->sources[i].name, source->name) == 0)
            problem_at(job, tree_at(t, "name"), job_text(job, SOURCES "[%u].name", index), NULL,
                       "two sources have the name '%.63s'", source->name);
    if (!list && t->kind == TREE_MAP && tree_get(t, "residency")) /* as from an unset variable */
        problem_at(job, tree_get(t, "residency"), path, "name the sites, or remove the key",
                   "an empty value would let every site read the source");
    if (!names_sites(job, list, path))
        return UINT8_MAX;
    if (list && !job_source_sites(s, source))
        problem_at(job, list, path, NULL, "none of these sites has ranks that could read it");
    return job_source_sites(s, source);
}

static void read_sources(struct job *job, const struct tree *root, const struct tree *list)
{
    static const char *const recovers[] = {"export.shrink", "export.prune",
                                           "export.quantize.aware"};
    struct job_spec *s = &job->spec;
    unsigned readers = 0;
    s->source_count = MIN(list->count, (uint32_t)SOURCES_MAX);
    for (uint32_t i = 0; i < s->source_count; i++)
        readers |= read_source(job, list->item[i], i);
    for (uint32_t i = 0; s->source_count && i < s->site_count; i++)
        if (s->sites[i].ranks && !(readers >> i & 1))
            problem_at(job, list, SOURCES, "add a source without `residency`, or remove the site",
                       "site '%s' may read none of the sources, so its ranks cannot train",
                       s->sites[i].name);
    for (unsigned i = 0; job_recovers(s) && i < ARRAY_LEN(recovers); i++)
        if (tree_at(root, recovers[i]))
            problem_at(job, tree_at(root, recovers[i]), recovers[i],
                       "make the model smaller in a new run with --from, on data that all may read",
                       "not possible with " SOURCES " (%s): the recovery run reads the same "
                       "samples at every site",
                       line_of(job, list));
}

bool residency_of_script(struct job *job, const struct tree *data)
{
    if (data->kind != TREE_MAP || !(tree_get(data, "sources") || tree_get(data, "residency")))
        return false;
    for (uint32_t i = 0; i < data->count; i++) {
        const char *name = data->key[i]->text;
        if (name && strcmp(name, "sources") != 0)
            problem_at(job, data->key[i], job_text(job, "data.%.60s", name),
                       "write data: {sources: [{name: NAME, residency: [SITE], share: 1}]}",
                       "a script opens its own data, so `data` takes only the key `sources`");
    }
    return true;
}

void read_residency(struct job *job, const struct tree *root)
{
    const struct tree *list = tree_at(root, SOURCES);
    if (!tree_at(root, "worker"))
        check_built_in(job, tree_at(root, "data.residency"));
    if (list && job->spec.mode == MODE_LANES)
        problem_at(job, list, SOURCES, own_loop_or(job, root, "remove it"),
                   "this key is for `parallel: script`; in other runs a lane can move to any site, "
                   "so each site must read all samples");
    else if (list && list->kind == TREE_LIST)
        read_sources(job, root, list);
}

void warn_residency(struct job *job, const struct tree *root)
{
    struct problems *p = &job->problems;
    for (uint32_t i = 0; i < job->spec.source_count && p->count < PROBLEMS_MAX; i++) {
        const char *site = job_source_shares_folder(&job->spec, &job->spec.sources[i]);
        const struct tree *at = tree_at(tree_at(root, SOURCES)->item[i], "residency");
        if (!site)
            continue;
        p->item[p->count++] = (struct problem){
            .level = PROBLEM_WARNING,
            .file = at->file,
            .line = at->line,
            .column = at->column,
            .length = at->length,
            .path = job_text(job, SOURCES "[%u].residency", i),
            .text = job_text(job,
                             "site '%s' does not open this source, but shares the run directory "
                             "with a site that does, and a script's output there may quote samples",
                             site),
            .hint = "to keep them apart, give one of them `via: join`"};
    }
}
