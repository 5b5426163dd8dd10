"""A rank's state on the simulated GPU: where it is restored, its hashes, and who seals it."""
import threading

import pytest
import torch
from loop.state_rig import WAIT_S, Rig, bits, label, net, weights
from torch import nn

import simgpu
from viaduct.common import room
from viaduct.common.tensors import generators, hashes
from viaduct.loop.checkpoint import storage
from viaduct.loop.state import frozen

CPU, OTHER = torch.device("cpu"), torch.device("sim", 3)    # no script makes it the current one
OPTIMIZERS = {
    "fused": lambda parameters, _: torch.optim.AdamW(parameters, fused=True),
    "fused on GPUs": lambda parameters, device: torch.optim.AdamW(parameters, fused=device != CPU),
    "plain": lambda parameters, _: torch.optim.AdamW(parameters),
    "factored": lambda parameters, _: torch.optim.Adafactor(parameters)}


def script(folder, device, kind="fused"):
    model = net().to(device)
    model.register_buffer("cache", None)
    return Rig(folder, model, {
        "optimizer": OPTIMIZERS[kind](model.parameters(), device), "counts": torch.zeros(3),
        "total": torch.zeros(5, device=device),
        "average": {"0.weight": model[0].weight.detach().to(CPU, copy=True)}})


def step(rig):
    for p in rig.model.parameters():
        p.grad = p.detach() + 1
    rig.named["optimizer"].step()
    rig.model.zero_grad()
    rig.model.cache = rig.model[0].bias.detach()[:7] * 2
    for key in ("total", "counts"):     # new tensors, which cannot be restored in place
        rig.named[key] = rig.named[key] + 1
    rig.named["average"] = {key: value / 2 for key, value in rig.named["average"].items()}


def tensors_of(rig):
    named = rig.named
    return [*rig.model.state_dict().values(), named["total"], named["counts"],
            *named["average"].values(),
            *(each for slot in named["optimizer"].state.values() for each in slot.values())]


def values_of(rig):
    return [bits(each.cpu()) for each in tensors_of(rig)]


@pytest.mark.parametrize("kind", OPTIMIZERS)
@pytest.mark.parametrize(("before", "after"), [(CPU, OTHER), (OTHER, CPU), (OTHER, OTHER)], ids=str)
def test_each_tensor_lands_where_the_script_would_have_it(tmp_path, kind, before, after):
    rig, undisturbed = script(tmp_path, before, kind), script(tmp_path / "alone", after, kind)
    step(rig)
    step(undisturbed)
    rig.seal()
    rig.save()
    again = script(tmp_path, after, kind)
    again.restore(stored=True)
    assert values_of(again) == values_of(rig)
    assert [t.device for t in tensors_of(again)] == [t.device for t in tensors_of(undisturbed)]
    step(again)


def test_a_restart_keeps_the_models_generator_and_a_value_that_has_moved(tmp_path):
    rig = script(tmp_path, OTHER)
    rig.named.update(total=torch.ones(5), counts=torch.rand(3, device=OTHER))
    rig.seal()
    expected = torch.rand(4, device=OTHER).tolist()
    again = script(tmp_path, OTHER)
    again.restore()
    assert torch.rand(4, device=OTHER).tolist() == expected
    assert (again.named["total"].device, again.named["counts"].device) == (CPU, OTHER)


class Generator(torch.Generator):
    """Its state has the size of CUDA's. The simulated device's own has that of the CPU's."""

    def get_state(self):
        return super().get_state()[:16]


def test_a_named_generator_of_other_hardware_gets_a_seed_from_its_state(tmp_path):
    rig, seeds = Rig(tmp_path, net(), {"noise": torch.Generator()}), []
    for draws in (1, 0, 1):
        torch.rand(draws, generator=rig.named["noise"])
        rig.seal()
        again = Rig(tmp_path, net().to(OTHER), {"noise": Generator()})
        again.restore()
        seeds.append(again.named["noise"].initial_seed())
    assert seeds[0] == seeds[1] != seeds[2]


def test_earlier_releases_stored_only_the_current_devices_generator(monkeypatch):
    given = []
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "set_rng_state", given.append)
    generators.put({**generators.get(), "cuda": "its state"}, [OTHER])
    assert given == ["its state"]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64, torch.complex64,
                                   torch.int64, torch.int8, torch.bool], ids=str)
@pytest.mark.parametrize("stacked", [1, 30, 1000])
def test_hashes_are_the_cpus_after_one_wait(monkeypatch, dtype, stacked):
    monkeypatch.setattr(hashes, "STACKED_ELEMENTS", stacked)
    monkeypatch.setattr(hashes, "OPEN_ELEMENTS", 8 * stacked)
    monkeypatch.setattr(hashes, "GPU_CHUNK_ELEMENTS", 1000)
    values = (torch.randn(60, 50) * 30).to(dtype)

    def boxes(x):
        views = x, x.T, x.view(-1), x[3:, ::2], x.view(2, 1500, 1), x[0, 1], x[:0]
        return [(view, (5,) * view.dim()) for view in (*views, *x[:3], *x.split(15), x[1, 1])]

    on_gpu = values.to(OTHER)
    with simgpu.counted() as counts:
        found = hashes.measure(boxes(on_gpu))
    assert found == [(value, pytest.approx(squares, rel=1e-6 if dtype.is_complex else 1e-12))
                     for value, squares in hashes.measure(boxes(values))]
    assert counts["waits"] == 1 and bits(on_gpu.cpu()) == bits(values)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int8, torch.bool], ids=str)
def test_numpy_changes_no_hash_and_no_storage(monkeypatch, dtype):
    monkeypatch.setattr(hashes, "ROWS_CHUNK_ELEMENTS", 100)
    values = (torch.randn(6, 10, 50) * 30).to(dtype)
    boxes = [(values, (1, 2, 3)), (values[2, 3:], (7, 0)), (values.view(20, 150), (0, 9))]
    assert hashes.HAS_NUMPY
    found = hashes.box_hashes(boxes)
    monkeypatch.setattr(hashes, "HAS_NUMPY", False)
    assert hashes.box_hashes(boxes) == found and values.untyped_storage().resizable()


def test_a_hash_is_that_of_earlier_releases():
    """Seals store the hashes of frozen parameters."""
    values = torch.arange(-6.0, 6).view(3, 4)
    assert {hashes.box_hash(values.to(device), (2, 0)) for device in (CPU, OTHER)} == {
        0x45d364c0cf400000}


def measured(tensors):
    torch.sim.reset_peak_memory_stats()
    before_bytes = torch.sim.memory_allocated()
    with simgpu.counted() as counts:
        hashes.measure([(each.detach(), (0,) * each.dim()) for each in tensors])
    assert torch.sim.max_memory_allocated() - before_bytes < 256e6 and counts["waits"] == 1
    return counts


def test_a_comparison_of_a_billion_parameters_is_cheap():
    with simgpu.switched(stored_bytes=4096 * 4):
        counts = measured(list(simgpu.llama.model("1B", simgpu.DEVICE).parameters()))
    assert counts["kernels"] < 1500 and counts["kernel_bytes"] < 65e9


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64, torch.complex64], ids=str)
@pytest.mark.parametrize("shape", [(1 << 25,), (1 << 25, 1), (2, 1 << 24), (1 << 21, 1, 16)],
                         ids=str)
def test_no_shape_needs_much_memory(shape, dtype):
    with simgpu.switched(stored_bytes=4096):
        measured([torch.empty(shape, dtype=dtype, device=simgpu.DEVICE)])


def test_a_frozen_base_costs_one_wait_and_its_change_is_seen(tmp_path, monkeypatch):
    monkeypatch.setattr(frozen, "SEAL_ALL_BYTES", 1000)
    model = nn.Sequential(*(nn.Linear(80, 80, bias=False) for _ in range(5)))
    state = Rig(tmp_path, model.to(OTHER).requires_grad_(False)).state
    for _ in range(2):
        with simgpu.counted() as counts:
            state.capture(None, ())
        assert counts["waits"] == 1 and len(state.frozen.starts) == 5
    model[3].weight.data[0, 1:2].mul_(2)
    keys = [item.key for item in state.capture(None, ()).items]
    assert [key for key in keys if key.startswith("parameters/")] == ["parameters/3.weight"]


@pytest.mark.parametrize("has_room", [True, False])
def test_a_frozen_base_is_written_while_the_script_goes_on(tmp_path, monkeypatch, has_room):
    monkeypatch.setattr(frozen, "SEAL_ALL_BYTES", 1000)
    rig, go = Rig(tmp_path, net(0, 128).to(OTHER).requires_grad_(False)), threading.Event()
    monkeypatch.setattr(room, "spare_bytes", lambda *_: has_room << 20)
    monkeypatch.setattr(storage, "_work",
                        lambda jobs, real=storage._work: go.wait(WAIT_S) and real(jobs))
    rig.seal()
    saving = rig.checkpoints.save(rig.seals, 1, label(1), {})
    assert bool(list(rig.folder.glob(".new-*/*frozen"))) != has_room
    rig.model[0].weight.add_(1)
    go.set()
    saving.result(WAIT_S)
    again = Rig(tmp_path, net(1, 128))
    again.restore(stored=True)
    assert weights(again.model) == weights(net(0, 128))


@pytest.mark.parametrize("has_room", [True, False])
def test_a_frozen_base_leaves_the_gpu_once(tmp_path, monkeypatch, has_room):
    monkeypatch.setattr(frozen, "SEAL_ALL_BYTES", 1000)
    monkeypatch.setattr(room, "spare_bytes", lambda *_: has_room << 20)
    rig = Rig(tmp_path, net(0, 128).to(OTHER).requires_grad_(False))
    weight = rig.model[0].weight
    for number in (1, 2):
        rig.seal(number)
        with simgpu.counted() as counts:
            saving = rig.checkpoints.save(rig.seals, number % 2, label(number), {}, periodic=True)
            if number == 2:
                weight.copy_(torch.ones(weight.shape).pin_memory(), non_blocking=True)
            saving.result(WAIT_S)
        assert (counts["waits"], counts["to_host_pageable_bytes"]) == (
            (1, weight.nbytes) if number == 1 else (0, 0))
    torch.sim.synchronize(OTHER)
    again = Rig(tmp_path, net(1, 128))
    again.restore(2, stored=True)
    assert weights(again.model) == weights(net(0, 128))


def replica(device, folder):
    rig = script(folder, device)
    step(rig)
    own = {"outer": {"momentum": {"0.weight": torch.zeros_like(rig.model[0].weight)}}}
    keys = [item.key for item in rig.state.capture(own, ()).items if "0.weight" in item.key]
    for _ in range(5):
        with simgpu.counted() as counts:
            rig.state.capture(own, ())
        assert counts["waits"] == 1
    weight = rig.model[0].weight
    for i, tensor in enumerate((weight, rig.named["optimizer"].state[weight]["exp_avg"],
                                own["outer"]["momentum"]["0.weight"])):
        tensor.data[0, 1] += rig.site.rank
        rig.seal(i, own)
        rig.save(i)
        for stored in (False, True):
            again = script(folder, device)
            found, _ = again.restore(i, stored)
            assert values_of(again) == values_of(rig)
            assert torch.equal(*(each["outer"]["momentum"]["0.weight"] for each in (found, own)))
    return [key for key in keys if not key.endswith("step")]


def test_replicas_divide_their_first_seal_and_lose_no_later_difference(tmp_path):
    first, second = simgpu.ranks(2, replica, tmp_path)
    assert sorted(map(len, (first, second))) == [2, 3] and not set(first) & set(second)
