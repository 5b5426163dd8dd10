"""A program for test_equal_runs.py, without torch. It runs the code in $CODE."""
import os
from pathlib import Path

from viaduct.common.messages import place
from viaduct.common.messages.post import Post
from viaduct.torchrun import channel
from viaduct.torchrun.entry.watch import GROUPED
from viaduct.torchrun.version import imported

RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
START = int(os.environ["TORCHELASTIC_RESTART_COUNT"])


def barrier():
    post.send(range(SIZE), b"barrier", b"1")
    for rank in range(SIZE):
        post.take(rank, b"barrier", 300)


def first_step():
    barrier()
    channel.stepped()
    if os.environ["LOCAL_RANK"] == "0":
        imported.tell(has_stepped=True)
    barrier()


def read(path):
    return Path(path).read_bytes()


def write(path, text):
    Path(path).write_text(text)


Path(os.environ[channel.VARIABLE], GROUPED).touch()
post = Post(place.from_environment(), 0)
exec(os.environ["CODE"])
barrier()
