"""Ranks take turns to save one file, and all read it after a barrier: rereads.py SAVES.

The saves are large or small, and written in place or renamed. A barrier inside the site follows
some of them, as with a subgroup. The program refreshes no cache of NFS after its start.
"""
import itertools
import os
import socket
import sys
from pathlib import Path

import ranks

SAVES, BEST = int(sys.argv[1]), Path("out/best.pt")
LARGE_BYTES, SMALL_BYTES = 400_000, 400


def content(number):
    return number.to_bytes(4, "little") * ((SMALL_BYTES if number % 7 == 6 else LARGE_BYTES) // 4)


def check(number, order, how):
    try:
        found = BEST.read_bytes()
        what = "" if found == content(number) else str(int.from_bytes(found[:4], "little"))
    except OSError as error:
        what = error.strerror
    if what:
        print("WRONG", order, how, f"rank {ranks.rank} wants {number}, and gets {what}", flush=True)


hosts = ranks.gather(socket.gethostname())
nodes = [hosts.index(name) for name in sorted(set(hosts)) if name.startswith("n")]
cloud = next(rank for rank, name in enumerate(hosts) if not name.startswith("n"))
if ranks.rank == 0:
    BEST.parent.mkdir(exist_ok=True)
    BEST.touch()
ranks.barrier()
os.listdir(".")     # NFS may remember that the folder is missing, also under torchrun
turns = itertools.cycle((writer, how) for first in (nodes, nodes[::-1]) for node in first
                        for how in ("in-place", "renamed") for writer in (cloud, node))
for number, (writer, how) in zip(range(SAVES), turns):
    if ranks.rank == writer:
        written = BEST.with_suffix(".tmp") if how == "renamed" else BEST
        written.write_bytes(content(number))
        written.replace(BEST)
    if writer != cloud:
        ranks.Plain.gather(ranks._world, None)      # carries no files, as inside a site
        if ranks.rank != cloud:
            check(number, "site", how)
    ranks.barrier()
    check(number, "world", how)
    ranks.step()
print("READS", ranks.rank, SAVES)
