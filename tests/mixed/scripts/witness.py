"""A script's own log, and the gate at which it waits for the next event."""
import itertools
import json
import os
import signal
import sys
import time
import zlib
from pathlib import Path

import edition
from parts import DRAWN, IS_MISTAKEN, RANK, SITE, SIZE

FOLDER = Path(DRAWN.folder)
EDITION = [edition.NUMBER, int(os.environ.get("EDITION", "1"))]     # of the files, and of the spec
_step, _ends = {}, []
signals = []    # that the script has handled


def write(what, **facts):
    line = json.dumps({"what": what, "site": SITE, "rank": RANK, "pid": os.getpid(), **facts})
    with open(FOLDER / "log.jsonl", "ab", buffering=0) as log:
        log.write(f"{line}\n".encode())


def numbers(tensor):
    return tensor.detach().flatten()[:64].tolist()


def weights(net, average):
    tensors = dict(net.state_dict())
    if average:
        tensors.update(average["ema"].state_dict(prefix="ema."))
    return {name: numbers(each) for name, each in tensors.items()}


def passes_over(loader):
    """Without an end. The line of a step tells how many passes have ended in it."""
    while True:
        yield from loader
        _ends.append(True)


def hold(gate, step):
    """Lets a program go on to a save on request, unless that may pass a gate or the end."""
    if "VIADUCT_PARENT" not in os.environ:
        write("held", step=step, can_save=False)
        while gate.exists():
            time.sleep(0.03)
        return
    words = sys.modules["viaduct.torchrun.saving.words"]   # with an import, no trainer is adapted
    own = words.own()
    could_save = own[words.CAN_SAVE]
    can_save = step + 3 <= DRAWN.steps and not (FOLDER / f"hold-{step + 1}").exists()
    handler = signal.getsignal(signal.SIGTERM)
    if not can_save:
        own[words.CAN_SAVE] = 0
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    write("held", step=step, can_save=can_save)
    while gate.exists() and not signals and own[words.TARGET] in (0, words.DECIDING):
        time.sleep(0.03)
    own[words.CAN_SAVE] = could_save
    if not can_save and step + 3 <= DRAWN.steps:
        signal.signal(signal.SIGTERM, handler)


def before_batch(net, step):
    """step: those that are done."""
    if _step:
        return
    if sys.getprofile():
        os.kill(os.getpid(), signal.SIGKILL)
    if step == 0:
        write("begin", weights=weights(net, None))
    if (gate := FOLDER / f"hold-{step}").exists():
        hold(gate, step)
    _step.update(step=step, batches=[], losses=[], before=numbers(net.head.weight))


def after_batch(batch, loss):
    _step["batches"].append(batch["labels"].tolist())
    _step["losses"].append(loss.item())


def before_step(net):
    """A loader's end brings a merge, also if the step of its last batches is still to come."""
    _step["before"] = numbers(net.head.weight)


def after_step(net, optimizer, epoch):
    gradient = numbers(net.head.weight.grad)
    write("step", **_step, epoch=epoch, rate=optimizer.param_groups[0]["lr"], gradient=gradient,
          after=numbers(net.head.weight), probe=net.probe.grad.item(), size=SIZE,
          body=zlib.crc32(repr(numbers(net.body.weight)).encode()), ends=len(_ends),
          edition=EDITION, mistaken=IS_MISTAKEN)
    _ends.clear()
    crash = FOLDER / f"crash-{_step['step']}-{RANK}"
    _step.clear()
    if crash.exists():
        crash.unlink()
        calls = itertools.count()
        sys.setprofile(lambda *_: next(calls) < DRAWN.crash_calls
                       or os.kill(os.getpid(), signal.SIGKILL))


def end(net, average):
    write("end", weights=weights(net, average))


def begin_edition():
    if (gate := FOLDER / f"hold-edition-{edition.NUMBER}").exists():
        write("held", step=gate.name)
        while gate.exists():
            time.sleep(0.03)
    if SITE in edition.FAILS_AT:
        raise RuntimeError(f"edition {edition.NUMBER} has a mistake")


begin_edition()
