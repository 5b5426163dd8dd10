"""The rules about faulty rounds, votes and spikes, and what a site can mend by itself."""
import copy
import math
import random
import types

import pytest
import torch

from viaduct.common.local_steps.outer import Outer
from viaduct.common.settings import LocalSteps
from viaduct.loop.stepping.learned import Learned
from viaduct.loop.stepping.spike_policy import Spikes, Window
from viaduct.loop.sync.merges import mending
from viaduct.loop.sync.sites import drift
from viaduct.loop.sync.sites.health_policy import NanOrigin, Record, Report, Round, outliers

CALM = Round(norm=10.1, common_norm=10, tensors=4, push=1)


@pytest.mark.parametrize(("rounds", "change", "is_fault"), [
    (6, {}, True), (3, {}, False), (6, {"norm": 25}, False), (6, {"tensors": 5}, False),
    (6, {"push": 3}, False)])
def test_only_growth_without_an_explanation_is_a_fault(rounds, change, is_fault):
    record = Record()
    for _ in range(rounds):
        record.note_sound(CALM)
    assert record.has_exploded(CALM._replace(**{"norm": 50, **change})) == is_fault


@pytest.mark.parametrize(("norms", "push"), [
    ([1, 0.8, 0.6, 0.4, 0.2, 0.1, 0.01, 0.2], 0), ([1, 0.8, 0.6, 0.4, 0.3, 0.2, 0.2, 1], 0),
    ([0.001] * 7 + [0.03], 4 * 0.01)], ids=["through zero", "earlier weights", "late start"])
def test_small_weights_may_grow_many_times(norms, push):
    record = Record()
    for before, after in zip(norms, norms[1:]):
        last, now = copy.copy(record), Round(after, before, 4, push)
        assert not record.has_exploded(now)
        record.note_sound(now)
    assert last.has_exploded(now._replace(norm=4))


@pytest.mark.parametrize(("norms", "writes", "grown", "wanted"), [
    ((1, 9), (5, 5), "b", "b"), ((1, 9), (5, 6), "b", ""), ((9, 99), (5, 5), "ab", ""),
    ((2.9, 3.1), (5, 5), "b", ""), ((9, 1), (6, 5), "a", ""), ((9, 1), (5, 5), "a", "a")])
def test_growth_is_a_fault_beside_a_calm_site_with_as_many_writes(norms, writes, grown, wanted):
    reports = {site: Report(norm, count, 0) for site, norm, count in zip("ab", norms, writes)}
    assert outliers(reports, grown) == list(wanted)


def test_strikes_count_in_a_row_and_only_while_others_pass():
    record = Record()
    for merge in [(True, True), (False, True), (True, True), (True, False), (True, False)]:
        record.note_merge(*merge)
        assert not record.is_last_strike
    record.note_merge(True, True)
    assert record.is_last_strike


@pytest.mark.parametrize(("norms", "winner", "is_vote"), [
    ((1, 1.00001), "a", False), ((1, 1.05), "a", False), ((1, 2), None, False),
    ((1.00001, 1, 1), "b", False), ((1.05, 1.00001, 1), "b", True), ((1, 1, 9), "a", True),
    ((1, 1, 2, 2), None, False)])
def test_the_vote_allows_for_rounding(norms, winner, is_vote):
    digests = {site: {"weight": (str(norm), norm)} for site, norm in zip("abcd", norms)}
    assert drift.winner(digests) == winner
    assert drift.has_outvoted(digests, winner or "a") == is_vote


@pytest.mark.parametrize(("norms", "wanted"), [
    ((1, 1), {"a": ["ema"]}), ((1, 1, 1), {"a": ["ema"]}), ((1, 2), {}),
    ((1.00001, 1, 1), {"b": ["weight"], "a": ["ema"]}), ((9, 1, 1), {"b": ["ema", "weight"]})])
def test_an_average_of_the_first_rank_alone_has_no_vote(norms, wanted):
    digests = {site: {"weight": (str(norm), norm), "ema": ("new", 5) if site == "a" else ("old", 1)}
               for site, norm in zip("abc", norms)}
    assert drift.sources(digests, {"ema"}) == wanted


@pytest.mark.parametrize(("key", "is_trained", "returns"), [
    ("best", False, False), ("model_best", False, False), ("KeepBest", False, False),
    ("asbestos", False, True), ("best_response", True, True)])
def test_a_rollback_spares_only_an_untrained_copy_of_the_best_weights(key, is_trained, returns):
    model, other = torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2)
    optimizer = torch.optim.SGD((other if is_trained else model).parameters(), 0.1)
    frozen = types.SimpleNamespace(unchanged=lambda *_: ())
    learned = Learned(model, {key: other, "optimizer": optimizer}, frozen, None)
    saved = learned.take()
    other.bias.data += 1
    other.running_mean += 1
    learned.put(saved)
    assert other.bias[0] == other.running_mean[0] == (0 if returns else 1)
    assert Learned.entries(saved) == [key] * returns


def alarms(seed, course):
    """course: gives a window from its index and the usual loss."""
    draw, spikes = random.Random(seed), Spikes()
    floor, noise = draw.choice([0, 0.1, 2]), draw.uniform(0, 0.1)
    losses = [(floor + 5 * 0.9 ** i) * draw.lognormvariate(0, noise) for i in range(120)]
    return [i for i, loss in enumerate(losses) if spikes.see({"a": Window(*course(i, loss))})]


HEALTHY = {
    "steady": lambda i, loss: (loss, 1, ""),
    "negative": lambda i, loss: (loss - 9, 1, ""),
    "restart": lambda i, loss: (loss + 4 * (i >= 80), 1 + 9 * (i >= 80), ""),
    "thawing": lambda i, loss: (loss + 4 * (i >= 80), 1, str(i >= 80)),
    "brief": lambda i, loss: (loss + 9 * (i in (80, 81)), 1, ""),
    "overflows": lambda i, loss: (math.inf if 80 <= i < 85 else loss, 1, ""),
    "bursts near zero": lambda i, loss: (loss + 0.05 * (80 <= i < 90), 1, ""),
    "curriculum": lambda i, loss: (loss + max(i - 60, 0) / 20, 1, "")}


@pytest.mark.parametrize("name", HEALTHY)
def test_a_healthy_course_is_no_spike(name):
    assert not any(alarms(seed, HEALTHY[name]) for seed in range(50))


def test_a_lasting_rise_is_a_spike_in_its_third_window():
    for seed in range(50):
        assert alarms(seed, lambda i, loss: (loss + 4 * (i >= 80), 1, ""))[0] == 82


def step(model, optimizer, value):
    optimizer.zero_grad()
    model(torch.full((2, 3), value)).square().sum().backward()
    optimizer.step()


def mend(model, named, copies=()):
    outer = Outer(LocalSteps(4, 0, 0.7, 0.6), dict(model.named_parameters()))
    outer.track(["weight", "bias"])
    return mending.mend(model, named, outer, copies=dict(copies), shares_buffers=True)


@pytest.mark.parametrize("name", ["AdamW", "SGD", "Adagrad", "RMSprop", "NAdam", "Rprop"])
def test_a_mended_optimizer_steps_as_a_new_one(name):
    model = torch.nn.Linear(3, 2)
    other = copy.deepcopy(model)
    used, new = (getattr(torch.optim, name)(each.parameters(), 0.1,
                                            **({"momentum": 0.9} if name == "SGD" else {}))
                 for each in (model, other))
    step(model, used, math.nan)
    model.load_state_dict(other.state_dict())
    assert not mend(model, {"optimizers": [used]})
    step(model, used, 1.0)
    step(other, new, 1.0)
    assert torch.equal(model.weight, other.weight)


def test_masters_averages_and_a_scaler_are_mended_but_unknown_state_is_named():
    class Own(torch.optim.SGD):
        pass

    model = torch.nn.Linear(3, 2)
    optimizer, scaler = Own(model.parameters(), 0.1), torch.amp.GradScaler("cpu", 1e-9)
    master = optimizer.state[model.weight]["master"] = torch.full((2, 3), math.nan)
    named = {"own": optimizer, "scaler": scaler,
             "average": [each.detach() * math.nan for each in model.parameters()]}
    assert mend(model, named) == "state/own"
    assert not mend(model, named, {"state/own/state/weight/master": "weight"})
    assert torch.equal(master, model.weight) and torch.equal(named["average"][1], model.bias)
    assert scaler.get_scale() == 65536


@pytest.mark.parametrize(("bad_sites", "notices"), [
    (["b", *["ab"] * 9], 1), (["b", "ab", "ab", ""] * 9, 0), (["b"] * 9, 0),
    (["b", "", *["ab"] * 9], 0)], ids=["spreads", "skipped", "stays", "diverges"])
def test_only_a_nan_that_spreads_and_lasts_is_traced(bad_sites, notices):
    origin = NanOrigin()
    assert notices == sum(
        origin.hear(step, [(site, math.nan if site in bad else 1) for site in "ab"])
        + origin.hear(step, []) for step, bad in enumerate(bad_sites))
