"""python/viaduct against plain PyTorch, with the parameter servers in this process. Prints TAP."""
import atexit
import gc
import importlib
import math
import multiprocessing
import os
import signal
import sys
import time
import warnings
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "python")]
sys.path.append(str(ROOT / "tests/e2e"))        # has a packaging.py

import late_device                              # noqa: E402
import torch                                    # noqa: E402
import torch.nn as nn                           # noqa: E402
import torch.nn.functional as F                 # noqa: E402
from harness import finish, has_exited, test    # noqa: E402
from pytorch_device import DEVICE               # noqa: E402
from pytorch_models import CONTEXT, SAMPLES, WORDS, GPT, Pictures, ResNet, Text, groups     # noqa: E402
from pytorch_servers import Servers, serve      # noqa: E402

from torch.optim.swa_utils import AveragedModel     # noqa: E402
from viaduct import frozen, library             # noqa: E402
from viaduct.export import Export                # noqa: E402
from viaduct.loader import Fetcher               # noqa: E402
from viaduct.parts import parts_of_lane         # noqa: E402
from viaduct.probe import Probe                 # noqa: E402
from viaduct.tensors import tensors_of, unwrap  # noqa: E402
from viaduct.run import Run                     # noqa: E402

importlib.import_module("torch._dynamo")
gc.freeze()     # each join searches all other objects

torch.set_num_threads(1)
BATCH, LANES, STEPS = 32, 4, 12


def near(a, b, digits=4):
    return len(a) == len(b) and all(abs(x - y) <= 0.5 * 10 ** (1 - digits) * max(abs(x), abs(y)) for x, y in zip(a, b))


def schedules(optimizer):
    return [torch.optim.lr_scheduler.LinearLR(optimizer, 0.2, total_iters=5), torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)]


def adamw(model):
    return torch.optim.AdamW(groups(model), lr=1e-2)


def make(kind, optimizer_of):
    gc.collect()        # a new process has no scaler of the one before
    torch.manual_seed(3)
    model = kind().to(DEVICE)
    return model, optimizer_of(model)


def loss_of(model, x, y):
    return F.cross_entropy(model(x.to(DEVICE)).flatten(0, -2), y.to(DEVICE).flatten())


def plain(kind=GPT, data=None, optimizer_of=adamw, steps=STEPS, pieces=1, clip=1.0):
    """The reference: one process, the global batch in `pieces` (batch norm sees one at a time)."""
    data = data or Text()
    model, optimizer = make(kind, optimizer_of)
    planned, losses = schedules(optimizer), []
    order = library.order(1, SAMPLES, 0, 0, SAMPLES)
    for step in range(steps):
        total = 0.0
        for piece in range(pieces):
            size = BATCH // pieces
            at = step * BATCH + piece * size
            x, y = torch.utils.data.default_collate([data[i] for i in order[at:at + size]])
            loss = loss_of(model, x, y) / pieces
            loss.backward()
            total += loss.item()
        losses.append(total)
        if clip:
            torch.nn.utils.clip_grad_norm_(model.parameters(), clip)
        optimizer.step()
        optimizer.zero_grad()
        for p in planned:
            p.step()
    return losses, model


def joined(servers, kind=GPT, data=None, optimizer_of=adamw, size=8, until=None, after=None, clip=1.0, scale=False, **options):
    """The same script in a run; until: a step at which the process dies; scale: with a GradScaler. Returns the losses of steps, and the model."""
    data = data or Text()
    serve(servers)
    model, optimizer = make(kind, optimizer_of)
    early, scaler = schedules(optimizer)[:1], torch.amp.GradScaler(DEVICE.type, init_scale=1024.0, enabled=scale)
    run = Run(model, optimizer, len(data))
    planned, losses = early + [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)], []
    step = run.step
    for x, y in run.loader(data, size, **options):
        if run.step != step:
            step = run.step
            losses.append(servers.loss)
            if step == until:
                run._let_go()
                return losses, model
        loss = loss_of(model, x, y)
        scaler.scale(loss).backward()
        if clip:
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), clip)
        scaler.step(optimizer)
        scaler.update()
        if after:
            after(model, optimizer)
        optimizer.zero_grad()
        for p in planned:
            p.step()
    losses.append(servers.loss)
    run.leave()
    return losses, model


def distance(a, b):
    return max((x.double() - y.double()).abs().max().item() for x, y in zip(a.state_dict().values(), b.state_dict().values()))


def servers(**more):
    return Servers(SAMPLES, more.get("batch", BATCH), more.get("lanes", LANES), more.get("steps", STEPS))


reference, wanted = plain()
first = servers()
losses, model = joined(first)
test("a GPT by AdamW with groups, two schedules and clipping: losses as plain PyTorch's", near(reference, losses), f"{reference}\n{losses}")
test("... weights too, the tied one and the counter among them", distance(model, wanted) < 1e-3 and model.head.weight is model.words.weight, distance(model, wanted))


# ---- layouts and deaths: pytorch_servers.py compares the bits of each contribution with those of the first run ----
def again(name, before=None, lanes_of=None, **options):
    """Another process, which must contribute the same bits."""
    s = before or servers()
    s.record = dict(first.record)
    if lanes_of:
        s.lanes_of = lanes_of
    try:
        joined(s, **options)
        wrong = "" if torch.equal(s.weights, first.weights) else "other weights"
    except AssertionError as why:
        wrong = why
    test(name, not wrong, wrong)


again("the same script again: the same bits")
again("a rank with two lanes", lanes_of=lambda step: range(1, 3))
again("a rank whose lanes move while two processes fetch ahead", lanes_of=lambda step: (range(0, 1), range(0, 4), range(3, 4), range(0))[step // 2 % 4], num_workers=2)
late = servers()
late.again = 2
again("the first step begins anew twice: the schedules, too", before=late)
dying = servers()
joined(dying, until=7)
again("a process that dies and one that goes on in its place", before=dying)
if DEVICE.type == "cpu":
    late_device.use()
    again("through copies that come late, as to a GPU: the same bits")
    late_device.use(None)
halves, _ = joined(servers(), size=3)
test("smaller micro-batches: the same losses", near(halves, losses, 5), f"{halves} {losses}")

# ---- other optimizers and models ----
for name, kind, data, optimizer_of in (
        ("Adam", GPT, Text(), lambda m: torch.optim.Adam(groups(m), lr=1e-2)),
        ("SGD with Nesterov momentum, a net with batch norm", ResNet, Pictures(), lambda m: torch.optim.SGD(groups(m), lr=0.05, momentum=0.9, nesterov=True)),
        ("plain SGD", ResNet, Pictures(), lambda m: torch.optim.SGD(groups(m), lr=0.05))):
    reference, wanted = plain(kind, data, optimizer_of, pieces=LANES)
    losses, model = joined(servers(), kind, data, optimizer_of)
    test(f"{name}: losses as plain PyTorch's", near(reference, losses), f"{reference}\n{losses}")
reference, wanted = plain(ResNet, Pictures(), optimizer_of)
losses, model = joined(servers(lanes=1), ResNet, Pictures(), optimizer_of, size=BATCH)
test("with one lane batch norm sees the whole batch: running statistics and their counter as plain PyTorch's", near(reference, losses) and distance(model, wanted) < 1e-3,
     distance(model, wanted))


def pixels_last():
    return ResNet().to(memory_format=torch.channels_last)


reference, wanted = plain(ResNet, Pictures(), pieces=LANES)
for name, kind in (("", None), (", through copies that come late", late_device.Late))[:1 + (DEVICE.type == "cpu")]:
    late_device.use(kind)
    losses, model = joined(servers(), pixels_last, Pictures())
    late_device.use(None)
    test(f"a model in channels_last{name}: losses as plain PyTorch's", near(reference, losses) and not model.conv.weight.is_contiguous(), f"{reference}\n{losses}")


class Dropping(GPT):
    def __init__(self):
        super().__init__(dropout=0.3)


first = servers()
joined(first, Dropping)
again("dropout: the same bits on whatever rank", lanes_of=lambda step: range(2, 4), kind=Dropping)


class Half(GPT):
    def __init__(self):
        super().__init__()
        self.bfloat16()


exact, _ = plain()
losses, model = joined(servers(), Half)
test("a bf16 model: fp32 at the servers, the loss goes down as in fp32", near(exact, losses, 2) and model.head.weight.dtype == torch.bfloat16, f"{exact}\n{losses}")


def computing_in(dtype):
    class Mixed(GPT):
        def forward(self, x):
            with torch.autocast(DEVICE.type, dtype):
                return super().forward(x).float()
    return Mixed


for dtype, scale in ((torch.bfloat16, False), (torch.float16, True)):
    losses, model = joined(servers(), computing_in(dtype), scale=scale)
    test(f"autocast to {dtype}{' with a GradScaler' if scale else ''}: the loss goes down as in fp32", near(exact, losses, 2), f"{exact}\n{losses}")


# ---- GradScaler ----
def scaled(run_of, spikes):
    """Eight steps with fp16 gradients; in steps of `spikes` one sample's gradient overflows. Returns scales and losses."""
    gc.collect()
    torch.manual_seed(3)
    model = nn.Linear(4, 1).to(DEVICE)
    data = torch.utils.data.TensorDataset(torch.arange(SAMPLES).float()[:, None].expand(-1, 4) / SAMPLES, torch.arange(SAMPLES))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler = torch.amp.GradScaler(DEVICE.type, init_scale=1024.0, growth_interval=3)
    scales, run, step = [], run_of(model, optimizer, data), -1
    first_of = {int(library.order(1, SAMPLES, 0, s * BATCH, 1)[0]) for s in spikes}
    for x, i in run.loader(data, batch_size=8 if isinstance(run, Run) else BATCH):
        if run.step != step:
            step = run.step
            scales.append(scaler.get_scale())
        loss = (model(x.to(DEVICE)) - 1).square().mean()
        if first_of & set(i.tolist()):
            loss = loss * float("inf")
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    run.leave()
    return scales, [p.tolist() for p in model.parameters()]


def in_run(model, optimizer, data):
    serve(servers(steps=20))
    return Run(model, optimizer, len(data))


def alone(model, optimizer, data):
    from viaduct.alone import Alone
    return Alone(model, len(data), 1)


a, b = scaled(in_run, (1, 2, 9)), scaled(alone, (1, 2, 9))
test("GradScaler: overflow in one lane skips the step everywhere, and the scale moves as in plain PyTorch", a[0] == b[0] and len(set(a[0])) > 3
     and near(a[1][0][0] + a[1][1], b[1][0][0] + b[1][1]), f"{a}\n{b}")


# ---- passes ----
def by_pass(before=None, until=None):
    """A schedule that steps at the end of each pass of 20 steps. Returns the servers and the rates that steps had."""
    s = before or servers(steps=50, lanes=2)
    serve(s)
    model, optimizer = make(GPT, adamw)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    data, rates = Text(), {}
    run = Run(model, optimizer, len(data))
    for epoch in run.epochs():
        for x, y in run.loader(data, 16, num_workers=1):
            if run.step == until:
                run._let_go()
                return s, rates
            rates[run.step] = epoch, optimizer.param_groups[0]["lr"]
            loss_of(model, x, y).backward()
            optimizer.step()
            optimizer.zero_grad()
        schedule.step()
    run.leave()
    return s, rates


whole, rates = by_pass()
test("run.epochs: three passes, and a schedule by pass", [rates[i] for i in (0, 19, 20, 39, 40, 49)] == [(0, 1e-2)] * 2 + [(1, 5e-3)] * 2 + [(2, 2.5e-3)] * 2, rates)
for step in (20, 30):
    s, _ = by_pass(until=step)
    s, later = by_pass(s)
    test(f"a process that dies in step {step}: the schedule of the pass is not lost", torch.equal(s.weights, whole.weights) and later == {k: v for k, v in rates.items() if k >= step},
         later)


# ---- names ----
def names_of(wrap):
    model, optimizer = make(ResNet, lambda m: torch.optim.SGD(m.parameters(), lr=0.1))
    want = sorted(model.state_dict())
    return sorted(h.name for h in tensors_of(unwrap(wrap(model)), optimizer.param_groups)) == want


def compile_a_part(model):
    model.out = torch.compile(model.out)
    return model


test("names are those of state_dict(), also of a compiled model, a compiled part and a wrapped one",
     all(names_of(wrap) for wrap in (lambda m: m, torch.compile, compile_a_part, nn.DataParallel, lambda m: torch.compile(nn.DataParallel(m)))))


# ---- loader processes ----
def orphans():
    """Loader processes that live a second after their parent was killed."""
    told, tell = os.pipe()
    parent = os.fork()
    if parent == 0:
        part = parts_of_lane(0, 0, (0, 0, 8), 8)[0]
        fetcher = Fetcher(Text(), 1, lambda p: list(range(p.count)), lambda: iter([part] * 100), num_workers=2)
        fetcher.get(part)
        os.write(tell, " ".join(str(p.pid) for p in multiprocessing.active_children()).encode())
        time.sleep(60)
        os._exit(0)
    pids = os.read(told, 100).decode().split()
    os.kill(parent, signal.SIGKILL)
    os.waitpid(parent, 0)
    time.sleep(1)
    return len(pids), [p for p in pids if not has_exited(p)]


found = orphans()
test("loader processes end with a rank that is killed", found == (2, []), found)


# ---- what would train differently is an error with the way out ----
def complaint(change=None, data=None, turn=None, size=8, kind=GPT, optimizer_of=adamw, later=None, steps=3, **options):
    """Text of the exception that a wrong script gets. change: before it joins; later: between joining and the loop."""
    serve(servers(steps=steps))
    model, optimizer = make(kind, optimizer_of)
    run = None
    try:
        if change:
            change(model, optimizer)
        data = data or Text()
        run = Run(model, optimizer, SAMPLES)
        if later:
            later(model, optimizer)
        for x, y in run.loader(data, size, **options):
            if turn:
                turn(run, model, optimizer, x, y)
            else:
                loss_of(model, x, y).backward()
                optimizer.step()
        run.leave()
    except Exception as why:
        return f"{type(why).__name__}: {why}"
    finally:
        if run:
            run._let_go()
    return ""


def learn(model, x, y):
    loss_of(model, x, y).backward()


def twice(run, model, optimizer, x, y):
    learn(model, x, y)
    optimizer.step()
    optimizer.step()


def every_other(run, model, optimizer, x, y):
    learn(model, x, y)
    every_other.turns += 1
    if every_other.turns % 3 == 0:
        optimizer.step()


def counting(run, model, optimizer, x, y):
    counting.turns += 1
    optimizer.param_groups[1]["lr"] = 1e-3 * counting.turns
    learn(model, x, y)
    optimizer.step()


def more_groups(run, model, optimizer, x, y):
    optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(2))]})
    learn(model, x, y)
    optimizer.step()


def leaves(run, model, optimizer, x, y):
    run.leave()


class Unused(GPT):
    def __init__(self):
        super().__init__()
        self.pooler = nn.Linear(3, 3)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(())


def copy_weight(model, optimizer):
    model.extra = nn.Embedding(61, 24)
    model.extra.weight.data = model.words.weight.data


def clamping(run, model, optimizer, x, y):
    learn(model, x, y)
    optimizer.step()
    for p in model.parameters():
        p.data.clamp_(-0.01, 0.01)


def moving_a_teacher(run, model, optimizer, x, y):
    learn(model, x, y)
    optimizer.step()
    with torch.no_grad():
        model.places.weight.lerp_(model.words.weight[:16], 0.01)


def averaging(run, model, optimizer, x, y):
    learn(model, x, y)
    optimizer.step()
    averaging.model.update_parameters(model)


def thawing(run, model, optimizer, x, y):
    model.places.weight.requires_grad_(run.step > 0)
    learn(model, x, y)
    optimizer.step()


def clipping_a_part(run, model, optimizer, x, y):
    learn(model, x, y)
    torch.nn.utils.clip_grad_norm_(model.blocks.parameters(), 1.0)


def with_frozen(model):
    return torch.optim.AdamW(model.parameters(), lr=1e-2)


def chosen(sampler):
    return torch.utils.data.DataLoader(Text(), 8, sampler=sampler)


every_other.turns = counting.turns = 0
averaging.model = AveragedModel(GPT())
for name, words, given in (
        ("a stream", ("__getitem__", "Read the stream into a list"), dict(data=Stream())),
        ("another length", ("samples=640", "has 3"), dict(data=[1, 2, 3])),
        ("a sampler", ("sampler", "decides the order"), dict(sampler=[1])),
        ("a DataLoader that takes a part of the data", ("SubsetRandomSampler", "Subset(data"), dict(data=chosen(torch.utils.data.SubsetRandomSampler(range(100))))),
        ("a DataLoader that draws some samples more often", ("WeightedRandomSampler", "weight their loss"),
         dict(data=chosen(torch.utils.data.WeightedRandomSampler([1.0] * SAMPLES, SAMPLES)))),
        ("a DataLoader that draws with replacement", ("RandomSampler",), dict(data=chosen(torch.utils.data.RandomSampler(range(SAMPLES), replacement=True)))),
        ("weights loaded after joining", ("words.weight", "before viaduct.join"), dict(later=lambda m, o: m.load_state_dict(GPT().state_dict()))),
        ("weights clamped by the script", ("itself", "parametrize"), dict(turn=clamping)),
        ("a frozen teacher that moves", ("places.weight", "ema="), dict(turn=moving_a_teacher)),
        ("a parameter that is trained later", ("places.weight", "lr=0"), dict(turn=thawing, optimizer_of=with_frozen)),
        ("clipping a part of the gradient", ("model.parameters()",), dict(turn=clipping_a_part)),
        ("an AveragedModel that the run does not know", ("ema=",), dict(turn=averaging)),
        ("a schedule by pass behind a loop over all passes", ("StepLR", "run.epochs()"),
         dict(change=lambda m, o: setattr(o, "schedule", torch.optim.lr_scheduler.StepLR(o, 1)), steps=25)),
        ("step() twice for one batch", ("twice", "every="), dict(turn=twice)),
        ("gradients gathered over lanes", ("train.batch", "after every loss.backward()"), dict(turn=every_other)),
        ("a rate by a counter of the loop", ("lr of parameter group 1 is 0.001 and then 0.002", "run.step"), dict(turn=counting)),
        ("add_param_group in the loop", ("2 parameter groups", "before viaduct.join"), dict(turn=more_groups)),
        ("leave in the loop", ("step 0 of 3", "train.steps"), dict(turn=leaves)),
        ("a parameter without gradient", ("pooler.weight", "requires_grad_(False)"), dict(kind=Unused)),
        ("weights tied by their data", ("extra.weight", "words.weight", "without .data"), dict(change=copy_weight)),
        ("a parameter that is not the model's", ("group 2", "ModuleList"), dict(change=lambda m, o: o.add_param_group({"params": [nn.Parameter(torch.zeros(2))]}))),
        ("a lazy module", ("Run one batch",), dict(change=lambda m, o: m.add_module("late", nn.LazyLinear(3)))),
        ("complex numbers", ("complex64",), dict(change=lambda m, o: m.register_buffer("phase", torch.zeros(2, dtype=torch.complex64))))):
    said = complaint(**given)
    test(f"{name}: {said[:90]}", all(word in said for word in words), said)

fine = complaint(turn=lambda run, model, optimizer, x, y: (optimizer.zero_grad(), learn(model, x, y), optimizer.step()))
test("zero_grad at the beginning of a turn is as good", fine == "", fine)

# ---- behind run.leave(), where the run's memory is gone ----
serve(servers(steps=3))
model, optimizer = make(GPT, adamw)
run = Run(model, optimizer, SAMPLES)
for x, y in run.loader(Text(), 8):
    learn(model, x, y)
    optimizer.step()
run.leave()
def rate_as_tensor(model):
    return torch.optim.AdamW(groups(model), lr=torch.tensor(1e-2))


plain_rate, _ = joined(servers())
tensor_rate, _ = joined(servers(), optimizer_of=rate_as_tensor)
test("a learning rate that is a tensor, with schedules: the same losses", near(plain_rate, tensor_rate, 5), f"{plain_rate}\n{tensor_rate}")
with warnings.catch_warnings(record=True) as told:
    warnings.simplefilter("always")
    run.log(accuracy=0.9)
test("run.log behind run.leave() warns, and the script goes on", any("Call it before" in str(w.message) for w in told), told)
test("so does a loop, which has no turns", list(run.loader(Text(), 8)) == [])


def reported(before=lambda *_: None, after=lambda *_: None, every=1):
    """The losses that the servers get. before and after: called around optimizer.step()."""
    s = Servers(SAMPLES, BATCH, LANES, 4, every=every)
    serve(s)
    model, optimizer = make(GPT, adamw)
    run = Run(model, optimizer, SAMPLES, every=every)
    for x, y in run.loader(Text(), 4 if every == 1 else 8):
        loss = loss_of(model, x, y)
        loss.backward()
        before(run, loss)
        optimizer.step()
        optimizer.zero_grad()
        after(run, loss)
    run.leave()
    return [s.record[version, lane][1] for version in range(s.version) for lane in range(LANES)]


def log_double(run, loss):
    run.log(loss=2 * loss.item())


for every in (1, 2):
    doubled = [2 * loss for loss in reported(every=every)]
    for place in ("before", "after"):
        found = reported(every=every, **{place: log_double})
        test(f"run.log(loss=) {place} optimizer.step() replaces the loss of its own batch, every={every}", near(doubled, found, 6), f"{doubled}\n{found}")
found = reported(after=lambda *_: torch.ones((), requires_grad=True).backward())
test("a backward pass after optimizer.step() adds nothing to the next batch's loss", found == reported(), found)


def weighs_late(run, model, optimizer, x, y):
    learn(model, x, y)
    optimizer.step()
    run.weight(3)


said = complaint(turn=weighs_late)
test("run.weight after optimizer.step() is an error", "has no batch to weigh" in said, said)

# ---- what scripts do, and must go on ----
def guarded(run, model, optimizer, x, y):
    learn(model, x, y)
    if torch.isfinite(torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)):
        optimizer.step()


def moves_and_restores(run, model, optimizer, x, y):
    with torch.no_grad():
        noise = [0.05 * torch.randn_like(p) for p in model.parameters() if p.requires_grad]
        for p, n in zip(filter(lambda p: p.requires_grad, model.parameters()), noise):
            p.add_(n).sub_(n)
    learn(model, x, y)
    optimizer.step()


def without_tokens(run, model, optimizer, x, y):
    without_tokens.turns += 1
    y = y if without_tokens.turns % 4 else torch.full_like(y, -100)
    run.weight((y != -100).sum())
    learn(model, x, y)
    optimizer.step()


def on_another_device(run, model, optimizer, x, y):
    """What the package does between turns must not create tensors where the script's default is."""
    torch.set_default_device(None)
    learn(model, x, y)
    optimizer.step()
    torch.set_default_device("meta")


without_tokens.turns = 0
ready = torch.utils.data.TensorDataset(*(torch.stack(column) for column in zip(*(Text()[i] for i in range(SAMPLES)))))
for name, given in (("a script that steps only when the norm is finite", dict(turn=guarded)), ("weights that are moved and moved back", dict(turn=moves_and_restores)),
                    ("a lane in which no token counts", dict(turn=without_tokens)), ("another default device", dict(turn=on_another_device, data=ready)),
                    ("a DataLoader that shuffles", dict(data=torch.utils.data.DataLoader(Text(), 8, shuffle=True)))):
    said = complaint(**given)
    torch.set_default_device(None)
    test(name, said == "", said)


class Masked(GPT):
    """Buffers as people have them: a mask of -inf, one that is replaced, two that share memory, one that expand() made."""

    def __init__(self):
        super().__init__()
        mask = torch.full((CONTEXT, CONTEXT), -math.inf).triu(1)
        self.register_buffer("mask", mask)
        self.register_buffer("first", mask[:4])
        self.register_buffer("wide", torch.ones(1).expand(5))
        self.register_buffer("mean", torch.zeros(WORDS))

    def forward(self, x):
        out = super().forward(x)
        if self.training:
            self.mean = 0.9 * self.mean + 0.1 * out.mean((0, 1))
        return out


reference, wanted = plain(Masked)
losses, model = joined(servers(lanes=1), Masked, size=BATCH)
test("buffers with -inf, and one that the model replaces: as plain PyTorch's", near(reference, losses) and torch.allclose(model.mean, wanted.mean, atol=1e-5)
     and torch.equal(model.mask, wanted.mask), f"{reference}\n{losses}")


def averaged(before=None, until=None, **options):
    """A GPT with an average of its weights, and another one by pass. Returns the servers, the averages, and a weight at each step."""
    s = before or servers(steps=25, lanes=2, **options)
    serve(s)
    model, optimizer = make(GPT, adamw)
    each, by_pass = ema = nn.ModuleList([AveragedModel(model), AveragedModel(model)])
    run = Run(model, optimizer, SAMPLES, ema=ema)
    seen = {}
    for _ in run.epochs():
        for x, y in run.loader(Text(), 16):
            if run.step == until:
                run._let_go()
                return s, each, by_pass, seen
            seen[run.step] = model.norm.weight.detach().clone()
            learn(model, x, y)
            optimizer.step()
            each.update_parameters(model)
        by_pass.update_parameters(model)
        seen["pass", run.step] = model.norm.weight.detach().clone()
    run.leave()
    return s, each, by_pass, seen


whole, each, by_pass, seen = averaged()
test("averages of weights: of each step, and of each pass", torch.allclose(each.module.norm.weight, sum(seen[i] for i in range(25)) / 25, atol=1e-5)
     and int(each.n_averaged) == 25 and torch.allclose(by_pass.module.norm.weight, (seen["pass", 20] + seen["pass", 25]) / 2, atol=1e-6),
     f"{each.n_averaged} {by_pass.n_averaged}")
for step in (20, 21):
    later, _, after, _ = averaged(averaged(until=step)[0])
    test(f"... the same bits after a death in step {step}", torch.equal(later.weights, whole.weights) and distance(after, by_pass) == 0)



def tuned(servers, seed=3, until=None, **options):
    """Trains the norms of a GPT whose other parameters are frozen. Returns the elements that the run holds, and the losses."""
    serve(servers)
    torch.manual_seed(seed)
    model = GPT().to(DEVICE)
    for name, param in model.named_parameters():
        param.requires_grad_("norm" in name)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)      # the frozen ones, too
    run = Run(model, optimizer, SAMPLES, **options)
    losses = []
    for x, y in run.loader(Text(), BATCH):
        if run.step == until:
            run._let_go()
            return run._arena.elements, losses
        loss = loss_of(model, x, y)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    run.leave()
    return run._arena.elements, losses


with warnings.catch_warnings(record=True) as told:
    warnings.simplefilter("always")
    all_held, reference = tuned(servers(lanes=1))
test("a model that is frozen for the most part: a hint says how to keep that out of the run", any("ignore_frozen_params=True" in str(w.message) for w in told), told)
own = servers(lanes=1)
held, losses = tuned(own, until=5, ignore_frozen_params=True)
try:
    tuned(own, seed=4, ignore_frozen_params=True)
    why = "nothing was said"
except RuntimeError as error:
    why = str(error)
test("frozen parameters of another model than the run's are noticed, by name", "frozen parameters differ" in why and "words.weight" in why, why)
losses += tuned(own, ignore_frozen_params=True)[1]
test("frozen parameters that the run does not hold: the same losses, a fraction of its size", losses == reference and held < all_held / 2, f"{held} of {all_held}\n{reference}\n{losses}")
whole = torch.randn(7, 6, 5).to(torch.bfloat16)
parts = [frozen._sum_of_part(whole[a:b, :, c:d], ((a, b - a), (0, 6), (c, d - c)), (7, 6, 5)) for a, b in ((0, 3), (3, 7)) for c, d in ((0, 1), (1, 5))]
test("fingerprints of a tensor's parts add up to its own", frozen.fingerprint(whole) == sum(parts) and frozen.fingerprint(whole) != frozen.fingerprint(whole.flip(0)))

run = in_run(*make(GPT, adamw), Text())
child = os.fork()
if child == 0:
    run._joined.fail = run._joined.leave = lambda *_: os._exit(1)
    atexit._run_exitfuncs()
    os._exit(0)
test("a forked child that exits does not end its parent's run", os.waitpid(child, 0)[1] == 0)
names = {n for n in dir(run) if not n.startswith("_")} - {"turns", "entered"}
run._let_go()
hook = sys.excepthook
others = alone(GPT(), None, Text()), Export(GPT(), SAMPLES, {"step": 3, "batch": 32})
sys.excepthook = hook
os.environ["VIADUCT_PROBE_SAMPLES"] = "8"
loader = Probe(*make(GPT, adamw), SAMPLES).loader(torch.utils.data.DataLoader(Text(), 4, collate_fn=len))
test("`viaduct plan`: the loader has a length, and the DataLoader's collate_fn", len(loader) > 0 and next(iter(loader)) == 4)
missing = [(type(o).__name__, names - set(dir(o))) for o in others]
test("alone and in an export a script finds all that a run has", not any(m for _, m in missing), missing)
finish()
