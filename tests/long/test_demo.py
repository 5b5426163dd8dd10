"""`make demo` does what it prints, and ends all its processes if it is interrupted or fails."""
import contextlib
import math
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import harness
import pytest
import torch

EXAMPLE = harness.ROOT / "jobs/examples/classifier"
DEMO_S, IMAGES = 1200, 60_000


class Demo:
    def __init__(self, workspace):
        self.folder, self._output = workspace / "demo", workspace / "output"
        self.run = self.folder / "onprem/run"
        with self._output.open("w") as output:
            self.process = subprocess.Popen(
                ["bash", harness.ROOT / "jobs/examples/demo.sh", self.folder],
                stdout=output, stderr=subprocess.STDOUT, start_new_session=True,
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL))  # as in a terminal

    def output(self):
        return self._output.read_text()

    def wait_for_training(self):
        harness.wait_for(lambda: "the link carries" in self.output(), DEMO_S,
                         running=[self.process], story=self.output)

    def ends(self, code):
        assert self.process.wait(DEMO_S) == code, self.output()
        assert not self.processes(), self.output()

    def processes(self):
        """Each process of the demo works in the folder of a site, or names it."""
        found = set(harness.below(self.folder))
        for pid, _ in harness.command_lines():
            with contextlib.suppress(OSError):      # it has ended, or is not ours
                if Path(os.readlink(f"/proc/{pid}/cwd")).is_relative_to(self.folder):
                    found.add(pid)
        return found


@pytest.fixture
def demo(workspace):
    started = Demo(workspace)
    yield started
    started.process.terminate()
    started.process.wait(DEMO_S)


def weights_under_torchrun(folder):
    shutil.copytree(EXAMPLE, folder)
    subprocess.run([sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2",
                    "--master-addr=127.0.0.1", f"--master-port={harness.free_ports(1)[0]}",
                    "train.py"], cwd=folder, check=True, timeout=DEMO_S,
                   env={**os.environ, "OMP_NUM_THREADS": "1",
                        "PYTHONPATH": str(harness.ROOT / "tests/reference")})
    return torch.load(folder / "out/last.pt")["model"]


def test_the_claims_hold_in_the_files(demo, workspace):
    demo.ends(0)
    assert "viaduct" not in (EXAMPLE / "train.py").read_text().lower()

    trained = harness.report(demo.run)
    restart, = trained["restarts"]
    assert (restart["who"], restart["cause"]) == ("worker cloud/0", "killed by signal 9")
    assert re.search(r"^resumed from out/last.pt after epoch [12]$", demo.output(), re.M)
    saves = [demo.folder / site / "out/last.pt" for site in ("onprem", "cloud")]
    assert saves[0].read_bytes() == saves[1].read_bytes() and not saves[0].samefile(saves[1])
    torch.testing.assert_close(torch.load(saves[1])["model"],
                               weights_under_torchrun(workspace / "plain"), rtol=0, atol=0)

    recovered = harness.report(demo.run / "recovery")
    # Both sites, in each step. The last batch of an epoch is short.
    epochs, steps = divmod(recovered["steps"], math.ceil(IMAGES / (2 * 128)))
    assert recovered["samples"] == epochs * IMAGES + steps * 2 * 128
    served = recovered["export"]["served"]
    assert served["passed"] and served["trained_score"] == trained["final"]["eval_accuracy"] > 0.9
    promoted = demo.folder / "onprem/models/store/clothes/1/model.onnx"
    assert promoted.read_bytes() == (demo.run / "recovery/export/float/model.onnx").read_bytes()
    shown = harness.viaduct("models", "show", "clothes", "--registry", promoted.parents[3])
    assert re.search(r"alias champion +version 1", shown.stdout)
    trained_bytes = (demo.run / "export/float/model.safetensors").stat().st_size
    assert 8 * promoted.stat().st_size < trained_bytes
    assert served["score"] > served["trained_score"] - 0.02

    right = int(re.search(r"^(\d+) of 10000 test images", demo.output(), re.M)[1])
    assert right == round(served["score"] * 10000)


def test_ctrl_c_leaves_no_process(demo):
    demo.wait_for_training()
    assert demo.processes()
    os.killpg(demo.process.pid, signal.SIGINT)
    demo.ends(130)


def test_a_run_that_ends_early_fails_the_demo(demo):
    demo.wait_for_training()
    assert harness.viaduct("stop", demo.run).returncode == 0
    demo.ends(1)
    assert "did not complete" in demo.output() and "Register" not in demo.output()
