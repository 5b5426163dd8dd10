"""saves.py without torch, which starts much sooner. It does what the step hooks do by itself."""
import os
import signal
import sys
import time
from pathlib import Path

from viaduct.common.messages import place
from viaduct.torchrun import channel
from viaduct.torchrun.folder.exchange import journal
from viaduct.torchrun.folder.program import missing
from viaduct.torchrun.folder.program.watcher import Watcher

here, gates, out = place.from_environment(), Path(sys.argv[1]), Path("out")
watcher = Watcher(journal.Journal.latest(journal.home_of(here.sites[here.site].name)), here.rank,
                  {"outer": lambda: [b"a secret momentum"]})
missing.install()
out.mkdir(exist_ok=True)
if (gates / "read").exists():
    Path("vocabulary.txt").read_text()
first = weight = 0
if "--resume" in sys.argv:
    (state,) = {(out / f"rank{each}.pt").read_text() for each in range(here.size)}
    first, weight = map(int, state.split()[:2])
print("begins at", first, flush=True)
with open(out / f"progress{here.rank}.txt", "a") as log:
    for step in range(first + 1, 21):
        (gates / f"at-{here.start}-{step}-{here.rank}").touch()     # in place of a sum
        while len(list(gates.glob(f"at-{here.start}-{step}-*"))) < here.size:
            time.sleep(0.01)
        watcher.before_step(channel.steps())
        weight -= here.size
        channel.stepped()
        print("a secret loss", file=log, flush=True)
        while (gates / f"wait-{step}").exists():
            time.sleep(0.05)
        if step % 5 == 0:
            with open(out / f"rank{here.rank}.pt", "w") as file:
                if here.rank == 0 and (gates / f"kill-{step}").exists():
                    (gates / f"kill-{step}").unlink()
                    os.kill(os.getpid(), signal.SIGKILL)
                print(step, weight, "a secret weight" * 100_000, file=file)
print("ends with", weight, flush=True)
