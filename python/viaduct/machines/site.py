"""One thread for each site: it does what decisions.py asks for, until the run has ended."""
from __future__ import annotations

import contextlib
import secrets
import sys
import threading
import time
import traceback
from collections.abc import Mapping
from typing import Any

from .. import console
from . import provider
from .attendance import Attendance
from .cargo import find_tools
from .children import last_words
from .decisions import Action, Facts, decide, is_lost, pause_s, waits_for_others
from .errors import Failed, Interrupted, Unreachable
from .records import Given, Machine, Records, Tally
from .retirement import Retirement, connect
from .run_view import RunView

LOOK_S = 0.05
KEPT_S = 30             # between two tries with a machine that had to stay
LASTING_CODES = range(2, 7)     # of `viaduct join`: another try would end in the same way
QUICK_S, QUICK_MAX = 60, 5      # a site that ends so soon, so many times in a row, is given up
REMOVED_S = 120         # the trial of the version without the site may still fail
RUN_ENDS_S = 20         # a site may fail a moment before its run does


class Replaced(Exception):
    """Another relay takes over."""


class Site(threading.Thread):
    def __init__(self, name: str, records: Records, run: RunView, all_sites: Mapping[str, Site],
                 is_replaced: threading.Event) -> None:
        super().__init__(name=name, daemon=True)
        self._records, self._run = records, run
        self._all, self._is_replaced = all_sites, is_replaced
        self._tally = Tally.load(records, name)
        self._given: Given | None = None
        own = [machine for machine in records.rented() if machine.site == name]
        self._machine = next((machine for machine in own if not machine.is_leaving), None)
        self._kept = [machine for machine in own if machine is not self._machine]
        self._has_failed = records.read(f"{name}.failed") is not None
        self._is_unfit = self._is_warned = self.is_connected = False
        self._rests_in = ""         # the ID of a start that has no more use for the site
        self._needed_at = time.monotonic()
        self._silent_since: float | None = None
        self._kept_lock = threading.Lock()
        self._failures = self._tries = 0
        self._attempt = secrets.token_hex(4)
        self._said = self._silence = ""
        self.read_given()
        if not self._machine:
            records.end_holding(name)

    def read_given(self) -> None:
        given = self._records.given(self.name)
        if given and given.id != self._tally.given:
            self._tally.begin_again(given.id)
            self._tally.store(self._records, self.name)
            self._records.remove(f"{self.name}.failed")
            self._has_failed = False
        self._given = given or self._given

    def say(self, text: str) -> None:
        if text != self._said:
            self._said = text
            with contextlib.suppress(OSError):
                console.say(f"site {self.name}: {text}", sys.stdout)
            self._records.note(f"{self.name}.state", f"site {self.name}: {text}\n")

    # ---- facts ----
    @property
    def has_machine(self) -> bool:
        return bool(self._machine or self._kept)

    @property
    def is_coming(self) -> bool:
        start = self._run.start
        return bool(start and self.name in start.sites and self._given and not self._has_failed
                    and not self._tally.is_drained and self._rests_in != start.id
                    # A new machine would only wait for the save of the one that is kept.
                    and not (start.has_hub and any(each.start and each.last_step
                                                   and not each.is_fetched for each in self._kept)))

    def _is_needed(self) -> bool:
        run, given = self._run, self._given
        if not given or not self.is_coming:
            return False
        if not given.start and run.has_slurm_job:       # nothing could bring that machine back
            return True
        coming = [site.name for site in list(self._all.values()) if site.is_coming]
        return run.is_live and not (given.start and waits_for_others(run.status, coming))

    def _is_outdated(self, machine: Machine) -> bool:
        given = self._given
        return not given or (machine.start, machine.folder) != (given.start, given.folder) or \
            bool(given.hosts and given.hosts != machine.hosts)

    def _idle_limit_s(self) -> float:
        start, given = self._run.start, self._given
        limit_s = given.idle_s if given else 0
        return limit_s if start and self.name in start.sites else min(limit_s, REMOVED_S)

    def _facts(self) -> Facts:
        now, machine, given = time.monotonic(), self._machine, self._given
        if is_needed := self._is_needed():
            self._needed_at = now
        return Facts(self._run.has_ended, is_needed, machine is not None,
                     self._is_unfit or bool(machine and self._is_outdated(machine)),
                     now - self._needed_at, now - self._silent_since if self._silent_since else 0,
                     self._idle_limit_s(),
                     given.patience_s if given and given.release else None)

    def _check_replaced(self) -> None:
        if self._is_replaced.is_set():
            raise Replaced

    def _tick(self) -> None:
        self._check_replaced()
        if decide(self._facts()) is not Action.ATTEND:
            raise Interrupted

    def _pause(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until and not self._run.has_ended:
            (self._tick if self._machine else self._check_replaced)()
            time.sleep(LOOK_S)

    # ---- actions ----
    def _give_up(self, cause: str) -> None:
        self.say(f"error: {cause}")
        self._has_failed = self._is_unfit = True
        self._records.note(f"{self.name}.failed", f"site {self.name}: error: {cause}\n")

    def _count_loss(self, cause: str, given: Given) -> None:
        self._is_unfit = True
        self._tally.losses += 1
        self._tally.store(self._records, self.name)
        if given.start and self._tally.losses <= given.replacements:
            self.say(f"{cause}; replaces it ({self._tally.losses} of {given.replacements})")
        else:
            self._give_up(cause + (f"; rent.replacements ({given.replacements}) allows no other "
                                   "machine" if given.start else ""))

    def _is_users_own(self, machine: Machine) -> bool:
        """Whether the spec names its hosts, so that the site would use them again."""
        return bool(self._given and not machine.start and machine.hosts == self._given.hosts)

    def _start(self, given: Given) -> None:
        start = self._run.start
        assert start
        find_tools(start, given)
        name = f"viaduct-{self.name[:20].rstrip('-')}-{self._records.id}-{secrets.token_hex(2)}"
        with self._kept_lock:
            same = next(filter(self._is_users_own, self._kept), None)
            machine = Machine(same.name if same else name, self.name, given.folder, start.folder,
                              list(given.hosts), given.start, given.release)
            if same:
                machine.run_folder, machine.rsync = same.run_folder, same.rsync
                machine.has_joined = same.has_joined
            self._records.store(machine, may_fail=False)
            self._kept = [each for each in self._kept if each is not same]
            if same and not machine.release:
                self._records.forget(same)
        self._machine, self._silent_since, self._failures = machine, None, 0
        self._is_unfit = self._is_warned = False
        if machine.release:
            self._records.begin_holding(self.name, machine.began_unix_s)
        if machine.start:
            self.say(f"starts machine {name}")
            provider.begin_start(self._records, machine, start.sites[self.name]["nodes"])

    def _learn_hosts(self, machine: Machine, given: Given) -> bool:
        start = self._run.start
        provider.await_start(self._records, machine, self._tick)
        nodes = start.sites.get(self.name, {}).get("nodes", 1) if start else 1
        try:
            machine.hosts = provider.started_hosts(self._records, machine, nodes)
        except Failed as why:
            self._count_loss(str(why), given)
            return False
        self._records.store(machine)
        return True

    def _after_join(self, attendance: Attendance, start_id: str, given: Given, lived_s: float,
                    outcome: dict[str, Any]) -> None:
        self._attempt = secrets.token_hex(4)
        self._failures = self._failures + 1 if lived_s < QUICK_S else 1
        code, note, run = outcome["code"], outcome["note"], self._run
        words = last_words(outcome["output"], 12)
        if outcome["is_emptied"]:
            self.say("its folder is gone, so Viaduct prepares the machine again")
        elif outcome["is_warned"]:
            if given.start:
                self._is_warned = True
                return self._count_loss("`leave_when` has made its machine leave", given)
            self.say("`leave_when` has made it leave; it joins again when that command fails")
            self._pause(pause_s(self._failures))
        elif code == 0 and note in ("drained", "removed"):
            self._is_unfit, self._tally.is_drained = True, note == "drained"
            self._rests_in = start_id
            self._tally.store(self._records, self.name)
            self.say("has left the run"
                     + "; `viaduct relay RUN` brings it back" * (note == "drained"))
        elif note in ("finished", "stopped") or (code == 0 and not note):
            self._rests_in = start_id
        elif note == "failed":
            self._rests_in, until = start_id, time.monotonic() + RUN_ENDS_S
            attendance.wait_while(lambda: time.monotonic() < until and self._is_in(start_id))
            if run.trains and self._is_in(start_id):
                raise Failed(f"the run has sent it away: {words}")
        elif code in LASTING_CODES or self._failures >= QUICK_MAX:
            raise Failed(f"`viaduct join` has ended there with code {code}: {words}")
        else:
            self.say("`viaduct join` has ended there" + f" with code {code}" * bool(code)
                     + "; it starts again")
            self._pause(pause_s(self._failures))

    def _is_in(self, start_id: str) -> bool:
        return bool(self._run.start and self._run.start.id == start_id)

    def _attend(self, machine: Machine, given: Given) -> None:
        if not machine.hosts and not self._learn_hosts(machine, given):
            return
        with contextlib.ExitStack() as stack:
            hosts = [connect(stack, self._records, machine, name, self._tick, self.say)
                     for name in machine.hosts]
            machine.has_answered = True
            self._records.store(machine)
            self._tally.reached = list(machine.hosts)
            self._tally.store(self._records, self.name)
            self._silent_since, self.is_connected = None, True
            stack.callback(setattr, self, "is_connected", False)
            attendance = Attendance(self._records, self._run, machine, given, hosts, self._tick,
                                    self.say)
            while self._given == given:
                attendance.wait_while(lambda: not self._run.start or self._is_in(self._rests_in))
                self._tick()
                start, began = self._run.start, time.monotonic()
                assert start
                if outcome := attendance.serve(start, f"{start.id} {self._attempt}"):
                    self._after_join(attendance, start.id, given, time.monotonic() - began, outcome)

    def _note_silence(self, machine: Machine, why: Unreachable) -> None:
        if not machine.start and self._tally.reached != machine.hosts:
            raise Failed(f"{why}. `ssh HOST true` must work here without a question")
        if not self._silent_since:
            self._silent_since, self._tries = time.monotonic(), 0
        self._tries += 1
        self._silence = str(why)
        self.say(f"{why}; tries again" if machine.has_answered or not machine.start
                 else f"waits for {', '.join(machine.hosts)} to answer ({why})")
        self._pause(pause_s(self._tries))

    def _retirement(self, machine: Machine) -> Retirement:
        given = self._given
        if given and given.release and machine.release and not self._is_outdated(machine):
            machine.release = given.release     # the user may have corrected it
        return Retirement(self._records, self._run, machine, self._check_replaced, self.say,
                          self._answering)

    def _answering(self) -> list[str]:
        start = self._run.start
        joined = [site["name"] for site in self._run.status.get("sites") or ()
                  if site.get("takes_part") and not site.get("away")
                  and start and site["name"] not in start.sites]
        return joined + [site.name for site in list(self._all.values()) if site.is_connected]

    def _retire(self, machine: Machine, facts: Facts) -> None:
        given = self._given
        if given and is_lost(facts) and not facts.has_ended and not facts.is_unfit:
            if "Permission denied" in self._silence:        # another machine would refuse it too
                self._give_up(self._silence)
            else:
                self._count_loss(f"machine {machine.name} has not answered for "
                                 f"{given.patience_s} s", given)
        elif facts.idle_s > facts.idle_limit_s and not facts.has_ended and machine.release:
            self.say(f"the run has had no use for its machine for {facts.idle_s:.0f} s")
        patience_s = 0 if self._is_warned else (facts.patience_s or 0) - facts.silent_s
        if not self._retirement(machine).attempt(patience_s):
            self._kept.append(machine)
        elif machine.release:
            self._tally.reached = []
            self._tally.store(self._records, self.name)
        self._records.end_holding(self.name)
        self._machine, self._silent_since = None, None
        if machine.start and not machine.hosts:     # the provider may have no room just now
            self._pause(pause_s(2 * self._tally.losses) * self.is_coming)

    def _step(self) -> bool:
        facts, machine, given = self._facts(), self._machine, self._given
        action = decide(facts)
        try:
            if action is Action.START and given:
                self._start(given)
            elif action is Action.ATTEND and machine and given:
                try:
                    self._attend(machine, given)
                except Unreachable as why:
                    self._note_silence(machine, why)
            elif action is Action.RETIRE and machine:
                self._retire(machine, facts)
            else:
                time.sleep(LOOK_S)
        except Interrupted:
            pass
        except (Failed, OSError) as why:
            self._give_up(str(why))
            time.sleep(1)
        except Replaced:
            raise
        except Exception:       # the next step still releases the machine
            self._give_up(f"a fault of Viaduct: {last_words(traceback.format_exc(), 7)}")
            time.sleep(1)
        return action is not Action.END

    def _try_kept(self) -> None:
        with self._kept_lock, contextlib.suppress(OSError):
            for machine in list(self._kept):
                if self._is_users_own(machine) and self._is_needed() and not self._run.has_ended:
                    continue
                is_forgotten = self._records.read(f"{machine.name}.rented") is None
                if (is_forgotten and not self._records.is_deleted()) or \
                        self._retirement(machine).attempt(0):
                    self._kept.remove(machine)

    def _tend_kept(self) -> None:
        """Runs beside the site's own thread, which may be busy with the next machine."""
        while not self._is_replaced.wait(KEPT_S) and self.is_alive():
            with contextlib.suppress(Replaced):
                self._try_kept()

    def run(self) -> None:
        threading.Thread(target=self._tend_kept, daemon=True).start()
        with contextlib.suppress(Replaced):
            self._try_kept()        # first, because a new machine may need the checkpoint of one
            while self._step():
                self._check_replaced()
            self._try_kept()
