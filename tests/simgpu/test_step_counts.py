"""Bounds the kernels, waits, copied bytes and memory of a step, for the shapes of 1B and 8B.

A site has two GPUs here. bench/gpu_estimate.py counts with eight.
"""
import pytest

from simgpu.step_counts import count
from viaduct.common.settings import LocalSteps, Settings
from viaduct.loop.mesh.batching import BATCH_ELEMENTS

GPUS = 2
PARAMETERS = {"1B": 1_235_814_400, "8B": 8_030_261_248}
ONE_SITE = Settings("a", ("a",), paced=True)
TWO_SITES = ONE_SITE._replace(sites=("a", "b"))
LARGE_GRADIENTS = 114       # of 1B, which is in DDP
FULL_8B = pytest.param("8B", marks=pytest.mark.full)


def share(size, bytes_each):
    return pytest.approx(bytes_each * PARAMETERS[size] / GPUS, rel=0.02)


def counted(size, settings, codec, sealed_bytes_each):
    parts = count(size, settings, codec, gpus=GPUS)
    for name, part in parts.items():
        assert part["to_host_pageable_bytes"] + part["to_device_pageable_bytes"] < 1 << 16, name
        # The link gets each batch after a wait, during which the GPU has the next one to work on.
        batches = 1.25 * PARAMETERS[size] / GPUS / BATCH_ELEMENTS if part["link_bytes"] > 1e6 else 0
        checks = name in ("seal", "end_round")      # reads whether a gradient's change was lost
        assert part["waits"] <= 4 + checks + batches and not part["registered_bytes"], name
    assert parts["seal"]["beside:to_host_pinned_bytes"] == share(size, sealed_bytes_each)
    assert parts["seal"]["kernels"] < 2000 and parts["compare"]["kernels"] < 3000
    return parts


def check_step_stays_on_gpu(parts):
    step, alone = parts["boundary"] + parts["backward"] + parts["average"], parts["backward alone"]
    assert step["waits"] == step["copies"] == 0
    # Each large gradient is added up twice, and five kernels compare those sums.
    sums = step["op:sum"] - alone["op:sum"]
    assert sums <= 2 * LARGE_GRADIENTS and step["collectives"] < 128
    assert step["kernels"] <= alone["kernels"] + 4 + (sums and sums + 5)
    assert step["collective_bytes"] == alone["collective_bytes"]
    assert parts["average"]["collective_bytes"] < 1 << 20      # all else is in the backward pass


@pytest.mark.parametrize("size", ["1B", "8B"])
def test_one_site(size):
    parts = counted(size, ONE_SITE, "none", 12)
    check_step_stays_on_gpu(parts)
    assert parts["memory"]["extra_bytes"] < 1e9


@pytest.mark.parametrize("size", ["1B", FULL_8B])
def test_synchronous_sites(size):
    parts = counted(size, TWO_SITES, "none", 12)
    average = parts["average"]
    assert average["to_host_pinned_bytes"] == average["to_device_pinned_bytes"] == share(size, 4)
    for way in ("to_host_pinned_bytes", "to_device_pinned_bytes"):
        assert average[f"under link:{way}"] > 0.8 * average[way]
    assert average["kernels"] + average["copies"] + average["collectives"] < PARAMETERS[size] / 2e6
    assert parts["memory"]["extra_bytes"] < 1e9


@pytest.mark.parametrize("size", ["1B", FULL_8B])
def test_local_steps(size):
    parts = counted(size, TWO_SITES._replace(local=LocalSteps(50, 0, 0.7, 0.9), overlap=25),
                    "int4", 20)
    check_step_stays_on_gpu(parts)
    assert parts["end_round"]["to_host_pinned_bytes"] == share(size, 4.25 / 8)
    assert (parts["end_round"] + parts["merge"])["kernels"] < PARAMETERS[size] / 5e5
    # The common weights, their momentum, the weights at the departure, and the change.
    assert parts["memory"]["extra_bytes"] < 16 * PARAMETERS[size] + 1e9
