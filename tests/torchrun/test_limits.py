"""No time limit expires while a rank waits for a file, and each does when a rank hangs."""
import threading
import time
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from fake import World
from fake_folder import Folder
from test_collectives import in_group, loopback  # noqa: F401
from torchrun import runs

from viaduct.torchrun.group.sums import nccl
from viaduct.torchrun.group.timeouts import limits, native_limits

LIMIT_S = 0.1


@pytest.fixture
def folder(monkeypatch):
    made = Folder(monkeypatch)
    made.is_awaited = True
    return made


def outlast_limits(folder):
    """A limit asks for an excuse only when it would expire."""
    enough = folder.excuses + 4
    assert any(folder.excuses >= enough or time.sleep(0.01) for _ in range(6000))


def test_a_limit_begins_again_after_the_last_wait_for_a_file(folder, monkeypatch):
    clock = iter([100, 104, 110, 116, 117, 117, 117])
    monkeypatch.setattr(limits, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    folder.excused_until_s = lambda: 107
    limit = limits.Limit(10)
    assert [limit.left_s() for _ in range(4)] == [6, 7, 1, 0]
    folder.excused_until_s = lambda: 118
    assert limits.Limit(0).left_s() == 0


def pair(group, late):
    if group.rank() != late:
        return group.recv(torch.ones(1), late).wait()
    return all(group.send(torch.ones(1), to).wait() for to in range(3) if to != late)


def closing(group, late):
    work = group.barrier()
    group.close(LIMIT_S)
    return work.wait()


CALLS = {"sum": lambda group, late: group.allreduce(torch.ones(1)).wait(),
         "wait": lambda group, late: group.barrier().wait(timedelta(seconds=LIMIT_S)),
         "monitored": lambda group, late: group.monitored_barrier() is None,
         "pair": pair, "closing": closing}


@pytest.mark.parametrize("late", range(3))
@pytest.mark.parametrize("name", CALLS)
def test_the_others_wait_for_a_rank_that_waits_for_a_file(folder, name, late):
    def rank(group):
        if group.rank() == late:
            outlast_limits(folder)
        return CALLS[name](group, late)
    assert in_group(World(2, 1), rank, limit_s=LIMIT_S) == [True] * 3


@pytest.mark.parametrize("late", range(3))
@pytest.mark.parametrize("name", ["sum", "monitored", "pair"])
def test_a_rank_that_hangs_after_its_file_has_come_is_late(folder, name, late):
    done = threading.Barrier(3)

    def rank(group):
        try:
            if group.rank() != late:
                return CALLS[name](group, late)
            outlast_limits(folder)
            folder.is_awaited = False
        except RuntimeError as error:
            return not folder.is_awaited and str(error)
        finally:
            done.wait(60)
    errors = in_group(World(2, 1), rank, limit_s=LIMIT_S)
    del errors[late]
    assert all("Timed out" in each or "failed to pass" in each for each in errors)
    assert name == "pair" or f"rank {late}" in errors[0].lower()


@pytest.mark.parametrize("call", [lambda group: group.barrier(),
                                  lambda group: group.recv(torch.ones(1), 1)])
def test_each_local_step_adds_a_timeout_for_a_slower_site(call, monkeypatch):
    monkeypatch.setattr(limits.local_steps, "made", 2)
    done = threading.Barrier(2)

    def rank(group):
        try:
            if group.rank() == 0:
                with pytest.raises(RuntimeError, match=f"Timed out after {3 * LIMIT_S:g} s"):
                    call(group).wait()
        finally:
            done.wait(60)
    in_group(World(1, 1), rank, limit_s=LIMIT_S)


def test_a_group_inside_the_site_gets_the_time_that_a_lone_save_could_wait(monkeypatch):
    own, clock = timedelta(seconds=600), SimpleNamespace(now_s=0.0)
    steps, timeouts = limits.LocalSteps(), [own]
    monkeypatch.setattr(limits, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    for name, value in (("local_steps", steps), ("_extended", {}), ("OBSERVERS", []),
                        ("_timeouts", lambda: [(timeouts[-1], timeouts.append)])):
        monkeypatch.setattr(native_limits, name, value)

    def more_s_after(count):
        for _ in range(count):
            steps.count()
        native_limits.adjust()
        return int((timeouts[-1] - own).total_seconds())
    assert [more_s_after(count) for count in (0, 3, 97)] == [0, 2048, 6 * 3600]
    clock.now_s = 30.0
    steps.note_merge(steps.made)
    assert [more_s_after(count) for count in (1, 99, 100)] == [64, 64, 128]


def test_a_sum_of_nccl_is_aborted_only_if_it_hangs(folder):
    def start(is_completed):
        aborted = threading.Event()
        work = SimpleNamespace(wait=int, is_completed=is_completed)
        return aborted, nccl.Nccl(SimpleNamespace(abort=aborted.set), "cpu").watch(
            [work], torch.device("cpu"), LIMIT_S)
    asked = threading.Event()
    (spared, wait_for_sound), (aborted, wait) = start(lambda: not asked.set()), start(bool)
    outlast_limits(folder)
    assert not aborted.is_set()
    folder.is_awaited = False
    assert aborted.wait(60) and asked.wait(60)
    wait_for_sound()
    assert not spared.is_set()
    with pytest.raises(RuntimeError, match="Timed out"):
        wait()


def test_a_hang_for_which_only_the_gpu_waits_ends_the_process(folder, monkeypatch, capsys):
    ended, asked, group = threading.Event(), threading.Event(), nccl.Nccl(None, "cpu")
    monkeypatch.setattr(nccl.os, "abort", ended.set)
    group.guard("a send", SimpleNamespace(is_completed=lambda: not asked.set()), LIMIT_S)
    group.guard("a recv", SimpleNamespace(is_completed=bool), LIMIT_S)
    outlast_limits(folder)
    assert not ended.is_set()
    folder.is_awaited = False
    assert ended.wait(60) and asked.wait(60)
    group.close()
    assert capsys.readouterr().err == "viaduct: Timed out after 0.2 s, waiting for a recv\n"


def test_the_timeouts_of_pytorch(workspace, forked):
    world = runs.World(workspace, Path(__file__).with_name("scripts") / "late.py", ranks=(2, 1))
    world.completed()
    assert "the group has timed out" in world.output("a", 1)
    assert "the store has timed out" in world.output("b")
