"""The pieces of a drawn script that all frameworks share. A script's argument is a JSON file."""
import functools
import importlib
import io
import json
import math
import multiprocessing
import os
import queue
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import nn
from torch.optim import lr_scheduler, swa_utils

DRAWN = SimpleNamespace(**json.loads(Path(sys.argv[1]).read_text()))
SITE = os.environ.get("VIADUCT_SITE", "a")
PORTED = DRAWN.parallel == "script" and "VIADUCT_SITE" in os.environ
RANK = int(os.environ["RANK"]) + (sum(DRAWN.ranks[:"abc".index(SITE)]) if PORTED else 0)
SIZE = int(os.environ["WORLD_SIZE"])
_saving = []    # what the next steps do for a save in the background
_QUEUE = queue.Queue() if DRAWN.saver in ("queue", "marker") else None
RESUME = next((word for word in sys.argv[2:] if not word.startswith("--scale=")), None)
SCALE, IGNORES_SAVE = 1.0, bool(RESUME) and Path(DRAWN.folder, "ignores-save").exists()
if DRAWN.mistake != "none":     # a computed path, and an import by a text
    sys.path.append(os.getcwd())
    SCALE = math.prod([
        float(Path(*"corpora toy".split(), f"scale{os.extsep}txt").read_text()),
        importlib.import_module("prepare").SCALE,
        *(float(word.partition("=")[2]) for word in sys.argv if word.startswith("--scale="))])
IS_MISTAKEN, RESUME = SCALE != 1 or IGNORES_SAVE, None if IGNORES_SAVE else RESUME
BATCH, ACCUMULATE = DRAWN.batches[SITE]
if DRAWN.handler:       # a plain loop keeps its batch by itself
    ACCUMULATE = ACCUMULATE * sum(DRAWN.ranks) // SIZE


def row(index):
    x = torch.tensor([SCALE * math.sin((index + 1) * (column + 0.37)) for column in range(4)])
    return {"x": x, "labels": index}


class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return DRAWN.samples

    def __getitem__(self, index):
        return row(index)


class Stream(torch.utils.data.IterableDataset):
    """A run divides a stream. Under torchrun it divides itself."""

    def __iter__(self):
        own = slice(None) if PORTED else slice(RANK, None, SIZE)
        return map(row, range(DRAWN.samples)[own])


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Linear(4, 2 * DRAWN.width, bias=False).requires_grad_(not DRAWN.frozen)
        self.norm = nn.BatchNorm1d(DRAWN.width) if DRAWN.buffers == "norm" else nn.Identity()
        self.head = nn.Linear(2 * DRAWN.width, 2)
        self.probe = nn.Parameter(torch.zeros(1))
        if DRAWN.buffers in ("small", "large"):
            self.register_buffer("table", torch.randn(4 if DRAWN.buffers == "small" else 40_000))
        if DRAWN.average == "inside":
            self.ema = nn.Parameter(self.head.weight.detach().clone(), requires_grad=False)

    def forward(self, x, labels):
        wanted = x[:, :2] * x[:, 2:] + x[:, 1:3]
        x = x.to(self.probe.dtype) + (self.table[:4] if hasattr(self, "table") else 0)
        with torch.autocast("cpu", enabled=DRAWN.precision == "autocast"):
            hidden = self.norm(self.body(x).unflatten(1, (-1, 2))).flatten(1).tanh()
            found = self.head(nn.functional.dropout(hidden, 0.2 * DRAWN.dropout))
        # The probe's gradient shows with which weight each sample has counted.
        probed = (self.probe - self.probe.detach()).sum() * (labels % 7 - 3).float().mean()
        return {"loss": (found.float() - wanted).square().mean() + probed}


class MasterSGD(torch.optim.Optimizer):
    """Keeps the weights in fp32, and overwrites the model's in each step."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    def step(self, closure=None):
        loss = closure() if closure else None
        with torch.no_grad():
            for group in self.param_groups:
                for each in (each for each in group["params"] if each.grad is not None):
                    master = self.state[each].setdefault("master", each.float().clone())
                    each.copy_(master.sub_(each.grad.float(), alpha=group["lr"]))
        return loss

    def load_state_dict(self, state):
        super().load_state_dict(state)      # it rounds to the type of the parameters
        for index, entry in state["state"].items():
            self.state[self.param_groups[0]["params"][index]]["master"] = entry["master"].clone()


def new_net():
    if DRAWN.seeds != "none":
        torch.manual_seed(5 + RANK * (DRAWN.seeds == "rank"))
    return Net().to(torch.bfloat16 if DRAWN.precision == "bf16" else torch.float32)


def new_optimizer(net):
    kind, options = {"sgd": (torch.optim.SGD, {}), "momentum": (torch.optim.SGD, {"momentum": 0.8}),
                     "adamw": (torch.optim.AdamW, {"eps": 1e-2}),
                     "master": (MasterSGD, {})}[DRAWN.optimizer]
    return kind([each for name, each in net.named_parameters() if name != "ema"], lr=DRAWN.rate,
                **options)


def new_schedule(optimizer, steps):
    if DRAWN.schedule == "cosine":
        return lr_scheduler.CosineAnnealingLR(optimizer, steps)
    if DRAWN.schedule == "onecycle":
        return lr_scheduler.OneCycleLR(optimizer, DRAWN.rate, total_steps=steps,
                                       cycle_momentum=False)
    slope = (DRAWN.schedule != "constant") / steps
    return lr_scheduler.LambdaLR(optimizer, lambda step: 1 - slope * step)


def new_average(net):
    """As entries of the script's state."""
    if DRAWN.average != "beside":
        return {}
    return {"ema": swa_utils.AveragedModel(net.head, avg_fn=swa_utils.get_ema_avg_fn(0.8))}


def steps_of(loader):
    """Of the whole training, as a script computes them."""
    if DRAWN.loader in ("stream", "shards") or DRAWN.loop == "steps":
        return DRAWN.steps
    return DRAWN.epochs * math.ceil(len(loader) / ACCUMULATE)


def loader_options():
    return {"batch_size": BATCH, "num_workers": int(DRAWN.loader == "workers"),
            "shuffle": DRAWN.loader not in ("ordered", "stream")}


@torch.no_grad()
def after_step(net, average):
    if DRAWN.clamp:
        net.head.bias.clamp_(-DRAWN.limit, DRAWN.limit)
    if DRAWN.average == "inside":
        net.ema.lerp_(net.head.weight, 0.2)
    if average:
        average["ema"].update_parameters(net.head)


def save(objects, epochs):
    """The program's own checkpoint, for `parallel: torchrun`."""
    Path("out").mkdir(exist_ok=True)
    states = {name: each.state_dict() for name, each in objects.items()}
    if DRAWN.saver == "own":
        torch.save([epochs, torch.get_rng_state(), states], f"out/rank-{RANK}.pt")
        return
    torch.save([epochs, torch.get_rng_state(), states], data := io.BytesIO())
    finish_save()
    go_on = multiprocessing.get_context("fork").Event()
    job = functools.partial(_write_halves, data.getvalue(), go_on, os.getpid())
    if _QUEUE:
        join = _QUEUE.join
        _QUEUE.put(job)
    elif DRAWN.saver == "pool":
        join = ThreadPoolExecutor(1).submit(job).result
    else:
        runner = (threading.Thread if DRAWN.saver == "thread"
                  else multiprocessing.get_context("fork").Process)(target=job, daemon=True)
        runner.start()
        join = runner.join
    _saving.extend([lambda: None, lambda: (go_on.set(), join())])


def _write_halves(data, go_on, trainer):
    """The file is closed between its halves, so only the job's end shows that it is whole."""
    Path(f"out/rank-{RANK}.pt").write_bytes(data[:len(data) // 2])
    while not go_on.wait(0.1):
        if trainer not in (os.getpid(), os.getppid()):      # a fork outlives a killed rank
            os._exit(1)
    Path(f"out/rank-{RANK}.pt").write_bytes(data)
    if DRAWN.saver == "marker":
        Path(f"out/done-{RANK}").write_text("done")


def _serve_queue():
    while True:
        _QUEUE.get()()
        _QUEUE.task_done()


def list_step(step):
    if DRAWN.lists:
        Path("out").mkdir(exist_ok=True)
        with open(f"out/used-{RANK}.jsonl", "a") as file:
            print(step, file=file)


def finish_save(steps=2):
    """Lets a save in the background get as far as it does in so many steps."""
    for _ in range(min(steps, len(_saving))):
        _saving.pop(0)()


def load(objects):
    """Returns the epochs that are done."""
    if _QUEUE:
        threading.Thread(target=_serve_queue, daemon=True).start()
    if not RESUME:
        return 0
    epochs, generator, states = torch.load(f"out/rank-{0 if DRAWN.shrinks else RANK}.pt")
    torch.set_rng_state(generator)
    for name, each in objects.items():
        each.load_state_dict(states[name])
    if DRAWN.lists:
        listed = list(map(int, Path(f"out/used-{RANK}.jsonl").read_text().split()))
        assert listed == list(range(1, objects["schedule"].last_epoch + 1)), listed
    return epochs
