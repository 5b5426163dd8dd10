/* The disk that a site of an unchanged program needs for its saves.
 *
 * A copy holds the whole folder, but the copies share equal files. So the kept copies hold the
 * folder and keep - 1 older saves. The next save is in the pool before the oldest copy goes, and
 * may lie in the folder beside the one that it replaces. */
#include "lib/base/base.h"
#include "lib/base/text/size_text.h"
#include "coordinator/plan/plan_private.h"

enum { SAVE_BYTES_PER_PARAMETER = 12, MOMENTUM_BYTES_PER_PARAMETER = 4, FOLDER_TIMES = 2 };

void plan_disk(struct run_plan *p, const struct job_spec *spec)
{
    p->disk_saves =
        spec->mode == MODE_TORCHRUN && spec->checkpoint_folder ? spec->checkpoint_keep + 1 : 0;
}

static uint64_t save_bytes(const struct run_plan *p)
{
    return p->torchrun.sites ? p->parameters * SAVE_BYTES_PER_PARAMETER : 0;
}

/* Returns what a site with an empty disk gets back: the newest save and the outer momentum. */
static uint64_t return_bytes(const struct run_plan *p)
{
    if (!p->disk_saves || p->torchrun.sites < 2)
        return 0;
    return save_bytes(p) +
           (pace_is_local(p->pace) ? p->parameters * MOMENTUM_BYTES_PER_PARAMETER : 0);
}

static double return_seconds(const struct run_plan *p)
{
    return (double)return_bytes(p) / p->link.bytes_per_second;
}

void plan_disk_print(const struct run_plan *p, FILE *out)
{
    const unsigned times = p->disk_saves + FOLDER_TIMES;
    if (!p->disk_saves)
        return;
    (void)fprintf(out,
                  "disk: each site needs %u times the size of a save, and %u more for each further "
                  "save that the program keeps\n",
                  times, (unsigned)FOLDER_TIMES);
    if (save_bytes(p))
        (void)fprintf(out, "  that is %s, if a save has %s of fp32 weights and Adam's state\n",
                      SIZE_TEXT(times * save_bytes(p)), SIZE_TEXT(save_bytes(p)));
    if (return_bytes(p))
        (void)fprintf(out,
                      "return: a site with an empty disk pauses all sites for %.0f s more than a "
                      "restart\n  it fetches %s first, and older saves during the training\n",
                      return_seconds(p), SIZE_TEXT(return_bytes(p)));
}

void plan_disk_json(const struct run_plan *p, FILE *out)
{
    const unsigned times = p->disk_saves + FOLDER_TIMES;
    if (p->disk_saves)
        (void)fprintf(out, ",\"site_disk_saves\":%u", times);
    if (p->disk_saves && save_bytes(p))
        (void)fprintf(out, ",\"site_disk_bytes\":%.0f", (double)(times * save_bytes(p)));
    if (return_bytes(p))
        (void)fprintf(out, ",\"return_pause_seconds\":%.6g", return_seconds(p));
}
