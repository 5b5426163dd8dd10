"""What each parent does when the leader, the parent of rank 0, calls it."""
from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from pathlib import Path
from typing import Any, Callable

from ...common import fresh
from .. import channel
from ..folder.live import writers
from ..saving import time_limit, words
from . import verdicts
from .program import Program
from .proofs import GOOD_CODES, State

SETTLE_S = 0.001    # Python has no memory fence
RECENT_S = 30       # a signal from outside that is older belongs to no request


def _signal_note() -> tuple[int, ...]:
    """Returns the time, the signal and the seconds left that launchers/preemption.c has noted."""
    path = Path(os.environ["VIADUCT_RUN"], "state", "signal")
    with contextlib.suppress(OSError, ValueError):
        number, left_s = map(int, fresh.read_text(path).split())
        return path.stat().st_mtime_ns, number, left_s
    return 0, 0, 0


class Member:
    def __init__(self, program: Program, counts: memoryview, folder: str,
                 saves: str | None, trusts_command: bool = False) -> None:
        """Stands for one rank. folder: the parent's private one. saves: checkpoint.folder.

        trusts_command: only the exit code of the program's command counts.
        """
        self._trusts_command = trusts_command
        self.is_guessed = False     # the code is that of a process which has made no step
        self._root = Path(saves or ".").resolve()
        self._program, self._counts, self._folder = program, counts, folder
        self.words, self._old_note = words.create(folder), _signal_note()
        self.first_step = 0
        self.code: int | None = None
        self._is_timed_out = False      # its script has limited the training, and tolerates that
        self._is_idle = False   # the program only waits for other sites
        self._was_signalled = False
        self.is_ending = threading.Event()      # so the program's end is no death
        self.functions: dict[str, Callable[..., Any]] = {
            "state": self.state, "begin_end": self._begin_end, "propose": self._propose,
            "aim": self._aim, "release": self._release, "warn": self._warn,
            "terminate": self._terminate, "end": self.end, "written": self._written}

    def note_signal(self, *_: object) -> None:
        """Handles this process's SIGTERM, which a scheduler has then sent to the program too."""
        self._was_signalled = self._program.awaits_rank = True

    def note_idle(self) -> None:
        self._is_idle = True

    def _rank_pid(self) -> int:
        """Names the process whose end counts. A script may tolerate a failure after its training.

        Before the first step, that is the process with a group, or else the last Python process.
        """
        return (self._counts[channel.STEPPING_PID] or self.words[words.RANK_PID]
                or self.words[words.ENDED_PID])

    def _hidden_code(self) -> int:
        own, pid = self.words, self._rank_pid()
        if own[words.HANDLER] or not self._program.has_hidden_end(pid):
            return 0
        if pid == own[words.ENDED_PID]:
            return 0 if words.says_no(own) else own[words.ENDED_CODE]
        return (128 + signal.SIGKILL) * (pid == own[words.RANK_PID])

    def _early_code(self) -> int:
        """Returns the error code of an earlier Python process, if none has become the rank."""
        own = self.words
        if self._counts[channel.STEPPING_PID] or own[words.RANK_PID] or own[words.HANDLER]:
            return 0
        was_killed = self._program.has_hidden_end(own[words.TORCH_PID])
        return own[words.EARLIER_CODE] or (128 + signal.SIGKILL) * was_killed

    def note_end(self, code: int) -> int:
        """Takes the program's exit code. Returns the rank's own, if a script has hidden that."""
        if self._trusts_command:
            self.code = code
            return code
        hidden = 0 if code else self._hidden_code()
        if hidden and time_limit.is_over(self.words, self._rank_pid()):
            self._is_timed_out = not verdicts.is_own_end(hidden, self._program.last_output())
        hidden = hidden or self._early_code()
        self.is_guessed = bool(hidden) and not (code or self._counts[channel.STEPPING_PID])
        self.code = 0 if self._is_timed_out else code or hidden
        return self.code

    def _exit(self) -> int:
        """Returns how the process that trained has ended. A shell that has died cannot tell."""
        own, pid = self.words, self._counts[channel.STEPPING_PID]
        has_failed = own[words.ENDED_PID] == pid and own[words.ENDED_CODE] not in GOOD_CODES
        return words.TORN if has_failed else own[words.EXIT] * (own[words.EXIT_PID] == pid)

    def state(self) -> State:
        own, steps, code = self.words, self._counts[channel.STEPS], self.code
        note = _signal_note() if self.is_ending.is_set() else self._old_note
        was_handled, was_deferred = own[words.HANDLER] != words.UNCALLED, bool(own[words.WANTS_END])
        is_finished = code == 0 and not was_handled and (was_deferred or not self._was_signalled)
        wants_end = was_deferred or self._was_signalled or (was_handled and code is not None)
        warning, left_s = note[1:] if note != self._old_note else (0, 0)
        return State(
            steps, steps > self.first_step and not self._is_idle, code, is_finished,
            is_culprit=code is not None and verdicts.is_own_end(code, self._program.last_output()),
            is_idle=self._is_idle, can_save=code is None and bool(own[words.CAN_SAVE]),
            has_trained=own[words.TRAINED_STEP] == steps > 0, saved=own[words.SAVED],
            wants_end=wants_end, handler=own[words.HANDLER], exit=self._exit(),
            warning=warning, left_s=left_s, holds=code is None and bool(own[words.HOLDS]),
            held=self._held() if code is None else [], chances=own[words.CHANCES],
            stray_signal=own[words.STRAY_SIGNAL], stray_flag=bool(own[words.STRAY_FLAG]),
            stray_step=own[words.STRAY_STEP], stray_handler=own[words.STRAY_HANDLER],
            is_timed_out=self._is_timed_out or (own[words.STRAY_SIGNAL] == signal.SIGTERM
                                                and time_limit.is_over(own, self._rank_pid())))

    def _held(self) -> list[int]:
        return [number for number, word in words.HELD.items() if self.words[word] == words.WAITING]

    def _begin_end(self) -> State:
        self.words[words.IS_ENDING] = 1
        self.is_ending.set()
        return self.state()

    def _propose(self) -> int:
        """Returns the first chance for a save that this rank is sure not to miss."""
        self.words[words.TARGET] = words.DECIDING
        time.sleep(SETTLE_S)
        return self.words[words.CHANCES] + 1

    def _aim(self, target: int, only_halts: bool = False) -> None:
        if target == words.LEAVE:   # first, or a shell script would run its next command
            for number in words.WARNINGS:   # a handler could overwrite the save that counts
                self.words[words.HELD[number]] = words.NO_SIGNAL
            self._release(signal.SIGTERM)
            self._program.terminate()
        if target:      # a rank may just have read the old one
            self.words[words.ONLY_HALTS] = only_halts
        self.words[words.TARGET] = target

    def _release(self, number: int) -> None:
        """Lets the handler of a held signal run: after the rank's halt, or else at once.

        SIGTERM ends the training, so no signal is held any longer.
        """
        own = self.words
        if is_last := number == signal.SIGTERM:
            own[words.HOLDS] = 0
        for each in self._held():
            if is_last or each == number:
                own[words.HELD[each]] = words.DUE
                if own[words.SAVED] != own[words.TARGET]:
                    self._program.warn(each)

    def _warn(self, number: int) -> bool:
        return number in words.WARNINGS and self._program.warn(number)

    def _terminate(self, was_warned: bool, opened: list[str]) -> list[str]:
        """Ends the program. Returns the open files whose writer is a child, which may be killed."""
        torn = [path for path, descriptor in writers.open_files(self._root, opened).items()
                if self._program.is_child(int(descriptor.split("/")[2]))]
        is_recent = self.words[words.HANDLER] and (
            time.monotonic() - self.words[words.HANDLED_S] < RECENT_S)
        if self.words[words.CAN_SAVE]:
            self.end(0)
        elif was_warned or not is_recent:
            self._program.terminate()
        return torn

    def end(self, grace_s: float) -> None:
        """Ends the program without a save. A framework would take SIGTERM for a request."""
        defers = self.words[words.CAN_SAVE] and self.words[words.TARGET] != words.LEAVE
        self.words[words.HOLDS] = 0     # no further step may come
        # A server takes a joined rank's death for a pause of its link. So a handler that makes a
        # collective call, as Lightning's does, would wait for the whole grace.
        self._counts[channel.IS_OVER] = 1
        self._program.end(0 if defers else grace_s)

    def _written(self) -> list[str]:
        data = Path(self._folder, words.WRITTEN).read_bytes()
        return list(map(os.fsdecode, set(data.split(b"\0")[:-1])))
