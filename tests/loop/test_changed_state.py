"""What a resume makes of a changed script and of other data, without a run."""
import copy
import random
import sys
import time
import types

import pytest
import torch
from readers import Host, Readers, through_json
from state_rig import Rig, ViaductError, net, train, weights
from torch.optim import lr_scheduler as rates

import viaduct
from viaduct.consistency import facts
from viaduct.loop.data import changes
from viaduct.loop.data.loader import Loader
from viaduct.loop.stepping.change_notices import notices_of

STEPS = 5


def steps(rig, count=STEPS):
    for step in range(count):
        train(rig.model, [rig.named["o"]], [step])
        if "s" in rig.named:
            rig.named["s"].step()


@pytest.fixture
def resume(tmp_path, monkeypatch):
    """script(model, is_new) returns its state. Gives both rigs, and the notices."""
    def start(script, is_new):
        model = net()
        rig = Rig(tmp_path, model, {"o": sgd(model), **(script(model, is_new) or {})})
        rig.state.note_first_values(1)
        return rig

    def both(script, words=(), loop=steps, top=id, between=id):
        monkeypatch.setattr(sys, "argv", ["train.py"])
        old = start(script, False)
        loop(old)
        old.seal()
        sys.argv += words
        new = start(script, True)
        between(new)
        source = new.seals.open(1)
        found = new.state.changes_since(source)
        new.state.restore(source, 7, True, found)
        top(new)
        new.state.restore(source, 7, False, found)
        return old, new, dict(notices_of(found, False))

    return both


def sgd(model, rate=0.1):
    return torch.optim.SGD(model.parameters(), rate, momentum=0.9)


def options(rig):
    return rig.named["o"].state_dict()["param_groups"]


class Average:
    def __init__(self, decay):
        self.decay, self.count = decay, 0

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def test_an_unchanged_script_keeps_what_its_loop_has_set_and_gets_no_notice(resume):
    def script(model, is_new):
        model[0].requires_grad_(False)
        optimizer = sgd(model[2])
        return {"o": optimizer, "began": time.time(), "clock": time.monotonic(),
                "s": rates.LambdaLR(optimizer, lambda _: 1 + is_new)}       # as from run.step

    def loop(rig):
        steps(rig)
        rig.named["o"].add_param_group({"params": rig.model[0].requires_grad_().parameters()})
        rig.model.eval()

    old, new, told = resume(script, loop=loop)
    assert not told and new.model[0].weight.requires_grad and not new.model.training
    assert options(new) == options(old)
    assert new.named["began"] == old.named["began"]


@pytest.mark.parametrize("words", [[], ["--epochs", "2"]])
def test_a_later_checkpoint_that_the_script_loads_moves_no_counter(resume, words):
    def script(model, is_new):
        optimizer = sgd(model)
        named = {"o": optimizer, "s": rates.OneCycleLR(optimizer, 0.1, 20), "bad": 2 * is_new}
        steps(types.SimpleNamespace(model=model, named=named), (STEPS + 3) * is_new)
        return named

    old, new, told = resume(script, words)
    assert (new.named["s"].last_epoch, new.named["bad"], options(new)) == (STEPS, 0, options(old))
    assert "new_value_counts" not in told


def test_a_file_of_the_script_counts_under_a_librarys_name(monkeypatch, tmp_path):
    for name, file in ("__main__", "train.py"), ("torch.patched", "patched.py"):
        monkeypatch.setitem(sys.modules, name, types.SimpleNamespace(__file__=str(tmp_path / file)))
    assert set(facts.script_paths()) == {"the-script", "patched.py"}


def test_what_an_unchanged_script_does_only_at_its_first_start_stays(resume, monkeypatch, tmp_path):
    (tmp_path / "train.py").write_text("if not run.resumed: find_rate(); freeze()")
    monkeypatch.setattr(facts, "script_paths", lambda: {"the-script": tmp_path / "train.py"})

    def script(model, is_new):
        model[0].requires_grad_(is_new)
        return {"o": (optimizer := sgd(model, 0.1 + is_new)), "s": rates.StepLR(optimizer, 2)}

    old, new, told = resume(script)
    assert options(new) == options(old) and not new.model[0].weight.requires_grad
    assert list(told) == ["saved_value_counts"]


@pytest.mark.parametrize("splits", [True, False])
def test_a_rank_with_more_or_fewer_stages_keeps_their_moments(resume, splits):
    def script(model, is_new):
        return {"o": [sgd(part) for part in (model[::2] if is_new == splits else [model])]}

    old, new, told = resume(script, loop=lambda rig: train(rig.model, rig.named["o"], [0]))
    was, now = ([slot["momentum_buffer"].tolist() for each in rig.named["o"]
                 for slot in each.state.values()] for rig in (old, new))
    assert was == now and len(now) == 4 and not told


def test_a_scheduler_whose_step_needs_an_argument_is_not_repeated(resume):
    class ByLoss(rates.ExponentialLR):
        def _initial_step(self):
            self.last_epoch = 0

        def step(self, loss):
            self.last_epoch += 1

    def script(model, is_new):
        return {"o": (optimizer := sgd(model)), "s": ByLoss(optimizer, 0.5 + is_new / 4)}

    schedule = resume(script, loop=lambda rig: rig.named["s"].step(1.0))[1].named["s"]
    assert (schedule.last_epoch, schedule.gamma) == (1, 0.75)


def test_flags_count_in_both_ways_unless_the_epoch_sets_them(resume):
    def script(model, is_new):
        model[2 * is_new].requires_grad_(False)
        model.train(not is_new)

    old, new, told = resume(script, top=lambda rig: rig.model[0].train())
    assert [layer.training for layer in new.model] == [True, False, False]
    steps(new)
    assert weights(new.model[2]) == weights(old.model[2])
    assert weights(new.model[0]) != weights(old.model[0])
    assert "0.weight.requires_grad and 1 like it (True instead of" in told["new_value_counts"]


@pytest.mark.parametrize("make", [
    lambda o, n: rates.CosineAnnealingLR(o, n, 0.01), lambda o, n: rates.OneCycleLR(o, n, n),
    lambda o, n: rates.MultiStepLR(o, [n // 3]),
    lambda o, n: rates.SequentialLR(o, [rates.LinearLR(o), rates.PolynomialLR(o, n)], [n // 5])])
def test_a_schedule_is_where_the_new_script_would_have_brought_it(resume, make):
    def script(model, is_new):
        optimizer = sgd(model, 0.1 + is_new / 10)
        return {"o": optimizer, "s": make(optimizer, 10 + 10 * is_new)}

    _, new, told = resume(script)
    plain = types.SimpleNamespace(model=(model := net()), named=script(model, True))
    steps(plain, STEPS + 3)
    steps(new, 3)
    assert options(new) == options(plain)
    assert list(told) == ["new_value_counts"]


def test_without_its_schedule_the_scripts_rate_counts(resume):
    def script(model, is_new):
        return {} if is_new else {"o": (optimizer := sgd(model)), "s": rates.StepLR(optimizer, 1)}

    assert options(resume(script)[1]) == sgd(net()).state_dict()["param_groups"]


@pytest.mark.parametrize("rate", [0.02, 0.03])
def test_another_rate_between_two_loops_is_named(resume, rate):
    def second_loop(rig, rate=0.02):
        rig.named["o"].param_groups[0]["lr"] = rate
        rig.state.note_first_values(1)

    _, _, told = resume(lambda *_: {}, ["-x"], second_loop, between=lambda r: second_loop(r, rate))
    assert ["lr (0.02, not 0.03)" in text for text in told.values()] == [True] * (rate == 0.03)


def test_a_checkpoint_without_first_values_names_what_differs(tmp_path):
    Rig(tmp_path, (model := net().requires_grad_(False)), {"o": sgd(model)}).seal()
    new = Rig(tmp_path, (model := net()), {"o": sgd(model, 0.2)})
    new.state.note_first_values(1)
    found = new.state.changes_since(source := new.seals.open(1))
    new.state.restore(source, 7, False, found)
    ((kind, text),) = notices_of(found, False)
    assert kind == "saved_value_counts" and "requires_grad" in text and "(0.1, not 0.2)" in text
    assert "0.2" not in dict(notices_of(found, withholds=True))[kind]


def test_groups_may_split_come_and_go(resume):
    def script(model, is_new):
        w, b, v, c = model.parameters()
        groups = [{"params": [c], "lr": 0.3}, {"params": [w]}, {"params": [b], "betas": (0.5, 0.6)}]
        return {"o": torch.optim.Adam(groups if is_new else [w, b, v], 0.1)}

    _, new, _ = resume(script)
    steps(new, 1)
    assert [(group["lr"], group["betas"][0], int(new.named["o"].state[p]["step"]))
            for group in new.named["o"].param_groups for p in group["params"]] == [
        (0.3, 0.9, 1), (0.1, 0.9, STEPS + 1), (0.1, 0.5, STEPS + 1)]


def test_stated_values_count_and_the_others_are_named(resume):
    def script(model, is_new):
        model.register_buffer("temperature", torch.tensor([0.3, 0.7][is_new]))
        model.register_buffer("table", torch.arange(20 + is_new), persistent=False)
        model.register_buffer("classes", torch.arange(20) + is_new)
        return {"ema": Average([0.9, 0.99][is_new]), "drawn": 48211 + is_new, "moved": int(is_new),
                "teacher": net(int(is_new)).requires_grad_(False), "key": f"secret{is_new}",
                "scaler": torch.amp.GradScaler("cpu", growth_interval=10 + is_new)}

    def loop(rig):
        rig.named["ema"].count = rig.named["moved"] = 4

    _, new, told = resume(script, ["--decay=0.99", "7e-1"], loop)
    assert vars(new.named["ema"]) == {"decay": 0.99, "count": 4}
    assert (new.model.temperature, new.named["scaler"].get_growth_interval()) == (0.7, 11)
    assert (new.named["drawn"], new.named["moved"], new.model.classes[0]) == (48211, 4, 0)
    for name in ("drawn (48211, not 48212)", "moved", "classes", "teacher.0.weight", "key", "seed"):
        assert name in told["saved_value_counts"]
    assert "secret" not in f"{told} {new.state.capture(None, ()).tree['first']}"


def test_a_table_that_no_state_dict_has_follows_an_edited_script(resume):
    def script(model, is_new):
        model.register_buffer("table", torch.arange(20 + is_new), persistent=False)

    assert resume(script, ["--longer"])[1].model.table.tolist() == list(range(21))


def test_state_may_come_go_and_change_its_class(resume):
    def script(model, is_new):
        if not is_new:
            return {"old": net(), "ema": None, "list": [Average(1)], "my": {"a": 0}}
        return {"o": torch.optim.Adam(model.parameters()), "ema": copy.deepcopy(model),
                "list": [Average(1), Average(2)], "my": {"a": 0, "b": 1}, "count": 3}

    def loop(rig):
        steps(rig)
        rig.named["list"][0].count = rig.named["my"]["a"] = 9

    old, new, told = resume(script, loop=loop)
    assert weights(old.model) == weights(new.model) != weights(new.named["ema"]) == weights(net())
    assert [each.count for each in new.named["list"]] == [9, 0]
    assert (new.named["my"], new.named["count"], new.named["o"].state) == ({"a": 9, "b": 1}, 3, {})
    assert ": count, ema, list.1, o." in told["state_added"] and ": old" in told["state_dropped"]
    with pytest.raises(ViaductError, match="has no '3.bias'"):
        resume(lambda model, is_new: is_new and model.append(torch.nn.Linear(2, 2)) and {})


# ---- data ----
def read_in_turns(turns, count=2):
    """Each turn is a resume: data, options and batches. Gives the rows, notices and ledger."""
    rows, told, saved = [], [], None
    for data, options, batches in turns:
        readers = Readers.of(count, data, batch_size=2, collate_fn=list, **options)
        for loader in readers.loaders.values() if saved else ():
            told += changes.Continuation([loader], [copy.deepcopy(saved)]).follow()
        readers.begin()
        for _, taken in zip(range(batches), iter(readers.next, None)):
            rows += [row for batch in taken.values() for row in batch]
            readers.commit()
        saved = through_json(changes.saved_form(readers.first))
    return rows, told, readers.first.ledger()


def shards(count):
    return viaduct.Shards(range(count), lambda shard, seed: random.Random(seed).sample(
        range(12 * shard, 12 * shard + 12), 12))


@pytest.mark.parametrize("make", [lambda count: range(12 * count), shards])
def test_with_more_data_and_other_seeds_each_sample_still_comes_once(make):
    for dice in map(random.Random, range(40)):
        sizes = sorted(dice.choices(range(6, 16), k=3))
        turns = [(make(size), {"shuffle": dice.random() < 0.7, "seed": dice.randrange(2)}, batches)
                 for size, batches in zip(sizes, (dice.randint(1, 9), dice.randint(0, 3), 999))]
        rows, _, ledger = read_in_turns(turns, dice.randint(1, 3))
        assert sorted(rows) == list(range(12 * sizes[-1]))
        assert ledger == {"passes": 1, "missing": 0, "duplicated": 0}
    same, other = (read_in_turns([(make(12), {"shuffle": True, "seed": 1}, 2),
                                  (make(12), {"shuffle": True, "seed": seed}, 999)])
                   for seed in (1, 2))
    assert same[0] != other[0] and not same[1] and "another order" in other[1][0]


def test_less_data_and_an_own_sampler():
    rows, _, _ = read_in_turns([(range(40), {"shuffle": True}, 3),
                                (range(20), {"shuffle": True}, 99)], 1)
    assert len(rows) == len(set(rows)) and set(rows) >= set(range(20))
    _, told, ledger = read_in_turns([(range(40), {"sampler": list(range(40))}, 5),
                                     (range(40), {"sampler": list(range(40))[::-1]}, 99)])
    assert ledger["missing"] == ledger["duplicated"] == 10 and "estimate" in told[0]
    rows, told, _ = read_in_turns([(shards(6), {}, 3), (shards(4), {}, 99)])
    assert sorted(rows[12:]) == list(range(48)) and "begins a new pass" in told[0]


def test_a_new_loader_may_stand_before_the_saved_one():
    old = Loader(Host(), range(8), 2)
    next(batches := iter(old))
    loaders = [Loader(Host(), range(count), 2) for count in (6, 8)]
    told = changes.Continuation(loaders, [changes.saved_form(old)]).follow()
    assert [next(iter(each)).tolist() for each in loaders] == [[0, 1], next(batches).tolist()]
    assert told == ["loader 1 is new, and begins with its first sample"]
