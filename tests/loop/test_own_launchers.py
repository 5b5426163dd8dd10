"""Own-loop runs under each launcher: kills lose no step, and the ranks live as under torchrun."""
import json
import os
import random
import shutil
import signal
import subprocess
from pathlib import Path

import harness
import net
import pytest
import slurm_cluster

SCRIPT = Path(__file__).with_name("launched.py")
STEPS = 12
PATIENCE_S = 240  # a loaded machine imports PyTorch slowly
OPEN_MPI = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
            "OMPI_MCA_rmaps_base_oversubscribe": "1", "OMPI_MCA_oob_tcp_if_include": "lo"}


def expected_weight(ranks, steps=STEPS):
    generators, weight = [random.Random(rank) for rank in range(ranks)], 0.0
    for _ in range(steps):
        weight -= 0.125 * (weight - sum(g.random() for g in generators) / ranks)
    return pytest.approx(weight, abs=1e-6)


class Job(harness.Watched):
    """A run of launched.py whose ranks stop before the steps in `holds`."""

    patience_s = PATIENCE_S

    def __init__(self, folder, sites, holds, **top):
        self.folder, self.dir, self.gates = folder, folder / "run", folder / "gates"
        self.spec, self.output = folder / "job.yaml", folder / "output"
        self.gates.mkdir()
        for step in holds:
            (self.gates / f"hold-{step}").touch()
        self.spec.write_text(json.dumps({
            "viaduct": "v1", "name": "own", "parallel": "script", "sites": sites, "export": None,
            "worker": {"program": str(SCRIPT), "args": [str(self.gates), STEPS]}, **top}))

    @classmethod
    def with_edge(cls, folder, home, edge, holds):
        address = f"127.0.0.1:{harness.free_ports(1)[0]}"
        sites = [{"name": "home", **home}, {"name": "edge", "via": "join", **edge}]
        return cls(folder, sites, holds, coordinator={"listen": address, "address": address})

    def way_in(self):
        return (json.loads(self.spec.read_text())["coordinator"]["address"], "--site", "edge",
                "--token", self.dir / "state/tokens/edge.token", "--dir", self.folder / "edge")

    def takes_joins(self):
        return all((self.dir / "state" / name).exists()
                   for name in ("tokens/edge.token", "coordinator.addr"))

    def start(self, *words, before=()):
        with self.output.open("a") as output:
            return subprocess.Popen([*before, harness.PROGRAM, *map(str, words)], stdout=output,
                                    stderr=output, env=harness.environment(**OPEN_MPI),
                                    cwd=self.folder, start_new_session=True)

    def run(self, *words, before=()):
        return self.start("run", self.spec, "--dir", self.dir, *words, before=before)

    def story(self):
        outputs = [self.output, *(self.dir / "slurm").glob("*.out")]
        return "\n".join([*(f.read_text()[-3000:] for f in outputs if f.exists()),
                          harness.logs(self.dir)])

    def told(self, name, not_by=None):
        def read():
            facts = (self.gates / name).exists() and json.loads((self.gates / name).read_text())
            return facts and (not_by is None or facts["pid"] != not_by["pid"]) and facts
        return self.wait_for(read)

    def ranks_at(self, step, ranks):
        return [self.told(f"at-{step}-{rank}") for rank in range(ranks)]

    def release(self, step):
        (self.gates / f"hold-{step}").unlink()

    def ends(self, process, code=0):
        assert process.wait(PATIENCE_S) == code, self.story()

    def seals(self, site="*"):
        job = (self.dir / "state/job").read_text().strip()
        return sorted(Path("/dev/shm").glob(f"viaduct-{job}-{site}-seal-*"))

    def check_result(self, ranks, steps=STEPS):
        assert harness.report(self.dir)["status"] == "completed", self.story()
        for rank in range(ranks):
            end = self.told(f"end-{rank}")
            assert (end["w"], end["steps"]) == (expected_weight(ranks, steps), steps), self.story()


def places(ranks):
    names = "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE"
    assert all(rank["site_ranks"] == int(rank["env"]["WORLD_SIZE"]) for rank in ranks)
    return [tuple(int(rank["env"][name]) for name in names) for rank in ranks]


def listens_on(rank):
    lines = subprocess.check_output(["ss", "-Hltnp"], text=True).splitlines()
    return {line.split()[3] for line in lines if f"pid={rank['pid']}," in line}


def check_only_loopback(rank):
    addresses = listens_on(rank)
    assert f"127.0.0.1:{rank['env']['MASTER_PORT']}" in addresses
    assert all(address.startswith(("127.0.0.1:", "[::1]:")) for address in addresses)


def test_a_joined_machine_dies_and_comes_back_for_its_seals(workspace):
    job = Job.with_edge(workspace, {"ranks": 2}, {}, (3, 7))
    edge, join = workspace / "edge", ("join", *job.way_in())
    run = job.run()
    job.wait_for(job.takes_joins)
    joined = job.start(*join)
    first = job.ranks_at(3, 3)
    assert places(first) == [(0, 2, 0, 2, 0, 1), (1, 2, 1, 2, 0, 1), (0, 1, 0, 1, 0, 1)]
    check_only_loopback(first[0])
    check_only_loopback(first[2])

    os.kill(first[1]["pid"], signal.SIGKILL)
    again = job.told("at-3-0", not_by=first[0])["env"]
    assert again["TORCHELASTIC_RESTART_COUNT"] == "1"
    assert again["MASTER_PORT"] != first[0]["env"]["MASTER_PORT"]
    assert "fresh interpreter" not in harness.logs(job.dir)
    job.release(3)

    victim = job.ranks_at(7, 3)[2]
    joined.kill()
    joined.wait()
    harness.kill_all(edge)
    os.kill(victim["pid"], signal.SIGKILL)
    harness.viaduct("status", job.dir)  # sweeps shared memory
    assert job.seals("edge")
    joined = job.start(*join)
    job.told("at-7-2", not_by=victim)
    job.release(7)
    job.ends(run)
    job.ends(joined)
    job.check_result(3)
    assert not job.seals()

    # The joined machine's checkpoint alone is enough for a longer run on other sites.
    shutil.rmtree(job.dir / "ckpt")
    shutil.copytree(edge / "ckpt", job.dir / "ckpt")
    job.ends(job.run("--resume"))
    assert "this run is complete" in job.output.read_text()
    job.ends(job.run("--resume", "parallel=null", "sync=null"), code=2)
    job.ends(job.run("--resume", "sites=[{name: other}]", f"worker.args.1={STEPS + 1}"))
    end = job.told("end-0")
    assert end["steps"] == STEPS + 1
    assert 0 <= (end["w"] - 0.875 * job.told("end-1")["w"]) / 0.125 <= 1  # one more target


def test_mpirun_starts_the_ranks(workspace):
    job = Job(workspace, [{"name": "cluster", "via": "mpirun", "ranks": 2}], (3, 7))
    world = job.run(before=("mpirun", "-n", "2"))
    first = job.ranks_at(3, 2)
    assert places(first) == [(0, 2, 0, 2, 0, 1), (1, 2, 1, 2, 0, 1)]
    check_only_loopback(first[0])

    # Nobody can start the user's MPI job again, so ranks of the agent save what it had sealed.
    os.kill(first[1]["pid"], signal.SIGKILL)
    job.ends(world, code=75)
    job.release(3)
    job.wait_for(lambda: not harness.processes(job.dir))
    assert harness.report(job.dir)["status"] == "stopped", job.story()
    assert [path.name for path in (job.dir / "ckpt/cluster").glob("step-*")] == ["step-00000002"]

    # Now the agent calls mpirun, and calls it again after a death.
    run = job.run("--resume")
    victim = job.ranks_at(7, 2)[0]
    os.kill(victim["pid"], signal.SIGKILL)
    assert "OMPI_COMM_WORLD_RANK" in job.told("at-7-0", not_by=victim)["env"]
    job.release(7)
    job.ends(run)
    job.check_result(2)
    assert not job.seals()


@pytest.fixture
def cluster(workspace):
    """Two nodes with a network, a host name and a /dev/shm of their own."""
    assert not (slurm_cluster.why_not() or net.reason_not())
    with net.Switch(2) as switch:
        nodes = ["n1", "n2"]
        made = slurm_cluster.Cluster(workspace / "slurm", nodes, {"all": (nodes, "Default=YES")},
                                     dict(zip(nodes, switch.hosts)))
        try:
            harness.wait_for(lambda: made.idle_nodes() == 2, 60, 0.3, story=made.logs)
            yield made
        finally:
            made.stop()


def test_a_slurm_site_of_two_nodes_is_one_torchrun_job(workspace, cluster):
    site = {"name": "hpc", "via": "slurm", "nodes": 2, "ranks": 3, "time": "30m"}
    job = Job(workspace, [site], (3, 7))
    submitted = cluster.command(harness.PROGRAM, "submit", job.spec, "--dir", job.dir, "--json")
    assert submitted.returncode == 0, submitted.stderr
    number = str(json.loads(submitted.stdout)["jobs"][0]["id"])
    first = job.ranks_at(3, 3)
    assert places(first) in ([(0, 3, 0, 2, 0, 2), (1, 3, 1, 2, 0, 2), (2, 3, 0, 1, 1, 2)],
                             [(0, 3, 0, 1, 0, 2), (1, 3, 0, 2, 1, 2), (2, 3, 1, 2, 1, 2)])
    assert {rank["env"]["MASTER_ADDR"] for rank in first} == {"10.78.0.1"}

    os.kill(first[2]["pid"], signal.SIGKILL)
    job.told("at-3-0", not_by=first[0])
    job.release(3)

    # As before the time limit: the run saves, is requeued, and resumes.
    before = job.ranks_at(7, 3)[0]
    cluster.command("scancel", "--batch", "--signal=USR1", number)
    job.told("at-7-0", not_by=before)
    assert cluster.job(number)["Restarts"] == "1"
    assert (job.dir / "ckpt/hpc/step-00000006").is_dir()
    job.release(7)
    job.wait_for(lambda: cluster.job(number).get("JobState") == "COMPLETED")
    job.check_result(3)
