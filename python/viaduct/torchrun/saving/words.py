"""What a rank and its parent tell each other about saves, in a file that both map. No torch.

The words that end in _PID hold names of processes.py.
"""
from __future__ import annotations

import functools
import mmap
import os
from pathlib import Path

from .. import channel, signals

FILE = "saving"
WRITES = "writes"       # ../folder/program/writes.py
WRITTEN = "written"     # a file with the paths that the rank has written since its signal
(CAN_SAVE,          # a framework trains, which Viaduct can ask for a save
 CHANCES,           # for such a save, so far; all ranks count alike, and each loop skips some
 TARGET,            # the chance at which the rank is to save; 0: none; or one of the values below
 SAVED,             # the last target for which the rank has saved
 WANTS_END,         # SIGTERM has reached that framework
 IS_ENDING,         # the parent ends the program on request
 HANDLER,           # how far the program's own signal handler has come
 HANDLED_S,         # when it was called, by time.monotonic()
 EXIT,              # how the process that trained has ended
 EXIT_PID,          # of that process; a shell script may start several
 TRAINED_STEP,      # at which a framework has come to the end of its loop
 LACKS_SITE,        # a site of the spec is away
 STRAY_SIGNAL,      # the last one that the rank has handled outside a request
 STRAY_STEP,        # after which it came
 STRAY_HANDLER,     # as HANDLER
 STRAY_FLAG,        # such a handler has raised a flag, and no exit has found it lowered
 RANK_PID,          # the last process that has made a process group or a step
 LIMITED_PID,       # the last such process that the command `timeout` may end
 LIMIT_END_S,       # when it does so, by CLOCK_BOOTTIME
 ENDED_PID,         # the last process whose end counts, and that no signal has ended
 ENDED_CODE,        # its exit code
 EARLIER_CODE,      # of the last such process that had failed before that one began
 PLAIN_PID,         # the last such process that shows no sign of being the training
 TORCH_PID,         # a command of the script that has imported PyTorch, and has noted no end
 HOLDS,             # a framework trains with local steps, so the program's handlers must wait
 ONLY_HALTS,        # TARGET is for those handlers, and not for a save
 *_HELD,            # what has become of each of SIGNALS
 BATCH) = range(30)     # the first of the numbers of a batches.Batch
SIGNALS = signals.HELD
LOOP_CHANCES = 1 << 36      # more than any loop has
WARNINGS = SIGNALS[1:]
HELD = dict(zip(map(int, SIGNALS), _HELD))
SIZE_BYTES = 8 * (BATCH + 4)

DECIDING, LEAVE = (1 << 64) - 1, (1 << 64) - 2      # of TARGET
UNCALLED, ENTERED, RETURNED = range(3)      # of HANDLER
NO_SIGNAL, WAITING, DUE = range(3)          # of the words in HELD
UNKNOWN, ORDERLY, TORN = range(3)           # of EXIT


def _map(path: Path) -> memoryview:
    with open(path, "r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), SIZE_BYTES)).cast("Q")


def create(folder: str) -> memoryview:
    """Makes the words in a parent's private folder."""
    with channel.naming_tmpdir():
        Path(folder, FILE).write_bytes(bytes(SIZE_BYTES))
        Path(folder, WRITTEN).touch()
        Path(folder, WRITES).touch()
    return _map(Path(folder, FILE))


@functools.cache
def own() -> memoryview:
    """Returns the words of this process's rank. Without a parent, nobody reads them."""
    try:
        return _map(Path(os.environ[channel.VARIABLE], FILE))
    except (KeyError, FileNotFoundError):
        return memoryview(bytearray(SIZE_BYTES)).cast("Q")


def says_no(told: memoryview) -> bool:
    """Returns whether the last process may have been a shell's condition, and was false."""
    return told[ENDED_CODE] == 1 and told[ENDED_PID] == told[PLAIN_PID]


def note_exit(how: int) -> None:
    own()[EXIT], own()[EXIT_PID] = how, channel.own_name()
