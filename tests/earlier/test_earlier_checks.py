"""The earlier interface warns of a wrong script, refuses lost weights, and leaves a right one."""
import copy
import gc
import importlib
import math

import pytest
import torch
from earlier_rig import BATCH, DATA, SAMPLES, Run, Script, X, fake, script, servers
from torch import nn
from torch.nn import functional as fn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, DistributedSampler

checks = importlib.import_module("viaduct.checks.runner")
library = importlib.import_module("viaduct.library")
SCHEDULES = torch.optim.lr_scheduler
WEIGHTS = torch.tensor([1.0, 9.0, 1.0, 3.0])
NEW_INTERFACE = "docs/manual/pytorch.md"


@pytest.fixture(scope="module", autouse=True)
def quick_joins():
    importlib.import_module("torch._dynamo")
    torch.set_num_threads(1)
    gc.freeze()     # each join searches all other objects
    yield
    gc.unfreeze()


@pytest.fixture(autouse=True)
def no_check_fails(capsys, monkeypatch):
    monkeypatch.setattr(library, "Rank", library.Rank)
    monkeypatch.setattr(Run, "entered", False)
    train = nn.Module.train
    yield
    assert nn.Module.train is train
    printed = capsys.readouterr().err
    assert checks.FAILED not in printed, printed


def around(middle):
    return lambda s: nn.Sequential(nn.Linear(8, 16), middle(), nn.Linear(16, 4))


def keep(**makers):
    """For `joined`: gives the script attributes."""
    return lambda s: [setattr(s, name, make(s)) for name, make in makers.items()]


def evaluate_if(due):
    def evaluate(s, *_):
        if due(s):
            s.model.eval()
            with torch.no_grad():
                s.model(X[torch.randint(SAMPLES, (8,))])
            s.model.train()
    return evaluate


def first_turn(s):
    return s.turns == 0


def pairs(s, x):
    return fn.normalize(s.model(x)), fn.normalize(s.model(x + 0.1))


def siglip(s, x, y):
    a, b = pairs(s, x)
    return -fn.logsigmoid((2 * torch.eye(len(x)) - 1) * (a @ b.T)).mean()


def detached_keys(s, x, y):
    a, b = pairs(s, x)
    return fn.cross_entropy(a @ b.detach().T, torch.arange(len(x)))


def dice(s, x, y):
    p = s.model(x).softmax(1)
    return 1 - 2 * (p * fn.one_hot(y, 4)).sum() / (p.square().sum() + len(x))


def masked_mean(s, x, y):
    mask = (y != 1).float() + 0.01
    return (fn.cross_entropy(s.model(x), y, reduction="none") * mask).sum() / mask.sum()


def class_weights(s, x, y):
    return fn.cross_entropy(s.model(x), y, WEIGHTS)


def attention(s, x, y):
    h = s.model[0](x).view(-1, 4, 4)
    return fn.cross_entropy(s.model[2](((h @ h.mT).softmax(-1) @ h).flatten(1)), y)


def clip_if(due):
    return lambda s: due(s) and nn.utils.clip_grad_norm_(s.model.parameters(), 0.1)


def average(s):
    with torch.no_grad():
        for slow, fast in zip(s.copy.parameters(), s.model.parameters()):
            slow.lerp_(fast, 0.1)


def with_average(s):
    s.copy = copy.deepcopy(s.model).requires_grad_(False)
    return {"ema": s.copy}


def with_moments(s):
    optimizer = torch.optim.SGD(s.model.parameters(), lr=0.1, momentum=0.9)
    optimizer.state[s.model[0].bias]["momentum_buffer"] = torch.ones(16)
    return optimizer


def attack(s, x, y, delta=None):
    """An optimizer for the input."""
    delta = torch.zeros_like(x, requires_grad=True) if delta is None else delta
    delta.data.zero_()
    inner = torch.optim.Adam([delta], 0.01)
    for _ in range(2):
        delta.grad, = torch.autograd.grad(-fn.cross_entropy(s.model(x + delta), y), delta)
        inner.step()
    return fn.cross_entropy(s.model(x + delta.detach()), y)


def fit_probe(s):
    inner = torch.optim.SGD(s.probe.parameters(), 0.1)
    s.probe(X).square().mean().backward()
    inner.step()


def warm_up(s, step):
    s.set_lr(0.1 * min((step + 1) / 20, 1))


def dropout():
    return nn.Dropout(0.5)


WRONG = {
    "counter after the step": ("own_counter", script(after=lambda s: s.set_lr(0.9 ** s.turns))),
    "counter in one lane": ("own_counter", script(lanes=1,
                                                  before=lambda s, *_: warm_up(s, s.turns))),
    "counter in local steps": ("own_counter", script(every=2,
                                                     before=lambda s, *_: warm_up(s, s.turns))),
    "batch norm": ("batch_norm", script(build=around(lambda: nn.BatchNorm1d(16)))),
    "batch norm behind an opaque node": ("batch_norm", script(
        build=around(lambda: nn.BatchNorm1d(16)),
        loss=lambda s, x, y: fn.cross_entropy(
            checkpoint(s.model, x.requires_grad_(), use_reentrant=True), y))),
    "class weights": ("weighted_loss", script(loss=class_weights)),
    "padding": ("weighted_loss", script(
        loss=lambda s, x, y: fn.cross_entropy(
            s.model(x)[:, :, None].expand(-1, -1, 2),
            torch.stack([y, y.masked_fill(y == 1, -100)], 1)))),
    "masked mean": ("weighted_loss", script(loss=masked_mean)),
    "sum": ("summed_loss", script(
        loss=lambda s, x, y: fn.cross_entropy(s.model(x), y, reduction="sum"))),
    "SigLIP": ("compared_samples", script(loss=siglip)),
    "detached keys": ("compared_samples", script(loss=detached_keys)),
    "distances": ("compared_samples", script(
        loss=lambda s, x, y: torch.cdist(*pairs(s, x)).mean())),
    "Dice": ("batch_loss", script(loss=dice)),
    "RMSE": ("batch_loss", script(loss=lambda s, x, y: fn.mse_loss(s.model(x), x[:, :4]).sqrt())),
    "momentum of OneCycle": ("dropped_momentum", script(
        joined=keep(schedule=lambda s: SCHEDULES.OneCycleLR(s.optimizer, 0.1, total_steps=9)),
        after=lambda s: s.schedule.step())),
    "maximize": ("dropped_option", script(
        joined=lambda s: s.optimizer.param_groups[0].update(maximize=True))),
    "loaded moments": ("dropped_moments", script(make_optimizer=with_moments)),
    "clipping in each second step": ("skipped_clipping", script(
        lanes=2, between=clip_if(lambda s: s.turns % 4 == 3))),
    "clamped gradients": ("own_clipping", script(
        between=lambda s: [p.grad.clamp_(-0.01, 0.01) for p in s.model.parameters()])),
    "a clamp in the last step": ("changed_weights", script(
        steps=7, after=lambda s: s.run.step == 6 and s.model[0].bias.data.clamp_(max=0))),
    "a clamp around step 100": ("changed_weights", script(
        steps=104, lanes=1,
        after=lambda s: 90 < s.run.step < 101 and s.model[0].bias.data.clamp_(max=0))),
    "no shuffling": ("ignored_order", script(loader=lambda s: s.run.loader(DataLoader(DATA, 4)))),
    "shuffle=False": ("ignored_order", script(
        loader=lambda s: s.run.loader(DATA, 4, shuffle=False))),
    "seed after the model": ("ignored_seed", script(joined=lambda s: torch.manual_seed(7))),
    "seed of a sampler": ("ignored_seed", script(loader=lambda s: s.run.loader(
        DataLoader(DATA, 4, sampler=DistributedSampler(DATA, 1, 0, seed=7))))),
    "generator of a loader": ("ignored_seed", script(loader=lambda s: s.run.loader(
        DataLoader(DATA, 4, shuffle=True, generator=torch.Generator().manual_seed(7))))),
    "evaluation at the top": ("early_evaluation", script(build=around(dropout),
                                                         before=evaluate_if(first_turn))),
    "average by hand": ("unsaved_average", script(joined=with_average, after=average)),
}

RIGHT = {
    "plain": Script,
    "local steps": script(every=2),
    "rate from run.step": script(before=lambda s, *_: warm_up(s, s.run.step)),
    "rate from run.step, after the step": script(after=lambda s: warm_up(s, s.run.step + 1)),
    "rate by epoch": script(steps=28, before=lambda s, *_: warm_up(s, s.epoch)),
    "decay in place, to a floor": script(steps=12, after=lambda s: s.set_lr(
        max(0.9 * s.optimizer.param_groups[0]["lr"], 0.05))),
    "scheduler": script(joined=keep(schedule=lambda s: SCHEDULES.CosineAnnealingLR(s.optimizer, 8)),
                        after=lambda s: s.schedule.step()),
    "batch norm in one lane": script(lanes=1, build=around(lambda: nn.BatchNorm1d(16))),
    "batch norm with the size of a lane": script(size=4, build=around(lambda: nn.BatchNorm1d(16))),
    "frozen batch norm": script(build=around(lambda: nn.BatchNorm1d(16).eval())),
    "instance norm": script(build=around(lambda: nn.Sequential(
        nn.Unflatten(1, (2, 8)), nn.InstanceNorm1d(2), nn.Flatten()))),
    "class weights with run.weight": script(loss=class_weights,
                                            before=lambda s, x, y: s.run.weight(WEIGHTS[y].sum())),
    "sum divided by the samples": script(lanes=3, loss=lambda s, x, y: fn.cross_entropy(
        s.model(x), y, reduction="sum") / len(x)),
    "attention": script(loss=attention),
    "a frozen layer": script(build=around(lambda: nn.Sequential(
        nn.Linear(16, 4).requires_grad_(False), nn.Linear(4, 16)))),
    "a norm of the weights": script(loss=lambda s, x, y: Script.loss(s, x, y) + 0.01 * sum(
        p.square().sum() for p in s.model.parameters()).sqrt()),
    "a loop over samples": script(loss=lambda s, x, y: sum(
        s.model(row).square().sum().sqrt() for row in x) / len(x)),
    "a checkpointed loss": script(loss=lambda s, x, y: checkpoint(
        Script.loss, s, x, y, use_reentrant=False)),
    "clipping": script(between=clip_if(lambda s: True)),
    "clipping after a warm-up": script(between=clip_if(lambda s: s.run.step > 2)),
    "a constant factor": script(between=lambda s: s.model[0].weight.grad.mul_(0.1)),
    "decay by hand": script(between=lambda s: [p.grad.add_(p.detach(), alpha=0.01)
                                               for p in s.model.parameters()]),
    "a loader that shuffles": script(
        loader=lambda s: s.run.loader(DataLoader(DATA, BATCH, shuffle=True))),
    "the seed of the spec": script(joined=lambda s: torch.manual_seed(1)),
    "evaluation at the end": script(build=around(dropout),
                                    after=evaluate_if(lambda s: s.turns == 1)),
    "evaluation by run.step": script(build=around(dropout),
                                     before=evaluate_if(lambda s: s.run.step % 5 == 0)),
    "evaluation at the top, no dropout": script(before=evaluate_if(first_turn)),
    "evaluation, then seed_turn": script(build=around(dropout), before=lambda s, *_: (
        evaluate_if(first_turn)(s), s.run.seed_turn())),
    "average in ema=": script(join_options=with_average, after=average),
    "the best weights": script(joined=with_average,
                               epoch_end=lambda s: s.copy.load_state_dict(s.model.state_dict())),
    "a teacher that is not frozen": script(
        joined=keep(teacher=Script.build),
        loss=lambda s, x, y: fn.mse_loss(s.model(x), s.teacher(x))),
    "an optimizer for the input": script(loss=attack),
    "an optimizer for a kept input": script(
        joined=keep(delta=lambda s: nn.Parameter(torch.zeros(4, 8))),
        loss=lambda s, x, y: attack(s, x, y, s.delta)),
    "a probe between epochs": script(joined=keep(probe=lambda s: nn.Linear(8, 1)),
                                     epoch_end=fit_probe),
    "only the head in the optimizer": script(
        make_optimizer=lambda s: torch.optim.SGD(s.model[2].parameters(), 0.1),
        join_options=lambda s: {"ignore_frozen_params": True}),
}


def without_checks(monkeypatch, kind):
    with monkeypatch.context() as patch:
        patch.setattr(checks.Checks, "_call_each", lambda self, event, *_: event == "close" and [
            check.close() for check in self._checks])
        return kind().train()


@pytest.mark.filterwarnings("ignore:viaduct.join")
@pytest.mark.parametrize("name", WRONG)
def test_a_wrong_script_gets_its_warning_and_keeps_its_bits(name, monkeypatch):
    wanted, kind = WRONG[name]
    served = kind().train()
    assert list(served.notices) == [wanted]
    text = served.notices[wanted]
    assert NEW_INTERFACE in text and len(text.encode()) < 600
    assert torch.equal(served.weights, without_checks(monkeypatch, kind).weights)


@pytest.mark.parametrize("name", RIGHT)
def test_a_right_script_gets_no_warning_and_keeps_its_bits(name, monkeypatch):
    served = RIGHT[name]().train()
    assert served.notices == {}
    assert torch.equal(served.weights, without_checks(monkeypatch, RIGHT[name]).weights)


def restarted(kind, step):
    served = kind().train(until=step)
    assert served.notices == {}
    served.record.clear()       # a wrong script repeats the step with other bits
    return kind().train(served).notices


@pytest.mark.parametrize("place", ["before", "after"])
def test_a_counter_beside_run_step_is_found_after_a_restart(place):
    def by(count):
        return script(lanes=1, steps=20, **{place: lambda s, *_: (s.run.step,
                                                                  warm_up(s, count(s)))})

    assert list(restarted(by(lambda s: s.turns), 14)) == ["counter_restarted"]
    assert restarted(by(lambda s: s.run.step), 14) == {}


def test_evaluation_in_a_single_lane_is_found_after_a_restart():
    kind = script(lanes=1, build=around(dropout), before=evaluate_if(first_turn))
    assert list(restarted(kind, 3)) == ["early_evaluation"]


def test_the_checks_read_no_graph_after_the_first_turns(monkeypatch):
    steps = []
    monkeypatch.setattr(checks.BatchDependence, "backward",
                        lambda self, turn, loss: steps.append(turn.step))
    script(steps=70)().train()
    assert steps == [step for step in (0, 1, 64, 65) for _ in range(4)]


def test_a_check_that_fails_does_not_end_the_run(monkeypatch, capsys):
    wanted = Script().train().weights
    monkeypatch.setattr(checks.BatchDependence, "backward", lambda *_: math.sqrt(-1))
    assert torch.equal(Script().train().weights, wanted)
    assert capsys.readouterr().err.count(checks.FAILED) == 1


# ---- refusals ----
def head_only(s):
    return torch.optim.SGD(s.model[2].parameters(), 0.1)


def by_hand(params):
    with torch.no_grad():
        for param in params:
            param.data -= 0.1 * param.grad
            param.grad = None


def two_optimizers(ignore, **more):
    return script(make_optimizer=head_only, join_options=lambda s: {"ignore_frozen_params": ignore},
                  joined=keep(second=lambda s: torch.optim.Adam(s.model[0].parameters())),
                  between=lambda s: s.second.step(), **more)


def gan(update, start=0, **more):
    def train_critic(s, x, y):
        if s.run.step >= start:
            s.critic.zero_grad()
            s.critic(s.model(x).detach()).mean().backward()
            update(s)

    return script(joined=keep(critic=lambda s: nn.Linear(4, 1),
                              second=lambda s: torch.optim.Adam(s.critic.parameters())),
                  before=train_critic, loss=lambda s, x, y: -s.critic(s.model(x)).mean(), **more)


REFUSED = {
    "second optimizer": ("second optimizer .Adam. trains '0.weight'", two_optimizers(False)),
    "... with ignore_frozen_params": ("second optimizer .Adam.", two_optimizers(True)),
    "... in local steps": ("second optimizer .Adam.", two_optimizers(True, every=2)),
    "ignored weights by hand": ("changes '0.weight'", script(
        make_optimizer=head_only, join_options=lambda s: {"ignore_frozen_params": True},
        between=lambda s: by_hand(s.model[0].parameters()))),
    "GAN": ("second optimizer", gan(lambda s: s.second.step())),
    "GAN that begins late": ("second optimizer .Adam.", gan(lambda s: s.second.step(), start=5)),
    "GAN in one lane": ("second optimizer", gan(lambda s: s.second.step(), lanes=1)),
    "GAN by hand": ("second model", gan(lambda s: by_hand(s.critic.parameters()))),
}


@pytest.mark.parametrize("name", REFUSED)
def test_weights_that_each_rank_would_train_alone_are_refused(name):
    words, kind = REFUSED[name]
    with pytest.raises(RuntimeError, match=f"{words}.*no checkpoint.*{NEW_INTERFACE}"):
        kind().train()


def test_parameters_with_gradients_are_not_called_frozen(recwarn):
    script(build=lambda s: nn.Sequential(nn.Linear(8, 16), nn.Sequential(
        nn.Linear(16, 64), nn.Linear(64, 16)), nn.Linear(16, 4)),
        make_optimizer=head_only)().train()
    assert not [w for w in recwarn if "frozen" in str(w.message)]


def test_an_error_in_the_empty_epoch_after_a_restart_is_explained():
    kind = script(epoch_end=lambda s: 1 / s.turns)
    served = kind().train(until=4)
    with pytest.raises(ZeroDivisionError):
        kind().train(served)
    assert "no batches on purpose" in served.failure
    served = servers()
    with pytest.raises(ZeroDivisionError):
        script(epoch_end=lambda s: 1 / 0)().train(served)
    assert "on purpose" not in served.failure


def test_a_loop_that_counts_its_batches_is_told_the_right_form():
    def loop(s, until):
        batches = iter(s.loader())
        for _ in range(s.run.steps):
            s.loss(*next(batches)).backward()
            s.optimizer.step()
        s.run.leave()

    with pytest.raises(RuntimeError, match="must be `for batch in run.loader"):
        script(loop=loop)().train()


def test_the_loader_has_its_dataset():
    alone = importlib.import_module("viaduct.alone").Alone(None, SAMPLES, 1)
    found = [alone.loader(DATA).dataset]
    script(joined=lambda s: found.append(s.run.loader(DataLoader(DATA, 4)).dataset))().train()
    assert found == [DATA, DATA]


# ---- the Trainer ----
class Classifier(nn.Linear):
    def forward(self, x, labels):
        return {"loss": fn.cross_entropy(super().forward(x), labels)}


@pytest.mark.parametrize(("stops", "options", "wanted"), [
    (None, {}, []), (None, {"seed": 1}, []), (None, {"seed": 7}, ["ignored_seed"]),
    (None, {"data_seed": 7}, ["ignored_seed"]), ("on_epoch_end", {}, ["ignored_stop"]),
    ("on_step_end", {}, ["ignored_stop"])])
def test_trainer(stops, options, wanted, tmp_path, monkeypatch):
    transformers = importlib.import_module("transformers")
    callback = importlib.import_module("viaduct.huggingface").TrainerCallback
    trainer, arguments = transformers.Trainer, transformers.TrainingArguments
    gc.freeze()
    monkeypatch.setenv("VIADUCT_RUN", "in this process")
    stopper = type("Stopper", (transformers.TrainerCallback,), {
        stops or "unused": lambda self, args, state, control, **_: setattr(
            control, "should_training_stop", True)})
    fake.serve(served := servers())
    trainer(Classifier(8, 4), arguments(tmp_path, max_steps=8, per_device_train_batch_size=BATCH,
                                        use_cpu=True, report_to=[], disable_tqdm=True, **options),
            train_dataset=[{"x": x, "labels": y} for x, y in DATA],
            callbacks=[stopper(), callback()]).train()
    assert (served.step, list(served.notices)) == (8, wanted)


@pytest.mark.parametrize("every", ["steps", "epoch"])
def test_early_stopping_is_ignored_and_the_script_ends_as_usual(every, tmp_path, monkeypatch):
    transformers = importlib.import_module("transformers")
    callback = importlib.import_module("viaduct.huggingface").TrainerCallback
    monkeypatch.setenv("VIADUCT_RUN", "in this process")
    fake.serve(served := servers())
    rows = [{"x": x, "labels": y} for x, y in DATA]
    trainer = transformers.Trainer(
        Classifier(8, 4), transformers.TrainingArguments(
            tmp_path, max_steps=8, per_device_train_batch_size=BATCH, use_cpu=True, report_to=[],
            disable_tqdm=True, eval_strategy=every, eval_steps=1, save_strategy="no",
            metric_for_best_model="loss"),
        train_dataset=rows, eval_dataset=rows[:4],
        callbacks=[transformers.EarlyStoppingCallback(0), callback()])
    trainer.train()
    assert served.step == trainer.state.global_step == 8 and not served.failure
    assert list(served.notices) == ["ignored_stop"]
