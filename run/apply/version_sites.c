/* What a resume and `viaduct apply` check when the sites change. */
#include <stdio.h>
#include <string.h>

#include "lib/base/rundir/leader.h"
#include "lib/base/security/access.h"
#include "run/live/live_export.h"
#include "run/apply/version_start.h"

enum { SIZES_NAMED = 8 };

static const struct job_site *find(const struct job_spec *spec, const char *name)
{
    for (const struct job_site *s = spec->sites; s < spec->sites + spec->site_count; s++)
        if (name && strcmp(s->name, name) == 0)
            return s;
    return NULL;
}

bool version_has_site(const struct job_spec *spec, const char *name)
{
    return find(spec, name) != NULL;
}

bool version_reaches(const char *dir, const char *site)
{
    struct access list;
    bool has_joined = false;
    if (!versions_read(dir).now.current || access_read(dir, &list, &(struct err)ERR_INIT) < 0)
        return false;
    for (unsigned i = 0; i < list.count; i++)
        has_joined |= list.entry[i].key[0] && strcmp(list.entry[i].name, site) == 0;
    access_free(&list);
    return !has_joined || versions_has_mark(dir, MARK_FOLLOWS, site);
}

bool version_only_adds(const struct job_spec *was, const struct job_spec *now)
{
    for (const struct job_site *s = was->sites; s < was->sites + was->site_count; s++)
        if (!find(now, s->name) || find(now, s->name)->ranks != s->ranks)
            return false;
    for (const struct job_site *s = now->sites; s < now->sites + now->site_count; s++)
        if (!find(was, s->name) && s->via != VIA_JOIN)
            return false;
    return now->site_count > was->site_count;
}

/* Returns a site that has the newest copy, if no site of `now` has it; else "". */
static void find_last_holder(const char *dir, const struct job_spec *now, char *out, size_t size)
{
    char path[PATH_MAX];
    (void)snprintf(path, sizeof path, "%s/report.json", dir);
    json_t *report = json_load_file(path, 0, NULL);
    const json_t *newest = json_object_get(report, "checkpoint");
    const json_t *sites = json_object_get(newest, "copied_sites");
    sites = sites ? sites : json_object_get(newest, "verified_sites");
    bool stays = false;
    *out = '\0';
    for (size_t i = 0; i < json_array_size(sites); i++) {
        const char *name = json_string_value(json_array_get(sites, i));
        stays |= version_has_site(now, name);
        (void)snprintf(out, size, "%s", name && !stays ? name : "");
    }
    json_decref(report);
}

int version_check_sites(const char *dir, const struct job_spec *was, const struct job_spec *now,
                        struct err *err)
{
    char holder[JOINED_SITE_BYTES];
    struct takeover took;
    bool is_same = was->site_count == now->site_count;
    for (uint32_t i = 0; is_same && i < was->site_count; i++)
        is_same = strcmp(was->sites[i].name, now->sites[i].name) == 0;
    if (is_same || !job_has_hub(now))
        return 0;
    TRY(takeover_read(dir, &took, err));
    if (took.leader)
        return err_set(err, ERR_USAGE,
                       "after a takeover, a run must keep the names and the order of its sites; "
                       "resume it as it was. A site need not join");
    find_last_holder(dir, now, holder, sizeof holder);
    if (!*holder)
        return 0;
    return err_set(err, ERR_USAGE,
                   "site %s has the newest copy, and no site that stays has it. Keep site %s until "
                   "another site has trained with it. If its disk is lost, first run: viaduct "
                   "drain RUN --site %s --give-up",
                   holder, holder, holder);
}

int version_check_batch(const char *dir, const struct job_spec *was, const struct job_spec *now,
                        struct err *err)
{
    const struct version_batch b = versions_batch(dir);
    const uint64_t batches = (uint64_t)b.ranks * b.rank_batches, ranks = job_ranks(now);
    char sizes[SIZES_NAMED * 24] = "";
    if (!ranks || ranks == job_ranks(was) || batches % ranks == 0)
        return 0;
    /* The divisors next to the wanted size. */
    uint64_t first = ranks;
    for (unsigned below = 0; first > 1 && below < SIZES_NAMED / 2;)
        below += batches % --first == 0;
    const uint64_t last = MIN(batches, (uint64_t)SITES_MAX * SITE_RANKS_MAX);
    for (uint64_t n = MAX(first, (uint64_t)1), named = 0; n <= last && named < SIZES_NAMED; n++)
        if (batches % n == 0)
            (void)snprintf(sizes + strlen(sizes), sizeof sizes - strlen(sizes), "%s%llu",
                           named++ ? ", " : "", (unsigned long long)n);
    return err_set(err, ERR_USAGE,
                   "%llu ranks cannot keep the global batch, because they cannot share the %llu "
                   "batches of a step equally. These numbers of ranks at all sites together can: "
                   "%s. Or choose another batch size or accumulation in the program's arguments",
                   (unsigned long long)ranks, (unsigned long long)batches, sizes);
}
