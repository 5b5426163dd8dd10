"""What a script names comes back with its types and bits, or is refused with its path."""
import collections
import copy
import dataclasses
import enum
import functools
import math
import random
from pathlib import Path
from types import SimpleNamespace

import numpy
import pytest
import torch
from state_rig import Rig, ViaductError, bits, exact, label, net, train, weights
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.optim import lr_scheduler, swa_utils

from viaduct.loop.state import frozen

pytestmark = pytest.mark.filterwarnings("ignore:Optimizer.load_state_dict currently casts")
both = pytest.mark.parametrize("stored", [False, True], ids=["seal", "checkpoint"])
Pair = collections.namedtuple("Pair", "left right")
Phase = enum.Enum("Phase", "WARM COOL")


@dataclasses.dataclass
class Progress:
    best: float = math.inf
    seen: list = dataclasses.field(default_factory=list)


def values():
    tensors = [torch.arange(48, dtype=torch.uint8).view(dtype) for dtype in (
        torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.int64, torch.int16,
        torch.int8, torch.uint16, torch.complex64, torch.complex128, torch.float8_e4m3fn)]
    return {
        "scalars": [None, True, 1, 1.0, -0.0, math.inf, math.nan, "é\ud800", 2j, range(1, 9, 2)],
        "big": [-1 << 20000, 1 << 64, 3], (1, ("a", None)): {1: 1, "1": 2, 1.5: (), b"k": []},
        "ordered": collections.OrderedDict(b=1, a=2), "counter": collections.Counter({30: 1}),
        "default": collections.defaultdict(list, a=[1]), "sets": [{1, 2}, frozenset({(1, 2)})],
        "deque": collections.deque([1.5], maxlen=3), "bytes": [b"", b"ab" * 99, bytearray(b"x")],
        "arrays": [numpy.arange(60.0).reshape(6, 10).T, numpy.array(["ab"]), numpy.zeros((0, 2)),
                   numpy.array(3), numpy.float64(0.1), numpy.bool_(True), numpy.int8(-3)],
        "torch": [torch.Size([2, 3]), torch.bfloat16, torch.device("cpu")], "tensors": tensors,
        "views": [torch.tensor(True), torch.empty(0, 3), torch.arange(12.0).view(3, 4).T,
                  torch.arange(9)[::2], torch.ones(1).expand(3), torch.tensor([1j]).conj(),
                  torch.eye(3).to_sparse()],
        "a/b": torch.ones(2), "a": {"b": torch.zeros(2)},
        "classes": [Pair(1, [2]), Phase.COOL, Progress(1.0, [2]), SimpleNamespace(a=1), Path("x")]}


@both
def test_values_keep_their_types_and_bits(tmp_path, stored):
    rig = Rig(tmp_path, net(), {"my": None})
    rig.seal(2)
    rig.named["my"] = values()
    rig.seal(own={"position": (3, torch.ones(2))})
    rig.save()
    again = Rig(tmp_path, net(1), {"my": None})
    own, _ = again.restore(stored=stored)
    found = again.named["my"]
    assert exact(found) == exact(values())
    assert exact(own) == exact({"position": (3, torch.ones(2))})
    assert found["deque"].maxlen == 3 and found["default"].default_factory is list
    assert found["views"][2].stride() == (1, 4) and found["arrays"][0].flags.f_contiguous
    assert weights(again.model) == weights(rig.model)
    found["tensors"][0].zero_()     # no view of the file
    again.restore(stored=stored)
    assert exact(again.named["my"]) == exact(values())


def test_the_scripts_own_objects_are_restored_in_place(tmp_path):
    def script():
        model, data, shared = net(), torch.arange(8.0).view(2, 4), []
        named = {"it": 0, "total": torch.zeros(2), "progress": Progress(), "twice": [shared] * 2,
                 "space": SimpleNamespace(hidden=None, counts=numpy.zeros(3)), "model": model,
                 "my": {"last": data[0], "best": model.state_dict(), "stale": 1, "view": None},
                 "parted": [[]] * 2, "scale": nn.Parameter(torch.ones(()))}
        return Rig(tmp_path, model, named), data

    rig, _ = script()
    named = rig.named
    named["it"] += 1
    named["total"] += 2
    named["progress"].seen.append(5)
    named["twice"][0].append(1)
    named["parted"][1] = [2]
    named["space"].hidden = [torch.ones(2), torch.zeros(2)]
    named["space"].counts += 1
    named["scale"].data.fill_(3)
    named["my"].update(last=torch.ones(4), best=copy.deepcopy(rig.model.state_dict()),
                       view=rig.model.state_dict())
    del named["my"]["stale"]
    train(rig.model, [torch.optim.SGD(rig.model.parameters(), 0.1)], [0])
    rig.seal()
    assert rig.state.covers(named["total"]) and not rig.state.covers(torch.zeros(2))
    again, data = script()
    before, counts = dict(again.named), again.named["space"].counts
    again.restore()
    assert all(again.named[key] is before[key] for key in before if key != "it")
    for key in ("it", "total", "progress", "twice", "my", "parted", "scale"):
        assert exact(again.named[key]) == exact(named[key])
    assert exact(vars(again.named["space"])) == exact(vars(named["space"])) and counts[0] == 1
    assert again.named["twice"][0] is again.named["twice"][1]
    assert again.named["my"]["view"]["0.bias"].data_ptr() == again.model[0].bias.data_ptr()
    # Neither was overwritten through the tensors that `last` and `best` began with.
    assert weights(again.model) == weights(rig.model) and data[0].tolist() == [0, 1, 2, 3]
    assert list(again.state.parameters())[3:] == ["2.bias", "state/scale"]


OPTIMIZERS = sorted(name for name, kind in vars(torch.optim).items() if isinstance(kind, type)
                    and issubclass(kind, torch.optim.Optimizer)
                    and name not in ("Optimizer", "SparseAdam"))


class Counting(torch.optim.SGD):
    """Has fp32 state for any parameter, and more than `state` and `param_groups`."""

    count = 0

    def step(self):
        self.count += 1
        for p in self.param_groups[0]["params"]:
            master = self.state[p].setdefault("master", p.detach().float().clone())
            self.state[p]["mode"] = "plain"
            p.data.copy_(master.sub_(p.grad / self.count))

    def state_dict(self):
        return {**super().state_dict(), "count": self.count}

    def load_state_dict(self, state):
        self.count = state.pop("count")
        super().load_state_dict(state)


@pytest.mark.parametrize("name", [*OPTIMIZERS, "Counting", "fused"])
def test_an_optimizer_goes_on_with_the_same_bits(tmp_path, name):
    def script():
        model = net().to(torch.bfloat16 if name == "Counting" else torch.float32)
        make = {"Counting": Counting, "SGD": functools.partial(torch.optim.SGD, momentum=0.9),
                "LBFGS": functools.partial(torch.optim.LBFGS, max_iter=3),
                "fused": functools.partial(torch.optim.AdamW, fused=True)}.get(name)
        chosen = [p for p in model.parameters() if name != "Muon" or p.dim() == 2]
        optimizer = (make or getattr(torch.optim, name))(chosen, lr=0.01)
        return Rig(tmp_path, model, {"optimizer": optimizer, "again": [optimizer]}), optimizer

    rig, optimizer = script()
    train(rig.model, [optimizer], range(3))
    optimizer.param_groups[0]["lr"] = 0.02
    rig.seal()
    train(rig.model, [optimizer], range(3, 6))
    again, other = script()
    group = other.param_groups[0]
    again.restore()
    train(again.model, [other], range(3, 6))
    assert weights(again.model) == weights(rig.model)
    assert exact(other.state_dict()) == exact(optimizer.state_dict())
    assert again.state.optimizers() == [other]
    assert name == "Counting" or other.param_groups[0] is group


def test_an_optimizer_inside_another_object_keeps_its_types(tmp_path):
    def script():
        model = net().bfloat16()
        inner = Counting(model.parameters())
        holder = SimpleNamespace(state_dict=lambda: {"inner": inner.state_dict()},
                                 load_state_dict=lambda got: inner.load_state_dict(got["inner"]))
        return Rig(tmp_path, model, {"holder": holder}), inner

    rig, optimizer = script()
    train(rig.model, [optimizer], range(2))
    rig.seal()
    assert rig.state.covers(optimizer.state[rig.model[0].bias]["master"])
    again, other = script()
    again.restore()
    assert exact(other.state_dict()) == exact(optimizer.state_dict())


class Warm:
    """Gives all its attributes: a function, its optimizer and another schedule."""

    def __init__(self, optimizer):
        self.optimizer, self.shape, self.t = optimizer, math.sqrt, 0
        self.after = lr_scheduler.StepLR(optimizer, 2)

    def step(self):
        self.t += 1
        self.after.step()
        self.optimizer.param_groups[0]["lr"] *= self.shape(self.t)

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def cosine_of_transformers(optimizer):
    """The form of transformers' schedules: a LambdaLR of a partial function."""
    return lr_scheduler.LambdaLR(optimizer, functools.partial(lambda t, n: math.cos(t / n), n=9))


def of_timm(name, optimizer):
    from timm.scheduler import create_scheduler_v2
    return create_scheduler_v2(optimizer, name, 20, warmup_epochs=1, patience_epochs=2)[0]


SCHEDULES = [
    functools.partial(of_timm, "cosine"), functools.partial(of_timm, "plateau"),
    Warm, cosine_of_transformers, lambda o: lr_scheduler.LambdaLR(o, lambda t: 1 / (t + 1)),
    lambda o: lr_scheduler.MultiplicativeLR(o, lambda t: 0.9), lr_scheduler.PolynomialLR,
    lambda o: lr_scheduler.MultiStepLR(o, [2, 4]), lambda o: lr_scheduler.OneCycleLR(o, 0.1, 20),
    lambda o: lr_scheduler.CyclicLR(o, 0.01, 0.1, 2, scale_fn=lambda x: 1 / x),
    lambda o: lr_scheduler.CyclicLR(o, 0.01, 0.1, 2, mode="exp_range", gamma=0.9),
    lambda o: lr_scheduler.CosineAnnealingWarmRestarts(o, 2), lambda o: swa_utils.SWALR(o, 0.05),
    lambda o: lr_scheduler.ReduceLROnPlateau(o, patience=1),
    lambda o: lr_scheduler.SequentialLR(
        o, [lr_scheduler.LinearLR(o), lr_scheduler.CosineAnnealingLR(o, 5)], [6]),
    lambda o: lr_scheduler.ChainedScheduler(
        [lr_scheduler.ConstantLR(o), lr_scheduler.ExponentialLR(o, 0.9)])]


@pytest.mark.parametrize("make", SCHEDULES, ids=map(str, range(len(SCHEDULES))))
def test_a_schedule_goes_on_with_the_same_rates(tmp_path, request, make):
    if getattr(make, "func", None) is of_timm:
        request.getfixturevalue("frameworks")

    def script():
        model = net()
        optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
        return Rig(tmp_path, model, {"schedule": make(optimizer), "optimizer": optimizer})

    def rates(rig, epochs):
        for epoch in epochs:
            schedule = rig.named["schedule"]
            rig.named["optimizer"].step()
            if type(schedule).__module__.startswith("timm"):
                schedule.step(epoch, 1.0)
            else:
                schedule.step(*[1.0] * isinstance(schedule, lr_scheduler.ReduceLROnPlateau))
            yield rig.named["optimizer"].param_groups[0]["lr"]

    rig = script()
    list(rates(rig, range(4)))
    rig.seal()
    again = script()
    again.restore()
    assert list(rates(again, range(4, 9))) == list(rates(rig, range(4, 9)))


class Odd(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.norm = nn.Embedding(9, 4, sparse=True), nn.BatchNorm1d(4)
        self.head, self.calls = nn.Linear(4, 9), 0
        self.head.weight = nn.Parameter(torch.randn(4, 9).T)
        self.tied = nn.ModuleList([self.head, nn.Linear(4, 9)])
        self.tied[1].weight = self.head.weight
        self.wide = nn.Parameter(torch.randn(3, dtype=torch.float64))
        self.none = nn.Parameter(torch.empty(0))
        self.register_buffer("cache", torch.zeros(1), persistent=False)
        self.register_buffer("later", None)
        self.register_buffer("ids", torch.arange(4).expand(2, -1))

    def forward(self):
        self.calls += 1
        self.cache, self.later = torch.rand(self.calls), torch.rand(2)
        self.register_buffer("made", torch.rand(2), persistent=False)
        noise = random.gauss(0, 1) + numpy.random.normal()
        return (self.head(self.norm(self.embed(torch.randint(9, (5,))))) * noise).square().mean()

    def get_extra_state(self):
        return {"calls": self.calls}

    def set_extra_state(self, state):
        self.calls = state["calls"]


@both
def test_modules_generators_and_gradients(tmp_path, stored):
    def script():
        model = Odd()
        model.norm.requires_grad_(False)
        return Rig(tmp_path, model, {
            "sparse": torch.optim.SparseAdam([model.embed.weight]),
            "dense": torch.optim.Adam(model.head.parameters()),
            "scaler": torch.amp.GradScaler("cpu", growth_interval=2),
            "average": swa_utils.AveragedModel(model.head),
            "dice": [torch.Generator(), random.Random(), numpy.random.default_rng(),
                     numpy.random.RandomState()]})

    def step(rig):
        _, dense, scaler, average, dice = rig.named.values()
        scaler.scale(rig.model()).backward()
        rig.named["sparse"].step()
        scaler.step(dense)
        scaler.update()
        average.update_parameters(rig.model.head)
        rig.model.zero_grad(set_to_none=False)
        return exact([torch.rand(1, generator=dice[0]), *(one.random() for one in dice[1:]),
                      scaler.state_dict(), dict(average.state_dict()),
                      sorted(rig.model.state_dict().items()), rig.model.cache])

    rig = script()
    step(rig)
    rig.model.norm.requires_grad_(True)
    rig.named["dense"].add_param_group({"params": rig.model.norm.parameters(), "lr": 0.5})
    step(rig)
    rig.model.tied[1].eval()
    rig.model().backward()
    rig.model.norm.zero_grad(set_to_none=False)
    rig.model.head.bias.grad = None
    rig.seal(gradients=["embed.weight", "head.weight"])
    rig.save()
    made, expected = bits(rig.model.made), [step(rig), step(rig)]
    again = script()
    assert again.restore(stored=stored)[1] == {"embed.weight", "head.weight"}
    model = again.model
    assert model.head.bias.grad is None and not model.norm.bias.grad.any()
    assert not model.tied[1].training and model.training and bits(model.made) == made
    assert [step(again), step(again)] == expected


class Teacher(nn.Linear):
    updates = 0

    def state_dict(self):
        return {"weights": super().state_dict(), "updates": self.updates}

    def load_state_dict(self, state):
        super().load_state_dict(state["weights"])
        self.updates = state["updates"]


@pytest.mark.parametrize("wrap", [lambda model: nn.Sequential(*map(checkpoint_wrapper, model)),
                                  functools.partial(torch.compile, backend="eager")])
def test_wrapped_modules_and_those_with_their_own_state_dict(tmp_path, wrap):
    rig = Rig(tmp_path, net().append(nn.BatchNorm1d(9)), {"teacher": Teacher(2, 2)})
    rig.model(torch.randn(2, 32))
    rig.named["teacher"].updates = 3
    rig.seal()
    model = net(1).append(nn.BatchNorm1d(9))
    again = Rig(tmp_path, wrap(model), {"teacher": Teacher(2, 2)})
    again.restore()
    assert again.state.digest(True) == rig.state.digest(True)
    assert exact(again.state.buffers()) == exact(rig.state.buffers())
    assert again.named["teacher"].updates == 3


def test_the_first_restore_leaves_a_group_for_the_script_to_add(tmp_path):
    def script():
        model = net()
        return Rig(tmp_path, model, {"optimizer": torch.optim.Adam(model[0].parameters())})

    rig = script()
    rig.named["optimizer"].add_param_group({"params": rig.model[2].parameters()})
    train(rig.model, rig.state.optimizers(), [0])
    rig.seal()
    again = script()
    again.state.restore(again.seals.open(1), 0, early=True)
    again.named["optimizer"].add_param_group({"params": again.model[2].parameters()})
    again.state.restore(again.seals.open(1), 0)
    assert exact(again.named["optimizer"].state_dict()) == exact(
        rig.named["optimizer"].state_dict())


@pytest.mark.parametrize("value, said", [
    ({"log": [object()]}, "'state/x/log/0', of type object.*state_dict"),
    (lambda: 0, "'state/x', of type function"),
    (numpy.array([None]), "'state/x'.*array of numbers"),
    ({torch.ones(1): 1}, "as keys"),
    (torch.empty(2, device="meta"), "'state/x': a meta"),
    (torch.optim.SGD(net().parameters()), "optimizer 'state/x' has a tensor .* not the model's"),
    (Warm(torch.optim.SGD(net().parameters())), "'state/x/optimizer'.*Name it in `state` too")])
def test_what_cannot_be_saved_is_refused(tmp_path, value, said):
    with pytest.raises(ViaductError, match=said):
        Rig(tmp_path, net(), {"x": value})


@pytest.mark.parametrize("key, value, said", [
    ("new", 1, "'state/new' was added after the first step"),
    ("x", net(), "'state/x/0.bias' was added"),
    ("x", random.Random(), "'state/x'.*made after the first step"),
    ("dice", random.Random(), "'state/dice'.*made after the first step")])
def test_what_a_restart_would_lack_is_refused_at_once(tmp_path, key, value, said):
    rig = Rig(tmp_path, net(), {"x": None, "dice": torch.Generator()})
    rig.seal()
    rig.named[key] = value
    with pytest.raises(ViaductError, match=said):
        rig.seal(2)


@pytest.mark.parametrize("change, said", [
    (lambda model, named: named.pop("it"), "has 'state/it', which the script lacks"),
    (lambda model, named: named.update(more=1), "has no 'state/more'"),
    (lambda model, named: model.append(nn.Linear(2, 2)), "has no '3.bias'"),
    (lambda model, named: model.double(), "'0.weight' as float32 .* float64"),
    (lambda model, named: setattr(model[2].bias, "data", torch.ones(3)),
     r"'2.bias' as float32 \(9,\), and the script as float32 \(3,\)"),
    (lambda model, named: model.register_buffer("b", torch.ones(1)), "has no buffer 'b'"),
    (lambda model, named: named.update(dice=torch.Generator()), "Random as 'state/dice'"),
    (lambda model, named: named.update(o=torch.optim.SGD(model.parameters())), "saved as Adam")])
def test_another_script_is_refused(tmp_path, change, said):
    def script():
        model = net()
        return model, {"it": 0, "dice": random.Random(), "o": torch.optim.Adam(model.parameters())}

    Rig(tmp_path, *script()).seal()
    model, named = script()
    change(model, named)
    with pytest.raises(ViaductError, match=said):
        Rig(tmp_path, model, named).restore()


@pytest.fixture
def based(tmp_path, monkeypatch):
    """Makes a script with a frozen base and a frozen teacher that count as large."""
    monkeypatch.setattr(frozen, "SEAL_ALL_BYTES", 1000)

    def script(seed=0):
        model, teacher = net(seed, 128), net(seed + 1, 128).requires_grad_(False)
        model[0].requires_grad_(False)
        return Rig(tmp_path, model, {"teacher": teacher})

    return script


def sealed_keys(rig, step):
    return {piece.key for piece in rig.seals.open(step % 2).files[0].pieces}


def test_a_large_frozen_parameter_is_only_in_checkpoints(based):
    rig = based()
    rig.seal()
    assert not {"parameters/0.weight", "parameters/state/teacher/0.weight"} & sealed_keys(rig, 1)
    again = based()
    again.save()        # as after a restart, before any restore
    again.restore()
    again.seal(2)
    assert "parameters/0.weight" not in sealed_keys(again, 2)
    with pytest.raises(ViaductError, match="frozen parameter '0.weight' has other values"):
        based(5).restore()
    other = based(5)
    other.restore(stored=True)
    other.seal(2)
    last = based(5)
    last.restore(2)
    assert last.state.digest(True) == rig.state.digest(True) != based(5).state.digest(True)
    assert sorted(rig.state.digest(False)) == ["2.bias", "2.weight"]


@pytest.mark.parametrize("change", [
    lambda p: p.data.mul_(0.99), lambda p: p[0, 1].add_(1), lambda p: p.requires_grad_(True),
    lambda p: setattr(p, "data", p.data + 1), lambda p: p.data[0, 1].add_(1)])
def test_a_frozen_parameter_that_changes_is_sealed(based, change):
    rig = based()
    for step in range(4):
        rig.seal(step)
    change(rig.named["teacher"][0].weight)
    rig.seal(5)
    assert "parameters/state/teacher/0.weight" in sealed_keys(rig, 5)
    again = based()
    again.restore(5)
    assert weights(again.named["teacher"]) == weights(rig.named["teacher"])


def test_a_frozen_parameter_that_changes_behind_its_seal_spoils_no_checkpoint(based):
    rig = based()
    rig.seal(5)
    rig.model[0].weight.data[0, 1] += 1
    with pytest.raises(ViaductError, match="frozen parameter '0.weight' has changed"):
        rig.save(5)
    assert rig.checkpoints.labels() == []
    rig.named["teacher"][0].weight.data[0, 1] += 1
    rig.seals.write(0, label(6), rig.state.capture(None, ()))
    rig.save(6)
    again = based()
    again.restore(6, stored=True)
    assert again.state.digest(True) == rig.state.digest(True)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_the_digest_sees_signs_and_order(tmp_path, dtype):
    rig = Rig(tmp_path, net().to(dtype))
    weight, found = rig.model[0].weight.data, []
    for change in (lambda: None, weight[0, :2].neg_, lambda: weight.copy_(weight.T.clone()),
                   lambda: weight.copy_(weight.flip(0))):
        change()
        found.append(rig.state.digest(False)["0.weight"])
    assert len({value for value, _ in found}) == 4
    assert found[0][1] == pytest.approx(float(weight.double().norm()))
