"""Less usual MPI jobs over several hosts."""
import os
import signal

import harness
import net
import pytest
import slurm_cluster
from loop.test_own_launchers import Job, places
from mpi_hosts import hosts_in
from test_mpi_hosts import CLUSTER, check_completed, spec_of

TWO = [CLUSTER, {"name": "other", "ranks": 1}]


@pytest.fixture
def hosts(workspace):
    with hosts_in(workspace, 3) as made:
        yield made


def test_own_loop_whose_ranks_alternate_between_hosts_loses_one(hosts, workspace):
    job = Job(workspace, [CLUSTER], (5,), checkpoint={"every": "2 steps"})
    words, by_node = (job.spec, "--dir", job.dir), ("--map-by", "node")
    world = hosts.mpirun([2, 1], *words, options=by_node)
    ranks = job.ranks_at(5, 3)
    assert places(ranks) == [(0, 3, 0, 2, 0, 2), (1, 3, 0, 1, 1, 2), (2, 3, 1, 2, 0, 2)]
    os.kill(ranks[1]["pid"], signal.SIGKILL)
    hosts.ends(world, 75)
    job.release(5)
    hosts.ends(hosts.mpirun([1, 1, 1], *words, "--resume"))
    job.check_result(3)


def test_own_loop_that_joins_from_two_hosts(hosts, workspace):
    address = "10.78.0.1:7000"  # a port of that host's own network
    job = Job(workspace, [{"name": "home"}, {"name": "edge", "via": "join", "ranks": 2}], (),
              coordinator={"listen": address, "address": address},
              sync={"between": {"wait": "forever"}})
    home = hosts.start(0, harness.PROGRAM, "run", job.spec, "--dir", job.dir)
    job.wait_for(job.takes_joins)
    hosts.ends(hosts.mpirun([0, 1, 1], job.spec, "--coordinator", *job.way_in()))
    hosts.ends(home)
    job.check_result(3)


def test_local_steps_behind_doors(hosts, workspace):
    spec = spec_of(workspace, [site | {"door": "10.78.0.1:0"} for site in TWO],
                   coordinator={"door": "other"}, sync={"between": {"mode": "local", "every": 5}})
    hosts.ends(hosts.mpirun([3], spec, "--dir", workspace / "one"))
    hosts.ends(hosts.mpirun([1, 1, 1], spec, "--dir", workspace / "run"))
    check_completed(hosts, harness.report(workspace / "one")["weights_sha256"])


def test_mpirun_is_on_a_host_without_ranks_and_paths_are_relative(hosts, workspace):
    spec = spec_of(workspace, TWO)
    hosts.ends(hosts.start(0, "mpirun", "-n", 2, "--host", "10.78.0.2,10.78.0.3", harness.PROGRAM,
                           "run", "job.yaml", "--dir", "run"))
    check_completed(hosts, harness.reference(spec))


def test_a_run_directory_that_only_the_first_host_sees(hosts, workspace):
    hosts.ends(hosts.mpirun([1, 1], spec_of(workspace, TWO), "--dir", "/dev/shm/run",
                            "coordinator.start_seconds=30"), 75)
    assert "raise coordinator.start_seconds" in hosts.output.read_text()
    assert "choose a --dir on a shared file system" in hosts.output.read_text()


def test_mpirun_in_a_batch_script_takes_the_nodes_of_its_job(workspace):
    nodes, run, spec = ["n1", "n2"], workspace / "run", spec_of(workspace, TWO)
    with net.Switch(2) as switch:
        cluster = slurm_cluster.Cluster(workspace / "slurm", nodes, {"all": (nodes, "Default=YES")},
                                        dict(zip(nodes, switch.hosts)))
        try:
            done = cluster.command(
                "sbatch", "--wait", "--nodes=2", "--ntasks-per-node=1", f"--output={workspace}/out",
                f"--wrap=mpirun --allow-run-as-root --bind-to none {harness.PROGRAM} run {spec} "
                f"--dir {run}", timeout=300)
        finally:
            cluster.stop()
    output = (workspace / "out").read_text()
    assert not harness.complete(run, done, harness.reference(spec)), output
    assert "the MPI job has 2 hosts" in output
