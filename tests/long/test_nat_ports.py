"""A node of 8 ranks behind a NAT with 64 ports, which keeps closed ones for two minutes."""
import contextlib
import time

import harness
import pytest
from cluster import rig
from cluster.training import Training

PORTS, FREE_PORTS, HELD_S = 64, 4, 120
STEP, CLOUD_RANK = 5, 4
CONNECTIONS_DIE_S = 30


@pytest.fixture
def job(program):
    assert not rig.why_not()
    with rig.Cluster(nat_ports=PORTS) as cluster:
        started = Training(cluster, [STEP], cloud_ranks=8).start()
        started.held(STEP)
        yield started


def test_a_restart_waits_for_the_ports(job):
    with job.cluster.ports_held(FREE_PORTS):
        job.kill(CLOUD_RANK, STEP)
        time.sleep(HELD_S)
    job.resumes(STEP)
    job.ends_undisturbed()
    assert len(harness.report(job.run_dir)["restarts"]) == 1, job.story()


def test_ranks_wait_for_the_ports_after_a_pause(job):
    with contextlib.ExitStack() as later:
        with job.cluster.link_paused():
            job.release(STEP)
            time.sleep(CONNECTIONS_DIE_S)
            later.enter_context(job.cluster.ports_held(FREE_PORTS))
        time.sleep(HELD_S)
    job.ends_undisturbed()
    assert not harness.report(job.run_dir)["restarts"], job.story()
