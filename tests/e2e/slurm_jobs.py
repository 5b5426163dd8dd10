"""Runs under a real Slurm whose commands are slow or lose their answers.

Each case has a node of its own, and all cases of a file run side by side, because they mostly wait.
"""
import concurrent.futures
import contextlib
import json
import shutil
import subprocess
from pathlib import Path

import harness
import slurm_cluster

PATIENCE_S = 240
SLOW = "worker-reduce:slow:500"  # until Job.completes()
TRAIN = {"steps": 1000 if harness.FULL else 500, "batch": 16, "lanes": 2, "seed": 7,
         "deterministic": True, "optimizer": {"name": "sgd", "lr": 0.01}}
MODEL = {"family": "mlp", "classes": 10, "input": [1, 8, 8], "hidden": [16]}
TIMED_OUT = "echo 'error: Socket timed out on send/recv operation' >&2; exit 1"


class Job(harness.Watched):
    patience_s, poll_s = PATIENCE_S, 0.5

    def __init__(self, cluster, folder, weights):
        self.cluster, self.folder, self.weights = cluster, folder, weights
        self.name, self.dir, self.number, self.spec = folder.name, folder / "run", None, None
        (folder / "bin").mkdir(parents=True)
        self.variables = {"PATH": f"{folder}/bin:{cluster.env['PATH']}", "VIADUCT_FAILPOINT": SLOW}

    def wrap(self, command, words, script):
        """Calls that match the pattern `words` run the script first. It has `real` and the count
        `n` of such calls."""
        path = self.folder / "bin" / command
        path.with_suffix(".new").write_text(
            f'#!/bin/bash\ncd "{self.folder}"\nreal() {{ {shutil.which(command)} "$@"; }}\n'
            f'if [[ "$*" =~ {words} ]]; then\necho >> {command}.calls\n'
            f'n=$(wc -l < {command}.calls)\n{script}\nfi\nexec {shutil.which(command)} "$@"\n')
        path.with_suffix(".new").chmod(0o755)
        path.with_suffix(".new").rename(path)

    def calls(self, command):
        path = self.folder / f"{command}.calls"
        return len(path.read_text()) if path.exists() else 0

    def site(self, **more):
        return {"name": "a", "via": "slurm", "partition": self.name, "time": "30m"} | more

    def describe(self, *sites, **top):
        keys = {"model": MODEL, "train": TRAIN, "export": None, "name": self.name,
                "checkpoint": {"every": "100000 steps"}, "sites": sites or [self.site()]}
        self.spec = harness.spec(self.folder, **keys | top)

    def submit(self):
        if not self.spec:
            self.describe()
        done = self.cluster.command(harness.PROGRAM, "submit", self.spec, "--dir", self.dir,
                                    "--json", timeout=PATIENCE_S, **self.variables)
        if done.returncode == 0:
            self.number = json.loads(done.stdout)["jobs"][0]["id"]
        return done

    def trains(self):
        done = self.submit()
        assert done.returncode == 0, done.stderr
        self.wait_for(lambda: harness.step_of(self.dir) >= 3)
        return done

    def warn(self):
        """As Slurm does before the time limit."""
        self.cluster.command("scancel", "--batch", "--signal=USR1", self.number)

    def preempt(self, partition=None):
        self.cluster.command("sbatch", "--partition=urgent", f"--nodelist={partition or self.name}",
                             "--cpus-per-task=4", "--output=/dev/null", "--wrap=sleep 1")

    def shown(self, key):
        return self.cluster.job(self.number).get(key)

    def jobs(self):
        """The state of each job that the run has had."""
        lines = self.cluster.command("squeue", "-h", "-t", "all", "-n", self.name, "-o", "%A %T")
        return [state for _, state in sorted(
            (int(number), state) for number, state in map(str.split, lines.stdout.splitlines()))]

    def agents(self):
        return [pid for pid, _ in harness.processes(self.dir, "agent")]

    def book(self):
        path = self.dir / "state/slurm"
        lines = [line.split() for line in path.read_text().splitlines()] if path.exists() else []
        return [" ".join(words[:1 if words[0] == "start" else 2]) for words in lines]

    def output(self):
        return "".join(path.read_text() for path in sorted(self.dir.glob("slurm/*.out")))

    def story(self):
        return "\n".join([harness.logs(self.dir), str(self.book()), str(self.jobs()),
                          self.output()[-1500:]])

    def completes(self, *causes):
        """With the weights of an uninterrupted run, after restarts for these causes."""
        self.wait_for(lambda: self.book().count("start") > len(causes))
        harness.hurry(self.dir, SLOW)
        self.wait_for(lambda: self.book()[-1] == "end none")
        assert not harness.complete(self.dir, subprocess.CompletedProcess([], 0), self.weights)
        restarts = [r for r in harness.report(self.dir)["restarts"] if "(Slurm job" in r["cause"]]
        assert [r["cause"].split(" (Slurm")[0] for r in restarts] == list(causes), self.story()
        assert all(r["lost_steps"] <= 1 for r in restarts), restarts


@contextlib.contextmanager
def cluster_in(folder, partitions, **more):
    """partitions: {name of a partition and of its one node: its options}"""
    assert not slurm_cluster.why_not()
    nodes = list(partitions)
    cluster = slurm_cluster.Cluster(folder / "slurm", nodes, {
        **{name: ([name], f"PriorityTier=1 {options}") for name, options in partitions.items()},
        "urgent": (nodes, "PriorityTier=9 PreemptMode=OFF")}, **more)
    try:
        harness.wait_for(lambda: cluster.idle_nodes() == 2 * len(nodes), 60, 0.3)
        yield cluster
    finally:
        cluster.stop()


@contextlib.contextmanager
def playing(cases, more_partitions=(), **more):
    """cases: {function of a Job: options of its partition}. Gives a future for each function."""
    names = {case: case.__name__.replace("_", "-") for case in cases}
    partitions = {names[case]: options for case, options in cases.items()} | dict(more_partitions)
    with harness.workspace() as work, cluster_in(Path(work), partitions, **more) as cluster, \
            concurrent.futures.ThreadPoolExecutor(len(cases)) as pool:
        weights = harness.reference(harness.spec(work, model=MODEL, train=TRAIN, sites=None))
        yield {case: pool.submit(case, Job(cluster, Path(work, names[case]), weights))
               for case in cases}
