"""When a program's signal handler runs. tests/long/test_small_calls_runs.py has whole runs."""
import asyncio
import contextlib
import itertools
import math
import queue
import re
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import harness
import pytest
import torch
from fake import World
from torchrun import runs
from torchrun.test_collectives import in_group
from torchrun.test_stops import SAVE, handler, holding

from viaduct.common import locks
from viaduct.torchrun import channel
from viaduct.torchrun.parent import leader, life, member
from viaduct.torchrun.parent.actions import Call, Wait
from viaduct.torchrun.parent.proofs import State
from viaduct.torchrun.saving import chances, handlers, holds, words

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
    yield lambda number, function: handlers._signal(signal.signal, number, function)
    timer.cancel()
    for number, function in before.items():
        signal.signal(number, function)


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

    def take_part(group):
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
        ranks = pool.submit(in_group, World(1, 1), take_part, limit_s=60)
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
    files = [PACKAGE / "common/messages/post.py", PACKAGE / "torchrun/channel.py",
             PACKAGE / "torchrun/step_times.py",
             *(path for folder in ("group", "gradients", "shares", "layout", "saving")
               for path in (PACKAGE / "torchrun" / folder).rglob("*.py"))]
    assert [f"{path.name}: {line.strip()}" for path in files
            for line in path.read_text().splitlines()
            if re.search(r"threading\.(R?Lock|Condition|Event|Semaphore)\((?!self)", line)
            and line.split()[0] not in ("bell", "_starting")] == []


def delivery(at, is_own=True, grace_s=600):
    """Returns when the leader lets the handlers run, if it does. at: the states by the time."""
    core = leader.Leader(leader.Facts(0.0), 0, grace_s)
    core._states, released_s, result = at(0), None, None
    steps = core._deliver(signal.SIGUSR1, is_own)
    with contextlib.suppress(StopIteration):
        while True:
            action, now_s = steps.send(result), core.facts.now_s
            if isinstance(action, Wait):
                core.facts = core.facts._replace(now_s=now_s + action.seconds)
            elif isinstance(action, Call):
                released_s = now_s if action.name == "release" else released_s
                result = [4, 9] if action.name == "propose" else at(now_s)
                last = action
    assert last == Call("aim", (0,))
    return released_s


def rank(chances, held=(signal.SIGUSR1,), **more):
    return State(**{"holds": True, "chances": chances, "saved": 9 * (chances == 9), "held": held,
                    **more})


@pytest.mark.parametrize(("at", "is_own", "wanted_s"), [
    (lambda now_s: [rank(min(3 + int(now_s / 20), 9)), rank(9)], True, 120),
    (lambda _: [rank(3), rank(9)], True, 300),
    (lambda _: [rank(8), rank(8)], True, leader.SAME_STEP_S),
    (lambda _: [rank(3), rank(8, holds=False, code=-15)], True, 0),
    (lambda now_s: [rank(3, holds=now_s < 40), rank(8, holds=False)], True, 40),
    (lambda _: [rank(9), rank(9, ())], True, 0),
    (lambda now_s: [rank(9), rank(9, [signal.SIGUSR1] * (now_s > 5))], False, 5),
    (lambda _: [rank(9), rank(9, ())], False, leader.SAME_STEP_S),
    (lambda _: [rank(9), rank(9, (), wants_end=True)], False, None)],
    ids=["slow site", "hang", "evaluation", "death", "end of the loop", "no handler",
         "late signal", "lone signal", "stop"])
def test_a_signal_waits_for_a_common_step_but_not_for_ever(at, is_own, wanted_s):
    assert delivery(at, is_own) == pytest.approx(wanted_s, abs=1)


def test_a_stop_passes_a_held_warning_on_and_leaves_its_handler_time():
    core = leader.Leader(leader.Facts(0.0), 0, 600)
    core._is_ending, core._half_time_s, core._end_s = True, 300, 600
    core._states = states = [rank(3, warning=signal.SIGTERM), rank(9, ())]
    steps, result, calls = core._warn(), None, []
    with contextlib.suppress(StopIteration):
        while True:
            if isinstance(action := steps.send(result), Wait):
                core.facts = core.facts._replace(now_s=core.facts.now_s + action.seconds)
            else:
                calls.append(action)
                result = {"state": states, "warn": [True, True], "propose": [4, 9]}.get(
                    action.name, [])
    assert calls[0] == Call("warn", (signal.SIGUSR1,))
    assert Call("release", (signal.SIGUSR1,)) in calls
    assert core.facts.now_s == pytest.approx(450, abs=1)


def drifted(rates, sites_drift=True, stalls=lambda site, now_s: False, first=lambda now_s: 0):
    """Trains for 300 s at these steps per second. Returns each site's steps, and the most lead.

    first: the number from which the ranks count their chances.
    """
    core = leader.Leader(leader.Facts(0.0, sites_drift=sites_drift), 0, 600)
    steps, result, made, target, lead = core.run(), None, [0.0] * len(rates), 0, 0.0
    while core.facts.now_s < 300:
        action, result = steps.send(result), False
        if isinstance(action, Wait):
            core.facts = core.facts._replace(now_s=core.facts.now_s + action.seconds)
            made = [each if stalls(site, core.facts.now_s) else
                    min(each + rate * action.seconds, target or math.inf)
                    for site, (each, rate) in enumerate(zip(made, rates))]
            lead = max(lead, max(made) - min(made))
        elif action.name == "aim":
            target = action.arguments[0]
            assert not target or action.arguments[1]    # nobody saves
        else:
            assert sites_drift
            result = [int(each) + 1 if action.name == "propose" else
                      State(holds=True, chances=first(core.facts.now_s) + int(each))
                      for each in made]
    return made, lead


@pytest.mark.parametrize("rates", [(2, 1), (50, 10), (0.2, 0.05), (1, 5, 3)])
def test_the_slowest_site_can_catch_up_soon_and_never_waits(rates):
    made, lead = drifted(rates)
    assert lead / min(rates) < 120 and min(made) == pytest.approx(300 * min(rates), 0.01)


def test_sites_that_stall_in_turn_do_not_slow_each_other():
    made, _ = drifted((10, 10), stalls=lambda site, now_s: now_s // 30 in (2 + site, 6 + site))
    assert made == pytest.approx([2400, 2400], 0.005)


def test_the_count_of_a_new_loop_is_no_progress():
    _, lead = drifted((5, 1), first=lambda now_s: chances.LOOP_CHANCES * (now_s > 10))
    assert lead < 120


def test_no_other_site_is_halted():
    assert drifted((10, 10.1))[0] == pytest.approx([3000, 3030], 0.003)
    assert drifted((2, 1), sites_drift=False)[0] == pytest.approx([600, 300], 0.003)


def test_only_a_handler_that_cannot_wait_needs_the_sites_in_step():
    code = """if 1:
        import asyncio, signal
        from viaduct.torchrun import signals
        from viaduct.torchrun.saving import handlers
        handlers.install()
        for number in *signals.HELD, signal.SIGCHLD, signal.SIGWINCH:
            signal.signal(number, print)
        signal.signal(signal.SIGINT, signal.getsignal(signal.SIGINT))
        found = [signals.unheld()]
        for number in signal.SIGALRM, signal.SIGINT, signal.SIGRTMIN + 1:
            before = signal.signal(number, print)
            found.append(signals.unheld())
            signal.signal(number, before)
        (loop := asyncio.new_event_loop()).add_signal_handler(signal.SIGTERM, print)
        signal.signal(signal.SIGTERM, print)    # as Lightning does
        found.append(signals.unheld())
        loop.close()
        print(*found, signals.unheld(), sep=",", end="")"""
    assert subprocess.check_output([sys.executable, "-c", code], cwd=PACKAGE.parent, text=True) == (
        f",SIGALRM,SIGINT,signal {signal.SIGRTMIN + 1},signals in an event loop,")


@pytest.mark.parametrize("held", [(), (signal.SIGUSR1,)], ids=["none", "held"])
def test_a_parent_wakes_the_leader_for_a_held_signal(held):
    own = Mock()
    own._outcomes.get.side_effect = [queue.Empty, outcome := object()]
    own._member.state.return_value = rank(3, held)
    assert life.Parent._outcome(own) is outcome
    assert own._spawn.call_args_list == [((own._calls.wake_leader,),)] * len(held)


@pytest.fixture
def parent(tmp_path, monkeypatch):
    """The parent of this process, as if that were a rank with local steps."""
    monkeypatch.setenv("VIADUCT_RUN", str(tmp_path))
    made = member.Member(Mock(), Mock(), str(tmp_path), None)
    monkeypatch.setattr(words, "own", lambda: made.words)
    monkeypatch.setattr(holds, "_sites_drift", lambda: True)
    monkeypatch.setattr(holds, "_holders", set())
    return made


def test_the_ranks_count_alike_after_a_probe_and_after_a_loop_that_was_cut_short(parent):
    def train(steps, is_shared):
        with chances.offered("an obstacle", is_shared):
            for _ in range(steps):
                chances.is_due()
            return parent.words[words.HOLDS]

    def count(probed, trained):
        parent.words[words.CHANCES] = 0
        assert not train(probed, False) and train(trained, True)
        earlier = parent.words[words.CHANCES]
        with chances.offered("", True):
            train(probed, False)
            chances.is_due()
        assert parent.words[words.CHANCES] > earlier
        return parent.words[words.CHANCES]
    assert count(5, 9) == count(0, 4)


def test_no_held_warning_is_handled_after_the_last_save(handle, parent):
    handle(signal.SIGUSR1, called := Mock())
    with holds.holding():
        signal.raise_signal(signal.SIGUSR1)
        assert parent._held() == [signal.SIGUSR1]
        parent.functions["aim"](words.LEAVE)
        holds.deliver(words.DUE)
        signal.raise_signal(signal.SIGUSR1)
    assert not called.called and not parent._program.warn.called


def test_a_held_signal_reaches_its_handler_although_that_is_removed(handle, parent):
    handle(signal.SIGUSR1, called := Mock())
    with holds.holding():
        signal.raise_signal(signal.SIGUSR1)
        handle(signal.SIGUSR1, signal.SIG_DFL)
        assert not called.called
    assert called.call_count == 1


def test_asyncio_sees_each_signal_once(handle, parent):
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        loop.add_signal_handler(signal.SIGUSR1, called := Mock())
        handle(signal.SIGUSR1, signal.getsignal(signal.SIGUSR1))
        with holds.holding(), locks.lock():
            signal.raise_signal(signal.SIGUSR1)
            time.sleep(0.02)
        loop.run_until_complete(asyncio.sleep(0.02))
    assert called.call_count == 1


def test_a_signal_is_repeated_less_and_less_often_under_one_lock(handle, monkeypatch):
    monkeypatch.setattr(handlers, "_send_again", sent := Mock())
    handle(signal.SIGHUP, called := Mock())
    for _ in range(2):
        with locks.lock():
            for _ in range(8):
                signal.raise_signal(signal.SIGHUP)
        signal.raise_signal(signal.SIGHUP)
    assert [round(1000 * each.args[1]) for each in sent.call_args_list] == [
        1, 2, 4, 8, 16, 32, 50, 50] * 2
    assert called.call_count == 2


@pytest.mark.full
def test_a_held_handler_saves_although_no_step_comes(workspace):
    code = ("from viaduct.torchrun.saving import holds; globals()['it'] = holds.holding(); "
            "it.__enter__(); " + handler(SAVE, "sys.exit(0)"))
    world, run, _ = holding(workspace, code, sync={"between": {"mode": "local"}})
    run.terminate()
    assert world.ends(run, 143, "stopped")["checkpoint"]["step"] == 8


BROADCASTS = """
import os, signal, sys, time, torch, torch.distributed as dist
from pathlib import Path

def on_term(*_):
    try:
        dist.broadcast(torch.ones(1), 0)
    except RuntimeError as error:
        print(f"the handler has got: {error}")
    sys.exit(1)

dist.init_process_group("gloo")
dist.barrier()
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    signal.signal(signal.SIGTERM, on_term)
    dist.barrier()
    if dist.get_rank() == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(600)
"""


def test_a_handler_does_not_wait_for_a_dead_rank_behind_a_hub(workspace):
    (script := workspace / "train.py").write_text(BROADCASTS)
    world = runs.World(workspace, script, hub=True, saves="out", resume_args=[])
    run = world.start()
    joins = [world.join(site) for site in "ab"]
    world.ends(run)
    assert [each.wait() for each in joins] == [0, 0]
    assert "the handler has got: " in world.output("b"), world.story()
