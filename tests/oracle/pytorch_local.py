"""viaduct.join(every=N): rounds of local steps against plain PyTorch, with the parameter servers in this process. Prints TAP."""
import gc
import importlib.util
import os
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "python")]
sys.path.append(str(ROOT / "tests/e2e"))        # has a packaging.py

import torch                                    # noqa: E402
import torch.nn.functional as F                 # noqa: E402
from harness import finish, test                # noqa: E402
from pytorch_device import DEVICE               # noqa: E402
from pytorch_models import SAMPLES, GPT, Pictures, ResNet, Text     # noqa: E402
from pytorch_servers import Servers, serve      # noqa: E402

from viaduct import library                     # noqa: E402
from viaduct.run import Run                     # noqa: E402

importlib.import_module("torch._dynamo")
gc.freeze()     # each join searches all other objects

torch.set_num_threads(1)
BATCH, EVERY, STEPS = 32, 4, 48         # EVERY divides STEPS and a pass


def sgd(params):
    return torch.optim.SGD(params, lr=0.1)


def adamw(params):
    return torch.optim.AdamW(params, lr=1e-2)


class Counting(torch.optim.Optimizer):
    """Keeps state that belongs to no parameter, as MADGRAD does."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.1})

    @torch.no_grad()
    def step(self):
        self.state["k"] = self.state.get("k", 0) + 1
        for group in self.param_groups:
            for p in group["params"]:
                p.sub_(p.grad, alpha=group["lr"] / self.state["k"])


def make(kind, optimizer_of):
    torch.manual_seed(3)
    model = kind().to(DEVICE)
    optimizer = optimizer_of([p for p in model.parameters() if p.requires_grad])
    return model, optimizer, torch.optim.lr_scheduler.LinearLR(optimizer, 0.2, total_iters=20)


def learn(model, optimizer, schedule, x, y):
    loss = F.cross_entropy(model(x.to(DEVICE)).flatten(0, -2), y.to(DEVICE).flatten())
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
    schedule.step()
    return loss.item()


def plain(kind, data, optimizer_of, size):
    """One process, step after step."""
    model, optimizer, schedule = make(kind, optimizer_of)
    losses = []
    for step in range(STEPS):
        epoch, at = divmod(step * size, SAMPLES)
        order = library.order(1, SAMPLES, epoch, at, size)
        losses.append(learn(model, optimizer, schedule, *torch.utils.data.default_collate([data[i] for i in order])))
    return losses, model


def local(servers, kind=GPT, data=None, optimizer_of=adamw, until=None, **options):
    """The same script with local steps; until: the step, or (lane, step), at which the process dies."""
    serve(servers)
    data = data or Text()
    model, optimizer, schedule = make(kind, optimizer_of)
    run = Run(model, optimizer, SAMPLES, every=EVERY, **options)
    losses = []
    for x, y in run.loader(data, batch_size=BATCH // servers.lane_count):
        if until in (run.step, (run._steps._part.lane, run.step)):
            run._let_go()
            return losses, model
        losses.append(learn(model, optimizer, schedule, x, y))
    run.leave()
    return losses, model


def near(a, b):
    return len(a) == len(b) and all(abs(x - y) <= 1e-4 * abs(x) for x, y in zip(a, b))


def share_apart(a, b):
    """Of all elements, those that differ by more than rounding."""
    apart = torch.cat([((x.double() - y.double()).abs() > 1e-4).flatten() for x, y in zip(a.state_dict().values(), b.state_dict().values())])
    return apart.double().mean().item()


def servers(lanes=2, growth=0):
    return Servers(SAMPLES, BATCH, lanes, STEPS, EVERY, growth)


for name, kind, data, optimizer_of in (("a GPT by AdamW", GPT, Text(), adamw), ("a ResNet by SGD", ResNet, Pictures(), sgd)):
    wanted, reference = plain(kind, data, optimizer_of, BATCH)
    losses, model = local(servers(1, growth=4), kind, data, optimizer_of, outer_lr=1.0, outer_momentum=0.0)
    test(f"{name} in one lane, whose changes count as they are: every loss as in plain PyTorch", near(wanted, losses), f"{wanted}\n{losses}")
    # Adam moves the few elements whose gradient is nearly zero as far as others, in a direction that rounding decides
    test("... weights, statistics and counters too", share_apart(model, reference) <= (0.01 if kind is GPT else 0), share_apart(model, reference))

os.environ["VIADUCT_LOCAL_STEPS"] = "span_epochs=1"
spanning = Servers(SAMPLES, BATCH, 1, STEPS, 7)
spanning.span_epochs = True
losses, _ = local(spanning, GPT, Text(), sgd, outer_lr=1.0, outer_momentum=0.0)
test("rounds that span epochs: every loss as in plain PyTorch",
     near(plain(GPT, Text(), sgd, BATCH)[0], losses[:STEPS]), losses)
del os.environ["VIADUCT_LOCAL_STEPS"]

first = servers()
losses, _ = local(first)
test("two lanes with AdamW: the loss goes down over the rounds", sum(losses[-8:]) < 0.8 * sum(losses[:8]), losses)
for until in (5, 22, 40):
    dying = servers()
    dying.record = dict(first.record)
    local(dying, until=until)
    local(dying)
    test(f"a process that dies in local step {until}: the same bits", torch.equal(dying.weights, first.weights))
for name, kind, data, optimizer_of in (
        ("a GPT by AdamW", GPT, Text(), adamw),
        ("an optimizer with a global count", GPT, Text(), Counting),
        ("a ResNet by RMSprop", ResNet, Pictures(), lambda p: torch.optim.RMSprop(p, lr=1e-3))):
    whole, dying = (Servers(SAMPLES, BATCH, 2, 3 * EVERY, EVERY) for _ in range(2))
    wanted, _ = local(whole, kind, data, optimizer_of)
    dying.record, dying.ram_every = dict(whole.record), 2
    turns = [len(local(dying, kind, data, optimizer_of, until)[0])
             for until in ((0, 3), (1, 7), (1, 8), None)]
    test(f"{name}, three deaths: only the steps after a snapshot are repeated, with the same bits",
         sum(turns) == len(wanted) + 2 and torch.equal(dying.weights, whole.weights), turns)
moved = servers()
moved.record = dict(first.record)
moved.lanes_of = lambda step: (range(0, 1), range(0, 2), range(1, 2), range(0))[step % 4]
local(moved)
test("lanes that move between processes: the same bits", torch.equal(moved.weights, first.weights))

losses, _ = local(servers(), optimizer_of=lambda params: torch.optim.RMSprop(params, lr=3e-3))
test("an optimizer that the servers do not know", sum(losses[-8:]) < 0.9 * sum(losses[:8]), losses)


class Rare(torch.nn.Module):
    """Words that only one lane sees, and a head that is used from step `late` on."""

    def __init__(self, late=0):
        super().__init__()
        self.words, self.head, self.turns, self.late = torch.nn.Embedding(SAMPLES, 4), torch.nn.Linear(4, 3), 0, late

    def forward(self, x):
        x = self.words(x)
        return x @ self.head.weight.T + self.head.bias if self.turns >= self.late else x[:, :3]


def moved(lanes, late=0, gather=1, change=None, optimizer_of=adamw):
    """How far each parameter is from its beginning after each round, at most, in learning rates."""
    serve(Servers(SAMPLES, BATCH, lanes, 4 * EVERY, EVERY))
    torch.manual_seed(1)
    model = Rare(late)
    model.head.bias.requires_grad_(False)
    optimizer = optimizer_of(model.parameters())
    run = Run(model, optimizer, SAMPLES, every=EVERY)
    data = [(torch.tensor(i), torch.tensor(i % 3)) for i in range(SAMPLES)]
    before, far = None, []
    for x, y in run.loader(data, batch_size=BATCH // lanes):
        if run._steps.turn == 0 and run._steps._part.lane == 0:
            now = [p.detach().clone() for p in model.parameters()]
            far += [[(a - b).abs().max().item() / 1e-2 for a, b in zip(now, before)]] if before else []
            before = now
        model.turns = run.step
        F.cross_entropy(model(x), y).backward()
        if change:
            change(model, optimizer)
        if (run.step + 1) % gather == 0:
            optimizer.step()
            optimizer.zero_grad()
    run.leave()
    return far


for lanes in (1, 2, 4):
    far = moved(lanes)
    test(f"{lanes} lanes, and words that one of them sees once: no huge steps", max(row[0] for row in far) < 10, far)
far = moved(2, late=2 * EVERY)
test("a layer that is used from the third round on trains then", far[1][1] == 0 and far[2][1] > 1, far)


def refused(name, text, **options):
    try:
        moved(2, **options)
        why = "nothing was said"
    except (RuntimeError, ValueError) as error:
        why = str(error)
    test(f"refused: {name}", text in why, why)


class Counts(torch.optim.SGD):
    def step(self, closure=None):
        self.param_groups[0]["k"] = self.param_groups[0].get("k", 0) + 1
        return super().step(closure)


refused("a parameter that is unfrozen in the loop", "was frozen at viaduct.join", change=lambda m, o: m.head.bias.requires_grad_(True))
refused("a parameter group that comes in the loop", "add_param_group", change=lambda m, o: o.add_param_group({"params": [torch.nn.Parameter(torch.ones(1))]}))
refused("an optimizer that counts in its groups", "counts its steps", optimizer_of=lambda params: Counts(params, lr=0.1))
refused("a frozen parameter that the script changes", "has changed 'head.bias' itself", change=lambda m, o: m.head.bias.data.add_(1))


class Keeps(torch.optim.SGD):
    """Has state in an attribute."""

    def __init__(self, params, kept, change, ignore=()):
        super().__init__(params, lr=0.1)
        self.kept, self.change, self.viaduct_ignore = kept(self), change, ignore

    def step(self, closure=None):
        self.ready = True
        self.kept = self.change(self.kept) or self.kept
        return super().step(closure)


for name, *how in (
        ("a count", lambda _: 0, lambda k: k + 1),
        ("a list of tensors", lambda _: [torch.ones(3)], lambda k: [k[0].mul_(0.9)]),
        ("an inner optimizer", lambda o: adamw(o.param_groups[0]["params"]), lambda k: k.step())):
    refused(f"{name} in an attribute of the optimizer", "viaduct_ignore = ['kept']",
            optimizer_of=lambda params, how=how: Keeps(params, *how))
test("... unless the script declares it harmless",
     moved(2, optimizer_of=lambda params: Keeps(params, lambda _: 0, lambda k: k + 1, ["kept"]))
     == moved(2, optimizer_of=sgd))


class Wraps:
    """Shares state and groups with its optimizer, as wrappers do. change: runs after each step."""

    def __init__(self, optimizer, change=lambda _: None, ignore=()):
        self.optimizer, self.change, self.viaduct_ignore = optimizer, change, ignore
        self.state, self.param_groups = optimizer.state, optimizer.param_groups
        self.zero_grad, self.steps = optimizer.zero_grad, 0

    def step(self):
        self.optimizer.step()
        self.ready = True
        self.change(self)


def count(wrapper):
    wrapper.steps += 1


def look_ahead(wrapper):
    wrapper.state = {p: {"slow": p.detach().clone()} for p in wrapper.param_groups[0]["params"]}


refused("a count in a wrapper", "['steps'] of Wraps changed between two steps",
        optimizer_of=lambda params: Wraps(sgd(params), count))
refused("a state of its own in an inner wrapper", "viaduct_ignore = ['state']",
        optimizer_of=lambda params: Wraps(Wraps(sgd(params), look_ahead)))
test("... unless the outermost wrapper declares it harmless",
     moved(2, optimizer_of=lambda params: Wraps(Wraps(adamw(params), count), ignore=["steps"]))
     == moved(2))
if importlib.util.find_spec("accelerate"):
    import accelerate

    test("Accelerate's wrapper has no such state", moved(2) == moved(
        2, optimizer_of=lambda params: accelerate.Accelerator(cpu=True).prepare(adamw(params))))
else:
    test("Accelerate's wrapper has no such state # SKIP accelerate is not installed", True)
whole, halves = moved(1), moved(1, gather=2)
test("gradients gathered over two batches: Adam counts its own steps", 0.3 < halves[2][1] / whole[2][1] < 0.9, f"{whole} {halves}")
serve(servers())
model, optimizer, _ = make(GPT, adamw)
run = Run(model, optimizer, SAMPLES, every=EVERY)
try:
    run.loader(Text(), batch_size=8)
    why = "nothing was said"
except ValueError as error:
    why = str(error)
test("sizes that do not fit are refused, with those that would", "Set batch_size=16" in why, why)
test("steps are local steps", (run.step, run.steps, run.steps_of_pass) == (0, STEPS, SAMPLES // BATCH), (run.step, run.steps, run.steps_of_pass))
run._let_go()
finish()
