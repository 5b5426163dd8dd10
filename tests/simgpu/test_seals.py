"""Seals and losses on the simulated GPU, whose copies land only when the host waits."""
import os
import types

import pytest
import torch

import simgpu
from viaduct.common import room
from viaduct.common.tensors import devices
from viaduct.loop.checkpoint import gpu_copies
from viaduct.loop.checkpoint.seals import Seals
from viaduct.loop.state.tensor_file import Item, Snapshot
from viaduct.loop.sync.counts import metrics

SITE = types.SimpleNamespace(rank=0, size=1, local_rank=0, local_size=1)


def seal(seals, *tensors):
    """Checks the bytes of the file, and returns what the seal has cost."""
    wanted = [t.cpu().numpy().tobytes() for t in tensors]
    items = [Item(str(i), t, tuple(t.shape), (0,) * t.dim()) for i, t in enumerate(tensors)]
    for tensor in tensors:
        tensor.mul_(1)      # a kernel that the copy must follow
    with simgpu.counted() as counts:
        seals.write(0, "label", Snapshot({}, items), may_add_file=True)
    file = seals.open(0).files[0]
    assert [b"".join(map(bytes, file.chunks(piece))) for piece in file.pieces] == wanted
    for tensor in tensors:
        tensor.mul_(2)      # and one that must follow the copy
    return counts


def test_a_seal_is_pinned_once_and_waits_once(tmp_path):
    seals = Seals(tmp_path / "seal", SITE, "a")
    tensors = [torch.randn(100).to(simgpu.DEVICE) for _ in range(5)]
    assert seal(seals, *tensors)["registered_bytes"] > 2000
    counts = seal(seals, *tensors, torch.ones(3))
    assert [counts[key] for key in ("waits", "kernels", "registered_bytes",
                                    "beside:to_host_pinned_bytes")] == [1, 0, 0, 2000]
    assert seal(seals, *tensors, torch.randn(()).to("sim:1"))["waits"] == 2
    assert devices.fallbacks == []


def test_other_layouts_take_little_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(gpu_copies, "PIECE_BYTES", 4096)
    seals, large = Seals(tmp_path / "seal", SITE, "a"), torch.randn(100, 70, 2).to(simgpu.DEVICE)
    turned = large.permute(2, 1, 0)
    counts = seal(seals, turned, large[::2])
    assert (counts["waits"], counts["to_host_pageable_bytes"]) == (1, 0)
    torch.sim.reset_peak_memory_stats()
    seals.write(0, "label", Snapshot({}, [Item("", turned, tuple(turned.shape), (0, 0, 0))]))
    assert 0 < torch.sim.max_memory_allocated() - torch.sim.memory_allocated() <= 4096


def test_no_registration_outlives_its_mapping(tmp_path, monkeypatch):
    class Noted(devices.Pinned):
        def __init__(self, *given):
            super().__init__(*given)
            made.append(self)

    made = []
    monkeypatch.setattr(devices, "Pinned", Noted)
    monkeypatch.setattr(room, "spare_bytes", lambda *_: 1 << 30)
    seals, tensor = Seals(tmp_path / "seal", SITE, "a"), torch.randn(99_000).to(simgpu.DEVICE)
    seal(seals, tensor[:9])
    seal(seals, tensor)
    (tmp_path / "seal-state-0-0").unlink()
    seals.undelete()
    seal(seals, tensor)
    seals.hold(0)
    seal(seals, tensor)
    seals.release(0)
    assert [each.is_pinned for each in made] == [False, False, False, True]
    if (pid := os.fork()) == 0:
        os._exit(0 if made[-1].is_pinned else 1)        # it has not called the driver
    assert os.waitpid(pid, 0)[1] == 0
    seals.close()
    assert not made[-1].is_pinned


@pytest.mark.parametrize("broken", ["pinning", "streams"])
def test_a_seal_is_right_without(tmp_path, broken):
    def rank(device):
        devices.side_stream.cache_clear()
        simgpu.switch(**{broken: False})
        seal(Seals(tmp_path / "seal", SITE, "a"), torch.randn(9, 5).to(device).t())
        return len(devices.fallbacks)

    assert simgpu.ranks(1, rank) == [1]


def test_losses_and_rates_are_read_only_at_a_seal():
    told = []
    for device in ("cpu", simgpu.DEVICE):
        own, rate = metrics.Metrics(), torch.tensor(0.5).to(device)
        loss = torch.tensor([0.1]).to(device)
        own.follow([types.SimpleNamespace(param_groups=[{"lr": rate}])])
        own.seal()
        with simgpu.counted() as counts:
            for _ in range(5):
                own.add_loss(loss.mul_(3), 1.0)
                rate.mul_(0.5)
                own.tell()
        assert counts["waits"] == 0
        own.seal()
        told.append(own.tell())
    assert told[0] == told[1] == {"samples": 0, "loss": [pytest.approx(36.3), 5.0], "lr": 1 / 64}


def test_the_loss_of_an_epoch_that_begins_between_seals_needs_no_wait():
    own, restarted = metrics.Metrics(), metrics.Metrics()
    losses = [torch.tensor(value).to(simgpu.DEVICE) for value in (16.0, 8.0, 4.0, 2.0)]
    with simgpu.counted() as counts:
        for epoch, loss in zip((0, 1, 2, 2), losses):
            own.add_samples(2)
            own.add_loss(loss, 1.0)
            own.tell_round(False, epoch)
            own.end_step(epoch)
    assert counts["waits"] == 0
    own.seal()
    restarted.restore(own.state_dict())
    restarted.hear(2, [(restarted.tell(), 1.0)])
    assert restarted.summary() == {"train_loss": 3.0}


@pytest.mark.parametrize(("steps", "told"), [
    ("1,nan 1,nan", "nan"), ("inf,1 inf,1", "nan"), ("1,1 1,nan", "inf"), ("nan,1 1,1", "inf")])
def test_a_seal_tells_nan_only_if_each_step_had_a_bad_loss(steps, told):
    for device in ("cpu", simgpu.DEVICE):
        own = metrics.Metrics()
        for step in steps.split():
            for loss in step.split(","):
                own.add_loss(torch.tensor(float(loss)).to(device), 1.0)
            own.end_step(0)
        own.seal()
        assert str(own.tell()["loss"][0]) == told
