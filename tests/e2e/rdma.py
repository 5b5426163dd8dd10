"""Whole runs over the FAKE verbs library (tests/fake/verbs.h). The first site has two ranks, which
are told that they are on two hosts. The second site has the same devices. Prints TAP."""
import os
import re
import signal
import struct
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import (PROGRAM, ROOT, TIMEOUT_S, complete, environment, events, finish, logs,
                     processes, reference, skip, spec, start, test, two_sites, viaduct,
                     wait_for, workspace)

FAKE = ROOT / "build/release/fake/libibverbs.so.1"
STEPS = 80
MODEL = {"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": [160]}
MODEL_BYTES = 4 * (785 * 160 + 161 * 10)
TRAIN = {"steps": STEPS, "batch": 32, "lanes": 4, "seed": 7, "deterministic": True,
         "optimizer": {"name": "sgd", "lr": 0.05}}
TRAINER = f"""#!/bin/sh
VIADUCT_HOST_INDEX=$VIADUCT_RANK exec "{PROGRAM}" worker --run "$VIADUCT_RUN" \\
    --site "$VIADUCT_SITE" --rank "$VIADUCT_RANK" --incarnation "$VIADUCT_INCARNATION"
"""


def fabric(folder):
    """The environment of processes that share one fake fabric, and see no other fake."""
    folder.mkdir()
    (folder / FAKE.name).symlink_to(FAKE)
    return {"FAKE_VERBS_DIR": str(folder), "LD_LIBRARY_PATH": str(folder), "VIADUCT_RDMA": "auto"}


class Run:
    def __init__(self, name):
        self.fabric, self.dir = work / f"{name}-fabric", work / name
        self.process = start(job, self.dir, "--worker", work / "trainer",
                             failpoint="worker-lanes:slow:20", **fabric(self.fabric))

    def counts(self):
        """Bytes and queue pairs of the fabric."""
        return struct.unpack_from("2Q", (self.fabric / "counts").read_bytes())

    def log(self, who=""):
        return "".join(p.read_text() for p in (self.dir / "log").glob(f"{who}*.jsonl"))

    def rdma_peers(self, who):
        return re.findall(r"connection with (\w+ \d+/\d+) uses RDMA", self.log(who))

    def wait_for_rdma(self, links):
        """Waits until rank 1 has moved so many links to RDMA, and has used them for some steps."""
        wait_for(lambda: len(self.rdma_peers("worker-onprem-1")) >= links, every=0.005, running=[self.process], story=self.dir)
        enough = self.counts()[0] + 10 * MODEL_BYTES
        wait_for(lambda: self.counts()[0] > enough, every=0.005, running=[self.process], story=self.dir)

    def kill(self, role):
        pid = max(pid for pid, words in processes(self.dir, role) if "onprem" in words)
        os.kill(pid, signal.SIGKILL)

    def ends_well(self, name):
        out, err = self.process.communicate(timeout=TIMEOUT_S)
        result = subprocess.CompletedProcess([], self.process.returncode, out, err)
        wrong = complete(self.dir, result, wanted)
        wrong += "".join(p.read_text() for p in self.fabric.glob("violations"))
        test(f"fake verbs, {name}: the weights of one process", not wrong, wrong + logs(self.dir))


def undisturbed():
    run = Run("plain")
    run.ends_well("no fault")
    peers = sorted(run.rdma_peers("worker-onprem-1"))
    test("... the second host reaches the other rank and its site's shard over RDMA",
         peers == ["ps 0/0", "worker 0/0"], peers)
    carried, queue_pairs = run.counts()
    test("... and no other link has a queue pair", queue_pairs == 4, queue_pairs)
    logged = sum(map(int, re.findall(r"(\d+) bytes sent and \d+ received over RDMA", run.log())))
    print(f"# {carried} bytes over verbs, {logged} in the logs, {MODEL_BYTES} in the model")
    # In each step, the ranks exchange half of the gradient and half of the weights both ways.
    # The second rank also exchanges its halves with the shards.
    test("... the fabric carried the gradients and weights, as the logs report",
         2.2 * MODEL_BYTES * STEPS <= logged <= carried <= logged * 1.01)


def killed():
    run = Run("killed")
    run.wait_for_rdma(2)
    run.kill("worker")
    run.wait_for_rdma(4)
    run.kill("ps")
    run.ends_well("kill -9 of a rank and of a shard")
    test("... the new ranks used RDMA again", len(events(run.dir, "dead")) >= 2 and
         len(run.rdma_peers("worker-onprem-1")) >= 4, logs(run.dir))


def cut():
    run = Run("cut")
    run.wait_for_rdma(2)
    (run.fabric / "fault-mtu").touch()
    run.ends_well("the fabric begins to drop large packets")
    test("... the log names the cause", "failed over RDMA" in run.log(), logs(run.dir))
    counts = {p.name: p.stat().st_size for p in run.dir.glob("state/rdma-failures-*")}
    test("... and the site counts one failure", counts == {"rdma-failures-onprem": 1}, counts)


def doctor():
    env = environment(**fabric(work / "doctor"))
    good = viaduct("doctor", env=env).stdout
    (work / "doctor/fault-reg_mr").touch()
    bad = viaduct("doctor", env=env).stdout
    test("doctor names the port, or the call that fails", "ib0:2:0 (InfiniBand)" in good and
         "ibv_reg_mr" not in good and "ibv_reg_mr failed" in bad, good + bad)


if not FAKE.exists():
    skip("runs over fake verbs", "install libibverbs-dev, then run `make test-programs`")
else:
    with workspace() as folder:
        work = Path(folder)
        (work / "trainer").write_text(TRAINER)
        (work / "trainer").chmod(0o755)
        job = spec(work, sites=two_sites(2, 1), model=MODEL, train=TRAIN, export=None,
                   checkpoint={"every": "50 steps"})
        wanted = reference(job)
        with ThreadPoolExecutor(3) as pool:     # the runs are slowed, so they mostly wait
            for done in [pool.submit(each) for each in (undisturbed, killed, cut, doctor)]:
                done.result()
finish()
