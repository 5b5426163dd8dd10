"""Applies changes to an unchanged program, while any process may die between any two writes.

The decisions are those of rundir/versions_core.c. The shells around it are models, and each names
its source. An edition stands for the content of a version, and also for its hash.
"""
import collections
import random

from sim.unchanged.clock import Clock
from sim.unchanged.version_core import AGREED, FAILED, OPEN, REFUSED, TRAINS, VERDICTS, Facts
from sim.unchanged.world import Violation, need

TORN, LOOK_S, DIAL_S, GONE_S, CALM_S, RUN_S = -1, 0.3, 10.0, 10.0, 6.0, 600.0
FAULTS = "apply", "coordinator", "run", "agent", "join", "rank", "server", "away", "Ctrl-C"
GOOD, BROKEN, UNSTARTABLE, HANGS, HIDDEN = KINDS = (
    "good", "fails at a site", "cannot start", "hangs", "a site objects")


def lives(task):
    return task is not None and not task.is_over


def kill(task):
    if task:
        task.is_over = True


class Folder:
    """lib/base/rundir/versions.c. Each generator yields between two operations on files."""

    def __init__(self, run):
        self.run, self.now, self.proposal, self.has_pause = run, (0, 0), (0, 0), False
        self.editions, self.outcomes = {}, {}

    def read(self):
        proposal = self.proposal
        yield self.run.lag()
        now = self.now
        yield self.run.lag()
        return Facts(*now, self.outcomes.get(now[0], OPEN), *proposal, False,
                     self.outcomes.get(proposal[0], OPEN))

    def write(self, **values):
        vars(self).update(values)
        yield self.run.written()

    def settle(self, number, outcome):
        yield from self.write(outcomes={**self.outcomes, number: outcome})

    def create(self, edition):
        number = max(self.editions, default=0) + 1
        yield from self.write(editions={**self.editions, number: edition})
        return number

    def withdraw(self, number):
        if number and (yield from self.read()).proposed == number:
            yield from self.write(proposal=(0, 0))


class Site:
    """`viaduct join` and its agent: run/join/join_version.c and run/agent/version.c."""

    def __init__(self, run):
        self.run, self.is_away = run, False
        self.id = self.code = self.spec = 1     # in its folder
        self.join = self.agent = self.admitted = self.agents_spec = None
        self.is_needed, self.proposed = False, 0        # the agent's notes

    def _reach(self):
        while self.is_away or not lives(self.run.coordinator.task):
            yield 2 * self.run.dice.random()
        return self.run.coordinator

    def run_agent(self):
        named = self.id
        yield self.run.lag()
        self.agents_spec = self.spec
        while True:
            coordinator = yield from self._reach()
            if not self.run.core.admit(coordinator.edition, named):
                self.is_needed = True
                return
            self.admitted = coordinator
            while self.is_at(coordinator):
                yield LOOK_S

    def is_at(self, coordinator):
        return (self.admitted is coordinator and lives(coordinator.task) and lives(self.agent)
                and not self.is_away)

    def _install(self, edition):
        for name, value in ("id", TORN), ("code", edition), ("spec", edition), ("id", edition):
            setattr(self, name, value)
            yield self.run.written()

    def run_join(self):
        self.is_needed, self.proposed = False, 0
        while True:
            if not lives(self.agent):
                if self.is_needed:
                    self.is_needed = False
                    yield from self._install((yield from self._reach()).edition)
                self.admitted, self.agent = None, self.run.clock.spawn(self.run_agent())
            if number := self.proposed:
                self.proposed, edition = 0, self.run.folder.editions[number]
                yield self.run.lag()
                objects = self.run.kinds[edition] == HIDDEN and self is self.run.sites[0]
                (yield from self._reach()).inbox.append(("checked", self, number, objects))
            yield LOOK_S * self.run.dice.random()


class Ranks:
    """All ranks of one start of the program. They read their files when it begins."""

    def __init__(self, run, sites):
        self.run, self.sites, self.steps, self.end, self.told = run, sites, 0, None, None
        self.number = run.folder.now[0]
        self.editions = [run.folder.editions[self.number]] * run.has_own_site + [
            each for site in sites for each in (site.code, site.agents_spec)]
        self.task = run.clock.spawn(self._train(), run.lag())

    def _train(self):
        run = self.run
        kinds = {run.kinds[each] for each in self.editions}
        while not run.coordinator.wants_pause and not run.is_stopping:
            yield 0.5 + run.lag()
            if BROKEN in kinds:
                self.die()
            elif HANGS not in kinds and all(lives(site.agent) for site in self.sites):
                self.steps += 1
                run.note_step(self)
        self.end = "saved"

    def die(self, end="died"):
        kill(self.task)
        self.end = self.end or end


class Coordinator:
    """coordinator/shell/shell_change.c, and the part of the core that starts and ends the ranks."""

    def __init__(self, run):
        self.run, self.folder, self.core = run, run.folder, run.core
        self.edition = run.folder.editions[run.folder.now[0]]
        self.inbox, self.proposed, self.agreed, self.started_s = [], 0, set(), run.clock.now_s
        self.wants_pause = self.has_stopped = False
        self.facts, self.task = None, run.clock.spawn(self._run())

    def _settle(self, number, outcome):
        need(self.folder.outcomes.get(number) != TRAINS, "V2: a success is final", number)
        yield from self.folder.settle(number, outcome)
        self.facts = yield from self.folder.read()

    def _follow_proposal(self):
        if self.proposed != self.facts.proposed:
            self.proposed, self.agreed = self.facts.proposed, set()
        for _, site, number, objects in self.inbox:
            if number == self.proposed and self.core.is_asked(self.facts, number):
                self.agreed.add(site)
                if objects:
                    yield from self._settle(number, REFUSED)
        self.inbox = []
        if self.core.is_asked(self.facts, self.proposed):
            dials = self.run.clock.now_s < self.started_s + DIAL_S
            asked = [site for site in self.run.sites
                     if site not in self.agreed and (dials or site.is_at(self))]
            for site in asked:
                site.proposed = self.proposed * site.is_at(self)
            if not asked:
                yield from self._settle(self.proposed, AGREED)

    def _stepped(self):
        now = self.facts
        if self.core.must_return(now):
            return
        if now.of_current != TRAINS:
            yield from self._settle(now.current, TRAINS)
        if now.fallback:
            yield from self.folder.write(now=(now.current, 0))
            self.facts = yield from self.folder.read()

    def _follow_ranks(self):
        run, ranks = self.run, self.run.ranks
        here = [site for site in run.sites if site.is_at(self)]
        if not ranks:
            self.has_stopped = self.wants_pause or run.is_stopping
            if not self.has_stopped and (here or run.has_own_site) and (
                    run.shrinks or here == run.sites):
                run.ranks = Ranks(run, here)
            return
        if ranks.steps and ranks.told is not self:      # a letter, which each coordinator gets
            ranks.told = self
            yield run.written()
            yield from self._stepped()
        if set(here) - set(ranks.sites):
            ranks.die("restarts")
        if ranks.end == "died" and not run.is_stopping:
            if self.core.is_on_trial(self.facts):
                yield from self._settle(self.facts.current, FAILED)
            else:
                need(all(run.kinds[each] != BROKEN for each in ranks.editions),
                     "V3: a failing version does not end the run")
        if ranks.end:
            run.ranks = None

    def _run(self):
        while not self.has_stopped:
            self.facts = yield from self.folder.read()
            if not self.run.is_stopping:
                yield from self._follow_proposal()
            if (wanted := self.core.want_pause(self.facts)) and not self.wants_pause:
                yield from self.folder.write(has_pause=True)
            self.wants_pause = wanted
            yield from self._follow_ranks()
            yield LOOK_S


class Run:
    """Is `viaduct run` (run/apply/version_start.c), and the user with `viaduct apply`."""

    def __init__(self, seed, core, counts):
        self.dice = dice = random.Random(seed)
        self.clock, self.core, self.counts, self.folder = Clock(), core, counts, Folder(self)
        self.has_own_site, self.shrinks = dice.random() < 0.5, dice.random() < 0.5
        self.sites = [Site(self) for _ in range(dice.randint(not self.has_own_site, 3))]
        self.slow = dice.choice([0.02, 0.2])        # the share of operations that take long
        self.kinds, self.story = {1: GOOD}, []
        self.folder.editions[1], self.folder.now = 1, (1, 0)
        self.faults = sorted(dice.randrange(40) for _ in range(dice.randint(0, 4)))     # by write
        self.writes, self.calm_s, self.stepped = 0, 0.0, {}
        self.applies, self.interrupted, self.barred = [], set(), {}
        self.is_disturbed, self.newest_told = False, 0
        self.ranks, self.is_stopping, self.coordinator = None, False, Coordinator(self)
        self.supervisor = self.clock.spawn(self._supervise())
        for site in self.sites:
            site.join = self.clock.spawn(site.run_join())
        self.user = self.clock.spawn(self._use())

    def count(self, what):
        self.counts[what] += 1
        self.story.append(what)

    def lag(self):
        return self.dice.random() * (1.0 if self.dice.random() < self.slow else 0.01)

    def written(self):
        """Returns the time until the writer's next operation, in which a fault may strike."""
        self.writes, seconds = self.writes + 1, self.lag()
        while self.faults and self.faults[0] < self.writes:
            self.faults.pop(0)
            self.clock.spawn(self._fault(), self.dice.choice([0, 0, 2 * self.dice.random()]))
        return seconds

    # ---- what must hold ----
    def note_step(self, ranks):
        number = self.folder.now[0]
        need(set(ranks.editions) == {self.folder.editions[number]},
             "V1: all ranks train the run's version", ranks.editions, number)
        need(number not in self.barred, "V2: a version does not train after its apply has failed",
             number, self.barred.get(number))
        need(number >= self.newest_told, "V2: no earlier version trains after a success", number)
        self.stepped[number] = self.clock.now_s

    def _note_verdict(self, number, verdict):
        self.count(verdict)
        if verdict == "trains":
            need(number in self.stepped, "V2: a success follows a step", number)
            self.newest_told = max(self.newest_told, number)
        else:
            self.barred[number] = verdict
        kind = self.kinds[self.folder.editions[number]]
        due = {GOOD: "trains", HIDDEN: "refused" if self.sites else "trains"}.get(kind, "returned")
        need(self.is_disturbed or verdict == due, "V4: an undisturbed apply works", kind, verdict)

    # ---- viaduct run ----
    def _choose(self):
        chosen = self.core.next(facts := (yield from self.folder.read()))
        need(chosen.current in (facts.current, facts.fallback) or facts.base == facts.current,
             "V4: a version replaces the one that it was checked against")
        return (chosen.current, chosen.fallback), facts.proposed

    def _begin(self, now, edition=None, proposed=None):
        """edition: of the files that a person resumes with. proposed: at the end of a pause."""
        folder = self.folder
        before = yield from folder.read()
        if edition:
            now = (yield from folder.create(edition)), 0
        if now[1] and folder.outcomes.get(now[0]) == AGREED:
            yield from folder.settle(now[0], OPEN)
        yield from folder.write(now=now)
        yield from folder.withdraw(before.proposed if proposed is None else proposed)
        yield from folder.write(has_pause=False)
        self.is_stopping, self.coordinator = False, Coordinator(self)

    def _follow_pause(self):
        folder = self.folder
        while True:
            now, proposed = yield from self._choose()
            yield self.lag()
            yield from folder.write(now=now)
            yield from folder.write(has_pause=False)
            if self.kinds[folder.editions[now[0]]] != UNSTARTABLE:
                return (yield from self._begin(now, None, proposed))
            need(self.core.is_on_trial((yield from folder.read())),
                 "V3: a failing version does not end the run")
            yield from folder.settle(now[0], FAILED)

    def _supervise(self):
        while True:
            while lives(self.coordinator.task):
                yield 0.1
            if self.coordinator.has_stopped:
                need(self.folder.has_pause, "V3: an apply does not stop the run")
                yield from self._follow_pause()
            else:
                self.coordinator = Coordinator(self)

    def _start_again(self, is_service):
        """A service chooses its version before it has the lock, which the old processes hold."""
        now = (yield from self._choose())[0] if is_service else None
        while lives(self.coordinator.task):
            yield LOOK_S
        if self.ranks:
            self.ranks.die()
            self.ranks = None
        if now and self.kinds[self.folder.editions[now[0]]] == UNSTARTABLE:
            yield from self._fail_start(now)
        else:
            yield from self._begin(now, None if now else self._edit(GOOD))
        yield from self._supervise()

    def _fail_start(self, now):
        yield from self.folder.write(now=now)
        need(self.core.is_on_trial((yield from self.folder.read())),
             "V3: a failing version does not end the run")
        yield from self.folder.settle(now[0], FAILED)
        self.is_stopping = False
        yield from self._follow_pause()

    # ---- viaduct apply: run/apply/apply.c and apply_wait.c ----
    def _edit(self, kind):
        self.kinds[len(self.kinds) + 1] = kind
        return len(self.kinds)

    def _lives(self):
        return lives(self.supervisor) or lives(self.coordinator.task)

    def _apply(self, index, kind):
        folder = self.folder
        base = (yield from folder.read()).current
        number = yield from folder.create(self._edit(kind))
        yield from folder.write(proposal=(number, base))
        lived_s = self.clock.now_s
        while self.clock.now_s < lived_s + GONE_S:
            facts = yield from folder.read()
            verdict = VERDICTS[self.core.verdict(facts, number, folder.outcomes.get(number, OPEN))]
            lived_s = self.clock.now_s if self._lives() else lived_s
            if verdict and (self._lives() or verdict != "overtaken"):
                if verdict == "overtaken":
                    yield from folder.withdraw(number)
                    # Ctrl-C has withdrawn a later proposal. A start may have chosen this one.
                    if not facts.proposed and facts.current == base and self.interrupted:
                        return self.count("excused")
                return self._note_verdict(number, verdict)
            if index in self.interrupted:
                return (yield from folder.withdraw(number))
            yield 0.1
        return self.count("the run is gone")

    def _use(self):
        dice = self.dice
        yield 2.0
        kinds = dice.choices(KINDS, (5, 2, 1, 1, 1), k=dice.randint(1, 3))
        while kinds:
            kind = kinds.pop(0)
            self.count(kind)
            self.applies.append(self.clock.spawn(self._apply(len(self.applies), kind)))
            if kind == HANGS and not kinds:
                kinds.append(GOOD)
            if kinds and (kind == HANGS or dice.random() < 0.5):
                self.is_disturbed = True
                self.count("a second apply")
                yield 4 * dice.random()
            else:
                while lives(self.applies[-1]):
                    yield LOOK_S
            # The apply that should have replaced a hanging version may have come to nothing.
            if not kinds and (yield from self._hangs()):
                kinds.append(GOOD)

    def _hangs(self):
        while self.clock.now_s < self.calm_s + CALM_S or not self.ranks or self.ranks.end:
            yield LOOK_S
        yield CALM_S
        return self.kinds[self.folder.editions[self.folder.now[0]]] == HANGS

    # ---- faults ----
    def _fault(self):
        dice, fault = self.dice, self.dice.choice(FAULTS)
        site = dice.choice(self.sites) if self.sites else None
        if fault in ("agent", "join", "away") and not site:
            return
        self.count(fault)
        self.is_disturbed, away_s = True, dice.choice([0.1, 2.0, 15.0]) * dice.random()
        self.calm_s = max(self.calm_s, self.clock.now_s + away_s)
        if self.ranks and (fault == "rank" or (fault in ("agent", "join", "away")
                                               and site in self.ranks.sites)):
            self.ranks.die()
        if fault == "server" and self.ranks:
            self.ranks.die("restarts")
        elif fault == "apply" and self.applies:
            kill(dice.choice(self.applies))
        elif fault == "Ctrl-C":
            self.interrupted.add(len(self.applies) - 1)
        elif fault == "coordinator":
            kill(self.coordinator.task)
        elif fault == "agent":
            kill(site.agent)
        elif fault == "away":
            site.is_away = True
            yield away_s
            site.is_away = False
        elif fault == "join" and lives(site.join):
            kill(site.join)
            kill(site.agent)
            yield away_s
            site.join = self.clock.spawn(site.run_join())
        elif fault == "run" and lives(self.supervisor):
            kill(self.supervisor)
            self.is_stopping = True
            yield away_s
            self.count(how := dice.choice(["a service", "a resume"]))
            self.supervisor = self.clock.spawn(self._start_again(how == "a service"))

    def _is_calm(self):
        return (not lives(self.user) and not any(map(lives, self.applies)) and self.ranks
                and self.ranks.steps > 3 and self.ranks.sites == self.sites
                and self.clock.now_s > self.calm_s + CALM_S and lives(self.supervisor))

    def finish(self):
        self.clock.run(self._is_calm, RUN_S)
        need(self._is_calm(), "V5: each apply ends, and all sites train again")


def campaign(seeds, core):
    """Returns how often each situation occurred. Raises Violation with the seed."""
    counts = collections.Counter()
    for seed in seeds:
        run = Run(seed, core, counts)
        try:
            run.finish()
        except Violation as why:
            raise Violation(f"seed {seed}", *why.args, run.story) from None
    return counts
