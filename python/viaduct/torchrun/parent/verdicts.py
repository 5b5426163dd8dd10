"""Whether a program is complete, whose fault its end is, and the notices of a start. Pure."""
from __future__ import annotations

import itertools
import re
import signal
from collections.abc import Sequence
from typing import NamedTuple

from ..saving.words import ENTERED
from .agreement import Past, Start
from .proofs import State

# Longer than the coordinator needs to find a site silent.
VICTIM_WAIT_S = 12.0
# A scheduler signals all processes of a job at once, and the run then stops.
SIGNAL_WAIT_S = 2.0
ANSWER_STEPS = 10   # in which a program that looks for a signal in each step has surely ended
ENDED_AFTER_SIGNAL = "ended_after_signal"
UNTRAINED = ("the program has ended with code 0, but has made no step and has opened no save. "
             "Check that the script still starts the training")
FULL = ("the disk of checkpoint.folder is full (delete old saves, or the folder beside it whose "
        "name ends in .set-aside)")
_ASKING = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_TRACEBACK = "Traceback (most recent call last)"
_RANK = re.compile(r"^\[rank\d+\]: ?", re.MULTILINE)
_WORDS_MAX = 2000   # the link masks secrets, and then cuts further
_MAY_CHANGE = ", which may change its batch and its learning rate"
_LAST_LINES = 40
_SHOWN_CHARS = 400
_LOST_PEER = re.compile(r"WorldLost|Connection closed by peer|gloo.*(reset by peer|Broken pipe)"
                        r"|DistNetworkError|ncclRemoteError")


def _of_rank(code: int, output: str) -> tuple[int, str]:
    """Strips a launcher's error from the code and output. It only says that its child failed."""
    before, traced, end = output.rpartition(_TRACEBACK)
    if not traced or "subprocess.CalledProcessError" not in end:
        return code, output
    if killed := re.search(r"died with <Signals\.\w+: (\d+)>", end):
        return -int(killed[1]), before
    return code, before if _TRACEBACK in before else output


def cause(code: int, output: str) -> str:
    """Returns one line on the end of a program. code: negative for a signal."""
    code, output = _of_rank(code, output)
    if code < 0:
        return f"the program was killed by signal {-code} ({signal.strsignal(-code)})"
    _, traced, end = _RANK.sub("", output).rpartition(_TRACEBACK)
    lines = [line for line in end.splitlines() if line.strip()]
    behind = list(itertools.dropwhile(lambda line: line.startswith(" "), lines[1:]))
    if traced and 0 < len(behind) <= _LAST_LINES:   # else the program went on after that error
        return behind[0][:_WORDS_MAX]
    words = f"; its last line: {lines[-1].strip()[:_WORDS_MAX]}" if lines else ""
    return f"the program ended with code {code}{words}"


def with_hint(text: str, hint: str) -> str:
    """Shortens the error, so that the run does not cut the hint off."""
    room = max(_SHOWN_CHARS - len(hint), _SHOWN_CHARS // 2)
    if hint and len(text) > room:   # at a blank, because half a secret would not be masked
        text = text[:room].rpartition(" ")[0] + " [...]"
    return f"{text.rstrip('.')}. {hint}" if hint else text


def wait_before_blame_s(code: int, output: str) -> float:
    """Returns the wait of a rank that only lost a peer. The run names the first death it hears."""
    code, output = _of_rank(code, output)
    if -code in _ASKING or code - 128 in _ASKING:
        return SIGNAL_WAIT_S
    last_words = output.rpartition(_TRACEBACK)[2].splitlines()[-_LAST_LINES:]
    lost = code != -signal.SIGKILL and any(map(_LOST_PEER.search, last_words))
    return VICTIM_WAIT_S if lost else 0.0


def was_killed(code: int, output: str = "") -> bool:
    code = _of_rank(code, output)[0]
    return (-code if code < 0 else code - 128) in (*_ASKING, signal.SIGKILL)


def is_own_end(code: int, output: str) -> bool:
    """Returns whether the program has ended by itself, and not by a kill or for lack of a peer."""
    return not (was_killed(code, output) or wait_before_blame_s(code, output))


def refusal(before: Past, copy_step: int | None, has_folder: bool, has_args: bool) -> str:
    """Returns why a resumed run must not start its program; or nothing."""
    if copy_step is not None and not has_args:
        return (f"the program has saved step {copy_step}, but would start from the beginning, "
                "because the spec has no worker.resume_args. Name the arguments with which it "
                "resumes, or [] if it needs none, and resume again")
    if before.step and not has_folder:
        return (f"the program has made {before.step} steps, but would start from the beginning, "
                "because the spec has no checkpoint.folder. Start a new run")
    return ""


class Repeated(NamedTuple):
    steps: int
    seconds: float | None   # None: not known
    text: str


def repeated(before: Past, copy_step: int | None, is_resumed: bool = False,
             path: str = "") -> Repeated | None:
    """Returns what a restart repeats, timed by the last start's mean step. None: it never ran."""
    if not before.starts and not is_resumed and copy_step is None:
        return None
    steps, made = max(before.step - (copy_step or 0), 0), before.step - before.first_step
    duration_s = before.duration_ms / 1000
    origin = ("from the beginning, because it has no save to resume from" if copy_step is None
              else f"from {path}{', ' * bool(path)}its save of step {copy_step}")
    if not before.starts:   # as on new machines
        return Repeated(0, None, f"the run is resumed, and the program starts {origin}; no site "
                                 "knows of an earlier start")
    if made > 0:
        seconds = duration_s * steps / made
        cost = (f"it repeats {steps} step{'s' * (steps != 1)}, about {seconds:.0f} s" if steps
                else "it repeats no step")
    else:
        seconds = None
        cost = f"its last start ran for {duration_s:.0f} s, in which no optimizer step was seen"
    return Repeated(steps, seconds,
                    f"start {before.starts + 1}: the program starts {origin}; {cost}")


def smaller_world(start: Start, names: Sequence[str], ranks: Sequence[int],
                  is_batch_known: bool = False) -> str:
    """Returns a notice if a site is away, or nothing. names, ranks: of the sites of the spec.

    is_batch_known: the program's loop will report what has become of its batch (saving/batches.py).
    """
    there = {site.number for site in start.sites}
    away = [name for number, name in enumerate(names) if ranks[number] and number not in there]
    if not away:
        return ""
    return (f"the program starts without site {', '.join(away)}: WORLD_SIZE is "
            f"{sum(site.ranks for site in start.sites)} instead of {sum(ranks)}"
            f"{_MAY_CHANGE * (not is_batch_known)}. A site that returns enters at the next save")


def other_world(saved_size: int, size: int) -> str:
    """Returns a notice if the save has another WORLD_SIZE, or nothing."""
    return (f"the program has saved with WORLD_SIZE {saved_size}, and resumes with {size}"
            f"{_MAY_CHANGE}") * (saved_size != size)


def cut_short(states: Sequence[State]) -> str:
    """Returns why programs that have ended with code 0 are not complete; or nothing.

    A signal counts if few steps have followed it, if its handler has raised an exception, or if the
    handler's flag has stayed raised.
    """
    step = max(state.steps for state in states)
    if any(state.is_timed_out for state in states):
        return (f"the command `timeout` has ended the training after step {step}, so the training "
                "may be unfinished. Resume the run to continue it")
    for state in states:
        if state.stray_signal and (state.stray_flag or state.stray_handler == ENTERED
                                   or state.steps - state.stray_step <= ANSWER_STEPS):
            return (f"the program has ended after step {step}. After step {state.stray_step}, it "
                    f"got a {signal.Signals(state.stray_signal).name} that Viaduct did not send, "
                    "so the training may be unfinished. Resume the run to finish it. To pause a "
                    "run, use `viaduct stop`")
    return ""


def hidden_by_script(text: str) -> str:
    """Adds the override to the cause of a start in which no process has trained."""
    return with_hint(text, "A Python command of the script has failed, and no training has "
                           "followed. If that is intended, set `worker: {exit_code: command}`")
