"""Draws a situation on the test cluster (tests/cluster), and plays it.

It draws nodes, ranks and the NAT's ports, and then kills, pauses of the link, a power cut, a
requeue or a cancelled job. Its one program has no PyTorch, and must end with the result and the
files that it has without Viaduct. These situations do not shrink.
"""
import random
import time
from typing import NamedTuple

import harness
from cluster.rig import Cluster
from cluster.training import Training

NAT_HOLDS_S = 120           # the port of a closed connection
EVENT_STEPS = 5, 8, 11      # each follows another save
KINDS = "none", "kill", "kill", "pause", "pause", "power", "requeue", "stop"
PAUSES_S = 2, 17, 45        # too short to notice; some connections die; all die


class Event(NamedTuple):
    step: int
    kind: str
    rank: int           # for a kill
    seconds: int        # for a pause


class Ground(NamedTuple):
    nodes: int
    node_ranks: int
    cloud_ranks: int
    cloud_first: bool
    nat_ports: int      # 0 for no limit
    events: tuple


def draw(seed):
    chance = random.Random(seed)
    nodes, node_ranks, cloud_ranks = (chance.choice(each) for each in ((2, 2, 3), (1, 2), (1, 2)))
    events = [Event(step, chance.choice(KINDS), chance.randrange(nodes * node_ranks + cloud_ranks),
                    chance.choice(PAUSES_S)) for step in EVENT_STEPS]
    return Ground(nodes, node_ranks, cloud_ranks, chance.random() < 0.5, chance.choice((0, 64)),
                  tuple(event for event in events if event.kind != "none"))


def _kill(job, event):
    job.kill(event.rank, event.step)
    job.resumes(event.step)


def _pause(job, event):
    """The ranks run into their next save while the link is silent."""
    with job.cluster.link_paused():
        job.release(event.step)
        time.sleep(event.seconds)


def _power(job, event):
    harness.kill_together([pid for pid, _ in job.cluster.cloud.processes()])
    job.wait_for(lambda: job.joined.poll() is not None and not any(
        not harness.has_exited(pid) for pid, _ in job.cluster.cloud.processes()))
    job.join()
    job.resumes(event.step)


def _requeue(job, event):
    job.cluster.slurm.ask("scontrol", "requeue", job.number)
    job.cluster.slurm.start_again(job.number)
    job.resumes(event.step)


def _stop(job, event):
    job.cluster.login.run("scancel", job.number)
    job.wait_for(lambda: not job.cluster.slurm.ask("squeue", "-h"))
    job.submit()
    if job.joined.poll() is not None:
        job.join()
    job.resumes(event.step)


CAUSES = {"kill": _kill, "pause": _pause, "power": _power, "requeue": _requeue, "stop": _stop}


def play(ground):
    """The result must be that of the same program without Viaduct. A pause restarts nothing."""
    with Cluster(ground.nodes, ground.nat_ports) as cluster:
        cluster.patience_s += NAT_HOLDS_S
        job = Training(cluster, [event.step for event in ground.events],
                       node_ranks=ground.node_ranks, cloud_ranks=ground.cloud_ranks,
                       cloud_first=ground.cloud_first).start()
        for event in ground.events:
            job.held(event.step)
            CAUSES[event.kind](job, event)
        job.ends_undisturbed()
        starts = len(list(cluster.notes.glob(f"{job.name}-began-*-rank-0")))
        assert starts == 1 + sum(event.kind != "pause" for event in ground.events), job.story()
