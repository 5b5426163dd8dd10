/* A rank of an own loop that computes nothing, so that one machine can run a thousand. What it
 * gives follows from the round, and it checks each sum that it receives.
 *
 * usage: stub_rank GATES WEIGHT TENSORS ELEMENTS ROUNDS [HELD_ROUND...]
 * Site i has the weight i + 1, and WEIGHT is the sum of those that train. Before a held round, each
 * first rank creates GATES/held-ROUND, and waits for GATES/go-ROUND. In the second half of the
 * rounds, each rank logs a value. With STUB_ENCODES in the environment, it uses the run's codec. */
#include <limits.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/err.h"
#include "client/checkpoints.h"
#include "client/link.h"

enum { EXIT_AGAIN = 75, NAME_BYTES = 12, LOOK_US = 20000 };
#define CODEC_TOLERANCE 0.01F /* a scale is a bfloat16 */

struct stub {
    uint32_t weight, tensors, elements, rounds, rank, first, end;
    bool raw;
    char **held;
    const char *run, *gates;
    struct viaduct_link *link;
    struct viaduct_link_place place;
    struct viaduct_link_used *used;
    struct viaduct_error error;
};

static uint32_t number(const char *text)
{
    return text ? (uint32_t)strtoul(text, NULL, 10) : 0;
}

static void must(const struct stub *s, int code)
{
    if (code == 0)
        return;
    fprintf(stderr, "stub_rank: %d %s\n", code, s->error.text);
    _exit(code > 0 ? 0 : EXIT_AGAIN);
}

static void open_link(struct stub *s)
{
    struct viaduct_link_tensor *tensor = calloc(s->tensors, sizeof *tensor);
    char (*name)[NAME_BYTES] = calloc(s->tensors, sizeof *name);
    const uint32_t ranks = number(getenv("WORLD_SIZE"));
    s->used = calloc(s->tensors, sizeof *s->used);
    if (!tensor || !name || !s->used || !ranks)
        abort();
    for (uint32_t t = 0; t < s->tensors; t++) {
        snprintf(name[t], NAME_BYTES, "%u", t);
        tensor[t] = (struct viaduct_link_tensor){name[t], s->elements, false};
    }
    s->first = s->rank * s->tensors / ranks;
    s->end = (s->rank + 1) * s->tensors / ranks;
    must(s, viaduct_link_open(tensor, s->tensors, s->first, s->end - s->first, &s->link, &s->place,
                              &s->error));
    free(name);
    free(tensor);
}

static void check_sums(const struct stub *s, uint64_t round)
{
    for (uint32_t t = s->first; t < s->end; t++) {
        const float *sum = viaduct_link_inbox(s->link, t),
                    wanted = (float)(s->weight * (round + t)),
                    room = s->raw ? 0 : CODEC_TOLERANCE * wanted;
        uint32_t wrong = viaduct_link_received(s->link, t) != s->elements;
        for (uint32_t i = 0; i < s->elements; i++)
            wrong += !(fabsf(sum[i] - wanted) <= room);
        if (wrong)
            viaduct_link_fail(s->link, ERR_JOB, "a sum is wrong");
    }
}

static void give(struct stub *s, uint64_t round)
{
    const struct viaduct_link_totals totals = {
        .step = round + 1, .samples = 1, .weight = 1, .last = round + 1 == s->rounds};
    for (uint32_t t = s->first; t < s->end; t++) {
        float *out = viaduct_link_outbox(s->link, t);
        for (uint32_t i = 0; i < s->elements; i++)
            out[i] = (float)((s->place.site + 1) * (round + t));
        s->used[t - s->first] = (struct viaduct_link_used){.tensor = t, .elems = s->elements};
    }
    if (round >= s->rounds / 2)
        must(s, viaduct_link_value(s->link, "rank", s->rank, round, &s->error));
    must(s,
         viaduct_link_give(s->link, round, s->used, s->end - s->first, &totals, s->raw, &s->error));
}

static void hold(const struct stub *s, uint64_t round)
{
    char path[PATH_MAX];
    for (char **word = s->held; *word && s->rank == 0; word++) {
        if (number(*word) != round)
            continue;
        snprintf(path, sizeof path, "%s/held-%s", s->gates, *word);
        mkdir(path, S_IRWXU);
        snprintf(path, sizeof path, "%s/go-%s", s->gates, *word);
        while (access(path, F_OK) != 0 && access(s->gates, F_OK) == 0)
            usleep(LOOK_US);
    }
}

static int read_zero(void *arg, uint32_t tensor, uint64_t first, uint64_t count, void *out)
{
    (void)arg, (void)tensor, (void)first, (void)count;
    *(float *)out = 0;
    return 0;
}

static void save(struct stub *s)
{
    char dir[PATH_MAX], script[200];
    const struct viaduct_tensor weight = {.name = "weight", .dim_count = 1, .dims = {1}};
    const struct viaduct_ckpt_config config = {.run_dir = s->run,
                                               .model_json = "{\"framework\": \"pytorch\"}",
                                               .script_json = script,
                                               .step = s->rounds,
                                               .sequence = 2ULL * s->rounds + 1, /* odd: the last */
                                               .generation = s->place.generation,
                                               .site_index = s->place.site,
                                               .tensor = &weight,
                                               .tensor_count = 1,
                                               .read = read_zero};
    snprintf(script, sizeof script,
             "{\"label\": {}, \"summary\": {\"steps\": %u, \"epochs\": 1, \"samples\": 0, "
             "\"batch\": null, \"ledger\": null}}",
             s->rounds);
    int length = snprintf(dir, sizeof dir, "%s/ckpt/%s", s->run, getenv("VIADUCT_SITE"));
    mkdir(dir, S_IRWXU);
    snprintf(dir + length, sizeof dir - (size_t)length, "/step-%08u", s->rounds);
    mkdir(dir, S_IRWXU);
    must(s, viaduct_ckpt_write(dir, &config, &s->error));
    must(s, viaduct_link_saved(s->link, s->rounds, true, "", "", &s->error));
}

int main(int argc, char **argv)
{
    enum { GATES = 1, WEIGHT, TENSORS, ELEMENTS, ROUNDS, HELD };
    uint64_t version = 0;
    if (argc < HELD)
        return 2;
    struct stub s = {.gates = argv[GATES],
                     .weight = number(argv[WEIGHT]),
                     .tensors = number(argv[TENSORS]),
                     .elements = number(argv[ELEMENTS]),
                     .rounds = number(argv[ROUNDS]),
                     .raw = !getenv("STUB_ENCODES"),
                     .held = argv + HELD,
                     .rank = number(getenv("RANK")),
                     .run = getenv("VIADUCT_RUN")};
    if (!s.tensors)
        return 2;
    open_link(&s);
    must(&s, viaduct_link_wait(s.link, 0, &version, &s.error));
    while (version < s.rounds) {
        hold(&s, version);
        give(&s, version);
        must(&s, viaduct_link_wait(s.link, version + 1, &version, &s.error));
        check_sums(&s, version - 1);
    }
    if (s.rank == 0)
        save(&s);
    must(&s, viaduct_link_finish(s.link, &s.error));
    viaduct_link_leave(s.link);
    viaduct_link_free(s.link);
    free(s.used);
    return 0;
}
