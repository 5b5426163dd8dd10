/* Decides whether Viaduct takes too much of a script's time, and which key would help. Pure.
 *
 * The notice about overhead judges the rank that spends the least time in Viaduct, since all others
 * wait for that rank. Each window of a minute, in whole rounds, must be above a tenth. So one
 * outage gives no notice. A synchronous unchanged program may hide the link behind its backward
 * pass. There, only the link's time beyond twice the rest of the step counts. */
#include <math.h>
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"
#include "coordinator/times.h"

#define SHARE_MAX 0.1
/* So long that a start, an outage or a short trial gets no notice. */
#define PATIENCE_S 900.0
#define WINDOWS_MIN 3
#define BACKWARD_PER_FORWARD 2.0

static double total_s(const double seconds[TIME_PARTS])
{
    return seconds[TIME_COMPUTE] + seconds[TIME_INSIDE] + seconds[TIME_BETWEEN] +
           seconds[TIME_CHECKPOINT];
}

static double share_of_viaduct(const double seconds[TIME_PARTS])
{
    return 1 - seconds[TIME_COMPUTE] / total_s(seconds);
}

void overhead_see(struct overhead *o, const struct job_spec *spec, const double window[TIME_PARTS])
{
    double seconds[TIME_PARTS];
    memcpy(seconds, window, sizeof seconds);
    /* An unchanged program's sums cross during its backward pass, whose length is not known. */
    if (spec->mode == MODE_TORCHRUN && spec->between.mode != BETWEEN_LOCAL) {
        double hidden_s = fmin(seconds[TIME_BETWEEN], BACKWARD_PER_FORWARD * seconds[TIME_COMPUTE]);
        seconds[TIME_BETWEEN] -= hidden_s;
        seconds[TIME_COMPUTE] += hidden_s;
    }
    if (share_of_viaduct(seconds) <= SHARE_MAX) {
        *o = (struct overhead){.is_told = o->is_told};
        return;
    }
    o->windows++;
    for (unsigned k = 0; k < TIME_PARTS; k++)
        o->seconds[k] += seconds[k];
}

static const char *advice_for_link(const struct job_spec *spec, uint64_t step)
{
    const bool is_plain = spec->between.codec == ENCODING_FLOAT32;
    if (job_training_sites(spec) < 2)
        return "Give each step more batches, or put the run directory (--dir) on a faster disk";
    if (spec->between.mode != BETWEEN_LOCAL)
        return is_plain ? "Send fewer bytes with sync.between.codec, or exchange less often with "
                          "`sync.between.mode: local`"
                        : "Exchange less often with `sync.between.mode: local`";
    if (step < (uint64_t)spec->between.every * spec->between.growth)
        return "The rounds are still growing, so this share will fall. A lower sync.between.growth "
               "lets them grow faster";
    if (is_plain)
        return "Send fewer bytes with sync.between.codec, or raise sync.between.every";
    return spec->between.overlap
               ? "Raise sync.between.overlap and sync.between.every"
               : "Train during the exchange with sync.between.overlap, or raise sync.between.every";
}

static const char *advice_for_seals(const struct job_spec *spec)
{
    if (job_training_sites(spec) > 1 && spec->between.mode != BETWEEN_LOCAL)
        return "Raise checkpoint.ram_every together with `sync.between.mode: local`, because a "
               "synchronous step without a seal must copy its sum instead. If the disk is slow, "
               "raise checkpoint.every";
    return "Raise checkpoint.ram_every; a restart then repeats more steps. If the disk is slow, "
           "raise checkpoint.every";
}

bool overhead_notice(struct overhead *o, const struct job_spec *spec, uint64_t step,
                     char text[TEXT_LIMIT])
{
    const double *seconds = o->seconds;
    if (o->is_told || o->windows < WINDOWS_MIN || total_s(seconds) < PATIENCE_S)
        return false;
    const struct {
        double seconds;
        const char *name, *advice;
    } causes[] = {
        {seconds[TIME_BETWEEN], job_training_sites(spec) < 2 ? "commits" : "the link",
         advice_for_link(spec, step)},
        {seconds[TIME_CHECKPOINT], "seals", advice_for_seals(spec)},
        {seconds[TIME_INSIDE], "sums inside a site",
         "Plain torchrun needs such sums too. Give each step more batches, or lower sites[].ranks"},
    };
    unsigned worst = 0;
    for (unsigned i = 1; i < ARRAY_LEN(causes); i++)
        worst = causes[i].seconds > causes[worst].seconds ? i : worst;
    snprintf(text, TEXT_LIMIT,
             "Viaduct took about %.0f %% of the last %.0f minutes of training, and %s alone took "
             "%.0f %%. %s",
             100 * share_of_viaduct(seconds), total_s(seconds) / 60, causes[worst].name,
             100 * causes[worst].seconds / total_s(seconds), causes[worst].advice);
    o->is_told = true;
    return true;
}
