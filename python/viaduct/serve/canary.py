"""`viaduct models rollout`: tries a version beside the champion, at each running server."""
from __future__ import annotations

import contextlib
import secrets
import time
from concurrent.futures import Future
from dataclasses import dataclass, replace

from . import judge, live, routes
from .errors import CONFLICT, NOT_FOUND, ServeError
from .judge import Verdict
from .plain import Plain
from .replay import PROBE_PART, Replay, replay
from .supervisor import in_thread, say
from .traffic import Traffic, traffic_of
from .versions import Registry
from .web import Client

POLL_S = 0.1
LOOK_S = 1
WITHDRAW_S = 30


@dataclass(frozen=True)
class Options:
    share: float
    watch_s: float
    max_drop: float
    max_slowdown: float
    timeout_s: float
    force: bool = False     # the canary may answer worse than the champion


class RejectedError(Exception):
    """The canary has failed."""


def _passed(verdict: Verdict) -> str:
    if verdict.failed:
        raise RejectedError(verdict.text)
    return verdict.text


class Trial:
    def __init__(self, registry: Registry, number: int, options: Options) -> None:
        self.registry, self.options = registry, options
        snapshot = registry.read()
        self.move = snapshot.move
        self.champion, self.canary = snapshot.version(snapshot.champion), snapshot.version(number)
        self.evaluation = self.champion.evaluation or self.canary.evaluation
        self.names = list(live.statuses(registry.live))
        if not self.names:
            raise ServeError(f"no server of model '{registry.model}' runs any more", NOT_FOUND)
        self.lease = live.Lease(secrets.token_hex(8), self.move, number)
        self.overridden = ""        # what --force has let pass

    def _servers(self) -> list[live.Status]:
        """Raises if the trial cannot continue."""
        found, lease = live.statuses(self.registry.live), live.lease(self.registry.live)
        if lease and lease.rollout != self.lease.rollout:
            raise ServeError(f"a rollout of version {lease.canary} has begun too", CONFLICT)
        for name in self.names:
            if name not in found:
                raise ServeError(f"the server {name} has stopped; start the rollout again")
            if found[name].move > self.move:
                raise ServeError("another command has moved the champion", CONFLICT)
            why = found[name].failures.get(str(self.canary.number))
            if why and found[name].rollout == self.lease.rollout:
                raise RejectedError(why)
        return [found[name] for name in self.names]

    def _await_routes(self) -> list[live.Status]:
        wanted = self.lease.rollout, self.canary.number, self.lease.share
        deadline = time.monotonic() + self.options.timeout_s
        while any((s.rollout, s.canary, s.share) != wanted for s in self._servers()):
            if time.monotonic() > deadline:
                raise RejectedError(f"it was not loaded after {self.options.timeout_s:g} s")
            time.sleep(POLL_S)
        return self._servers()

    def _ask_canary(self, server: live.Status, part: float = 1) -> Replay:
        patience_s = judge.patience_s(self._traffic(server)[0],
                                      server.baseline.get("latencies_ms", []))
        client = Client(server.url, patience_s, {routes.PIN_HEADER: str(self.canary.number)})
        try:
            return replay(client, self.canary, self.evaluation, part)
        except ServeError as why:
            self._servers()     # they may know the cause
            raise RejectedError(f"the replay failed: {why}") from None

    def _reference(self, server: live.Status) -> Replay:
        """The server has replayed the champion's own evaluation before it had any traffic.

        That gave no scores if the server's user may not read the samples.
        """
        if self.champion.evaluation and server.baseline.get("values"):
            return Replay(**server.baseline)
        client = Client(server.url, headers={routes.PIN_HEADER: str(self.champion.number)})
        return replay(client, self.champion, self.evaluation)

    def _traffic(self, server: live.Status) -> tuple[Traffic, Traffic]:
        """Of the champion and of the canary."""
        text = Client(server.url).request(routes.PROXY_METRICS)[0].decode()
        old, new = (traffic_of(text, routes.service_name(self.registry.model, version.number))
                    for version in (self.champion, self.canary))
        return old, new

    def _look(self, watches: list[judge.Watch]) -> None:
        for server, watch in zip(self._servers(), watches):
            _passed(watch.look(*self._traffic(server)))

    def _watch(self, watches: list[judge.Watch], only_in_doubt: bool = False) -> None:
        """A probe waits in the queue of a slow canary, so it must not delay the next look."""
        end = time.monotonic() + self.options.watch_s
        probes: dict[str, Future] = {}
        self._look(watches)
        while time.monotonic() < end and (not only_in_doubt or any(w.doubt for w in watches)):
            time.sleep(LOOK_S)
            self._look(watches)
            for server in self._servers():
                if server.url in probes and probes[server.url].done():
                    probes.pop(server.url).result()
                if server.url not in probes:
                    probes[server.url] = in_thread(self._ask_canary, server, PROBE_PART)
        for probe in probes.values():
            probe.result()

    def _quality(self, server: live.Status, reference: Replay) -> str:
        return _passed(judge.quality(reference, self._ask_canary(server), self.options.max_drop,
                                     "at first" if self.overridden else "champion"))

    def _first_replay(self, server: live.Status) -> Replay:
        """Returns the reference of the second one. A forced canary must keep its own score."""
        reference, found = self._reference(server), self._ask_canary(server)
        verdict = judge.quality(reference, found, self.options.max_drop)
        if verdict.failed and not self.options.force:
            raise RejectedError(f"{verdict.text}. If it is meant to answer differently, add "
                                "--force --reason TEXT")
        say(f"before any traffic: {verdict.text}")
        if verdict.failed:
            self.overridden = verdict.text
        return found if verdict.failed else reference

    def run(self, beacon: live.Beacon) -> str:
        servers = self._await_routes()
        for server in servers:      # one that this machine cannot reach is no fault of the canary
            self._traffic(server)
        references = [self._first_replay(server) for server in servers]
        watches = [judge.Watch(*self._traffic(server), self.options.max_slowdown)
                   for server in servers]
        self.lease = replace(self.lease, share=self.options.share)
        beacon.set(self.lease)
        self._await_routes()
        say(f"version {self.canary.number} gets {self.options.share:g} % of the requests for "
            f"{self.options.watch_s:g} s")
        self._watch(watches)
        found = [self._quality(server, reference)
                 for server, reference in zip(self._servers(), references)]
        self._watch(watches, only_in_doubt=True)
        traffic = [_passed(watch.verdict()) for watch in watches]
        return f"in {servers[0].server}: {self.overridden or found[0]}; {traffic[0]}"

    def await_withdrawal(self) -> None:
        deadline = time.monotonic() + WITHDRAW_S
        while time.monotonic() < deadline and any(
                status.rollout == self.lease.rollout
                for status in live.statuses(self.registry.live).values()):
            time.sleep(POLL_S)


def try_out(registry: Registry, number: int, options: Options) -> Verdict:
    trial = Trial(registry, number, options)
    owner = trial.champion if trial.champion.evaluation else trial.canary
    if not owner.opener or not owner.evaluation:
        return _lease_and_run(registry, trial)
    with contextlib.closing(Plain(owner)) as plain:
        trial.evaluation = plain.version().evaluation
        return _lease_and_run(registry, trial)


def _lease_and_run(registry: Registry, trial: Trial) -> Verdict:
    beacon, passed = live.request(registry.live, trial.lease), False
    try:
        text, passed = trial.run(beacon), True
        return Verdict("unmeasured" if trial.overridden else "passed", text)
    except RejectedError as why:
        return Verdict("failed", str(why))
    finally:
        # After a success the lease stays, so that the promotion finds the version loaded.
        lease = live.lease(registry.live)
        beacon.close(remove=not passed and (not lease or lease.rollout == trial.lease.rollout))
        if not passed:
            trial.await_withdrawal()
