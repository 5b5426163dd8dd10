/* `viaduct report`: writes the run page anew, for a run that still goes, that was killed, or of an
 * earlier version of this program. */
#include <stdio.h>

#include "lib/base/rundir/rundir.h"
#include "cli/cli.h"
#include "lib/report/report.h"

int verb_report(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    struct rundir run;
    int rc = args_parse(&a, argc, argv, &err);
    if (rc == 0)
        rc = a.positional_count == 1
                 ? rundir_look(&run, a.positional[0], &err)
                 : err_set(&err, ERR_USAGE, "give one run directory: viaduct report RUN");
    if (rc == 0)
        rc = page_write(run.path, &err);
    if (rc == ERR_NOT_FOUND && cli_check_authority(a.positional[0], &err) < 0)
        err.code = ERR_NOT_FOUND; /* only its words */
    if (rc < 0)
        return err_print("report", &err);
    printf("HTML report: %s/report.html\n", run.path);
    return 0;
}
