"""Which tensors follow the weights, without a run. test_merges.py has the runs."""
import collections
import copy
import types

import pytest
import torch
from torch import nn

from viaduct.common.local_steps.outer import Outer
from viaduct.common.settings import LocalSteps, Settings
from viaduct.common.tensors.companions import Companions
from viaduct.common.tensors.likeness import Likeness
from viaduct.integrations.model_copies import ModelCopies
from viaduct.loop.checks.egress import Egress
from viaduct.loop.errors import SourceError
from viaduct.loop.state.frozen import Frozen
from viaduct.loop.sync.equality import by_notes
from viaduct.loop.sync.equality.buffers import Buffers
from viaduct.loop.sync.merges import companion_merge
from viaduct.loop.sync.notes import Note


def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 64), nn.LayerNorm(64), nn.LayerNorm(64), nn.Linear(64, 4))


def weights_of(model):
    return {name: each.detach().clone() for name, each in model.named_parameters()}


def judged(model, common, **named):
    return Likeness(Companions(model, named, common), common)


def test_averages_in_any_container_are_twins_and_values_of_a_rank_are_not():
    model = net()
    common = weights_of(model)
    young = {name: 0.01 * each for name, each in common.items()}       # it began as zeros
    found = judged(
        model, common, ema=young, queue=collections.deque([(0.9 * common["0.weight"]).numpy()]),
        flat=0.9 * nn.utils.parameters_to_vector(model[0].parameters()).detach(),
        my={"loss": torch.tensor(1.0), "outputs": 3 * common["0.bias"], "counts": torch.ones(4),
            "hidden": torch.randn(4, 64), "mask": common["0.weight"] > 0})
    assert found.twins == {"state/flat", "state/queue/0", *(f"state/ema/{name}" for name in young)}
    assert found.suspects - found.twins == {"state/my/hidden", "state/my/mask"}


def test_masters_of_equal_weights_go_by_order_and_a_reference_stays():
    model = net().bfloat16()
    common, reference = weights_of(model), copy.deepcopy(model)
    model[0].weight.data[0, 1] += 1     # which no sample has
    found = judged(model, common, reference=reference,
                   masters=[each.detach().float() for each in model.parameters()])
    assert found.copies == {f"state/masters/{i}": name for i, name in enumerate(common)}


def test_only_an_optimizer_with_weights_of_its_own_has_twins():
    for kind in ("AdamW", "Adagrad", "Adadelta", "Adamax", "RMSprop", "Rprop", "ASGD"):
        model = net()
        options = {"t0": 0} if kind == "ASGD" else {}
        common, optimizer = weights_of(model), getattr(torch.optim, kind)(model.parameters(),
                                                                          **options)
        for _ in range(5):
            model(torch.randn(8, 16)).square().mean().backward()
            optimizer.step()
        found = judged(model, common, optimizer=optimizer)
        assert (len(found.twins), found.copies) == (8 * (kind == "ASGD"), {}), kind


def test_moments_that_resemble_zeros_or_ones_are_no_weights():
    model = net().bfloat16()
    model[3].weight.data.zero_()        # as of an adapter that only other sites use
    common, optimizer = weights_of(model), torch.optim.SGD(model.parameters())
    for each in model[:3].parameters():
        velocity = 0.01 * torch.randn_like(each)
        each.data += velocity
        optimizer.state[each] = {"velocity": velocity, "squares": torch.full(each.shape, 0.99)}
    optimizer.state[model[3].weight] = {"velocity": torch.randn(4, 64),
                                        "squares": torch.zeros(4, 64)}
    found = judged(model, common, optimizer=optimizer)
    assert (found.twins, found.copies) == (set(), {})


def test_a_mean_keeps_masks_and_infinities():
    first, other = torch.tensor([[1, 0, -torch.inf, 0.5], [0, 1, -torch.inf, 2]])
    assert by_notes.mean_of([(2, first), (1, other)]).tolist() == [1, 0, -torch.inf, 1]


def test_a_tensor_on_which_the_ranks_of_a_site_disagree_is_named_and_stays():
    told = [{"table": {name: [bits, [2], "torch.float32", False] for name in "xy"},
             "times": dict.fromkeys("xy", companion_merge.PAUSE), "replicas": ["y"], "resting": [],
             "origins": {}} for bits in "01"]
    merged, named = companion_merge.decide(told)
    assert (list(merged), named) == (["y"], ["x"])
    assert companion_merge.decide([told[0], {**told[1], "table": {}, "times": {}}]) == ({}, [])


def test_with_a_restricted_source_only_shareable_state_is_compared():
    model, egress = net(), Egress(["rows"])
    parameters = dict(model.named_parameters())
    outer = Outer(LocalSteps(10, 0, 1.0, 0.0), parameters)
    outer.track(parameters)
    site = types.SimpleNamespace(model=model, rank=0, share=lambda make: [make()])
    merging = companion_merge.Followers(
        Settings("a", ("a", "b")), {"rows": model[0].weight.detach() * 2}, parameters,
        frozen=Frozen(), buffers=None, group=types.SimpleNamespace(site=site), comm=None,
        notices=None, check=egress.check_state)
    with pytest.raises(SourceError, match="'rows' in state= could hold samples"):
        merging.look(outer, last=True)
    egress.shareable.add("rows")
    assert merging.look(outer, last=True).value


def test_means_below_the_resolution_of_bf16_add_up():
    weight = torch.ones(1, dtype=torch.bfloat16, requires_grad=True)
    outer = Outer(LocalSteps(10, 0, 1.0, 0.0), {"w": weight})
    outer.track(["w"])
    for _ in range(4):      # in each round, one of four sites moves by the smallest step
        outer.apply({"w": outer.changes()["w"] - 2 ** -7 / 4}, last=False)
    assert weight == 1 + 2 ** -7


def test_late_buffers_replace_a_codebook_and_not_a_counter():
    site = types.SimpleNamespace(rank=0, gather=lambda data: [data])
    first, own = ({"codes": torch.full((2,), value), "steps": torch.tensor(5)} for value in (1, 2))
    (listed, data), buffers = Buffers(site, first.copy).pack(), Buffers(site, own.copy)
    then = buffers.checksums()
    own["steps"] += 2
    buffers.take(Note({"buffers": listed}, data), then)
    assert (own["codes"].tolist(), own["steps"]) == ([1, 1], 7)


def test_a_copy_between_prepare_and_the_join_gets_the_first_weights():
    model = net()
    earlier, copies = copy.deepcopy(model), ModelCopies()
    target, head, norm = copy.deepcopy(model), copy.deepcopy(model[3]), nn.LayerNorm(64)
    with copies.following([model]):
        model.load_state_dict({name: each + 1 for name, each in weights_of(model).items()})
    for found, wanted in (target, model), (head, model[3]), (earlier, net()), (norm, net()[1]):
        torch.testing.assert_close(weights_of(found), weights_of(wanted), rtol=0, atol=0)
