"""The stops, restarts and versions of an unchanged program, under simulated faults."""
import contextlib
import inspect

import harness
import pytest
from sim.unchanged import changes, version_core, world

from viaduct.torchrun.folder.saves import cuts, savers
from viaduct.torchrun.parent import actions, deaths, leader, member, proofs

SEEDS = 100_000 if harness.FULL else 1000
SEARCHED = 20_000       # for a seed that needs a rule
# A rule: its module, its code, the code without it, and a seed that then fails.
RULES = {
    "a save on request counts": (
        leader, "None if opened else [each.batch for each in found]", "None", 33),
    "all ranks save before they leave": (
        leader, "or all(each.saved == target for each in self._states)",
        "or any(each.saved == target for each in self._states)", 24),
    "the slowest rank's chance is too early": (
        leader, 'max((yield Call("propose")))', 'min((yield Call("propose")))', 42),
    "a handler's save needs a proof": (
        leader, "if files and not doubt else", "if files else", 7),
    "a proven save counts": (leader, "if files and not doubt else", "if False else", 63),
    "the proof waits for all ranks": (
        leader, "yield from self._until(self._have_ended)", "pass", 74),
    "a stop asks a framework": (
        leader, "if (is_asked or is_time) and self._can_save():", "if False:", 15),
    "a finishing framework gets no signal": (
        leader, "elif is_asked and self._is_finishing():", "elif False:", 110),
    "news inside a decision are kept": (
        leader, "self.facts.now_s, True, True", "self.facts.now_s, True, False", 866),
    "a signal from outside ends the program": (
        leader, " or any(each.wants_end for each in self._states)", "", 48),
    "only a start without steps loses nothing": (
        leader, "if is_asked and self._loses_nothing():", "if is_asked:", 15),
    "all ranks must finish": (
        leader, "if all(each.is_finished", "if any(each.is_finished", 4),
    "an exit after a signal is no end": (
        member, "code == 0 and not was_handled and", "code == 0 and", 48),
    "a rank's failure spoils the save": (
        proofs, "if state.code not in GOOD_CODES or (", "if False and (", 64),
    "the ranks save after one step": (proofs, "if len(steps) > 1:", "if False:", 1741),
    "an interrupted save does not count": (
        proofs, "if others := [", "if others := False and [", 7),
    "all ranks of a disk see the same": (cuts, "if a.state == b.state and ", "if ", 41),
    "a thread may be about to save": (savers, "if cut <= first", "if True", 709),
    "a thread that has ended was saving before": (savers, " and note.moment < cut", "", 82),
    "the same error ends the run": (deaths, "if digest not in earlier:", "if True:", 11),
    "another error does not": (deaths, "if digest not in earlier:", "if not earlier:", 377),
    "an error after a save ends the run": (deaths, "if files and any(", "if False and any(", 446),
}
# The same for versions. Without a module, the code is that of lib/base/rundir/versions_core.c.
VERSION_RULES = {
    "a site needs the run's hash": (None, "return site_id == run_id;", "return true;", 0),
    "a failed version has a way back": (
        None, "return f->now.fallback && f->of_current == VERSION_FAILED;", "return false;", 3),
    "a second apply inherits the fallback": (
        None, "fallback ? fallback : f->now.current", "f->now.current", 93),
    "a proposal needs its base": (None, "f->proposal.base == f->now.current && ", "", 22),
    "a start takes only an agreed version": (
        None, "versions_is_pending(f) && f->of_proposal == VERSION_AGREED",
        "versions_is_pending(f)", 497),
    "apply waits for a version on trial": (None, "if (f->now.current == number)", "if (false)", 0),
    "a replaced proposal may be starting": (
        None, "if (versions_is_asked(f, f->proposal.number))", "if (false)", 902),
    "apply waits for the whole return": (
        None, "f->proposal.number == number ? VERDICT_NONE : ", "", 599),
    "a site writes its hash last": (
        changes, '("id", TORN), ("code"', '("id", edition), ("code"', 153),
    "a site between two versions has no hash": (changes, '("id", TORN), ', "", 778),
    "each coordinator hears of the first step": (
        changes, "ranks.told is not self", "not ranks.told", 521),
    "a start spares a later proposal": (
        changes, "before.proposed if proposed is None else proposed", "before.proposed", 1978),
    "a new coordinator waits for the sites' answers": (changes, "(dials or ", "(", 744),
    "the mark of the pause comes first": (changes, "write(has_pause=True)", "write()", 0),
}


@contextlib.contextmanager
def without(module, code, instead):
    source, before = inspect.getsource(module), dict(vars(module))
    assert source.count(code) == 1, "the rule has moved"
    exec(compile(source.replace(code, instead), module.__file__, "exec"), vars(module))
    try:
        yield
    finally:
        vars(module).update(before)


def test_no_torn_save_is_chosen_no_finished_save_is_lost_and_each_run_ends(seed):
    counts = world.campaign(range(seed * SEEDS, (seed + 1) * SEEDS))
    print(dict(counts))
    for situation in (*world.FAULTS, "completed", "failed twice", "failed after a save",
                      "ended at a save", "save_not_counted"):
        assert counts[situation] > SEEDS / 50, (situation, counts)
    assert counts["gave up"] < SEEDS / 25


@pytest.mark.parametrize("rule", RULES)
def test_each_rule_is_needed(rule):
    *change, known = RULES[rule]
    with without(*change), pytest.raises(world.Violation) as caught:
        world.campaign([known, *range(SEARCHED)])
    found = int(caught.value.args[0].split()[1])
    print(rule, found, caught.value.args[1])
    world.campaign([found])     # that seed passes with the rule


@pytest.fixture(scope="module")
def core():
    return version_core.build()


def test_all_sites_train_one_version_whatever_dies_during_an_apply(seed, core):
    counts = changes.campaign(range(seed * SEEDS, (seed + 1) * SEEDS), core)
    print(dict(counts))
    for situation in (*changes.FAULTS, *changes.KINDS, *version_core.VERDICTS[1:],
                      "a second apply", "a service", "a resume"):
        assert counts[situation] > SEEDS / 50, (situation, counts)


@pytest.mark.parametrize("rule", VERSION_RULES)
def test_each_rule_of_versions_is_needed(rule, core):
    module, *change, known = VERSION_RULES[rule]
    broken = core if module else version_core.build(*change)
    with without(module, *change) if module else contextlib.nullcontext():
        with pytest.raises(world.Violation) as caught:
            changes.campaign([known, *range(SEARCHED)], broken)
    found = int(caught.value.args[0].split()[1])
    print(rule, found, caught.value.args[1])
    changes.campaign([found], core)


@pytest.mark.parametrize("is_uneven", [False, True])
def test_no_restart_is_proposed_to_ranks_with_different_numbers_of_steps(is_uneven):
    death = deaths.Death("a", 8, "error", "an error " * 100, is_culprit=not is_uneven)
    answers = {"position": [], "state": [proofs.State(code=0, is_finished=is_uneven)]}
    remembered = []
    for _ in range(2):
        steps, answer = deaths.verdict(death, list(remembered)), None
        with pytest.raises(StopIteration) as end:
            while True:
                action = steps.send(answer)
                answer = answers[action[0]] if isinstance(action, actions.Call) else None
                remembered += action if isinstance(action, actions.Remember) else ()
    assert ("different numbers of steps" in end.value.value) == is_uneven
    assert ("restart: always" in end.value.value) != is_uneven
