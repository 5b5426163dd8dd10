"""An unchanged program without PyTorch under a real Slurm. Its ranks note their nodes and GPUs."""
from __future__ import annotations

import contextlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import harness
import slurm_cluster
from slurm_jobs import Job

RANK = """
echo "$SLURMD_NODENAME $CUDA_VISIBLE_DEVICES" >> "seen-$RANK"
until [ -e end ]; do sleep 0.5; done
"""


@contextlib.contextmanager
def cluster_of(folder: Path, nodes: list[str], gpus: int = 0) -> Iterator[slurm_cluster.Cluster]:
    assert not slurm_cluster.why_not()
    cluster = slurm_cluster.Cluster(folder / "slurm", nodes, {"all": (nodes, "Default=YES")},
                                    gpus=gpus)
    try:
        harness.wait_for(lambda: cluster.idle_nodes() == len(nodes), 60, 0.3)
        yield cluster
    finally:
        cluster.stop()


class Placed(Job):
    """A site with one rank per node. With `via: join`, it joins a hub on this machine."""

    patience_s = 120

    def __init__(self, cluster: slurm_cluster.Cluster, folder: Path, nodes: int, **site: Any):
        super().__init__(cluster, folder, None)
        self.nodes, self.joins = nodes, site.get("via") == "join"
        self.hub: subprocess.Popen[str] | None = None
        self.variables.pop("VIADUCT_FAILPOINT")
        self.spec = folder / "job.yaml"
        sites = [self.site(partition="all", nodes=nodes, ranks=nodes, threads=1) | site]
        door = f"127.0.0.1:{harness.free_ports(1)[0]}"
        self.spec.write_text(json.dumps({
            "viaduct": "v1", "name": self.name, "parallel": "torchrun", "export": None,
            "worker": {"program": "sh", "args": ["-c", RANK], "resume_args": []},
            "checkpoint": {"folder": "out"},
            **({"sites": [{"name": "hub", "ranks": 0, "door": door}, *sites],
                "coordinator": {"door": "hub"}} if self.joins else {"sites": sites})}))

    def start(self, *options: str, first: str = "") -> None:
        """options: of sbatch. first: what the batch script runs before Viaduct."""
        words = ["--dir", self.dir]
        if self.joins:
            self.hub = harness.start(self.spec, self.folder / "hub")
            token = self.folder / "hub/state/tokens/a.token"
            self.wait_for(token.exists)
            words += ["--site", "a", "--token", token]
        script = harness.viaduct("slurm", "render", self.spec, *words).stdout
        (self.folder / "job.sh").write_text(script.replace("\nset -eu\n", f"\nset -eu\n{first}\n"))
        done = self.cluster.command("sbatch", "--parsable", f"--chdir={self.folder}", *options,
                                    f"--output={self.folder}/output", self.folder / "job.sh",
                                    **self.variables)
        assert done.returncode == 0, done.stderr
        self.number = int(done.stdout)

    def output(self) -> str:
        path = self.folder / "output"
        return path.read_text() if path.exists() else ""

    def seen(self, rank: int) -> list[list[str]]:
        """For each start of the rank: its node, and its GPUs if it has some."""
        path = self.folder / f"seen-{rank}"
        return [line.split() for line in path.read_text().splitlines()] if path.exists() else []

    def places(self, starts: int = 1) -> list[list[str]]:
        """Waits until each rank has started so often. None of them may have moved."""
        ranks = range(self.nodes)
        self.wait_for(lambda: all(len(self.seen(rank)) >= starts for rank in ranks)
                      or self.shown("JobState") == "FAILED")
        assert self.shown("JobState") == "RUNNING", self.story()
        assert all(each == self.seen(rank)[0] for rank in ranks for each in self.seen(rank))
        return [self.seen(rank)[0] for rank in ranks]

    def kill_step(self, node: int) -> None:
        name = f"viaduct-a.{node}" if node else "viaduct-a"
        steps = self.cluster.command("squeue", "-h", "-s", "-j", self.number, "-o", "%j %i").stdout
        self.cluster.command("scancel", "--signal=KILL",
                             dict(map(str.split, steps.splitlines()))[name])

    def ends(self, state: str) -> None:
        (self.folder / "end").touch()
        self.wait_for(lambda: self.shown("JobState") in ("COMPLETED", "FAILED"))
        assert self.shown("JobState") == state, self.story()

    def __enter__(self) -> Placed:
        return self

    def __exit__(self, *_: object) -> None:
        self.cluster.command("scancel", "--full", "--signal=KILL", self.number)
        if self.hub:
            harness.kill_all(self.folder / "hub")
            self.hub.kill()
            self.hub.communicate()
