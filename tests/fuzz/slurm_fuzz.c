/* What Slurm's commands print, the book of a run's starts, an MPI rank's host: any bytes. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "run/launchers/mpi_addresses.h"
#include "slurm/slurm.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct err err = ERR_INIT;
    struct slurm_job job;
    struct slurm_book book;
    char *text = malloc(size + 1);
    CHECK(text != NULL);
    memcpy(text, data, size);
    text[size] = '\0';
    slurm_job_parse(text, &job);
    CHECK(job.state < SLURM_STATES);
    char address[40];
    slurm_node_address(text, address, sizeof address);
    CHECK(strlen(address) < sizeof address);
    CHECK(slurm_state_of(text) < SLURM_STATES);
    CHECK(!slurm_job_is_whole(text) || job.known);
    CHECK(slurm_accounted(text, 7, 0) < SLURM_STATES);
    CHECK(slurm_outcome_of(ERR_FAILED, text) != SLURM_DONE);
    (void)slurm_node_is_down(text);
    static const struct job_spec own = {.site_count = 1, .sites = {{.name = "a"}}};
    (void)slurm_has_other_steps(text, &own);
    (void)slurm_gpus_in(text);
    struct slurm_place named[2];
    CHECK(slurm_places_name(text, text, "n1", named, 2) <= 2);
    struct mpi_host hosts[2];
    struct mpi_place places[2];
    if (mpi_host_parse(text, &hosts[0]) && mpi_host_parse("1 a - 10.0.0.1/8 ::2/0\n", &hosts[1]))
        CHECK(mpi_places(hosts, 2, places) <= 2);
    if (slurm_book_parse(text, &book, &err) == 0)
        CHECK(book.last < CAUSES && book.starts <= SLURM_STARTS_MAX + 1);
    else
        CHECK(err.code == ERR_CORRUPT);
    free(text);
    return 0;
}
