"""Decides which leg a rehearsal needs next, and what its legs mean. Pure.

The program resumes by its own code, so a difference after a restart may be the program's or
Viaduct's. A leg under torchrun with the same restart tells them apart. The kill comes at least one
step after the save. The restart must begin that step with bitwise identical weights, and this check
works however far rounding has grown.
"""
from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...common.rehearsal.verdict import Result, counted, summary_of
from . import compare, lending
from .compare import Difference, Trace, steps_of

# The legs. All but TORCHRUN have a kill, and only SLOW_LINK has the spec's codec and local steps.
SITES, TORCHRUN, KILLED, SLOW_LINK = "sites", "torchrun", "torchrun-killed", "slow-link"
# Two more with local steps, and without a kill: with sync.between.keep_inside, and without it.
INSIDE, ACROSS = "calls-inside", "calls-across"
WAYS_OUT = {
    "differs": "Look for a file outside checkpoint.folder that one site writes and another reads, "
               "and for a use of LOCAL_RANK. If there is neither, report a fault of Viaduct.",
    "inexact": "The program resumes, but a restart changes its training. For an exact one, it must "
               "restore its optimizer, schedule, random generators and place in the data.",
    "not_resumed": "Set worker.resume_args to the arguments with which the program loads its save. "
                   'A shell script must pass them on with "$@".',
    "changed": "A result of those calls feeds the training. Remove its entry from keep_inside, "
               "unless each site may train with its own result.",
    "unrepeatable": "Give each generator a fixed seed, and let no clock decide anything.",
    "unknown": "The program must train, save into checkpoint.folder, and then make further steps. "
               "Override worker.args so that it saves early, or wait longer with more --steps.",
}


class Leg(NamedTuple):
    first: Trace
    second: Trace           # after the kill
    copied: int = 0         # the step of the save before the kill; 0: there was no kill
    error: str = ""         # why the last start failed
    has_ended: bool = False     # the program came to its own end
    notes: Sequence[str] = ()
    pinned: Sequence[str] = ()      # the fields of a pinned.Pinned
    has_kept: bool = False      # a call of sync.between.keep_inside has stayed inside
    has_lent: bool = False      # the shares of micro-batches were unequal

    @property
    def has_restarted(self) -> bool:
        return all([*self.first, *self.second])

    @property
    def saved(self) -> int:
        if not self.has_restarted:
            return self.copied
        return compare.resumed_step(self.first, self.second, self.copied)

    @property
    def why_not_resumed(self) -> str:
        if self.error or not self.has_restarted:
            return f"the program fails: {self.error}" if self.error else "the program makes no step"
        rank = compare.rank_that_begins_anew(self.first, self.second, self.saved)
        return "" if rank is None else f"rank {rank} does not have the weights of the save"

    @property
    def training(self) -> Trace:
        return self.first if self.why_not_resumed else compare.joined(self.first, self.saved,
                                                                      self.second)

    def repeated(self) -> compare.Comparison:
        """Compares the steps that the program made both before and after the kill."""
        return compare.compare(compare.after(self.first, self.saved), self.second, True)


class Needs(Exception):
    """The verdict depends on this leg, which has not run yet."""


def _whole(expected: Leg, found: Leg) -> compare.Comparison:
    """Compares two trainings, and their lengths if one has ended."""
    result = compare.compare(expected.training, found.training)
    lengths = [(steps_of(each.training), each.has_ended) for each in (expected, found)]
    steps, has_ended = min(lengths)
    if result.difference or result.has_drifted or not has_ended or steps == max(lengths)[0]:
        return result
    texts = ["at least " * (not is_all) + str(count) for count, is_all in lengths]
    return result._replace(difference=Difference(steps + 1, 0, "the number of steps", *texts))


class _Judge:
    def __init__(self, legs: Mapping[str, Leg], ranks: Sequence[str]) -> None:
        self._legs, self._ranks, self._sites = legs, ranks, legs[SITES]
        self.notes = list(self._sites.notes)
        self.torchrun: Result = {"verdict": "unknown", "why": "no step was recorded at some rank"}

    def _leg(self, name: str) -> Leg:
        if name not in self._legs:
            raise Needs(name)
        return self._legs[name]

    def _says(self, verdict: str, summary: str, difference: Difference | None = None,
              sides: tuple[str, str] = ("under torchrun", "over the sites")) -> Result:
        result: Result = {"verdict": verdict, "summary": summary_of(summary)}
        if difference:
            step, rank, name, expected, found = difference
            result["difference"] = {**difference._asdict(), "rank": self._ranks[rank]}
            result["summary"] = summary_of(
                summary, f"in step {step}, {name}, at rank {self._ranks[rank]}",
                f"{sides[0]}: {expected}", f"{sides[1]}: {found}")
        if verdict in WAYS_OUT:
            result["way_out"] = WAYS_OUT[verdict]
        return result

    def _differs(self, how: str, difference: Difference | None = None) -> Result:
        self.torchrun = {"verdict": "differs"}
        return self._says("differs", f"Viaduct differs from torchrun: {how}", difference)

    def _agrees(self, comparison: compare.Comparison) -> None:
        if comparison.steps:
            self.torchrun = {"verdict": "same", "steps": comparison.steps}

    def run(self) -> Result:
        sites, plain = self._sites, self._leg(TORCHRUN)
        if sites.error and not sites.copied:
            if plain.error:
                return {"failure": plain.error + (f". Over the sites: {sites.error}"
                                                  if plain.error not in sites.error else "")}
            return self._differs(f"after {counted(steps_of(sites.first))}, the program fails only "
                                 f"over the sites: {sites.error}")
        if plain.error:
            if sites.error and steps_of(plain.first) > steps_of(sites.first):
                return {"failure": plain.error}
            self.notes.append(f"under plain torchrun, the program fails: {plain.error}")
        if not all(math.isfinite(own[-1]["values"][compare.WEIGHTS][0])
                   for own in plain.first if own):
            return {"failure": "its weights are not finite"}
        before, noise = compare.compare(plain.first, sites.first), None
        if before.difference:
            again = self._leg(KILLED)
            noise = compare.compare(plain.first, again.first).difference
            if not noise and again.error and not again.copied:
                return {"failure": again.error}
            if not noise:
                return self._differs("before any kill", before.difference)
            self.torchrun = {"verdict": "skipped", "why": "two undisturbed runs differ"}
        else:
            self._agrees(before)
        if not sites.copied:
            return self._says("unknown", f"no restart was tested: {_no_save(sites)}")
        if sites.why_not_resumed:
            return self._not_resumed()
        if sites.pinned:
            return self._pinned(*sites.pinned)
        if noise:
            self.notes.append(f"after the kill, it went on from its save of step {sites.saved}")
            return self._says("unrepeatable", "the program is not deterministic: two runs under "
                              "plain torchrun differ", noise, ("once", "once more"))
        return self._resumed(plain)

    def _pinned(self, word: str, pattern: str, newer: str) -> Result:
        way_out = f"Name the newest save in worker.resume_args, as in {pattern}."
        if newer:
            return {**self._says("not_resumed", "resume_args do not resume from a later save: they "
                                 f"name {word}, but the program has saved {newer} since"),
                    "way_out": way_out}
        return {**self._says("unknown", f"resume_args seem to fit only the first save: {word}"),
                "way_out": f"{way_out} If each save has that name, show it with more --steps."}

    def _not_resumed(self) -> Result:
        sites, killed = self._sites, self._leg(KILLED)
        how = f"after a kill and a restart from step {sites.copied}, {sites.why_not_resumed}"
        if not killed.why_not_resumed:
            return self._differs(f"the program resumes under torchrun. Over the sites, {how}")
        self.notes.append(f"under plain torchrun too, {killed.why_not_resumed}" if killed.copied
                          else "no restart was possible under plain torchrun")
        return self._says("not_resumed", f"resume_args do not resume: {how}")

    def _resumed(self, plain: Leg) -> Result:
        sites = self._sites
        whole, repeated = _whole(plain, sites), sites.repeated()
        difference = repeated.difference or whole.difference
        if (difference or whole.has_drifted) and (result := self._blame(plain, difference)):
            return result
        self._agrees(whole)
        steps = max(whole.steps - sites.saved, repeated.steps)
        if whole.has_drifted:
            self.notes.append(f"after step {whole.steps}, rounding had grown too large for a "
                              "comparison with torchrun. One rank at each site avoids that")
        # The first step takes its rate from the save, so a lost schedule shows only in the second.
        is_blind = whole.has_drifted and max(steps, whole.schedule_steps - sites.saved) < 2
        if not steps or is_blind or plain.error or not whole.steps:
            return {**self._says("unknown", f"the program resumes from step {sites.saved}, but "
                                 "its steps could not be compared"), "way_out": "Read the logs."}
        summary = (f"same: after a kill, the program resumes from its save of step {sites.saved}, "
                   f"and makes {counted(steps)} as without the kill")
        return {**self._says("same", summary), "steps": steps}

    def _blame(self, plain: Leg, difference: Difference | None) -> Result | None:
        """Finds out whether a restart changes the training without Viaduct too."""
        sites, killed, sides = self._sites, self._leg(KILLED), ("undisturbed", "after the kill")
        if killed.why_not_resumed:
            result = self._says("unknown", "a restart changes the training, and none was possible "
                                "under plain torchrun", difference, sides)
            return {**result, "way_out": WAYS_OUT["inexact"]} if difference else None
        own = killed.repeated().difference or _whole(plain, killed).difference
        if not own:
            return difference and self._differs(f"after a restart from step {sites.saved}",
                                                difference)
        both = _whole(killed, sites)
        if killed.saved == sites.saved and not both.difference:
            self._agrees(both)
        else:
            self.torchrun = {"verdict": "unknown", "why": "the steps before the kill agree, but "
                             "the two restarts also differ from each other"}
        return self._says("inexact", "the program's own resume is inexact: also under plain "
                          f"torchrun, a restart from step {killed.saved} changes it", own, sides)

    def slow_link(self) -> Result | None:
        leg, what = self._leg(SLOW_LINK), "with the codec and the local steps of the spec"
        self.notes += [each for each in leg.notes if each not in self.notes]
        if not leg.why_not_resumed:
            self.notes.append(f"{what}, the program also resumes from its save. They change the "
                              "values on purpose, so all comparisons ran without them")
            return None
        if not leg.copied and not leg.error:
            return self._says("unknown", f"no restart was tested {what}: {_no_save(leg)}")
        return {**self._differs(f"{what}, {leg.why_not_resumed}"),
                "way_out": "The program resumes without these settings of sync.between."}

    def kept_calls(self, is_repeatable: bool) -> Result | None:
        key = "sync.between.keep_inside"
        if not is_repeatable:
            self.notes.append(f"only a deterministic program can show what {key} changes")
            return None
        inside = self._leg(INSIDE)
        if not inside.has_kept and not inside.error:
            self.notes.append(f"{key} has kept no call inside in "
                              f"{counted(steps_of(inside.first))}, so its effect is unknown")
            return None
        across = self._leg(ACROSS)
        if across.error:
            return {**self._says("unknown", f"without {key}, the program fails: {across.error}"),
                    "way_out": "Read the logs."}
        if inside.error:
            return self._says("changed", f"{key} makes the program fail: {inside.error}")
        found = compare.first_unequal(across.first, inside.first)
        if found.difference or steps_of(inside.first) != steps_of(across.first):
            return self._says("changed", f"{key} changes the weights", found.difference,
                              ("without it", "with it"))
        self.notes.append(f"{key} leaves the weights as they are, in {counted(found.steps)}")
        return None

    def lent_batches(self, is_repeatable: bool) -> Result | None:
        key = "sync.between.lend"
        legs = []
        for name in lending.LEGS:
            legs.append(self._leg(name))
            if legs[-1].error:
                return {**self._says("changed", f"{key} makes the program fail: {legs[-1].error}"),
                        "way_out": f"The program runs without {key}."}
        found = compare.compare(legs[0].first, legs[1].first)
        if not legs[1].has_lent or not (found.steps or found.difference):
            self.notes.append(f"no micro-batch was lent, so the effect of {key} is unknown")
        elif found.difference and not is_repeatable:
            self.notes.append(f"only a deterministic program can show what {key} changes")
        elif found.difference:
            return {**self._says("changed", f"{key} changes the training", found.difference,
                                 ("with equal shares", "with lending")),
                    "way_out": "The loss depends on the rank that computes it, or on that rank's "
                               f"earlier micro-batches. Change that, or remove {key}."}
        else:
            self.notes.append(f"{key} leaves the gradients as they are, in {counted(found.steps)}")
        return None


def _no_save(leg: Leg) -> str:
    steps = counted(steps_of(leg.first))
    if leg.has_ended:
        return f"the program ended after {steps}, and no save had a copy before that"
    return f"after {steps}, no save of the program has a copy"


def judge(legs: Mapping[str, Leg], ranks: Sequence[str], has_slow_link: bool = False,
          keeps_calls: bool = False, lends: bool = False) -> Result:
    """Gives the result of `--json`, or {"leg": the next one}, or {"failure": the program's}."""
    own = _Judge(legs, ranks)
    try:
        result = own.run()
        if has_slow_link and result.get("verdict") in ("same", "inexact", "unrepeatable"):
            result = own.slow_link() or result
        is_repeatable = result.get("verdict") != "unrepeatable"
        for check in [own.kept_calls] * keeps_calls + [own.lent_batches] * lends:
            if result.get("verdict", "differs") == "differs":
                break
            changed = check(is_repeatable)
            if changed and result["verdict"] == "same":
                result = changed
            elif changed:
                # A person may accept an inexact resume, and must not miss a wrong training then.
                if changed["verdict"] == "changed" and result["verdict"] in ("inexact", "unknown"):
                    result, changed = changed, result
                own.notes.append(changed["summary"])
    except Needs as leg:
        return {"leg": str(leg)}
    return {**result, "notes": own.notes, "torchrun": {**own.torchrun, "ranks": len(ranks)}}
