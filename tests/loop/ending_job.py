"""Trains, and does what its first argument says at step 5.

It leaves a file for each kind of clean-up, and starts a process that it never ends.
"""
import atexit
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path

import torch

import viaduct

what, folder, steps = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])
me = os.environ["VIADUCT_SITE"] + os.environ["VIADUCT_RANK"]
culprit = me == sys.argv[4]


def note(name, text="x"):
    with open(folder / f"{name}-{me}", "a") as file:
        file.write(text)


def first_time():
    note("faults")
    return (folder / f"faults-{me}").read_text() == "x"


class Data(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, i):
        if what == "read" and (folder / "due").exists() and culprit and first_time():
            raise OSError(5, "Input/output error")
        return torch.full((4,), i / 64)


def fault():
    (folder / "due").touch()
    if what in ("raise", "caught", "hook"):
        note("faults")
        raise ValueError("the labels are\nnot what I expected")
    if what == "once" and first_time():
        threading.Thread(target=time.sleep, args=[1000]).start()
        raise OSError(5, "Input/output error")
    if what == "chained":
        raise ValueError("Größe passt nicht:\n第二行") from KeyError("width")
    if what == "lingers" and first_time():
        atexit.register(time.sleep, 1000)
        raise OSError(5, "Input/output error")
    if what == "exit":
        sys.exit("enough")
    if what == "crash":
        time.sleep(1)
        os.kill(os.getpid(), signal.SIGSEGV)
    if what in ("hang", "thread") and first_time():
        time.sleep(1000)
    if what == "spin" and first_time():
        while True:
            pass
    if what == "evaluate":
        for _ in range(420):
            print("evaluating", flush=True)
            time.sleep(1)
    if what == "loader" and first_time():
        multiprocessing.active_children()[0].kill()


def train(batch):
    model(batch).square().mean().backward()
    run.average()
    optimizer.step()
    optimizer.zero_grad()


torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
atexit.register(lambda: (time.sleep(1.5), note("atexit")))
note("helpers", f"{subprocess.Popen(['sleep', '1000'], start_new_session=True).pid} ")
if what == "thread":
    threading.Thread(target=time.sleep, args=[1000]).start()
if what == "late" and culprit:
    time.sleep(40)
run = viaduct.join(model, state={"optimizer": optimizer})
loader = run.loader(Data(), batch_size=4, num_workers=1)
try:
    for _ in run.epochs(steps):
        for batch in loader:
            if run.step == 5 and culprit:
                fault()
            train(batch)
except ValueError:
    if what == "hook":
        sys.excepthook = lambda *_: None
    if what != "caught":
        raise
    traceback.print_exc()  # as Hydra does
    sys.exit(1)
finally:
    note("finally")
run.leave()
note("after")
