"""drawn_files.py SEED TURNS: ranks use their folder between drawn calls, and check what they see.

Each rank draws the same actions, and makes all of them in a private folder for comparison. Each
turn ends with a save. In each start but the last, a rank dies in the middle of the second turn.
"""
import json
import os
import random
import runpy
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist

drawn = runpy.run_path(str(Path(__file__).resolve().parents[1] / "folder_drawn.py"))
perform = drawn["perform"]
dist.init_process_group("gloo")
rank, size, turns = dist.get_rank(), dist.get_world_size(), int(sys.argv[2])
pairs = {frozenset((one, other)): dist.new_group([one, other])
         for other in range(size) for one in range(other)}
store = dist.distributed_c10d._get_default_store()
optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))])
named = [os.path.abspath("out")]    # the path at rank 0's site
dist.broadcast_object_list(named)


def call(rng, sender, receiver):
    value, key, kind = torch.ones(1), str(rng.random()), rng.randrange(6)
    if kind == 0:
        dist.all_reduce(value)
    elif kind == 1:
        dist.broadcast(value, sender)
    elif kind == 2:
        third = rng.choice([each for each in range(size) if each not in (sender, receiver)])
        call(rng, sender, third)
        call(rng, third, receiver)
    elif kind == 3 and rank in (sender, receiver):
        dist.barrier(pairs[frozenset((sender, receiver))])
    elif rank == sender:
        store.set(key, "") if kind == 4 else dist.send(value, receiver)
    elif rank == receiver:
        store.wait([key]) if kind == 4 else dist.recv(value, sender)


def tensors_in(root):
    return {str(path.relative_to(root)): perform(path, ["read", "."])
            for path in drawn["below"](root)
            if path.suffix == ".pt" and path.is_file() and not path.is_symlink()}


first = 0
if os.path.exists("out/state.json"):
    first, saved = json.loads(Path("out/state.json").read_text())
    assert tensors_in(Path(f"out/{first - 1}")) == saved
print("begins at", first, flush=True)
optimizer.step()
for turn in range(first, turns):
    rng, root = random.Random(f"{sys.argv[1]} {turn}"), Path(named[0], str(turn))
    if rank == 0:
        shutil.rmtree(root, ignore_errors=True)     # a restart keeps logs
    dist.barrier()
    victim, last = rng.randrange(size), rng.randrange(100)
    shared = Path(tempfile.mkdtemp(dir="."))
    for number, (kind, who, *more) in enumerate(drawn["draw"](rng, shared, size, 150)):
        if kind == "call":
            call(rng, who, *more)
        elif who == rank and (found := perform(root, more[0])) != more[1]:
            sys.exit(f"WRONG: {more} gives {found}")
        if (turn, number, rank) == (first + 1, last, victim):
            os.kill(os.getpid(), signal.SIGKILL)
    dist.barrier()
    if rank == victim:
        Path("out/state.json").write_text(json.dumps([turn + 1, tensors_in(shared)]))
    dist.barrier()
    optimizer.step()
