"""A training in which every rank saves, and reads the saves of all others: saves.py STEPS EVERY.

A rank's weight depends on every gradient and on every byte that it has read. A file `hold-STEP` in
the notes holds all ranks before that step. Each start and each held rank leave a note.
"""
import hashlib
import os
import shutil
import sys
import time
from pathlib import Path

import ranks

STEPS, EVERY = map(int, sys.argv[1:])
SHARD_BYTES = 320_000   # Viaduct sends smaller files together with their names
OUT = Path("out")


def mixed(*parts):
    return hashlib.sha256(b"".join(parts)).digest()


def shard(step, rank):
    return OUT / f"step-{step}" / f"rank-{rank}.bin"


def refresh(*folders):
    """Without this, NFS may hide a new name for a minute, also under torchrun."""
    for folder in folders:
        os.listdir(folder)


def save(step, weight):
    shard(step, ranks.rank).parent.mkdir(parents=True, exist_ok=True)
    shard(step, ranks.rank).write_bytes(weight * (SHARD_BYTES // len(weight)))
    ranks.barrier()
    if ranks.rank == 0:
        (OUT / "latest.new").write_text(str(step))
        (OUT / "latest.new").replace(OUT / "latest")
        if step > 2 * EVERY:
            refresh(OUT)
            shutil.rmtree(shard(step - 2 * EVERY, 0).parent)
    ranks.barrier()


def load():
    """Returns the step of the last save, and a weight that is made of all its shards."""
    refresh(".", OUT)
    step = int((OUT / "latest").read_text())
    refresh(shard(step, 0).parent)
    shards = [shard(step, rank).read_bytes() for rank in range(ranks.size)]
    return step, mixed(shards[ranks.rank], *shards)


def note(text):
    (ranks.notes / f"{os.environ['CLUSTER_JOB']}-{text}-rank-{ranks.rank}").write_text(
        str(os.getpid()))


step, weight = load() if (OUT / "latest").exists() else (0, mixed(bytes([ranks.rank])))
note(f"began-{step}")
while step < STEPS:
    if (hold := ranks.notes / f"hold-{step}").exists():
        note(f"held-{step}")
        while hold.exists():
            time.sleep(0.1)
    weight = mixed(weight, *ranks.step(weight))
    step += 1
    if step % EVERY == 0:
        save(step, weight)
        loaded, weight = load()
        assert loaded == step, f"rank {ranks.rank} has read the save of step {loaded} at {step}"
print(f"RESULT of rank {ranks.rank}: {weight.hex()}", flush=True)
