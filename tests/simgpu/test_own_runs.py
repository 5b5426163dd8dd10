"""Whole runs of a script with its own loop on the simulated GPU."""
import pytest
from loop import forks

from simgpu import runs

pytestmark = pytest.mark.usefixtures("forked")


@pytest.fixture(scope="module")
def forking_path():
    with forks.path(*runs.PRELOADED, "warm_loop") as path:
        yield path


def between(**keys):
    return {"sync": {"between": keys}, "checkpoint": {"every": "8 steps"}}


def local(**keys):
    return between(mode="local", every=4, growth=0, **keys)


def run(folder, ranks, top, notices=(), **options):
    return runs.run(folder, "own_job.py", ranks, top, notices, **options)


CASES = {
    "one-site-ddp": ((3,), None, {"kind": "ddp", "passes": 2, "fused": True, "buffers": True,
                                  "no_set_device": True}),
    "sync-fsdp-bf16": ((2, 2), between(codec="bf16"), {"kind": "fsdp", "bf16": True}),
    "sync-int8-bare-bf16": ((2, 1), between(codec="int8"), {"kind": "bare", "bf16": True}),
    "overlap-int4-ddp": ((2, 1), local(overlap=2, codec="int4"), {"kind": "ddp", "buffers": True}),
    "top-k-fsdp": ((2, 1), local(codec="top-k"), {"kind": "fsdp"}),
}


@pytest.mark.parametrize("case", [
    pytest.param(each, marks=pytest.mark.full) if "int8" in each else each for each in CASES])
def test_a_kill_a_resume_and_the_fallback_change_no_bit(workspace, case):
    ranks, top, options = CASES[case]
    options = {**options, "dropout": 0.2, "steps": 14}
    streams = {"streams": options["kind"] == "fsdp"}        # FSDP2 itself needs them
    broken = {"a0": {"pinning": False}, "a1": streams, "b0": {"pinning": False, **streams}}
    told = ["changes_not_sent"] if "top-k" in case else []      # the run is short
    runs.assert_same(
        run(workspace / "faults", ranks, top, told, faults=["a1:kill:6", "a0:stop:11"], **options),
        run(workspace / "plain", ranks, top, [*told, "gpu_fallback"], switches=broken, **options))


@pytest.mark.parametrize(("kind", "top"), [
    pytest.param("ddp", between(), id="sync-ddp"),
    pytest.param("fsdp", local(overlap=1), id="overlap-fsdp", marks=pytest.mark.full)])
def test_a_gpu_site_beside_a_cpu_site_trains_as_cpus_do(workspace, kind, top):
    """At the resume the sites swap their devices."""
    options = {"kind": kind, "fused": True, "passes": 2}
    runs.assert_close(
        run(workspace / "mixed", (2, 1), top, cpu="b", swaps=True, faults=["a0:stop:7"], **options),
        run(workspace / "cpus", (2, 1), top, cpu="ab", **options))
