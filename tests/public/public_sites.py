"""Runs a trial over two sites, whose working folders are hidden from each other."""
from __future__ import annotations

import contextlib
import importlib
import os
import shutil
import signal
import sys
from pathlib import Path
from typing import Any

import harness
import psutil
from public_disks import put_parents_on_disks
from public_programs import HERE, STEPS_BETWEEN_SAVES, words
from public_trial import DEADLINE_SECONDS, Trial

sys.path.append(str(HERE.parent / "torchrun"))
runs = importlib.import_module("runs")


def kill_below(folder: Path) -> None:
    """Kills the processes that name `folder`, and all their descendants, as a power cut does."""
    doomed = set()
    for pid, line in harness.command_lines():
        if any(Path(os.fsdecode(word)).is_relative_to(folder) for word in line[1:]):
            with contextlib.suppress(psutil.NoSuchProcess):
                doomed |= {pid, *(each.pid for each in psutil.Process(pid).children(True))}
    for number in signal.SIGSTOP, signal.SIGKILL:
        for pid in doomed:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
    harness.wait_for(lambda: all(map(harness.has_exited, doomed)))


def has_second_save(copies: Path) -> bool:
    steps = [int(path.parent.name[len("step-"):])
             for path in copies.glob("step-*[0-9]/manifest.json")]
    saves = [step for step in steps if step >= STEPS_BETWEEN_SAVES]
    return bool(saves) and max(saves) >= 2 * min(saves)


def lose_first_site(world: Any) -> None:
    world.wait_for(lambda: has_second_save(world.folder / "join-b/ckpt/b"))
    kill_below(world.folder / "join-a")
    shutil.rmtree(world.folder / "join-a")
    shutil.rmtree(world.site("a"))
    world.site("a").mkdir()
    assert world.viaduct("token", world.dir, "--site", "a").wait() == 0, world.story()


def run_over_sites(trial: Trial) -> None:
    """The first fault is `kill -9` of the last rank. The second is the loss of site a."""
    trial.prepare()
    program, environment = trial.program, trial.environment()
    joined = trial.faults > 1
    world = runs.World(trial.folder, *words(program.command, trial.inputs, trial.ranks),
                       ranks=(trial.ranks - 1, 1), hub=joined, saves=program.folder or None,
                       forking=str(trial.commands[0] / "python3") if trial.commands else None,
                       resume_args=program.resume_args.split() if program.folder else None,
                       worker={"local": words(program.local, trial.inputs, trial.ranks)})
    if trial.enter:
        put_parents_on_disks(world.folder / "bin/python3", trial.enter)
    run = world.start(**environment)
    try:
        for site in "ab" if joined else "":
            world.join(site, **environment)
        if trial.faults:
            os.kill(trial.held(0, run)[-1], signal.SIGKILL)
        if joined:
            trial.held(1, run)
            lose_first_site(world)
            world.join("a", **environment)
        harness.wait_for(lambda: run.poll() is not None or trial.refuse_restart(trial.faults),
                         DEADLINE_SECONDS, 0.2, story=trial.log)
        world.ends(run)
    finally:
        kill_below(trial.folder)
