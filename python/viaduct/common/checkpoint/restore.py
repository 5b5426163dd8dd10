"""Before sites that do not train choose a state, each asks for the newest copy in checkpoint.to.

`viaduct run` or `viaduct join` downloads it (backup/request.c), because the ranks may lack rclone,
the credentials or the network. Only rank 0 asks.
"""
from __future__ import annotations

import json
import os
import secrets
import time
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from .. import fresh
from ..native.link import Link
from .labels import Key

START: Key = (0, 0, 0)
POLL_S, PAUSE_S, PROGRESS_S = 0.05, 1.0, 10.0
RETRY_S = 2.0, 60.0     # at first, and at most
FRESH_S = 2.0           # for so long, an answer counts as the present contents of the stores


class Answer(NamedTuple):
    newest: Key = START     # in the stores and of use; after an error, it is still missing
    is_empty: bool = False  # no store lists a copy of this run
    error: str = ""
    damage: str = ""


def reason_to_wait(answer: Answer, chosen: Key, held: Key, saved_step: int) -> str:
    """Empty: the site may go on from `chosen`. held: the newest state of any site that is there."""
    if answer.error:
        return answer.error if chosen < answer.newest or chosen[2] < saved_step else ""
    if answer.is_empty and held[2] < saved_step:
        return "checkpoint.to, as this machine sees it, has no copy of this run"
    return ""


class Restorer:
    def __init__(self, link: Link, site: str, hub: bool) -> None:
        self._link, self._site = link, site
        self._state = Path(os.environ["VIADUCT_RUN"], "state")
        self._has_stores = False
        self.is_pending = False     # no meeting may end
        self.answer = Answer()
        self.damaged: set[Key] = set()      # checkpoints on this site's disk
        self._asked_from: Key | None = None
        self._asked_held = START
        self._answered_s = self._retry_s = 0.0
        # A hub may hold the next round for hours, while another site still uploads.
        self._asks_twice = hub

    def begin(self) -> None:
        self.is_pending = self._has_stores = self.can_ask()

    def can_ask(self) -> bool:
        """Tells whether a process of this site takes requests for the stores."""
        return fresh.renewed(self._state / "restore").is_dir()

    def download(self, since: Key) -> Key:
        """Waits for the newest copy from `since` on, and returns its key, or START."""
        self._ask(since, START, False, hurry=True)
        return START if self.answer.error else self.answer.newest

    def found_damage(self, key: Key) -> None:
        self.damaged.add(key)
        self.is_pending, self._asked_from = self._has_stores, None

    def update(self, chosen: Key, held: Key, own: Collection[Key]) -> bool:
        """After each round. True: the site may have another checkpoint now."""
        if not self._has_stores:
            return False
        age_s, saved_step = time.monotonic() - self._answered_s, self._saved_step()
        is_first = self._asked_from is None or chosen < self._asked_from or held < self._asked_held
        waited = reason_to_wait(self.answer, chosen, held, saved_step)
        is_stale = self._asks_twice and not is_first and not self.answer.error and age_s > FRESH_S
        asks = is_first or is_stale or bool(waited and age_s > self._retry_s)
        if asks:
            self._ask(chosen, held, chosen in own, hurry=chosen[2] >= saved_step)
            self._asks_twice = self._asks_twice and not is_stale
        reason = reason_to_wait(self.answer, chosen, held, saved_step)
        if reason and not is_first:     # in the first round, another site may be fetching it
            self._wait(max(saved_step, self.answer.newest[2]), reason, tells=asks)
        elif self.is_pending and not reason and self.answer.error and chosen not in (START, *own):
            self._link.notice("store_unread", chosen[2], (
                f"site {self._site} takes step {chosen[2]} from another site, so the result may "
                f"differ from an undisturbed run's: {self.answer.error}. "
                "Check that the site has rclone and the credentials"))
        self.is_pending = bool(reason)
        return asks

    def _wait(self, step: int, reason: str, tells: bool) -> None:
        if tells:
            self._link.notice("store_needed", step, (
                f"site {self._site} waits for the checkpoint of step {step}, and needs its store. "
                "For new credentials, start the site again. To use an older state, stop the run, "
                f"and resume without that store in checkpoint.to. Cause: {reason}"))
        time.sleep(PAUSE_S)

    def _saved_step(self) -> int:
        """Of the run's newest checkpoint, as the site's agent has heard it."""
        try:
            return int(fresh.read_text(self._state / f"saved-{self._site}"))
        except (FileNotFoundError, ValueError):
            return 0

    def _ask(self, chosen: Key, held: Key, has_chosen: bool, hurry: bool) -> None:
        words = [self._link.generation, int(hurry), *chosen[:2], chosen[2] + has_chosen, *held]
        lines = self._exchange(" ".join(map(str, [*words, self._site])))
        self.answer = Answer(error="the download has ended without an answer")
        if lines:
            fields = json.loads(lines.pop())
            self.answer = Answer(tuple(fields.pop("newest")), **fields)
        for kind, step, text in map(json.loads, lines):
            self._link.notice(kind, step, text)
            if kind == "checkpoint_restored":
                self.damaged.discard(self.answer.newest)
        self._asked_from, self._asked_held, self._answered_s = chosen, held, time.monotonic()
        self._retry_s = min(max(2 * self._retry_s, RETRY_S[0]), RETRY_S[1])

    def _exchange(self, text: str) -> list[str]:
        made = self._state / "restore" / secrets.token_hex(8)
        made.write_text(text)
        request, told_s = made.rename(f"{made}.request"), time.monotonic()
        while request.name in os.listdir(request.parent):   # NFS caches a file's status for longer
            time.sleep(POLL_S)
            if time.monotonic() - told_s > PROGRESS_S:
                self._link.progress()
                told_s = time.monotonic()
        answer = fresh.renewed(Path(f"{request}.answer"))
        lines = answer.read_text(errors="replace").splitlines() if answer.exists() else []
        answer.unlink(missing_ok=True)
        return lines
