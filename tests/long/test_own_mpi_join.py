"""An MPI job as a site that joins an own-loop run."""
import os
import signal

import harness
import pytest
from loop.test_own_launchers import Job


@pytest.mark.parametrize("token", ["single-use", "reusable"])
def test_the_run_waits_for_the_next_mpi_job_of_a_site_that_joins(workspace, token):
    job = Job.with_edge(workspace, {}, {"ranks": 2, "ps_shards": 0, "token": token}, (3,))
    edge, join = workspace / "edge", ("run", job.spec, "--coordinator", *job.way_in())
    run = job.run()
    job.wait_for(job.takes_joins)
    job.ends(job.start(*join, before=("mpirun", "-n", "3")), code=2)
    assert "use mpirun -n 2" in job.output.read_text()
    world = job.start(*join, before=("mpirun", "-n", "2"))
    os.kill(job.ranks_at(3, 3)[2]["pid"], signal.SIGKILL)
    job.ends(world, code=75)
    job.wait_for(lambda: not harness.processes(edge))
    job.release(3)
    world = job.start(*join, before=("mpirun", "-n", "2"))
    job.ends(run)
    job.ends(world)
    job.check_result(3)
