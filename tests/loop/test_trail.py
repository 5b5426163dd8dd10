"""Averages and snapshots of a whole model, without a run. test_merges.py has the runs."""
import copy

import pytest
import torch
from torch import nn

from viaduct.common.tensors.companions import Companions
from viaduct.common.tensors.likeness import Likeness
from viaduct.common.tensors.trail import AVERAGE, Trail


@pytest.mark.parametrize(("dtype", "of_copies", "trained"), [
    (torch.float32, torch.float32, ""), (torch.float32, torch.float32, "layers.2."),
    (torch.bfloat16, torch.float32, ""), (torch.bfloat16, torch.bfloat16, ""),
    (torch.float32, torch.float64, "")])
def test_layers_that_begin_equal(dtype, of_copies, trained):
    torch.manual_seed(0)
    model = nn.TransformerEncoder(nn.TransformerEncoderLayer(16, 2, 32, batch_first=True), 6)
    weights = {name: each for name, each in model.to(dtype).named_parameters() if trained in name}
    decays = {"slow": 0.9999, "quick": 0.8} if of_copies.itemsize > 2 else {"quick": 0.8}
    named = {name: copy.deepcopy(model).to(of_copies) for name in (*decays, "best")}
    optimizer, trail = torch.optim.AdamW(weights.values(), 0.003), Trail()
    companions = Companions(model, named, weights)
    alike = Likeness(companions, weights).twins
    twins = {name: each for name, each in companions.found.items()
             if name in alike and name.startswith("state/")}
    trail.begin(twins, weights)
    for step in range(1, 21):
        for each in weights.values():
            each.grad = torch.randn_like(each)
        optimizer.step()
        for name, decay in decays.items():
            for own, each in zip(named[name].parameters(), model.parameters()):
                own.data.mul_(decay).add_(each.data.to(own), alpha=1 - decay)
        if step == 13:
            named["best"].load_state_dict(model.state_dict())
        trail.count_step()
        if step % 5 == 0:
            trail.review(twins, weights)
    origins = trail.origins(twins, {name: each.group for name, each in twins.items()})
    assert {(name.split("/")[1], *each) for name, each in origins.items()} == {
        ("best", "13"), *((name, AVERAGE) for name in decays)}
