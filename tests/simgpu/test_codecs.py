"""Codecs, top-k and the outer step on a GPU: the bits of a CPU, in few kernels."""
import itertools
import math
import random

import pytest
import torch

import simgpu
from viaduct.common.local_steps import tensor_lists
from viaduct.common.local_steps.late_outer import LateOuter
from viaduct.common.local_steps.outer import Outer
from viaduct.common.native import topk
from viaduct.common.native.link import ENCODINGS
from viaduct.common.settings import LocalSteps, Settings
from viaduct.common.tensors import codecs, topk_codec
from viaduct.torchrun.gradients.codec import _load

GPU = simgpu.DEVICE
ROUNDS = LocalSteps(4, 0, 0.7, 0.6)


def hard_values(count):
    def among(*values):
        return torch.tensor(values)[torch.randint(len(values), (count,))]

    def nudged(values):
        return (values.view(torch.int32) + among(-1, 0, 1).int()).view(torch.float32)

    normal, bits = torch.randn(count), torch.randint(-1 << 31, 1 << 31, (count,)).int()
    any_float, seldom = bits.view(torch.float32), torch.rand(count) < 0.01
    scales = (torch.rand(count // 128 + 1) + 1).bfloat16().float().repeat_interleave(128)[:count]
    return [normal, normal ** 15, normal * seldom, normal.round(), normal * 4e-31, normal * 1e-42,
            any_float, any_float.nan_to_num(), among(0.0, -0.0), among(1e-30, -9e-31),
            among(3.4028234e38, -1e38), (bits & -0x8000).view(torch.float32),
            torch.where(seldom, among(math.nan, -math.nan, math.inf, -math.inf), normal),
            *(nudged(among(0.5, -0.5, 1.5, -2.5)).where(torch.arange(count) % 64 > 0, largest)
              * scale for largest in (7, 127) for scale in (1, scales))]


def bytes_of_c(codec, values):
    code = torch.ones(_load().viaduct_link_encoding_bytes(ENCODINGS[codec], len(values))).byte()
    _load().viaduct_link_encoding_write(ENCODINGS[codec], values.data_ptr(), len(values),
                                        code.data_ptr())
    return code


def same_bits(a, b):
    """Any NaN is as good as another."""
    return bool(((a.view(torch.int32) == b.view(torch.int32)) | a.isnan() & b.isnan()).all())


@pytest.mark.parametrize("codec", ENCODINGS)
def test_a_batch_has_the_bytes_of_the_c_code(seed, codec):
    torch.manual_seed(seed)
    tensors = [each for count in (1, 2, 63, 64, 65, 127, 128, 129, 20_001)
               for each in hard_values(count)]
    padded = [torch.cat([each, torch.zeros(-len(each) % codecs.ALIGN_ELEMENTS)])
              for each in tensors]
    flat = torch.cat(padded).to(GPU)
    with simgpu.counted() as counts:
        code = codecs.encode(codec, flat)
    assert counts["kernels"] <= 20 and not counts["waits"]
    code = code.cpu()
    for values, offset in zip(tensors, itertools.accumulate(map(len, padded), initial=0)):
        found = code[codecs.size_bytes(codec, offset):][:codecs.size_bytes(codec, len(values))]
        assert torch.equal(torch.cat([found, found.new_zeros(-len(found) % 4)]),
                           bytes_of_c(codec, values))


def code_of_c(values, density):
    code = torch.empty(topk.words(len(values), density))
    topk.encode(values.clone(), density, code)
    return code


def assert_decoded_alike(codes, density, counts):
    wanted = [torch.zeros(count) for count in counts]
    found = [each.to(GPU) for each in wanted]
    for factor in (1.0, 0.3):
        topk_codec.add_decoded([code.view(torch.uint8).to(GPU) for code in codes], density, factor,
                               found)
        for code, total in zip(codes, wanted):
            topk.add_decoded(code, density, factor, total)
    assert same_bits(torch.cat(found).cpu(), torch.cat(wanted))


@pytest.mark.parametrize("density", [1e-9, 1 / 32, 0.1, 0.25])
def test_top_k_has_the_bits_of_the_c_code(seed, density):
    torch.manual_seed(seed)
    tensors = [each for count in (1, 7, 4096, 4097, 8191) for each in hard_values(count)]
    random.Random(seed).shuffle(tensors)
    wanted = [code_of_c(each, density) for each in tensors]
    given = [each.to(GPU) for each in tensors]
    with simgpu.counted() as counts:
        found = topk_codec.encode(given, density)
    assert counts["kernels"] <= 4 * 90 and not counts["waits"], "the groups have four widths"
    assert torch.equal(torch.cat(found).cpu(), torch.cat(wanted).view(torch.uint8))
    assert_decoded_alike(wanted, density, map(len, tensors))


def test_top_k_adds_magnitudes_in_the_order_of_the_c_code():
    """The mean of the small ones is a tie, unless the two tiny ones meet before they meet the 1."""
    tensors = [torch.tensor([*order, 1e3, *[0] * 15])
               for order in itertools.permutations([1, 2**-24, 2**-53, 2**-53])]
    wanted = torch.stack([code_of_c(each, 0.25) for each in tensors])
    found = topk_codec.encode([each.to(GPU) for each in tensors], 0.25)
    assert len(wanted[:, 0].unique()) == 2
    assert torch.equal(torch.stack(found).cpu(), wanted.view(torch.uint8))


def test_a_damaged_code_is_refused_or_decoded_as_on_a_cpu(seed):
    torch.manual_seed(seed)
    draws, taken = random.Random(seed), []
    sound = [(code_of_c(torch.randn(count), 0.01), count) for count in (5, 300, 4097)]
    for code, count in ((code.clone(), count) for code, count in sound * 100):
        code.view(torch.uint8)[draws.randrange(code.nbytes)] ^= 1 << draws.randrange(8)
        try:
            topk.check(code, 0.01, count)
            taken.append((code, count))
        except ValueError as why:
            with pytest.raises(ValueError, match=str(why)):
                topk.add_decoded(code, 0.01, 1, torch.zeros(count))
    assert 0 < len(taken) < 300
    assert_decoded_alike([code for code, _ in taken], 0.01, [count for _, count in taken])


# ---- the outer step ----
KINDS = pytest.mark.parametrize(("overlap", "density"), [(0, 0), (2, 0), (0, 0.1), (2, 0.1)])


def outer_of(weights, overlap, density):
    if overlap or density:
        return LateOuter(Settings(local=ROUNDS, overlap=overlap, density=density), weights)
    return Outer(ROUNDS, weights)


def depart(outer, overlap, density):
    return outer.depart(bool(overlap), bool(density)) if overlap or density else outer.changes()


def after_rounds(device, seed, *kind):
    torch.manual_seed(seed)
    weights = {f"{shape} {dtype}": torch.randn(shape).to(device, dtype).requires_grad_()
               for shape in [(), (0,), (3,), (37, 5), (2, 3, 50)]
               for dtype in (torch.float32, torch.bfloat16)}
    outer, names = outer_of(weights, *kind), list(weights)

    def train(some):
        outer.track(some)
        outer.count_step()
        for name in some:
            weights[name].detach().add_(torch.randn(weights[name].shape).to(device))

    for frozen in (0, 4, 7):
        train(names[:-1])
        mean = {name: change * 0.3 for name, change in depart(outer, *kind).items()}
        if kind[0]:
            train(names)
        outer.apply(mean, last=False)
        weights[names[frozen]].requires_grad_(False)
    state = outer.state_dict()
    return torch.cat([tensor.detach().cpu().float().flatten()
                      for each in (weights, *state.values()) if isinstance(each, dict)
                      for tensor in each.values()])


@KINDS
def test_the_outer_step_has_the_bits_of_a_cpu(seed, monkeypatch, overlap, density):
    monkeypatch.setattr(tensor_lists, "MOST_ELEMENTS", 100)
    monkeypatch.setattr(tensor_lists, "COPIED_ELEMENTS", 100)
    assert same_bits(*(after_rounds(device, seed, overlap, density) for device in (GPU, "cpu")))


@KINDS
def test_the_outer_step_takes_few_kernels_and_little_memory(overlap, density):
    with simgpu.switched(stored_bytes=1024):
        weights = {str(i): torch.empty(rows, 1024, device=GPU, requires_grad=True)
                   for i, rows in enumerate([1 << 17, *[16] * 300])}
        outer = outer_of(weights, overlap, density)
        outer.track(weights)
        with simgpu.counted() as counts:
            mean = depart(outer, overlap, density)
            outer.track(weights)
            outer.count_step()
            torch.sim.reset_peak_memory_stats()
            held_bytes = torch.sim.memory_allocated()
            outer.apply(mean, last=False)
    assert counts["kernels"] < 250 and not counts["waits"]
    assert torch.sim.max_memory_allocated() - held_bytes <= 128 << 20
