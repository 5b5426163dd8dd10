#include "cli/init/init_next.h"

#include <errno.h>
#include <limits.h>
#include <string.h>
#include <sys/stat.h>

#include "lib/base/base.h"
#include "jobs/launch/launch.h"
#include "run/run.h"

#define KEYGEN_MS 30000
/* On the disk, the key would lie beside what it protects. In /dev/shm, a logout deletes it. */
#define KEY_FOLDER "/run/viaduct-keys"
#define KEY_AT_SITES KEY_FOLDER "/run.key"

int init_key(const struct job_spec *spec, struct err *err)
{
    const char *path = spec->encryption.key;
    char said[1000];
    struct stat st;
    if (!path)
        return 0;
    if (lstat(path, &st) < 0 && errno == ENOENT) {
        int rc = command_run((const char *const[]){"age-keygen", "-o", path, NULL}, PROGRAM_ASKS,
                             KEYGEN_MS, said, sizeof said, err);
        if (rc == ERR_NOT_FOUND)
            return err_set(err, rc,
                           "--key needs `age-keygen`, which is not on the PATH; install it, for "
                           "example with `apt-get install age`");
        if (rc < 0)
            return err_set(err, rc, "cannot create the key %s: %.*s", path,
                           (int)strcspn(said, "\n"), said);
        fprintf(stderr,
                "wrote the new key %s\n"
                "Keep a copy of the key elsewhere. Without it, nobody can read the run.\n",
                path);
    }
    return job_check_keys(spec, err);
}

static void print_join(const struct job_spec *spec, const char *site)
{
    bool key = spec->encryption.key != NULL;
    fprintf(stderr,
            "\nCopy runs/%s/state/tokens/%s.token to site %s.\n%s"
            "  viaduct join --token %s.token --dir %s-%s%s\n",
            spec->name, site, site,
            key ? "Copy the key to " KEY_AT_SITES " there. Then, at that site:\n"
                : "Then, at that site:\n",
            site, spec->name, site, key ? " \\\n      encryption.key=" KEY_AT_SITES : "");
}

void init_print_next(const struct job_spec *spec, const char *file)
{
    char word[4 * PATH_MAX];
    bool hub = job_has_hub(spec), slurm = spec->sites[0].via == VIA_SLURM;
    shell_quote(word, sizeof word, file);
    fprintf(stderr, "\nNext%s:\n  viaduct doctor %s\n", hub ? ", on the hub" : "", word);
    if (spec->mode == MODE_TORCHRUN)
        fprintf(stderr, "  viaduct validate %s\n", word);
    if (spec->mode != MODE_LANES && !hub && !slurm)
        fprintf(stderr, "  viaduct rehearse %s\n", word);
    fprintf(stderr, "  viaduct %s %s\n", slurm ? "submit" : "run", word);
    if (slurm && spec->coordinator_door && !spec->has_gateway_for_ssh)
        fprintf(stderr, "  viaduct relay runs/%s\n", spec->name);
    bool joins = false;
    for (unsigned i = 0; i < spec->site_count; i++)
        joins |= job_written_via(&spec->sites[i]) == VIA_JOIN;
    if (joins && spec->coordinator_door && !slurm)
        fprintf(stderr, "\nThe sites connect to %s. Check that name, and open that one port.\n",
                spec->address);
    if (joins && spec->encryption.key)
        fprintf(stderr, "\nAt each site, create a folder in memory for the key:\n"
                        "  sudo install -d -m 700 -o \"$USER\" " KEY_FOLDER "\n"
                        "Without sudo, use /dev/shm instead, and run `loginctl enable-linger`.\n");
    for (unsigned i = 0; i < spec->site_count; i++)
        if (job_written_via(&spec->sites[i]) == VIA_JOIN)
            print_join(spec, spec->sites[i].name);
    if (hub && spec->checkpoint_to_count)
        fprintf(stderr, "\nThe hub and each site need rclone, and credentials for the store.\n");
}
