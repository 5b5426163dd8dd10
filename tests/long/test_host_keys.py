"""Keys of nodes on hosts with their own /tmp: MPI jobs, folders of releases, a full disk."""
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import harness
import pytest
from access_runs import has_expired, node_keys
from compat.releases import RELEASES, cases, release
from loop.test_own_launchers import Job
from mpi_hosts import hosts_in

sys.path.append(str(harness.ROOT / "tests/loop"))
from takeover_runs import kill_all

ADDRESS = "10.78.0.1:7000"  # a port of that host's own network
COORDINATOR = {"listen": ADDRESS, "address": ADDRESS}


@pytest.fixture
def hosts(workspace):
    with hosts_in(workspace, 3) as made:
        yield made


def files_on(hosts, host, name):
    return list(Path(f"/proc/{hosts.holders[host].pid}/root/tmp/viaduct-0").glob(f"*/key-*{name}"))


def mpi_job(hosts, spec, ranks):
    return hosts.mpirun(ranks, spec, "--site", "edge", "--coordinator", ADDRESS, "--token",
                        hosts.folder / "run/state/tokens/edge.token",
                        "--dir", hosts.folder / "edge")


class Lanes:
    def __init__(self, hosts, **edge):
        self.hosts, self.dir = hosts, hosts.folder / "run"
        self.spec = harness.tiny_spec(
            hosts.folder, coordinator=COORDINATOR, export=None, checkpoint={"every": "1000 steps"},
            sites=[{"name": "home", "ps_shards": 1},
                   {"name": "edge", "via": "join", "ps_shards": 1, **edge}],
            train={"steps": 1000000, "batch": 32, "lanes": 8,
                   "optimizer": {"name": "sgd", "lr": 0.01}})

    def start(self, *words, program=harness.PROGRAM, **variables):
        if program == harness.PROGRAM:
            variables["VIADUCT_FAILPOINT"] = harness.paced(lane_ms=50)
        process = self.hosts.start(0, program, "run", self.spec, "--dir", self.dir, *words,
                                   **variables)
        self.trains()
        return process

    def trains(self):
        step = harness.step_of(self.dir)
        self.hosts.wait_for(lambda: harness.step_of(self.dir) > step + 2)

    def admits(self, site, times):
        self.hosts.wait_for(lambda: len(harness.events(self.dir, "site works")) >= times
                            or site.poll() is not None)
        assert site.poll() is None, self.hosts.story()
        self.trains()

    def call(self, verb, *words, program=harness.PROGRAM):
        self.hosts.ends(self.hosts.start(0, program, verb, self.dir, *words))

    def join(self, host, *words, program=harness.PROGRAM):
        return self.hosts.start(host, program, "join", ADDRESS, "--site", "edge", "--token",
                                self.dir / "state/tokens/edge.token", "--dir", "edge", *words)


def test_an_mpi_job_renews_and_leaves_no_key(hosts, workspace):
    run = Lanes(hosts)
    run.start(VIADUCT_CERTIFICATE_SECONDS="8")
    world = mpi_job(hosts, run.spec, [0, 2, 2])
    run.admits(world, 1)
    keys = node_keys(run.dir)
    assert len(set(keys.values())) == 2
    first = shutil.copy(*files_on(hosts, 2, "worker-edge.pem"), workspace)
    hosts.wait_for(lambda: has_expired(first))

    (coordinator, _), = harness.processes(run.dir, "coordinator")
    os.kill(coordinator, signal.SIGKILL)    # all dial again
    log = run.dir / "log/coordinator.jsonl"
    hosts.wait_for(lambda: log.read_text().count("has the node key") >= 2 * len(keys))
    run.trains()
    assert (node_keys(run.dir), world.poll()) == (keys, None)

    run.call("drain", "--site", "edge")
    hosts.ends(world)
    assert not files_on(hosts, 1, "") + files_on(hosts, 2, "")
    assert not hosts.left_on(1)


@pytest.mark.parametrize("stopped", [False, True], ids=["running", "stopped"])
def test_an_mpi_job_follows_a_takeover(hosts, workspace, stopped):
    job = Job(workspace, [{"name": "home"}, {"name": "edge", "via": "join", "ranks": 2}], (3,),
              coordinator=COORDINATOR, sync={"between": {"wait": "forever"}})
    home = hosts.start(0, harness.PROGRAM, "run", job.spec, "--dir", job.dir)
    job.wait_for(job.takes_joins)
    world = mpi_job(hosts, job.spec, [0, 1, 1])
    job.ranks_at(3, 3)
    if stopped:
        hosts.ends(hosts.start(0, harness.PROGRAM, "stop", job.dir))
        hosts.ends(home)
        job.release(3)      # mpirun waits for scripts that are busy
        hosts.ends(world)
        (job.gates / "hold-3").touch()
    kill_all(job.dir)
    hub = hosts.start(1, harness.PROGRAM, "takeover", "edge", "--door", "10.78.0.2:7000")
    job.dir = workspace / "edge/hub"
    if stopped:
        hosts.wait_for(lambda: "start it as before" in hosts.output.read_text())
        world = mpi_job(hosts, job.spec, [0, 1, 1])
    hosts.wait_for(lambda: world.poll() is not None or harness.events(job.dir, "site works"))
    job.release(3)
    hosts.ends(world)
    hosts.ends(hub)
    assert harness.report(job.dir)["status"] == "completed"
    assert len({node_keys(job.dir)[f"worker edge/{rank}"] for rank in (0, 1)}) == 2


@pytest.mark.parametrize("name", cases(RELEASES))
def test_the_folder_of_a_release_admits_hosts_until_it_is_revoked(hosts, name):
    run, old = Lanes(hosts), release(name).program
    home = run.start(program=old)
    edge = run.join(1, program=old)
    run.admits(edge, 1)
    run.call("stop", program=old)
    hosts.ends(home)
    hosts.ends(edge)

    run.start("--resume")
    world = mpi_job(hosts, run.spec, [0, 1, 1])
    run.admits(world, 2)
    assert len({node_keys(run.dir)[f"worker edge/{rank}"] for rank in (0, 1)}) == 2
    entry, = json.loads(harness.viaduct("access", run.dir, "--json").stdout)["access"]
    run.call("revoke", "--key", entry["key"])
    hosts.ends(world, code=5)
    assert "was revoked" in hosts.output.read_text()
    run.trains()


@pytest.mark.parametrize("launcher", ["join", "mpirun"])
def test_a_node_with_a_full_disk_names_the_cause(hosts, launcher):
    subprocess.run(hosts.on(2, "sh", "-c", "mount -t tmpfs -o size=4k,mode=700 tmpfs /tmp/viaduct-0"
                            " && echo > /tmp/viaduct-0/full"), check=True)
    run = Lanes(hosts, **{"nodes": 2, "ranks": 2} if launcher == "join" else {})
    run.start()
    if launcher == "join":
        run.join(1)
        hosts.ends(run.join(2, "--node", 1), code=1)
    else:
        hosts.ends(mpi_job(hosts, run.spec, [0, 1, 1]), code=75)
    assert "this node cannot store its key" in hosts.output.read_text()
    assert "no coordinator answers" not in hosts.output.read_text()
    run.trains()
