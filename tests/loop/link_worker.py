"""A rank for test_link.py, without torch and without state.

What a site gives follows from the round, so each rank can check every sum that it receives, also
after a restart. It writes what it has seen into OUT/SITE-RANK.jsonl. Settings: $LINK_TEST.
"""
import ctypes
import json
import os
import sys
import threading
import time
from pathlib import Path

import numpy as np

SETTINGS = json.loads(os.environ["LINK_TEST"])
SITES = len(json.loads(os.environ.get("VIADUCT_LOOP", '{"sites": ["a"]}'))["sites"])
RANK, RANKS = int(os.environ["VIADUCT_RANK"]), int(os.environ["VIADUCT_RANKS"])
OUT = Path(SETTINGS["out"])
# With these, the import would seed and prepare torch.
hidden = {name: os.environ.pop(name) for name in ("VIADUCT_LOOP", "VIADUCT_RUN")
          if name in os.environ}
from viaduct.common.native import hdf5  # noqa: E402
from viaduct.common.native.link import Link, Stopped, Totals  # noqa: E402
from viaduct.errors import EXIT_AGAIN, GANG_OVER, ViaductError  # noqa: E402

os.environ.update(hidden)

BLOCK = 65536
# "large" needs several messages and answers.
TENSORS = [("note.0", 2 * BLOCK, True), ("note.1", 2 * BLOCK, True), ("small", 100, False),
           ("sometimes", BLOCK + 7, False), ("frozen", SETTINGS.get("frozen", BLOCK), False),
           ("large", 21 * BLOCK + 5, False), ("partly", 3 * BLOCK, False)]
CUTS = {1: [0, 7], 2: [0, 4, 7], 3: [0, 4, 4, 7]}[RANKS]


def tell(**what):
    with open(OUT / f"{os.environ['VIADUCT_SITE']}-{RANK}.jsonl", "a") as file:
        file.write(json.dumps(what) + "\n")


def has_told(rank, **what):
    path = OUT / f"{os.environ['VIADUCT_SITE']}-{rank}.jsonl"
    return path.exists() and json.dumps(what) in path.read_text()


def given(site, round, tensor):
    """The leading elements that a site gives."""
    name, elements, exact = TENSORS[tensor]
    random = np.random.default_rng([site, round, tensor])
    if exact:       # any bits: NaNs of all kinds, -0, denormals
        count = (1 + round * 9973 % elements) * (name == f"note.{site}")
        return random.integers(0, 2**32, count, np.uint32).view(np.float32)
    count = {"frozen": 0, "sometimes": elements * ((round + site) % 3 == 0),
             "partly": (round + site) * 40009 % elements}.get(name, elements)
    return random.random(count * (round % 4 != 3), np.float32)


def is_raw(round):
    return round % 2 == 0


def floats(address, count):
    return np.frombuffer((ctypes.c_float * count).from_address(address), np.float32)


def sites_in(link, own):
    """Who took part in the round, for a rank that can tell."""
    return [site for site in range(SITES) if "away" not in SETTINGS or link.received(own[site])]


def check(link, round, own):
    """Returns whether a codec has rounded the sum."""
    rounded = False
    for tensor in own:
        parts = [given(site, round, tensor) for site in sites_in(link, own)]
        wanted = np.zeros(0, np.float32)
        for part in parts:
            both = min(len(part), len(wanted))
            wanted = np.concatenate([wanted[:both] + part[:both], wanted[both:], part[both:]])
        assert link.received(tensor) == len(wanted), (round, tensor, link.received(tensor))
        got = floats(link.inbox(tensor), len(wanted))
        if got.tobytes() != wanted.tobytes():
            assert not TENSORS[tensor][2] and not is_raw(round), (round, tensor)
            assert np.abs(got - wanted).max() < SITES / 127, (round, tensor)
            rounded = True
    return rounded


def give(link, round, own):
    used = {}
    for tensor in own:
        values = given(link.site, round, tensor)
        floats(link.outbox(tensor), len(values)).view(np.uint32)[:] = values.view(np.uint32)
        used[tensor] = len(values)
    totals = Totals(step=round + 1, last=round + 1 == SETTINGS["rounds"], samples=8,
                    loss_sum=2.0 * (link.site + 1), weight=2.0, lr=0.5)
    link.give(round, used, totals, raw=is_raw(round))


def save(link, step, final):
    if RANK > 0:
        return
    folder = Path(os.environ["VIADUCT_RUN"], "ckpt", os.environ["VIADUCT_SITE"], f"step-{step:08}")
    summary = {"steps": step, "epochs": 1, "samples": 8 * SITES * step, "batch": 8 * SITES,
               "ledger": {"passes": 1, "missing": 0, "duplicated": 0}}
    if not hdf5.present(folder):
        folder.mkdir(parents=True, exist_ok=True)
        hdf5.write(folder, [hdf5.Entry("w", (4,), "fp32", False)],
                   lambda _entry, _first, count, to: floats(to, count).fill(step), [],
                   {"step": step, "generation": link.generation, "pass": 0,
                    "script": {"label": {}, "summary": summary}})
    link.saved(step, final)


def keep(link):
    while order := link.order():
        tell(keep=order)
        # Real ranks save together. Else the run might end before another has taken its order.
        while RANK == 0 and not all(has_told(rank, keep=order) for rank in range(RANKS)):
            time.sleep(0.01)
        save(link, order[1], final=False)


def refusals(link, version, own):
    """Wrong calls are errors that change nothing."""
    calls = [lambda: link.give(version, {len(TENSORS): 1}, Totals()),
             lambda: link.give(version, {own[0]: TENSORS[own[0]][1] + 1}, Totals()),
             lambda: link.give(version, {}, Totals(weight=float("nan"))),
             lambda: link.notice("two words", 0, "text"), lambda: link.outbox(len(TENSORS))]
    for call in calls:
        try:
            call()
        except (ViaductError, IndexError) as why:
            tell(refused=str(why))


def rest():
    while not (OUT / "go").exists():
        time.sleep(0.01)


def train(link, own):
    version = link.wait(0)
    tell(begins=version, generation=link.generation, pid=os.getpid())
    if RANK == 0:
        refusals(link, version, own)
    empty = all(link.received(tensor) == 0 for tensor in own)      # as a generation's base is
    while True:
        if not empty:
            tell(version=version, rounded=check(link, version - 1, own), sites=sites_in(link, own))
        if version == SETTINGS["rounds"]:
            break
        if version == SETTINGS.get("fails_at") and (link.site, RANK) == (1, 0):
            link.fail("the script gives up")
        if version == SETTINGS.get("rests_at") and (link.site, RANK) == (1, 0):
            tell(rests=os.getpid())
            rest()
        if not empty and len(sites_in(link, own)) < SITES:
            time.sleep(0.1)
        link.value("site", link.site, version)
        link.notice("greeting", 3, "from all ranks, in each round: " + "é" * 400)
        if version > 0:
            link.give(version - 1, {}, Totals())        # committed, so harmless
        give(link, version, own)
        version, empty = link.wait(version + 1), False
    save(link, version, final=True)
    link.finish()


def main():
    own = range(CUTS[RANK], CUTS[RANK + 1])
    if (OUT / f"away-{os.environ['VIADUCT_SITE']}").exists():
        rest()
    link = Link(TENSORS, own)
    keeper = threading.Thread(target=keep, args=(link,), daemon=True)
    keeper.start()
    try:
        train(link, own)
        status = Path("/proc/self/status").read_text()
        tell(end="whole", peak_kb=int(status.split("VmHWM:")[1].split()[0]))
    except Stopped as stop:
        tell(end=stop.why)
    except AssertionError as why:
        tell(wrong=repr(why))
        link.fail(f"wrong sum: {why}")
    link.leave()
    keeper.join()


try:
    main()
except ViaductError as why:
    print(why, file=sys.stderr)
    sys.exit(EXIT_AGAIN if why.code == GANG_OVER else 3)
