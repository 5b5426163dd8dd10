"""An own loop without PyTorch, for tests of the coordinator. Its state is its number of steps.

Arguments: steps, then words: `quiet` (no loss, samples or ledger), `fail` (at step 5),
`twice` (the last step also gets a regular checkpoint), and
`hold=N` (before it seals step N, it waits for the file that $GO names). Meanwhile, site b
reports the text of the file $GO.wait as what it waits for.
"""
import ctypes
import os
import sys
import threading
import time
from pathlib import Path

# With these, the import would seed and prepare torch.
hidden = {name: os.environ.pop(name) for name in ("VIADUCT_LOOP", "VIADUCT_RUN")}
from viaduct.common.native import hdf5  # noqa: E402
from viaduct.common.native.link import Link, Stopped, Totals  # noqa: E402

os.environ.update(hidden)

STEPS, WORDS = int(sys.argv[1]), dict(word.partition("=")[::2] for word in sys.argv[2:])
QUIET, EVERY, BATCH = "quiet" in WORDS, 4, 3
RUN, SITE = Path(os.environ["VIADUCT_RUN"]), os.environ["VIADUCT_SITE"]
link = Link([("step", 8, True)], range(1))
saving = threading.Lock()


def save(step, final):
    def fill(_entry, _first, _count, address):
        ctypes.c_float.from_address(address).value = step

    folder = RUN / "ckpt" / SITE / f"step-{step:08d}"
    summary = {"steps": step, "epochs": step / 10, "samples": 0 if QUIET else 1000 + step,
               "batch": None if QUIET else BATCH,
               "ledger": None if QUIET else {"passes": 2, "missing": 0, "duplicated": 1}}
    with saving:
        folder.mkdir(parents=True, exist_ok=True)
        if not (folder / hdf5.MANIFEST).exists():
            hdf5.write(folder, [hdf5.Entry("weight", (1,), "fp32", False)], fill, [],
                       {"step": step, "generation": link.generation,
                        "script": {"label": {"step": step, "final": final}, "summary": summary}})
        link.saved(step, final)


def obey():
    order = link.order()
    if order:
        save(order[1], False)


def committed_step():
    """What the newest sum says, else the newest checkpoint."""
    if link.received(0):
        return int(max((ctypes.c_float * 8).from_address(link.inbox(0))[:link.received(0)]))
    return max((int(path.parent.name[5:]) for path in RUN.glob(f"ckpt/*/*/{hdf5.MANIFEST}")),
               default=0)


def exchange(version, totals):
    (ctypes.c_float * 8).from_address(link.outbox(0))[:] = [
        totals.step * (i == link.site) for i in range(8)]
    link.give(version, {0: 8}, totals)
    return link.wait(version + 1)


def train():
    version = link.wait(0)
    if not link.received(0):
        version = exchange(version, Totals(step=committed_step()))
    link.notice("greeting", 0, "hello \x1b[2Jfrom the script")
    if not QUIET:
        link.value("viaduct.steps", STEPS, 0)
    while (step := committed_step() + 1) <= STEPS:
        while WORDS.get("hold") == str(step) and not Path(os.environ["GO"]).exists():
            RUN.stat()      # a test that fails removes it, and leaves no process behind
            if SITE == "b" and (wait := Path(os.environ["GO"] + ".wait")).exists():
                link.waits_for(wait.read_text())
                wait.unlink()
            time.sleep(0.02)
        if "fail" in WORDS and step == 6:
            link.fail("the script gave up")
            sys.exit(1)
        link.value("square", step * step, step - 1)
        told = {} if QUIET else {"samples": BATCH, "loss_sum": 1 / step, "weight": 1, "lr": 0.5}
        version = exchange(version, Totals(step=step, epoch=(step - 1) // 10, **told))
        if step % EVERY == 0 and (step < STEPS or "twice" in WORDS):
            save(step, False)
    time.sleep(0.4)     # the last line is written by then
    link.value("eval_accuracy", 7, STEPS)
    exchange(version, Totals(step=STEPS, last=True))
    save(STEPS, True)
    link.finish()


threading.Thread(target=obey, daemon=True).start()
try:
    train()
except Stopped:
    pass
link.leave()
