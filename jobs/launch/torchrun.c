/* What a script with its own loop is told: the variables that torchrun would set for one site, and
 * the settings of the spec. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "jobs/jobs.h"
#include "jobs/launch/launch.h"
#include "jobs/launch/variables.h"

/* ---- VIADUCT_LOOP ---- */
/* Prints the number, or null for 0, which stands for a key that the spec does not have. */
static void print_given(FILE *f, const char *before, double value)
{
    char number[NUMBER_TEXT_BYTES];
    number_text(number, value);
    fprintf(f, "%s%s", before, value > 0 ? number : "null");
}

static void print_sources(FILE *f, const struct job_spec *s)
{
    for (uint32_t i = 0; i < s->source_count; i++) {
        const struct job_source *one = &s->sources[i];
        fprintf(f, "%s{\"name\": \"%s\", \"waits\": %s, \"residency\": [",
                i ? ", " : ", \"sources\": [", one->name,
                one->away == AWAY_WAIT ? "true" : "false");
        for (uint32_t k = 0; k < one->residency.count; k++)
            fprintf(f, "%s\"%s\"", k ? ", " : "", one->residency.site[k]);
        print_given(f, "], \"share\": ", one->share);
        fputc('}', f);
    }
    if (s->source_count)
        fprintf(f, "], \"home\": \"%s\"", job_home_site(s));
}

static void print_text(FILE *f, const char *before, const char *text)
{
    fprintf(f, "%s%s", before, text ? "\"" : "null");
    for (const unsigned char *c = (const unsigned char *)text; c && *c; c++)
        fprintf(f, *c < ' ' || *c == '"' || *c == '\\' ? "\\u%04x" : "%c", *c);
    fputs(text ? "\"" : "", f);
}

/* Prints "export" for python/viaduct/torchrun/export/outlook.py and first_save.py. */
static void print_export(FILE *f, const struct job_spec *s)
{
    const char *formats[SCRIPT_FORMATS];
    if (!s->has_export || !job_export_needs_script(s))
        return;
    job_script_formats(s, formats);
    fputs(", \"export\": {\"formats\": \"", f);
    for (unsigned i = 0; i < SCRIPT_FORMATS; i++)
        fprintf(f, " %s", formats[i] ? formats[i] : "");
    fprintf(f, "\", \"script\": %s", s->export_file ? "true" : "false");
    print_text(f, ", \"file\": ", s->export_file);
    print_text(f, ", \"program\": ", s->worker.program);
    fputc('}', f);
}

/* Prints "few_connections" for python/viaduct/torchrun/parent/rounds.py. */
static void print_connections(FILE *f, const struct job_spec *s)
{
    uint32_t public_sites = 0;
    if (!job_saves_connections(s))
        return;
    for (uint32_t i = 0; i < s->site_count; i++) {
        public_sites |= (uint32_t)(s->sites[i].via != VIA_JOIN) << i;
        fprintf(f, "%s%u", i ? ", " : ", \"few_connections\": {\"lines\": [",
                job_site_lines(s, &s->sites[i]));
    }
    fprintf(f, "], \"public_sites\": %u}", public_sites);
}

/* Prints a list of patterns for python/viaduct/torchrun/folder/files/rules.py. */
static void print_patterns(FILE *f, const char *name, const struct job_patterns *p)
{
    if (p->count)
        fprintf(f, ", \"%s\": [", name);
    for (uint32_t i = 0; i < p->count; i++)
        print_text(f, i ? ", " : "", p->pattern[i]);
    fputs(p->count ? "]" : "", f);
}

/* Prints "lend" for python/viaduct/torchrun/lending/wishes.py. A site without ranks has share 0. */
static void print_lend(FILE *f, const struct job_spec *s)
{
    const struct job_lend *lend = &s->between.lend;
    if (!lend->is_on)
        return;
    fputs(", \"lend\": {\"shares\": [", f);
    for (uint32_t i = 0, k = 0; k < lend->share_count && i < s->site_count; i++)
        fprintf(f, "%s%u", i ? ", " : "", s->sites[i].ranks ? lend->shares[k++] : 0);
    fputs("], \"trust\": [", f);
    for (uint32_t i = 0; i < lend->trust_count; i++)
        print_text(f, i ? ", " : "", lend->trust[i]);
    fputs("]}", f);
}

/* Prints the notices at which python/viaduct/torchrun/parent/life.py holds a program. */
static void print_stops(FILE *f, const struct job_spec *s)
{
    const char *before = "";
    fputs(", \"stops\": [", f);
    for (const struct notice_group *group = notice_groups; group->title; group++)
        for (const struct notice_kind *kind = group->kinds; kind->names; kind++)
            if (job_notice_effect(s, kind->names) != NOTICE_INFORMS) {
                print_text(f, before, kind->names);
                before = ", ";
            }
    fputc(']', f);
}

static void print_torchrun(FILE *f, const struct job_spec *s)
{
    const struct job_worker *w = &s->worker;
    print_text(f, ", \"torchrun\": {\"folder\": ", s->checkpoint_folder);
    print_patterns(f, "logs", &s->checkpoint_logs);
    print_patterns(f, "state", &s->checkpoint_state);
    print_patterns(f, "local", &s->checkpoint_local);
    if (s->checkpoint_marker)
        print_text(f, ", \"marker\": ", s->checkpoint_marker);
    fputs(s->checkpoint_missing_ok ? ", \"missing_ok\": true" : "", f);
    print_patterns(f, "keep_inside", &s->keep_inside);
    print_patterns(f, "keep_global", &s->keep_global);
    print_export(f, s);
    print_connections(f, s);
    print_lend(f, s);
    print_stops(f, s);
    for (uint32_t i = 0; i < w->local_count; i++)
        print_text(f, i ? ", " : ", \"worker_local\": [", w->local[i]);
    fputs(w->local_count ? "]" : "", f);
    fputs(w->restarts_always ? ", \"restart\": \"always\"" : "", f);
    fputs(w->trusts_command ? ", \"exit_code\": \"command\"" : "", f);
    fprintf(f, ", \"grace_s\": %u", w->grace_s);
    fprintf(f, ", \"resume_args\": %s", w->resume_args ? "[" : "null");
    for (uint32_t i = 0; w->resume_args && i < w->resume_arg_count; i++)
        print_text(f, i ? ", " : "", w->resume_args[i]);
    print_text(f, w->resume_args ? "], \"codec\": " : ", \"codec\": ", job_codec_word(s));
    for (uint32_t i = 0; i < s->site_count; i++)
        fprintf(f, "%s%u", i ? ", " : ", \"nodes\": [", MAX(s->sites[i].nodes, 1u));
    fputs("]}", f);
}

/* Whether sites compare what they read. A restricted source's paths must not leave its site. */
bool launch_compares_reads(const struct job_spec *s)
{
    bool has_other_disks = false;
    for (uint32_t i = 0; i < s->source_count; i++)
        if (s->sources[i].residency.count)
            return false;
    for (uint32_t i = 0; i < s->site_count; i++)
        has_other_disks = has_other_disks || s->sites[i].via != VIA_LOCAL;
    return has_other_disks && job_training_sites(s) > 1 && s->mode != MODE_TORCHRUN &&
           !job_recovers_saved(s);
}

/* Prints "reads" for python/viaduct/loop/checks/reads.py. */
static void print_reads(FILE *f, const struct job_spec *s)
{
    fprintf(f, ", \"reads\": {\"stops\": %s, \"local\": [",
            job_notice_effect(s, "files_differ") == NOTICE_INFORMS ? "false" : "true");
    for (uint32_t i = 0; i < s->worker.local_count; i++)
        print_text(f, i ? ", " : "", s->worker.local[i]);
    fputs("]}", f);
}

char *launch_settings(const struct job_spec *s)
{
    char *text = NULL, lr[NUMBER_TEXT_BYTES], momentum[NUMBER_TEXT_BYTES];
    size_t size = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    for (uint32_t i = 0; i < s->site_count; i++) /* names need no escapes */
        fprintf(f, "%s\"%s\"", i ? ", " : "{\"sites\": [", s->sites[i].name);
    for (uint32_t i = 0; i < s->site_count; i++)
        fprintf(f, "%s%u", i ? ", " : "], \"ranks\": [", s->sites[i].ranks);
    fprintf(f, "], \"checkpoint\": {\"every\": %" PRIu64, s->checkpoint_every);
    if (s->checkpoint_every_s)
        fprintf(f, ", \"every_s\": %u", s->checkpoint_every_s);
    fprintf(f, ", \"keep\": %u", s->checkpoint_keep);
    print_given(f, ", \"ram_every\": ", s->ram_every);
    number_text(lr, s->between.lr);
    number_text(momentum, s->between.momentum);
    fprintf(f,
            "}, \"between\": {\"mode\": \"%s\", \"every\": %u, \"growth\": %u, "
            "\"outer\": {\"lr\": %s, \"momentum\": %s}",
            s->between.mode == BETWEEN_LOCAL ? "local" : "sync", s->between.every,
            s->between.growth, lr, momentum);
    if (job_training_sites(s) > 1 && s->between.overlap)
        fprintf(f, ", \"overlap\": %u", s->between.overlap);
    if (job_training_sites(s) > 1 && s->between.auto_outer)
        fprintf(f, ", \"ends_in_mean\": true");
    if (job_training_sites(s) > 1 && s->between.quorum)
        fprintf(f, ", \"quorum\": %u", s->between.quorum);
    if (job_training_sites(s) > 1 && s->between.wait_s == WAIT_FOREVER)
        fputs(", \"waits\": true", f);
    if (job_training_sites(s) > 1 && s->between.replay)
        print_text(f, ", \"replay\": ", s->between.replay);
    if (job_training_sites(s) > 1 && s->between.density > 0)
        print_given(f, ", \"density\": ", s->between.density);
    print_given(f, "}, \"train\": {\"batch\": ", s->batch);
    print_given(f, ", \"epochs\": ", s->epochs);
    print_given(f, ", \"steps\": ", (double)s->steps);
    if (s->on_spike)
        fputs(", \"on_spike\": \"rollback\"", f);
    fputc('}', f);
    print_sources(f, s);
    if (s->mode == MODE_TORCHRUN)
        print_torchrun(f, s);
    if (launch_compares_reads(s))
        print_reads(f, s);
    fputc('}', f);
    CHECK(fclose(f) == 0);
    return text;
}

/* ---- torchrun's ---- */
static void print_number(FILE *f, const char *name, unsigned value)
{
    fprintf(f, "%s=%u%c", name, value, '\0');
}

static void print_default(FILE *f, const struct job_worker *w, const char *name, const char *value)
{
    if (!job_worker_variable(w, name))
        fprintf(f, "%s=%s%c", name, value, '\0');
}

/* Prints torchrun's variables. jobs/own_loop.c refuses the fixed ones in worker.env. */
static void print_variables(FILE *f, const struct job_worker *w, const struct torchrun_place *p)
{
    print_number(f, "RANK", p->rank);
    print_number(f, "LOCAL_RANK", p->local_rank);
    print_number(f, "ROLE_RANK", p->rank);
    print_number(f, "WORLD_SIZE", p->ranks);
    print_number(f, "LOCAL_WORLD_SIZE", p->local_ranks);
    print_number(f, "ROLE_WORLD_SIZE", p->ranks);
    print_number(f, "GROUP_RANK", p->node);
    print_number(f, "GROUP_WORLD_SIZE", p->nodes);
    fprintf(f, "ROLE_NAME=default%cMASTER_ADDR=%s%c", '\0', p->store.host, '\0');
    print_number(f, "MASTER_PORT", p->store.port);
    fprintf(f, "TORCHELASTIC_RUN_ID=%s%c", p->run_id, '\0');
    print_number(f, "TORCHELASTIC_RESTART_COUNT", p->restarts);
    print_number(f, "TORCHELASTIC_MAX_RESTARTS", INT32_MAX);
    /* Rank 0 serves the store. */
    fprintf(f, "TORCHELASTIC_USE_AGENT_STORE=False%c", '\0');
    print_default(f, w, "TORCH_NCCL_ASYNC_ERROR_HANDLING", "1");
    if (p->nodes > 1)
        return; /* the Python package finds the interface */
    print_default(f, w, "GLOO_SOCKET_IFNAME", "lo");
    print_default(f, w, "NCCL_SOCKET_IFNAME", "=lo");
}

void worker_command_place(struct worker_command *c, const struct job_worker *w,
                          const struct torchrun_place *place)
{
    size_t size = 0;
    unsigned n = 0;
    free(c->torchrun_text);
    FILE *f = open_memstream(&c->torchrun_text, &size);
    CHECK(f != NULL);
    print_variables(f, w, place);
    CHECK(fclose(f) == 0);
    for (size_t at = 0; at < size; at += strlen(c->torchrun_text + at) + 1) {
        CHECK(n < TORCHRUN_VARIABLES_MAX);
        c->torchrun[n++] = c->torchrun_text + at;
    }
    c->torchrun[n] = NULL;
}
