"""What the gathers of the adapters cost on the simulated GPU."""
import json
import os
import types

import torch

import simgpu
from viaduct.integrations.world import World


def new_world(ranks=None):
    """ranks: those that have joined. Each sends what this one sends."""
    os.environ["VIADUCT_LOOP"] = json.dumps({
        "sites": ["a"], "ranks": [2], "between": {"mode": "sync"},
        "checkpoint": dict.fromkeys(("every", "keep", "ram_every")),
        "train": dict.fromkeys(("batch", "epochs", "steps"))})
    world = World()
    if ranks:
        world._run, world.repeats = object(), False
        world.hooks = types.SimpleNamespace(ranks=ranks, restoring=False,
                                            gather=lambda data: dict.fromkeys(ranks, data))
        world.new_batch()
    return world


def gather_counts(device, ranks, in_site=False):
    world, count = new_world(ranks), torch.tensor(device.index + 5, device=device)
    with world.inside_site(in_site), world.gathering_alike(), simgpu.counted() as counts:
        parts = world.gather_tensors(count)
    assert {(part.device, part.dim()) for part in parts} == {(device, 0)}
    return torch.stack(parts).cpu().tolist(), counts["waits"]


def test_a_count_that_stays_in_the_site_needs_no_wait():
    assert simgpu.ranks(2, gather_counts, ["a/0", "a/1"]) == [([5, 6], 0)] * 2
    assert simgpu.ranks(2, gather_counts, ["a/0", "a/1", "b/0"], True) == [([5, 6], 0)] * 2


def test_ranks_with_different_shapes_take_the_same_way():
    def gather(device):
        world = new_world()
        world.new_batch()
        mine = torch.ones([1] * device.index, device=device)
        return [part.cpu().tolist() for part in world.gather_tensors(mine)]

    assert simgpu.ranks(2, gather) == [[1, [1]]] * 2


def test_a_count_of_all_sites_is_copied_once_in_each_direction():
    ranks = ["a/0", *(f"b/{i}" for i in range(15))]
    assert simgpu.ranks(1, gather_counts, ranks) == [([5] * 16, 2)]


def test_a_gather_before_the_join_takes_the_device_that_the_group_serves():
    found = simgpu.ranks(2, lambda device: new_world().gather(b"ab" * device.index))
    assert found == [[b"", b"ab"]] * 2
