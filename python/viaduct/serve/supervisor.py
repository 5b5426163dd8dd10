"""`viaduct models serve`: one server per version in use, behind one proxy.

The loop owns all state. Slow work runs in threads, and the loop collects their results.

A version that crashes cannot harm the champion, at the price of memory for two versions. The
previous champion stays loaded, so a rollback only changes a route. Triton's poll mode cannot
replace this: it reports no failed load, and cannot split traffic.
"""
from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from .. import console
from . import choice, judge, live
from .backend import Backend
from .errors import FAILED, ServeError
from .exporter import Exporter, metrics_text
from .plan import MOST_VERSIONS, Plan, plan, with_standby
from .proxy import Proxy
from .replay import replay
from .routes import Routes, Target
from .settings import Settings
from .versions import Registry, Version, without_hidden_samples

TICK_S = 0.1
REREAD_S = 10       # where a file's time is too coarse to show a change
RETRY_S = 30
REPLAY_DROP = 0.02


@dataclass(frozen=True)
class Options:
    listen: str
    timeout_s: float
    replay_every_s: float
    settings_of: Callable[[Version], Settings]
    sync_every_s: float = 0


def say(text: str) -> None:
    with contextlib.suppress(OSError):      # a closed terminal must not end the service
        console.say(f"viaduct models: {text}")


def in_thread(work: Callable[..., Any], *words: Any) -> Future:
    future: Future = Future()

    def run() -> None:
        try:
            future.set_result(work(*words))
        except Exception as why:        # the loop reports it
            future.set_exception(why)
    threading.Thread(target=run, daemon=True).start()
    return future


def _retire(backend: Backend) -> None:
    try:
        backend.drain()
    finally:
        backend.close()


def _follow_copies(registry: Registry, every_s: float) -> None:
    said = ""
    while True:
        time.sleep(every_s)
        try:
            warnings = registry.sync()
        except OSError as why:
            warnings = f"warning: cannot sync the registry: {why}"
        if warnings != said:
            say(warnings or "the registry and its copies are up to date")
        said = warnings


class Supervisor:
    def __init__(self, registry: Registry, options: Options, work: Path) -> None:
        self.registry, self.options, self.work = registry, options, work
        self.proxy = Proxy(registry.model, options.listen, work)
        self.exporter = Exporter()
        self.stamp, self.read_at = registry.stamp(), time.monotonic()
        self.snapshot = registry.read()
        champion = self.snapshot.version(self.snapshot.champion)
        choice.require(champion, options.settings_of(champion), self.proxy.packages)
        self.status = live.Status(self.proxy.url)
        self.beacon: live.Beacon | None = None
        self.ready: dict[int, Backend] = {}
        self.loading: dict[int, tuple[Backend, Future]] = {}
        self.retiring: list[tuple[Backend, Future]] = []
        self.retry_at: dict[int, float] = {}
        self.replaying: Future | None = None
        self.replayed_at = 0.0
        self.replay_passed = True
        self.replay_score: float | None = None
        self.warned = ""

    # ---- what is asked ----
    def _warn(self, text: str) -> None:
        if text != self.warned:
            say(f"warning: {text}")
        self.warned = text

    def _read_wishes(self) -> live.Lease | None:
        """A registry that cannot be read changes nothing: the loaded version stays."""
        lease = live.lease(self.registry.live)
        try:
            stamp = self.registry.stamp()
            if stamp != self.stamp or time.monotonic() > self.read_at + REREAD_S or (
                    lease and lease.rollout != self.status.rollout):
                self.stamp, self.read_at = stamp, time.monotonic()
                self.snapshot = self.registry.read()
        except (OSError, ServeError) as why:
            self._warn(f"{why}; version {self.status.champion} stays in service")
        asked = self.snapshot.move, lease.rollout if lease else ""
        if asked != (self.status.move, self.status.rollout):
            self.status.move, self.status.rollout = asked
            self.status.failures.clear()
            self.retry_at.clear()
        return lease

    # ---- servers ----
    def _fail(self, number: int, why: BaseException, retry_s: float = RETRY_S) -> None:
        if self.proxy.routes is None:       # nothing was ever served
            raise ServeError(f"cannot serve version {number}: {why}", getattr(why, "code", FAILED))
        say(f"version {number}: {why}")
        self.status.failures[str(number)] = str(why)
        self.retry_at[number] = time.monotonic() + retry_s

    def _collect(self) -> None:
        for number, (backend, future) in list(self.loading.items()):
            if not future.done():
                continue
            del self.loading[number]
            why = future.exception()
            if why:
                backend.close(patience_s=0)
                self._fail(number, why)
            else:
                self.ready[number] = backend
                self.status.failures.pop(str(number), None)
        for number, backend in list(self.ready.items()):
            assert backend.process
            backend.process.trim_log()
            if not backend.runs():
                why = ServeError(f"{backend.server.program} ended: {backend.process.last_words()}")
                self.ready.pop(number).close()
                self._fail(number, why, 0 if number == self.status.champion else RETRY_S)
        self.retiring = [pair for pair in self.retiring if not pair[1].done()]

    def _is_urgent(self, number: int) -> bool:
        """Whether a version that was rolled back answers until this one is loaded."""
        return (self.snapshot.rolled_back and number == self.snapshot.champion
                and self.status.champion not in (0, number))

    def _start(self, number: int) -> None:
        try:
            stored = self.snapshot.version(number)
            version = without_hidden_samples(stored)
            backend = Backend(version, self.options.settings_of(version), self.work)
        except (OSError, ServeError) as why:
            self._fail(number, why)
            return
        if version != stored:
            say(f"warning: this user may not read {stored.evaluation}, so the server does not "
                "replay it")
        say(f"loading version {number} into {backend.name}"
            + (", which must then answer a part of its evaluation" if version.evaluation else ""))
        self.loading[number] = backend, in_thread(backend.load, self.options.timeout_s,
                                                  self._is_urgent(number))

    def _show_baseline(self, champion: Backend) -> None:
        slowest = sorted(champion.baseline.latencies_ms)[-1:]
        self.status.baseline = asdict(replace(champion.baseline, latencies_ms=slowest))

    def _route(self, wanted: Plan) -> None:
        def target(number: int) -> Target:
            return Target(number, self.ready[number].port, self.ready[number].metrics_port)

        routes = Routes(target(wanted.champion), target(wanted.canary) if wanted.canary else None,
                        wanted.share)
        before = self.proxy.routes
        if self.proxy.process and not self.proxy.process.runs():
            say(f"warning: {self.proxy.name} ended, and starts again: "
                f"{self.proxy.process.last_words()}")
        self.proxy.apply(routes, self.exporter.port)
        if routes == before:
            return
        champion, status = self.ready[wanted.champion], self.status
        status.champion, status.canary, status.share = wanted[1:]
        if not before or before.champion != routes.champion:
            status.server = champion.name
            self._show_baseline(champion)
            self.replaying, self.replayed_at = None, time.monotonic()
            self.replay_passed, self.replay_score = True, champion.baseline.score
        canary = f"; version {wanted.canary} gets {wanted.share:g} %" if wanted.canary else ""
        say(f"{self.proxy.url} serves version {wanted.champion} with {champion.name}{canary}")

    def _carry_out(self, wanted: Plan) -> None:
        if wanted.champion:
            self._route(wanted)
        for number in set(self.ready) - wanted.run:
            backend = self.ready.pop(number)
            self.retiring.append((backend, in_thread(_retire, backend)))
        for number in set(self.loading) - wanted.run:
            backend = self.loading.pop(number)[0]
            self.retiring.append((backend, in_thread(backend.close, 0)))
        for number in wanted.run - set(self.ready) - set(self.loading):
            has_room = self._is_urgent(number) or (
                len(self.ready) + len(self.loading) + len(self.retiring) < MOST_VERSIONS)
            if has_room and time.monotonic() >= self.retry_at.get(number, 0):
                self._start(number)

    # ---- watching ----
    def _replay(self) -> None:
        backend = self.ready.get(self.status.champion)
        if not backend:
            self.replay_passed = False
        elif self.replaying and self.replaying.done():
            why = self.replaying.exception()
            if why:
                verdict = judge.Verdict("failed", str(why))
            else:
                if not backend.baseline.values:     # it was loaded in a hurry
                    backend.baseline = self.replaying.result()
                    self._show_baseline(backend)
                self.replay_score = self.replaying.result().score
                verdict = judge.quality(backend.baseline, self.replaying.result(), REPLAY_DROP)
            self.replay_passed = not verdict.failed
            self.replaying, self.replayed_at = None, time.monotonic()
            if verdict.failed:
                say(f"warning: version {self.status.champion} fails its replay: {verdict.text}")
        elif not self.replaying and (backend.owes_replay or 0 < self.options.replay_every_s < (
                time.monotonic() - self.replayed_at)):
            backend.owes_replay = False
            self.replaying = in_thread(replay, backend.client, backend.version,
                                       backend.version.evaluation)

    def _report(self) -> None:
        self.exporter.text = metrics_text(self.registry.model, {
            "viaduct_served_version": self.status.champion,
            "viaduct_served_champion": self.snapshot.champion,
            "viaduct_served_canary_ratio": self.status.share / 100,
            "viaduct_served_replay_passed": int(self.replay_passed),
            "viaduct_served_replay_score": self.replay_score})
        try:
            if self.beacon:
                self.beacon.set(self.status)
            else:
                self.beacon = live.announce(self.registry.live, self.status)
        except (OSError, ServeError) as why:
            self._warn(f"{why}; `promote` does not wait for this server, and `rollout` does not "
                       "use it")

    def run(self) -> None:
        """Until KeyboardInterrupt."""
        if self.options.sync_every_s:
            in_thread(_follow_copies, self.registry, self.options.sync_every_s)
        while True:
            lease = self._read_wishes()
            self._collect()
            wanted = plan(self.snapshot.champion, self.snapshot.move, lease, self.ready.keys(),
                          self.status.champion)
            self._carry_out(with_standby(wanted, self.snapshot.previous, self.ready.keys()))
            self._replay()
            self._report()
            time.sleep(TICK_S)

    def close(self) -> None:
        if self.beacon:
            self.beacon.close()
        self.proxy.close()
        busy = [backend for backend, _ in (*self.loading.values(), *self.retiring)]
        for backend in *self.ready.values(), *busy:
            backend.close(patience_s=2)
