"""The comparison of optimizers and weights, with ranks that take turns in one process."""
import pytest
import torch
from torchrun import fake

from viaduct.torchrun.equal.exchange import Exchange
from viaduct.torchrun.equal.training import Training

OPTIMIZERS, WEIGHTS = "optimizers_differ", "weights_differ"


def train(training, seed=0, data=0, width=8, rate=lambda step: 0.1, clip=1.0, drift=0.0, sums=1,
          dtype=torch.float32, is_constant=False, merges=None, **options):
    """data: the seed of the gradients. merges: the ranks of local steps."""
    torch.manual_seed(seed)
    weights = list(torch.nn.Linear(width, 4, dtype=dtype).parameters())
    optimizer = torch.optim.SGD(weights, 1.0, **options)
    torch.manual_seed(data)
    for step in range(1, 201):
        for weight in weights:
            weight.grad = clip * (torch.ones_like if is_constant else torch.randn_like)(weight)
            weight.data *= 1 + drift * (step == 150)
        for _ in range(sums):
            training.treat([], weights[0])
        optimizer.param_groups[0]["lr"] = rate(step)
        optimizer.step()
        training.after_step(optimizer)
        if merges:
            training.after_merge("model", merges, weights)


CASES = {
    "equal": ({}, {}, set()),
    "rounding and kernels": ({}, {"drift": 1e-6, "foreach": True}, set()),
    "shards": ({}, {"seed": 1, "data": 1}, set()),
    "shards with a trivial loss": ({"is_constant": True}, {"seed": 1}, set()),
    "stages with their own rates": ({}, {"width": 6, "rate": lambda _: 0.2}, set()),
    "uneven inputs": ({}, {"data": 1, "sums": 2, "rate": lambda step: 0.1 / step}, set()),
    "local steps": ({"merges": [0, 1]}, {}, set()),
    "local steps of other shards": ({"merges": [0, 2]}, {"merges": [1, 3], "seed": 1}, set()),
    "local steps from other weights": ({"merges": [0, 1]}, {"seed": 1}, {WEIGHTS}),
    "decay": ({}, {"weight_decay": 0.1}, {OPTIMIZERS, WEIGHTS}),
    "stages of equal shapes with their own decay": ({}, {"weight_decay": 0.1, "data": 1}, set()),
    "decay with a trivial loss": ({"is_constant": True}, {"weight_decay": 0.1}, {OPTIMIZERS}),
    "schedule": ({}, {"rate": lambda step: 0.1 / (1 + step // 50)}, {OPTIMIZERS, WEIGHTS}),
    "a schedule by each rank's clock": ({}, {"rate": lambda _: 0.0999999}, set()),
    "clipping": ({}, {"clip": 0.7}, {WEIGHTS}),
    "no seed": ({"dtype": torch.bfloat16}, {"seed": 1}, {WEIGHTS}),
    "a late change": ({}, {"drift": 0.05}, {WEIGHTS}),
    "a drift that hardware can cause": ({}, {"drift": 0.003}, {"weights_drifted"}),
}


@pytest.mark.parametrize(("both", "second", "kinds"), CASES.values(), ids=CASES)
def test_notices(both, second, kinds):
    world, told, exchanges = fake.World(1, 1), ({}, {}), []
    for place, options, own in zip(world.places, (both, {**both, **second}), told):
        exchanges.append(Exchange(place, fake.FakeMail(world, place), own.setdefault))
        train(Training(exchanges[-1].outbox.append, "merges" in both), **options)
    for exchange in exchanges * 2:
        exchange.turn()
    assert set(told[0]) == kinds and told[0] == told[1]


@pytest.mark.parametrize(("rate", "kinds"), [(0.1, set()), (0.2, {OPTIMIZERS, WEIGHTS})])
def test_each_rank_compares_its_own_stage(rate, kinds):
    world, told, exchanges = fake.World(2, 2), {}, []
    for place, options in zip(world.places, ({}, {"width": 6}, {},
                                             {"width": 6, "rate": lambda _: rate})):
        exchanges.append(Exchange(place, fake.FakeMail(world, place), told.setdefault))
        train(Training(exchanges[-1].outbox.append, False), **options)
    for exchange in exchanges * 2:
        exchange.turn()
    assert set(told) == kinds


def test_unusual_parameters_do_not_disturb_a_step():
    table, freed = torch.nn.Embedding(4, 4, sparse=True), torch.ones(99, requires_grad=True)
    others = [torch.ones(size, dtype=dtype, requires_grad=True)
              for size, dtype in ((0, torch.float32), (3, torch.complex64), ((), torch.float16))]
    sum(each.sum().abs() for each in (table(torch.tensor(1)), freed, *others)).backward()
    freed.untyped_storage().resize_(0)
    given = []
    training = Training(given.append, False)
    for weights in [table.weight, *others], [freed], torch.nn.LazyLinear(2).parameters():
        training.after_step(torch.optim.SGD(weights, 0.1))
    assert [len(probe.weights) for probe in given] == [1, 0, 0]


def test_an_error_costs_one_probe_and_one_line(capsys):
    class Unhashable(torch.optim.SGD):
        __hash__ = None

    given, weights = [], [torch.ones(2, requires_grad=True)]
    training = Training(given.append, False)
    training.after_step(torch.optim.SGD(weights, 0.1))
    assert not capsys.readouterr().err
    for kind in Unhashable, Unhashable, torch.optim.SGD:
        training.after_step(kind(weights, 0.1))
    training.after_merge("model", [0, 1], weights)
    (line,) = capsys.readouterr().err.splitlines()
    assert "left out a comparison" in line and "unhashable" in line and len(given) == 3
