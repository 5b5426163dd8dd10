"""Bounds what an unchanged program adds to a step, with the runs of bench/gpu_estimate.py."""
import runpy

import harness
import pytest

from simgpu import counted_job, world_counts

BENCH = runpy.run_path(str(harness.ROOT / "bench/gpu_estimate.py"))
GPUS, MODEL_BYTES = 2, 4 * counted_job.parameters("small")


@pytest.fixture(scope="module")
def python():
    with world_counts.forking() as found:
        yield found


def added(parts, name):
    return parts["step"][name] - parts["alone"][name]


def test_a_local_step_adds_one_copy_and_a_round_sends_codes(python):
    parts = world_counts.count_local(python, "ddp", "small", None, GPUS, BENCH["CASES"]["local"][1])
    assert added(parts, "kernel_bytes") == pytest.approx(2 * MODEL_BYTES, rel=0.01)
    assert not any(added(parts, name) for name in ("waits", "copies", "collectives"))
    assert BENCH["costs_of"](parts).link_bytes == pytest.approx(MODEL_BYTES * 4.25 / 32, rel=0.05)


def test_each_rank_carries_its_share_of_a_synchronous_step(python):
    parts = world_counts.count_sync(python, "ddp", "small", None, GPUS, 1)
    assert parts["step"]["to_host_pinned_bytes"] == pytest.approx(MODEL_BYTES / GPUS, rel=0.05)
    assert BENCH["costs_of"](parts).link_bytes == pytest.approx(MODEL_BYTES, rel=0.01)
    assert parts["memory"]["extra_bytes"] < MODEL_BYTES / 10
