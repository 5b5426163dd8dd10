"""Own-loop runs of stub_rank.c on many nodes, which are all this machine: srun just runs agents."""
from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import harness

# A real coordinator does not share its cores with all nodes, so STUB_NICE can lower their priority.
# Linux may schedule by sessions, and each agent has its own.
COMMANDS = {"srun": 'while [ "${1#--}" != "$1" ]; do shift; done\n'
                    '[ -z "$STUB_NICE" ] || { echo "$STUB_NICE" >/proc/self/autogroup; } 2>&-\n'
                    'exec nice -n "${STUB_NICE:-0}" "$@"',
            "scontrol": '[ "$2" != hostnames ] || exec seq -f stub%g 512\n'
                        'echo "JobId=1 HetJobId=1 JobState=RUNNING Restarts=0"\n'
                        'echo "NodeName=stub NodeAddr=127.0.0.1"'}
PATIENCE_S = 240


def site(name: str, nodes: int, ranks: int, **more: Any) -> dict[str, Any]:
    return {"name": name, "via": "slurm", "nodes": nodes, "ranks": ranks, "gpus": 0, "threads": 1,
            "time": "60m", **more}


def hub(**more: Any) -> dict[str, Any]:
    return {"name": "hub", "ranks": 0, "door": f"127.0.0.1:{harness.free_ports(1)[0]}", **more}


def cpu_seconds(pid: int) -> float:
    """Of the threads that the process has now."""
    return sum(int(path.read_text().split()[0])
               for path in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


class StubRun(harness.Watched):
    """sizes: tensors, the elements of each, and rounds. It pauses before the rounds in `held`."""

    patience_s = PATIENCE_S

    def __init__(self, folder: Path, sites: Sequence[dict[str, Any]], sizes: tuple[int, int, int],
                 held: Sequence[int] = (), failpoint: str = "", **top: Any) -> None:
        self.folder, self.dir, self._output = folder, folder / "run", folder / "output"
        self._sites, self._failpoint, self.joiners = sites, failpoint, []
        for name, text in COMMANDS.items():
            (folder / name).write_text(f"#!/bin/sh\n{text}\n")
            (folder / name).chmod(0o700)
        weight = sum(i + 1 for i, each in enumerate(sites) if each["ranks"])
        (folder / "job.yaml").write_text(json.dumps({
            "viaduct": "v1", "name": "stubs", "parallel": "script", "sites": sites, "export": None,
            "worker": {"program": str(harness.driver("stub_rank")),
                       "args": [str(folder), weight, *sizes, *held]},
            "sync": {"between": {"wait": "forever"}}, **top}))
        slurm = {"PATH": f"{folder}{os.pathsep}{os.environ['PATH']}", "SLURM_JOB_ID": "1",
                 "SLURMD_NODENAME": "stub", "SLURM_HET_SIZE": str(len(sites))}
        for group in "", *(f"_HET_GROUP_{i}" for i in range(len(sites))):
            slurm[f"SLURM_JOB_NODELIST{group}"] = "stub[1-512]"
        self.process = self._start(["run", folder / "job.yaml", "--dir", self.dir],
                                   slurm if sites[0]["ranks"] else {})

    def _start(self, words: Sequence[Any], variables: dict[str, str]) -> subprocess.Popen[bytes]:
        with self._output.open("a") as output:
            return subprocess.Popen(
                [harness.PROGRAM, *words], stdout=output, stderr=output, cwd=self.folder,
                env=harness.environment(self._failpoint, VIADUCT_HOST_ADDRESS="127.0.0.1",
                                        **variables),
                start_new_session=True)

    def resume(self) -> None:
        """Of a hub that has ended."""
        self.process.wait()
        self.process = self._start(["run", self.folder / "job.yaml", "--dir", self.dir, "--resume"],
                                   {})

    def join_all(self) -> None:
        """Starts each node of the sites behind the first, which is a hub."""
        address = self.dir / "state/coordinator.addr"
        self.wait_for(lambda: address.exists() and "tls:" in address.read_text())
        self.joiners = [
            self._start(["join", "--token", self.dir / f"state/tokens/{each['name']}.token",
                         "--dir", self.folder / each["name"],
                         *(["--node", str(node)] if each["nodes"] > 1 else [])],
                        {"LD_LIBRARY_PATH": str(harness.ROOT)})     # it starts a copy of the stub
            for each in self._sites[1:] for node in range(each["nodes"])]

    def cpu_seconds(self) -> float:
        """Of all its processes."""
        mark = str(self.folder).encode()
        return sum(cpu_seconds(pid) for pid, words in harness.command_lines()
                   if any(word.startswith(mark) for word in words))

    def story(self) -> str:
        return f"{harness.logs(self.dir)[-2000:]}\n{self._output.read_text()[-3000:]}"

    def must_run(self) -> list[Any]:
        return [self.process]

    def reach(self, round_number: int, seconds: float = PATIENCE_S) -> None:
        self.wait_for((self.folder / f"held-{round_number}").exists, seconds)

    def release(self, round_number: int) -> None:
        (self.folder / f"go-{round_number}").touch()

    def completes(self, seconds: float = PATIENCE_S) -> None:
        for process in self.process, *self.joiners:
            assert process.wait(seconds) == 0, self.story()
        assert harness.report(self.dir)["status"] == "completed", self.story()
