/* sync.between.overlap, its quorum, `outer: auto`, and the codec top-k. They need state at a site
 * between rounds, which a lane does not keep. */
#include <string.h>

#include "lib/base/base.h"
#include "lib/base/training/pace.h"
#include "jobs/check.h"

#define OVERLAP "sync.between.overlap"
#define QUORUM "sync.between.quorum"
#define REPLAY "sync.between.replay"
#define OUTER "sync.between.outer"
#define CODEC "sync.between.codec"
#define DENSITY "sync.between.density"

static void check_overlap(struct job *job, const struct tree *root)
{
    const struct job_spec *s = &job->spec;
    if (!s->between.overlap || s->between.mode != BETWEEN_LOCAL)
        return; /* check.c tells of a key that is for another mode */
    if (s->mode == MODE_LANES)
        problem_at(job, tree_at(root, OVERLAP), OVERLAP, own_loop_or(job, root, "remove it"),
                   "this key is for `parallel: script` or `torchrun`; a lane begins each round "
                   "with the published weights");
    else if (s->between.overlap > pace_overlap_max(s->between.every))
        problem_at(job, tree_at(root, OVERLAP), OVERLAP,
                   job_text(job, "lower it to %u, or raise sync.between.every to %u",
                            pace_overlap_max(s->between.every), pace_every_min(s->between.overlap)),
                   "%u is more than three quarters of a round of %u steps", s->between.overlap,
                   s->between.every);
}

static void check_quorum(struct job *job, const struct tree *root)
{
    const struct job_spec *s = &job->spec;
    const uint32_t sites = job_training_sites(s);
    if (!s->between.quorum || s->between.mode != BETWEEN_LOCAL)
        return;
    if (s->mode != MODE_SCRIPT)
        problem_at(job, tree_at(root, QUORUM), QUORUM, "remove it",
                   "this key is for `parallel: script`");
    else if (sites > 1 && s->between.quorum > sites)
        problem_at(job, tree_at(root, QUORUM), QUORUM, job_text(job, "lower it to %u", sites - 1),
                   "only %u sites train", sites);
}

/* At a hub, the ranks' own check would come only after somebody has rented their machines. */
static void check_first_sites(struct job *job, const struct tree *root, const char *names)
{
    for (bool more = true; more;) {
        const size_t length = strcspn(names, "+@ \t\r\n");
        bool is_known = false;
        for (uint32_t i = 0; i < job->spec.site_count; i++) {
            const char *name = job->spec.sites[i].name;
            is_known |= name && strlen(name) == length && strncmp(name, names, length) == 0;
        }
        if (!is_known) {
            problem_at(job, tree_at(root, REPLAY), REPLAY, "use the spec of the recorded run",
                       "the spec lacks the site '%.*s'", (int)MIN(length, (size_t)64), names);
            return;
        }
        more = names[length] == '+';
        names += length + more;
    }
}

/* The ranks read its lines. Only they decide who is missing, so the coordinator awaits all. */
static void read_replay(struct job *job, const struct tree *root)
{
    struct job_spec *s = &job->spec;
    if (!s->between.replay)
        return;
    s->between.wait_s = WAIT_FOREVER;
    if (s->mode != MODE_SCRIPT)
        problem_at(job, tree_at(root, REPLAY), REPLAY, "remove it",
                   "this key is for `parallel: script`");
    else if (strncmp(s->between.replay, "0/start/", 8) != 0)
        problem_at(job, tree_at(root, REPLAY), REPLAY, "use " REPLAY "=\"$(cat RUN/rounds.txt)\"",
                   "this is no record of a run from its start");
    else
        check_first_sites(job, root, s->between.replay + 8);
}

static void read_outer(struct job *job, const struct tree *root)
{
    struct job_spec *s = &job->spec;
    const struct tree *t = tree_at(root, OUTER);
    if (!t || !scalar_is(t, "auto") || s->between.mode != BETWEEN_LOCAL)
        return;
    s->between.auto_outer = true;
    if (s->mode == MODE_LANES)
        problem_at(job, t, OUTER, "remove it", "auto is for `parallel: script` or `torchrun`");
    else if (s->between.codec == CODEC_TOP_K)
        problem_at(job, t, OUTER, "remove it, or use int4",
                   "auto ends with the mean of the sites' weights, and top-k sends only a part");
}

static void read_top_k(struct job *job, const struct tree *root)
{
    struct job_spec *s = &job->spec;
    if (s->mode == MODE_LANES)
        problem_at(job, tree_at(root, CODEC), CODEC, own_loop_or(job, root, "use int4"),
                   "top-k is for `parallel: script`; a lane cannot keep what a round has not sent");
    else if (s->between.mode != BETWEEN_LOCAL)
        problem_at(job, tree_at(root, CODEC), CODEC, "set sync.between.mode to local, or use int4",
                   "top-k is for local steps");
    if (!tree_at(root, DENSITY))
        s->between.density = TOP_K_DENSITY;
}

void read_overlap(struct job *job, const struct tree *root)
{
    struct job_spec *s = &job->spec;
    bool top_k = s->between.codec == CODEC_TOP_K;
    s->codec = top_k ? ENCODING_FLOAT32 : (enum encoding)s->between.codec;
    check_overlap(job, root);
    check_quorum(job, root);
    read_replay(job, root);
    read_outer(job, root);
    if (s->codec == ENCODING_BFLOAT16 && s->mode == MODE_LANES)
        problem_at(job, tree_at(root, CODEC), CODEC, own_loop_or(job, root, "use int8"),
                   "bf16 is for `parallel: script` or `torchrun`, not for a run with lanes");
    if (top_k)
        read_top_k(job, root);
    else if (tree_at(root, DENSITY))
        problem_at(job, tree_at(root, DENSITY), DENSITY, "remove it, or set " CODEC " to top-k",
                   "this key is for the codec top-k");
}
