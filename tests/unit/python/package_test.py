#!/usr/bin/env python3
"""The parts of python/viaduct that need no torch. Prints TAP."""
import collections
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).resolve().parents[3]
sys.path[:0] = [str(ROOT / "python"), str(ROOT / "tests/e2e")]
sys.modules["torch"] = None        # whoever asks for it gets an ImportError

from harness import finish, test   # noqa: E402

import viaduct                     # noqa: E402
from viaduct import errors, follow, library, optimizer, parts   # noqa: E402


def raises(kind, call, *arguments):
    """Text of the exception; empty when there was none."""
    try:
        call(*arguments)
    except kind as why:
        return str(why)
    return ""


# ---- which samples a turn has ----
def whole_lanes():
    for count in range(0, 40):
        for size in range(1, 12):
            found = parts.parts_of_lane(7, 2, (3, 100, count), size)
            samples = [p.first + i for p in found for i in range(p.count)]
            sizes = {p.count for p in found}
            if samples != list(range(100, 100 + count)) or (found and (max(sizes) > size or max(sizes) - min(sizes) > 1)):
                return f"{count} samples by {size}: {found}"
            if [p.last for p in found] != [False] * (len(found) - 1) + [True] * bool(found):
                return f"last: {found}"
    return ""


def shared_lanes():
    """Ranks that shard one model: equal shares, each sample once, the rest alike on all of them."""
    for ranks in (2, 3, 4):
        for count in range(0, 30):
            for size in (1, 3, 8):
                each = [parts.parts_of_lane(7, 2, (3, 100, count), size, (r, ranks)) for r in range(ranks)]
                samples = []
                for turn in zip(*each):
                    own = [range(p.first, p.first + p.count) for p in turn]
                    samples += own[0] if turn[0].count == turn[0].whole else [i for o in own for i in o]
                if len({len(e) for e in each}) > 1 or samples != list(range(100, 100 + count)):
                    return f"{count} samples by {size} over {ranks} ranks: {each}"
    return ""


def ahead():
    plan = list(parts.parts_ahead(lambda step, lane: (step // 2, step * 8 + lane * 4, 4), 1, 3, range(1, 2), 3))
    return [(p.step, p.lane, p.epoch, p.first, p.count) for p in plan] == [(1, 1, 0, 12, 2), (1, 1, 0, 14, 2), (2, 1, 1, 20, 2), (2, 1, 1, 22, 2)] or plan


def seeds():
    base = parts.Part(3, 1, 0, True, 0, 0, 4, 4)
    found = {parts.seed_of(seed, use, p) for seed in (1, 2) for use in ("data", "turn")
             for p in (base, base._replace(step=4), base._replace(lane=2), base._replace(index=1))}
    moved = parts.seed_of(1, "turn", base._replace(first=9, last=False))
    return len(found) == 16 and moved == parts.seed_of(1, "turn", base) and all(0 <= s < 2**63 for s in found) or found


def undivided():
    """A local step has one micro-batch, over all ranks that shard the model."""
    for count in range(1, 30):
        for ranks in (1, 2, 3, 8):
            each = [parts.parts_of_lane(7, 2, (3, 100, count), -(-count // ranks), (r, ranks), True) for r in range(ranks)]
            samples = sorted({s for [p] in each for s in range(p.first, p.first + p.count)})
            alike = count < ranks       # then all compute all
            if samples != list(range(100, 100 + count)) or any(p.whole != count for [p] in each) \
                    or sum(p.count for [p] in each) != count * (ranks if alike else 1):
                return count, ranks, each
    return None


wrong = whole_lanes()
test("a lane's micro-batches are its samples, nearly equal and not too large", not wrong, wrong)
wrong = shared_lanes()
test("ranks that shard one model share a lane's samples evenly", not wrong, wrong)
wrong = undivided()
test("a local step has one micro-batch, and ranks that shard one model share it", not wrong, wrong)
test("the plan goes on over steps and passes", ahead() is True, ahead())
test("each use of random numbers has a seed of its own, which does not depend on the layout", seeds() is True, seeds())


# ---- the optimizer, by classes that look like torch's ----
def stand_in(name, *bases, module="torch.optim.x", **members):
    return type(name, bases or (object,), {"__module__": module, "step": lambda self: None, **members})


SGD, Adam = stand_in("SGD"), stand_in("Adam")
AdamW = type("AdamW", (Adam,), {"__module__": "torch.optim.x"})      # as since torch 2.6: Adam's step


def made(kind, *groups, **common):
    made_one = kind()
    made_one.param_groups = [dict(params=[], **{**common, **g}) for g in groups or ({},)]
    return made_one


ADAM = dict(lr=1e-3, betas=(0.9, 0.95), eps=1e-8, weight_decay=0.1, amsgrad=False, maximize=False)
PLAIN = dict(lr=0.1, momentum=0.9, dampening=0, weight_decay=0.0, nesterov=True)
test("AdamW, Adam and SGD are known by their step", [optimizer.rules_of(made(k, **o)) for k, o in ((SGD, PLAIN), (Adam, ADAM), (AdamW, ADAM))]
     == [(1, True, True), (2, False, False), (3, False, False)])
test("Adam with decoupled decay is AdamW", optimizer.rules_of(made(Adam, decoupled_weight_decay=True, **ADAM)).kind == 3)
test("settings are read from the groups", optimizer.settings_of(made(AdamW, {}, {"lr": 5e-4}, **ADAM).param_groups)
     == [(1e-3, 0.1, 0.9, 0.95, 1e-8), (5e-4, 0.1, 0.9, 0.95, 1e-8)])
test("... SGD's momentum among them", optimizer.settings_of(made(SGD, **PLAIN).param_groups) == [(0.1, 0.0, 0.9, 0.0, 0.0)])
own = type("Lion", (AdamW,), {"__module__": "lion", "step": lambda self: 1})
for name, it in (("an optimizer with a step of its own", made(own, **ADAM)), ("another class", made(stand_in("Adagrad"), lr=1, weight_decay=0)),
                 ("amsgrad", made(Adam, **dict(ADAM, amsgrad=True))), ("dampening", made(SGD, **dict(PLAIN, dampening=0.1)))):
    why = raises(ValueError, optimizer.rules_of, it)
    test(f"{name} is refused with the way out", "every=" in why, why)
why = raises(ValueError, optimizer.rules_of, [made(Adam, **ADAM)] * 2)
test("a list of optimizers is refused with the way out", "groups" in why, why)
why = raises(ValueError, optimizer.rules_of, made(SGD, {"nesterov": True}, {"nesterov": False}, **dict(PLAIN)))
test("groups that differ where servers cannot", "nesterov" in why, why)
inner = made(AdamW, **ADAM)
wrapper = stand_in("AcceleratedOptimizer")()
wrapper.optimizer = inner
test("a wrapper's optimizer is found", optimizer.unwrap(wrapper) is inner and optimizer.unwrap(inner) is inner)
a = optimizer.settings_of(made(AdamW, {}, {}, **ADAM).param_groups)
b = optimizer.settings_of(made(AdamW, {}, {"lr": 5e-4}, **ADAM).param_groups)
test("a setting that changes within a step is named", optimizer.difference(a, b) == "lr of parameter group 1 is 0.001 and then 0.0005" and not optimizer.difference(a, a),
     optimizer.difference(a, b))

# ---- state that follows ----
for data in (b"x", bytes(range(256)) * 4):
    test(f"{len(data)} bytes come back", follow.unpack(follow.pack(data, 2000)) == data and len(follow.pack(data, 2000)) == 2000)
test("nothing packed is nothing", follow.unpack(bytes(100)) is None)
why = raises(ValueError, follow.pack, bytes(hash(str(i)) % 256 for i in range(500)), 100)
test("state that is too large says which option helps", "state_bytes=" in why, why)
scaler = {"scale": 1024.0, "growth_factor": 2.0, "backoff_factor": 0.5, "growth_interval": 2, "_growth_tracker": 1}
test("a skipped step halves the scale", follow.scale_after(scaler, True) == dict(scaler, scale=512.0, _growth_tracker=0))
test("enough good steps double it", follow.scale_after(scaler, False) == dict(scaler, scale=2048.0, _growth_tracker=0))
test("a good step counts", follow.scale_after(dict(scaler, _growth_tracker=0), False) == dict(scaler, _growth_tracker=1))


class Schedule:
    def __init__(self, optimizer):
        self.optimizer = optimizer

    def step(self):
        pass

    state_dict = load_state_dict = step


class Learner(Schedule):
    """A module of the script that has the training step, too."""

    named_parameters = Schedule.step


watched = made(SGD, **PLAIN)
both = Learner(watched), Schedule(watched)
test("a schedule is found by its optimizer, and a module is none", follow.find_schedulers(watched) == [both[1]])


class Hostile:
    def __reduce__(self):
        return os.system, ("exit 1",)


state = {"milestones": collections.Counter([3, 7]), "best": None, "seen": {1.5}}
own = follow._Reader(follow._dump(state), set())
test("the state of a schedule is read", own.load() == state)
why = raises(RuntimeError, follow._Reader(follow._dump(Hostile()), own.named).load)
test("bytes of another site call no function", "contains a posix.system" in why, why)
paths = follow._Reader(follow._dump(PurePosixPath("a")))
paths.load()
test("what the script's own state names may come back", follow._Reader(follow._dump(PurePosixPath("b")), paths.named).load().name == "b")


# ---- errors ----
def boom():
    raise ValueError("shapes (3,) and (4,)")


try:
    boom()
except ValueError as error:
    said = errors.describe(type(error), error, error.__traceback__)
test("an exception is told in one line, with its place", re.fullmatch(r"ValueError: shapes \(3,\) and \(4,\) \(package_test.py:\d+\)", said), said)

# ---- the C interface ----
CHECKED = {"viaduct_error": library.Error, "viaduct_tensor": library.Tensor, "viaduct_part": library.Part, "viaduct_config": library.Config, "viaduct_step": library.Step,
           "viaduct_settings": library.Group, "viaduct_totals": library.Totals}
RENAMED = {"epoch": "pass"}


def layout_by_c():
    lines = []
    for name, kind in CHECKED.items():
        lines.append(f'printf("{name} %zu\\n", sizeof(struct {name}));')
        lines += [f'printf("{name}.{f} %zu\\n", offsetof(struct {name}, {RENAMED.get(f, f)}));' for f, *_ in kind._fields_]
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder) / "layout.c"
        source.write_text('#include <stddef.h>\n#include <stdio.h>\n#include "client/viaduct.h"\nint main(void)\n{\n' + "\n".join(lines) + "\n}\n")
        subprocess.run(["cc", f"-I{ROOT}", "-o", f"{folder}/layout", source], check=True)
        return subprocess.run([f"{folder}/layout"], capture_output=True, text=True, check=True).stdout.splitlines()


def layout_by_python():
    lines = []
    for name, kind in CHECKED.items():
        lines.append(f"{name} {library.c.sizeof(kind)}")
        lines += [f"{name}.{f} {getattr(kind, f).offset}" for f, *_ in kind._fields_]
    return lines


c, python = layout_by_c(), layout_by_python()
test("the structures are those of client/viaduct.h", c == python, "\n".join(f"{x}; here {y}" for x, y in zip(c, python) if x != y))
header = (ROOT / "client/viaduct.h").read_text()
test("every function is in the header, and its version is ours", all(f" {name}(" in header.replace("*", " ") for name, *_ in library.FUNCTIONS)
     and f"VIADUCT_API_VERSION {library.API_VERSION}\n" in header)
version = re.search(r'VIADUCT_VERSION "(.*)"', (ROOT / "base/base.h").read_text())[1]
test(f"viaduct.__version__ is the program's, {version}", viaduct.__version__ == version)
order = library.order(1, 100, 0, 0, 100)
test("a pass has every sample once, shuffled", sorted(order) == list(range(100)) != order, order)
finish()
