"""A program for test_life.py, without torch: living.py GATES [--resume [FOLDER]].

Each step adds up a number of every rank, and rank 0 saves every fifth. Files in GATES steer it:
hold-STEP stops all ranks after that step, and do-STEP-RANK has code that this rank runs there.
"""
import json
import os
import signal
import sys
import time
from pathlib import Path

from viaduct.common.messages import place
from viaduct.common.messages.post import Post
from viaduct.torchrun import channel
from viaduct.torchrun.entry.watch import GROUPED
from viaduct.torchrun.folder.exchange.journal import Journal, home_of
from viaduct.torchrun.folder.program.watcher import Watcher

STEPS = 20
GATES, SAVE = Path(sys.argv[1]), Path("out/save.json")
RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
START = os.environ["TORCHELASTIC_RESTART_COUNT"]


def on_term(*_):
    print(f"terminated in start {START}")
    sys.exit(0)


def pass_gates(step):
    order = GATES / f"do-{step}-{RANK}"
    if order.exists():
        exec(order.read_text())
    if (GATES / f"hold-{step}").exists():
        (GATES / f"at-{step}-{RANK}-{START}").write_text(f"{os.getpid()} {os.getppid()}")
    while (GATES / f"hold-{step}").exists():
        time.sleep(0.05)


signal.signal(signal.SIGTERM, on_term)
Path(os.environ[channel.VARIABLE], GROUPED).touch()
here = place.from_environment()
post, journal = Post(here, 0), Journal.latest(home_of(here.sites[here.site].name))
watcher = journal and Watcher(journal, RANK, {})
source = Path(sys.argv[3], "state.json") if sys.argv[3:] else SAVE
first, total = json.loads(source.read_text()) if "--resume" in sys.argv else (0, 0)
print(f"start {START}: rank {RANK} of {SIZE} after step {first}")
for step in range(first + 1, STEPS + 1):
    post.send(range(SIZE), b"sum", (b"%d" % (step * (RANK + 1))).ljust(100_000))
    total += sum(int(post.take(rank, b"sum", 300)[1]) for rank in range(SIZE))
    if watcher:
        watcher.before_step(channel.steps())
    channel.stepped()
    channel.sent(post.sent_bytes)
    if RANK == 0 and step % 5 == 0:
        SAVE.parent.mkdir(exist_ok=True)
        SAVE.write_text(json.dumps([step, total]))
    pass_gates(step)
print(f"total {total}")
