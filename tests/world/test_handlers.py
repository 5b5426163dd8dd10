"""When a program's signal handler runs. tests/long/test_small_calls_runs.py has whole runs."""
import itertools
import queue
import re
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import harness
import pytest
import torch
from fake import World
from world.test_collectives import in_group

from viaduct.world import channel
from viaduct.world.saving import handlers

PACKAGE = harness.ROOT / "python/viaduct"


@pytest.fixture
def handle():
    """Installs a handler as a program does. A deadlock of the main thread fails the test."""
    def give_up(*_):
        raise AssertionError("deadlock")
    numbers = signal.SIGHUP, signal.SIGVTALRM, *handlers.SIGNALS
    before = {number: signal.getsignal(number) for number in numbers}
    signal.signal(signal.SIGVTALRM, give_up)
    timer = threading.Timer(60, signal.pthread_kill, [threading.get_ident(), signal.SIGVTALRM])
    timer.start()
    yield lambda number, handler: handlers._signal(signal.signal, number, handler)
    timer.cancel()
    for number, handler in before.items():
        signal.signal(number, handler)


def interrupted(function, number, line):
    """Sends a signal before that line of all that Viaduct runs. Returns whether there was one."""
    lines = itertools.count()

    def trace(frame, event, _):
        if event == "line" and next(lines) == line:
            signal.raise_signal(number)
        return trace if "/viaduct/" in frame.f_code.co_filename else None
    before = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(before)
    return next(lines) > line


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGHUP], ids=lambda each: each.name)
def test_a_handler_can_make_a_collective_at_any_line_of_another(handle, number):
    groups, turns, is_over = queue.Queue(), queue.Queue(), threading.Event()

    def rank(group):
        if not group.rank():    # only the main thread runs handlers
            groups.put(group)
            is_over.wait()
        while group.rank() and turns.get():
            group.allreduce([torch.ones(1)]).wait()

    def step():
        turns.put(True)
        group.allreduce([total := torch.ones(1)]).wait()
        channel.stepped()
        sums.append(total.item())

    sums, counts = [], memoryview(bytearray(channel.COUNTS_BYTES)).cast("Q")
    handle(number, lambda *_: step())
    with ThreadPoolExecutor() as pool, pytest.MonkeyPatch.context() as patch:
        patch.setattr(channel, "_counts", lambda: counts)
        patch.setattr(channel, "AFTER_STEP", [])
        ranks = pool.submit(in_group, World(1, 1), rank, limit_s=60)
        group = groups.get()
        try:
            for line in itertools.count():
                if not interrupted(step, number, line):
                    break
                while len(sums) < 2 * (line + 1):
                    time.sleep(0.001)
        finally:
            turns.put(False)
            is_over.set()
        ranks.result()
    assert line > 100 and sums == [2] * (2 * line + 1)


def test_the_calls_of_a_program_take_only_locks_that_keep_handlers_out():
    """A bell is no lock: another thread releases it. Nobody waits for `_starting`."""
    files = [PACKAGE / "common/messages/post.py", PACKAGE / "world/channel.py",
             PACKAGE / "world/step_times.py",
             *(path for folder in ("group", "gradients", "shares", "layout", "saving")
               for path in (PACKAGE / "world" / folder).rglob("*.py"))]
    assert [f"{path.name}: {line.strip()}" for path in files
            for line in path.read_text().splitlines()
            if re.search(r"threading\.(R?Lock|Condition|Event|Semaphore)\((?!self)", line)
            and line.split()[0] not in ("bell", "_starting")] == []
