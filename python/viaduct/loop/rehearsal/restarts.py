"""Trains undisturbed, and then with a kill, a stop and a resume. The bits must be the same."""
from __future__ import annotations

import shutil
import time

from ...common.rehearsal.files import read_json
from ...common.rehearsal.orders import Refusal
from ...common.rehearsal.starts import Over, say
from ...common.rehearsal.verdict import Result, counted
from . import advice, legs, traces
from .legs import AFTER_RESUME, Leg, Orders

STEPS_MIN = 3       # a kill, a stop, and a step that shows what came of them
LENIENT = ("the script fails if all kernels must be deterministic. Call "
           "torch.use_deterministic_algorithms(True) to see the operation")
STRICT = ("the rehearsal turned on deterministic kernels. A run has them only if the script calls "
          "torch.use_deterministic_algorithms(True); else a restart may change the rounding")
NO_EPOCH = ("no restart followed the end of an epoch. To test what changes once per epoch, use "
            "more --steps or less data")


class Undisturbed:
    """The first leg. A second try, with all ranks, leaves the logs of the first."""

    def __init__(self, orders: Orders) -> None:
        is_second = (orders.top / "undisturbed").exists()
        self.leg = Leg("undisturbed" + "-all-ranks" * is_second, orders.steps, "strict")
        self._orders, self.folder, self.seconds = orders, orders.top / self.leg.name, 0.0

    def has_mark(self, name: str) -> bool:
        return (self.folder / name).exists()

    def run(self) -> None:
        orders, began_s = self._orders, time.monotonic()
        say(f"training up to {orders.steps} steps undisturbed, with "
            f"{counted(len(orders.ranks), 'rank')}")
        try:
            legs.run(orders, self.leg)
        except Over:
            if not self.has_mark("made-deterministic"):
                raise
            say("that failed; now also with operations that have no deterministic kernel")
            shutil.rmtree(self.folder)
            self.leg = self.leg._replace(kernels="lenient")
            legs.run(orders, self.leg)
        self.seconds = time.monotonic() - began_s

    def notes(self) -> list[str]:
        """Gives the run's notices, but not the one about the cost of a seal in each step."""
        notices = read_json(self.folder / "run/report.json", {}).get("notices", ())
        kernels = ([LENIENT] if self.leg.kernels == "lenient" else
                   [STRICT] * self.has_mark("made-deterministic"))
        return [*(each["text"] for each in notices if each["kind"] != "overhead"), *kernels]


class Restarts:
    def __init__(self, orders: Orders, undisturbed: Undisturbed) -> None:
        self._orders, self._leg, self._has_run_again = orders, undisturbed.leg, False
        trace = legs.read(orders, self._leg)
        self._calm, self._course = traces.Calm(trace), traces.course_of(trace)
        self._result: Result = {"verdict": "same", "hints": [], "notes": undisturbed.notes()}

    def run(self) -> Result:
        """Gives the result of `--json` as far as restarts go. Raises Over if there is none."""
        course, result = self._course, self._result
        if course.steps < STEPS_MIN:
            raise Refusal(f"the script's first loop has only {counted(course.steps)}, and a "
                          f"rehearsal needs {STEPS_MIN}; give it more epochs or steps")
        result.update(steps=course.steps, kill_step=course.kill + 1, stop_step=course.stop,
                      sites=self._orders.sites)
        say(f"training with a kill in step {course.kill + 1}, and a stop after step {course.stop}")
        leg = self._leg._replace(name="disturbed")
        if self._stays_same(leg._replace(kill=course.kill, halt=course.stop), "kill"):
            report = read_json(self._orders.top / leg.name / "run/report.json", {})
            if not (report.get("checkpoint") or {}).get("path"):
                raise Over("the stop saved no checkpoint")  # a resume would begin anew, and agree
            say("resuming from the checkpoint")
            if self._stays_same(leg._replace(life=AFTER_RESUME), "resume") and course.misses_epoch:
                result["notes"].append(NO_EPOCH)
        return {**result, **advice.in_words(result)}

    def _stays_same(self, leg: Leg, after: str) -> bool:
        """Runs a disturbed leg, and notes in the result how it differs."""
        calm, result, error = self._calm, self._result, ""
        try:
            legs.run(self._orders, leg)
        except Over as why:
            error = str(why) or "it ends too early"
        before, since = legs.read(self._orders, leg), legs.read(self._orders, leg, leg.last_life)
        if not error and not any(since.values()):
            error = "it makes no step"
        calm.learn_noise(before)
        unrepeatable = calm.difference(before)
        if not unrepeatable and not self._has_run_again and calm.difference(since):
            unrepeatable = self._run_again()
        if unrepeatable:
            result.update(verdict="unrepeatable", difference=unrepeatable)
            return False
        found = {key: value for key, value in (("difference", calm.difference(since)),
                                               ("error", error)) if value}
        if found:
            result.update(found, verdict="differs", after=after)
        if found or not result["hints"]:
            result["hints"] = calm.hints(since, must_last=not found)
        return not found

    def _run_again(self) -> traces.Line | None:
        """Finds what differs between two undisturbed runs, which is no fault of a restart."""
        self._has_run_again = True
        say("some values differ; training undisturbed once more")
        leg, output = self._leg._replace(name="again"), self._orders.output
        aside = self._orders.top / "disturbed/output"       # the resume may need these files
        if output.exists():
            output.rename(aside)
        legs.run(self._orders, leg)
        shutil.rmtree(output, ignore_errors=True)
        if aside.exists():
            aside.rename(output)
        again = legs.read(self._orders, leg)
        self._calm.learn_noise(again)
        return self._calm.difference(again)
