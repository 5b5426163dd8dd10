"""Draws a situation from a seed, and shrinks one. Pure.

Many faults lie where two features meet. So a situation has a script, a spec, and up to six events.
The real program runs it, and the result must keep all invariants.py. An event comes while all ranks
wait before a step, never after a time. Ranks and `torchrun` are forks of one process that has
imported PyTorch. So the spare process is not tested here. Neither are GPUs, FSDP2, torchtitan or
the export.

`campaign.py --fix '{"parallel": "torchrun"}'` draws only unchanged programs. If such a program can
save on request, a stop or a drain must repeat no step. It has these further choices:

- With `shrinks`, the other sites train on without a drained site.
- With `saver`, a plain loop saves in a thread, a pool or a process. Its file is half written and
  closed during the next two steps, so a kill there must lead to the save before. Few seeds draw it.
  Only the saver `queue`, and `marker` together with `lists`, may end in a stop.
- With `lists`, the loop appends each step to a file, which must fit the save at a resume.
- With `crash_calls`, a rank dies that many calls after a step, such as in the middle of a save.
- With `applies`, the operator edits the program and the spec, and runs `viaduct apply`. All ranks
  must have one edition in each step that counts, and it must be the one that `apply` has reported.
- With `mistake`, one site has other `data`, `arguments` or `code`, or the program has an
  `ignored-save`. The run must stop with code 3 and without an export, or send that site away, or
  give no rank the mistake. The resume must then lose no save. With `"none"`, each stop is a false
  one.

Leave a combination out only if Viaduct refuses it by design, or if it has no meaning. Put a new
choice into `ADDED_CHOICES`, which leaves the seeds of CI as they are. With a quorum, no site enters
or is left behind, because it would miss the next gate. Put the shrunk situation of a mended fault
into `test_mixed.py`.
"""
import dataclasses
import json
import random
from typing import NamedTuple

EPOCHS, EPOCH_STEPS, ROUND_STEPS, CHECKPOINT_STEPS, BATCH = 3, 7, 3, 6, 4
STEPS = EPOCHS * EPOCH_STEPS
SITES = "abc"

# The first value is the simplest. A repeated value is more likely.
CHOICES = {
    "framework": ("own",) * 4 + ("accelerate", "trainer", "lightning"),
    "parallel": ("script",) * 3 + ("torchrun",),
    "ranks": ((1,), *[(1, 1)] * 8, (2,), (2, 1), (1, 2), (1, 1, 1)),
    "layout": ("local", "joined", "hub", "hub", "local"),
    "mode": ("sync", "sync", "sync", "local", "local", "overlap"),
    "codec": ("none",) * 8 + ("bf16", "int8", "int4", "top-k"),
    "store": (False,) * 11 + (True,),
    "seal_every": (1, 1, 1, 2),
    "optimizer": ("sgd", "momentum", "adamw", "master"),
    "precision": ("fp32", "fp32", "autocast", "bf16", "scaler"),
    "schedule": ("constant", "linear", "cosine", "onecycle", "progress"),
    "average": ("none", "none", "beside", "inside"),
    "buffers": ("none", "norm", "small", "large"),
    "seeds": ("same", "same", "rank", "rank", "none"),
    "loader": ("ordered", "shuffled", "ragged", "stream", "shards") * 2 + ("shuffled", "workers"),
    "loop": ("epochs", "epochs", "steps"),
    "accumulate": (1, 1, 2),
    "last_site": ("equal",) * 4 + ("accumulates", "smaller"),      # both have half the batch
    "wrapped": (False, True),
    "dropout": (False, True),
    "frozen": (False, False, True),
    "clamp": (False, False, False, True),
}
# These are drawn last, and only above KEPT_SEEDS. So they change nothing else that a seed draws.
ADDED_CHOICES = {
    "token": ("single-use", "reusable", "reusable"),
    "on_spike": ("continue", "continue", "rollback"),
    "quorum": (0, 0, 1, 1, 2),
}
# These are for unchanged programs, and are drawn after all events.
PREEMPTION_CHOICES = {
    "handler": (False, True, True),     # a plain loop saves at SIGTERM
    "shrinks": (False, True),           # the other sites train on without a drained one
}
# And this after them. The spec then names the script as its program, so that versions hold it.
APPLY_CHOICES = {"applies": (False, True)}
# And this last of all. All but `ignored-save` are made at one site (mistake.py).
MISTAKES = "data", "arguments", "code", "ignored-save"
CHOICES |= ADDED_CHOICES | PREEMPTION_CHOICES | APPLY_CHOICES | {"mistake": ("none", *MISTAKES)}
# A plain loop without a mistake may then save in the background, while it makes two more steps.
# One thread writes all saves of a `queue`, and with `marker` it writes a last file.
CHOICES["saver"] = "own", "thread", "pool", "process", "queue", "marker"
CHOICES["lists"] = False, True      # a plain loop appends its steps to a file, which a resume reads
# A crash comes so many calls of Python functions after its step, as in a save.
CHOICES["crash_calls"] = 0, 0, 5, 20, 50, 150, 400, 1000, 3000, 10_000, 30_000, 10 ** 9
LAST_CHOICES = "saver", "lists", "crash_calls"
# A mistake comes with one of these events, which start the program again.
RESTARTS = (("crash", "rank"), ("kill", "rank"), ("kill", "site"), ("resume", "same"),
            ("drain", "command"), ("drain", "signal"))
KEPT_SEEDS, OTHER_SEED = 16, 1_000_003
DETAILS = {
    "crash": ("rank",),     # after its optimizer's step; all other events come before a step
    "kill": ("rank", "ps", "agent", "coordinator", "site"),
    "late": ("others",),    # than the event's site
    "drain": ("command", "signal"),
    "return": ("same-folder", "empty-disk"),
    "resume": ("same", "longer", "order", "unfreeze", "average", "mode", "codec", "ranks", "batch",
               "back", "store"),
    "refuse": ("live", "spec", "shape", "back"),
    "takeover": ("hub",),
    "replace": ("killed", "drained"),       # by a machine with an empty disk; also drawn last
    "apply": ("good", "fails", "fails-here"),       # at all sites, or at the event's; drawn last
}
# Where an apply is held for a kill, in order. All but `trial` are failpoints (base/failpoint.h).
PHASES = ("propose", "check", "agree", "pause", "end", "follow", "begin", "place", "trial", "judge",
          "judged")
# A failed version passes these again, on the way back.
PHASES_BACK = tuple(f"{name}-back" for name in ("pause", "follow", "begin", "place"))
# `run` is followed by a resume, and `service` by the same `viaduct run --managed`.
VICTIMS = "apply", "coordinator", "agent", "ps", "parent", "rank", "join", "site", "run", "service"
# Of a kind or a detail; else 1. Most of these are seldom possible.
WEIGHTS = {"late": 14, "drain": 4, "return": 80, "takeover": 6, "crash": 2, "site": 3,
           "unfreeze": 4, "back": 6, "store": 12, "shape": 2}


class Event(NamedTuple):
    step: int       # those that are done
    kind: str
    detail: str
    site: str = "a"
    victim: str = ""    # of a kill in an apply
    phase: str = ""

    @property
    def is_death(self):
        return (self.kind in ("crash", "kill", "takeover") or self.detail == "killed"
                or self.victim not in ("", "apply"))


@dataclasses.dataclass(frozen=True)
class Situation(dataclasses.make_dataclass(
        "Choices", [(name, object, values[0]) for name, values in CHOICES.items()], frozen=True)):
    events: tuple = ()
    # Only a resume changes these.
    epochs: int = EPOCHS
    order: int = 1
    batch: int = BATCH

    def but(self, **changes):
        return dataclasses.replace(self, **changes)

    @property
    def sites(self):
        return SITES[:len(self.ranks)]

    @property
    def joining(self):
        return {"local": "", "joined": self.sites[1:], "hub": self.sites}[self.layout]

    @property
    def ported(self):
        return self.parallel == "script"

    @property
    def saves_on_request(self):
        return not self.ported and (self.handler or self.framework in ("trainer", "lightning"))

    @property
    def mistaken_site(self):
        return self.events[-1].site if self.events else self.sites[-1]

    def size_without(self, away):
        return sum(ranks for site, ranks in zip(self.sites, self.ranks) if site not in away)

    @property
    def batches(self):
        """By site, the size and the number of a rank's batches in a step."""
        found = dict.fromkeys(self.sites, (self.batch, self.accumulate))
        if self.last_site != "equal":
            times = 2 if self.last_site == "accumulates" else 1
            found[self.sites[-1]] = self.batch // 2, times * self.accumulate
        return found

    @property
    def step_samples(self):
        return sum(ranks * size * count
                   for ranks, (size, count) in zip(self.ranks, self.batches.values()))

    @property
    def samples(self):
        return EPOCH_STEPS * self.step_samples - (self.loader == "ragged")

    def has(self, kind, *details):
        return any(each.kind == kind and each.detail in (details or DETAILS[kind])
                   for each in self.events)

    def gates(self, event):
        """The steps at which the ranks wait during an event. A save on request passes one."""
        if event.kind != "apply":
            return [event.step]
        first = event.step
        if self.framework not in ("trainer", "lightning"):      # a step must follow its next save
            first = -(-first // EPOCH_STEPS) * EPOCH_STEPS + 1
        saves = (3 if event.is_death else 1) * self.saves_on_request
        return sorted({event.step, *range(first, first + 2 * saves + 1, 2)})

    def after(self, event):
        """With the change that a resume makes."""
        return self.but(**{
            "longer": {"epochs": self.epochs + 1},
            "order": {"order": self.order + 1},
            "unfreeze": {"frozen": False},
            "average": {"average": "beside"},
            "mode": {"mode": "local" if self.mode == "sync" else "sync"},
            "codec": {"codec": "int8" if self.codec == "none" else "none"},
            "ranks": {"ranks": (*self.ranks[:-1], 3 - self.ranks[-1])},
            "batch": {"batch": 2 * self.batch},
        }.get(event.detail, {}) if event.kind == "resume" else {})

    def stages(self):
        """At the start, and after each event."""
        found = [self]
        for event in self.events:
            found.append(found[-1].after(event))
        return found

    def __str__(self):
        plain = vars(Situation())
        return json.dumps({name: each for name, each in vars(self).items() if each != plain[name]})


def parse(text):
    facts = json.loads(text)
    return Situation(**{**facts, "ranks": tuple(facts.get("ranks", (1,))),
                        "events": tuple(Event(*each) for each in facts.get("events", ()))})


def _is_refused(it):
    """By design: see "Which modes combine" in docs/limits.md."""
    return (it.codec == "top-k" and it.mode == "sync") or not it.ported and (
        it.codec == "top-k" or it.seal_every > 1
        or it.quorum or it.on_spike != "continue"
        or (it.mode != "sync" and it.optimizer == "master"))


def _has_no_program(it):
    """The choice means nothing here, or scripts/ does not have it for this framework."""
    own = it.framework == "own"
    return any((
        it.token == "reusable" and not it.joining,
        it.handler and (it.ported or not own),
        it.applies and it.ported,
        it.saver != "own" and (it.ported or not own or it.handler or it.applies
                               or it.mode != "sync" or it.mistake != "none"),
        it.saver in ("queue", "marker") and it.store,
        it.lists and (it.ported or not own or it.shrinks or it.mistake != "none"),
        it.crash_calls and (it.ported or it.applies or it.mistake != "none"),
        it.shrinks and not (it.saves_on_request and it.joining and len(it.sites) > 1),
        it.quorum and (it.mode == "sync" or len(it.ranks) == 1),
        len(it.ranks) == 1 and (it.layout == "joined" or it.last_site != "equal"),
        not (own and it.ported) and (it.schedule == "progress" or it.loader == "shards"
                                     or it.wrapped),
        it.schedule == "progress" and it.loop == "epochs" and it.loader in ("stream", "shards"),
        not it.ported and it.last_site != "equal",
        not own and (it.precision == "scaler" or it.loader == "stream"),
        it.framework in ("trainer", "lightning") and it.average == "beside",
        it.loop == "steps" and (it.framework == "accelerate" or (own and not it.ported)),
    ))


def _can_resume(it, event, is_last):
    if event.detail in ("same", "codec"):
        return True
    if event.detail == "store":
        return it.store and it.layout != "joined"       # joined sites upload only with a hub
    # What the other changes do to an unchanged program is up to its own resume.
    return it.ported and {
        "unfreeze": it.frozen, "average": it.average == "none",
        "ranks": is_last, "batch": is_last,     # a later step may never come
        "back": it.layout != "hub" and event.step > 2 * CHECKPOINT_STEPS,
    }.get(event.detail, True)


def _can_apply(it, event):
    before = {each.kind for each in it.events if each.step < event.step}
    phase, joins = event.phase.removesuffix("-back"), event.site in it.joining
    no_start = phase in ("follow", "begin")
    return it.applies and "takeover" not in before and (
        event.phase == phase or event.detail != "good") and (
        joins or phase not in ("check", "place")) and {
            "coordinator": not no_start, "ps": not no_start,
            "agent": not no_start and not (phase == "place" and joins),
            "parent": not no_start and phase != "place" and _runs_program(event),
            "rank": not no_start and phase != "place" and _runs_program(event),
            "join": joins, "site": joins,
            "service": not before & {"resume", "refuse", "apply"},
        }.get(event.victim, True)


def _runs_program(event):
    return event.detail == "good" or event.phase not in ("judge", "judged", "pause-back")


def _can_happen(it, event, away):
    here = event.site not in away
    has_rounds = it.mode != "sync" and len(it.sites) > 1
    uncommitted = max(it.seal_every, ROUND_STEPS - 1 if has_rounds else 0)
    return event.site in it.sites and {
        "crash": here,
        "kill": here and (event.detail != "site" or event.site in it.joining),
        "late": event == it.events[0] and len(it.sites) > 1
        and set(it.sites) - {event.site} <= set(it.joining),
        # Only a framework waits if its batch does not fit, and only for all sites.
        "drain": here and event.site in it.joining and (
            not it.shrinks or _trains_without(it, away | {event.site}) or not (away or it.handler)),
        "return": not here and (event.detail == "same-folder"
                                or (it.shrinks and it.token == "reusable")),
        "resume": _can_resume(it, event, event == it.events[-1]),
        # With joining sites, such a script is sent away, and no command is refused.
        # Before the first committed seal, there is no checkpoint that another shape could miss.
        "refuse": event.detail in ("live", "spec") or (it.ported and it.layout == "local" and (
            event.step > (uncommitted if event.detail == "shape" else 2 * CHECKPOINT_STEPS))),
        "takeover": it.layout == "hub" and here,
        "replace": here and it.token == "reusable" and event.site in it.joining
        and len(away) + 1 < len(it.sites) and not (it.shrinks and event.detail == "drained"),
        "apply": here and event.kind == "apply" and _can_apply(it, event),
    }[event.kind]


def _trains_without(it, away):
    size = it.size_without(away)
    return size and (it.ported or (it.shrinks and sum(it.ranks) * it.accumulate % size == 0))


def away_after(it, event, away):
    """A run that cannot train without a drained site gets it back at once."""
    is_awaited = it.ported and event.detail == "signal" and not it.has("late")
    if event.kind == "drain" and not is_awaited and _trains_without(it, away | {event.site}):
        return away | {event.site}
    if event.kind == "return":
        return away - {event.site}
    restarts = event.kind in ("resume", "refuse", "takeover") and event.detail != "live"
    return set() if restarts or event.victim in ("run", "service") else away


def _can_be_mistaken(it):
    """Without `shrinks`, the run waits for a site that it has sent away."""
    last = it.events[-1] if it.events else None
    if it.ported or it.shrinks or (last and last[1:3] not in RESTARTS):
        return False
    if it.mistake == "ignored-save":
        return bool(last) and last.step > EPOCH_STEPS
    return len(it.sites) > 1 and (it.mistake != "arguments" or (
        it.mistaken_site in it.joining and not (last and last.detail == "rank")))


def is_possible(situation):
    stages = situation.stages()
    if situation.mistake != "none" and not _can_be_mistaken(situation):
        return False
    if any(_is_refused(it) or _has_no_program(it) for it in stages):
        return False
    away, earliest = set(), 2
    for it, then, event in zip(stages, stages[1:], situation.events):
        if event.step < earliest or not _can_happen(it, event, away):
            return False
        before, away = away, away_after(it, event, away)
        # A site comes in after the exchange that has told the others of it.
        entry_steps = 3 if it.shrinks or it.mode == then.mode == "sync" else 2 * ROUND_STEPS + 2
        enters = event.kind in ("late", "replace") or before - away
        dies = event.detail in ("rank", "site", "agent") and it.quorum < len(it.sites)
        rejoins = it.ported and (event.kind, event.detail) == ("drain", "signal")
        if it.quorum and (enters or dies or rejoins):   # nobody waits for it, so the run may end
            return False
        earliest = it.gates(event)[-1] + (entry_steps if enters else 2)
        if event.kind == "apply" and event == situation.events[-1]:     # it needs no later gate
            earliest = it.gates(event._replace(victim=""))[-1]
    return earliest < STEPS


def _choose(it, chance, names):
    """Takes one choice after the other, each among those that are still possible."""
    for name in names:
        it = chance.choice([each for value in CHOICES[name]
                            if is_possible(each := it.but(**{name: value}))])
    return it


def _with_one(it, kind):
    """Returns all situations with one more event of that kind, at a site that joins."""
    events = [Event(step, kind, detail, site)
              for step in range(STEPS) for detail in DETAILS[kind] for site in it.joining]
    return [each for event in events
            if is_possible(each := it.but(events=tuple(sorted((*it.events, event)))))]


def _lose_disk(it, chance):
    found = _with_one(it, "replace")
    return chance.choice(found) if found and chance.random() < 0.75 else it


def _preempt(it, chance):
    """Lets the sites train on without one of them, which mostly returns."""
    drained = _with_one(it.but(shrinks=True), "drain") if chance.random() < 0.8 else []
    for each in chance.sample(drained, min(len(drained), 3)):
        if returned := _with_one(each, "return"):
            # Few situations allow an empty disk, and the first events already draw the other kind.
            return chance.choice([each for each in returned if any(
                event.detail == "empty-disk" for event in each.events)] or returned)
    return chance.choice(drained or [it])


def _apply(it, chance, kills):
    """Adds an apply, in place of as few other events as possible."""
    events = [Event(step, "apply", detail, site, victim, phase)
              for step in range(2, STEPS) for site in it.sites
              for detail in chance.choices(DETAILS["apply"], (2, 1, 1))
              for victim, phase in zip(chance.choices(VICTIMS, k=4),
                                       chance.choices(PHASES + PHASES_BACK, k=4))]
    events = events if kills else [each._replace(victim="", phase="") for each in events]
    chance.shuffle(events)
    victims = chance.sample((*VICTIMS, ""), len(VICTIMS) + 1)
    events.sort(key=lambda each: victims.index(each.victim))
    others = [each for each in it.events if each.kind != "apply"]
    for count in range(len(others) + 1):
        kept = [each for each in it.events if each not in others[len(others) - count:]]
        for event in events:
            if is_possible(each := it.but(events=tuple(sorted((*kept, event))))):
                return each
    return it


def _draw_correct(seed, **fixed):
    chance = random.Random(seed)
    it = _choose(Situation(**fixed), chance, [
        name for name in CHOICES
        if name not in {*fixed, *ADDED_CHOICES, *PREEMPTION_CHOICES, *APPLY_CHOICES, "mistake",
                        *LAST_CHOICES}])
    for step in sorted(chance.sample(range(2, STEPS - 2), chance.choice((0, 1, 1, 2, 2, 3, 3)))):
        events = [Event(step, kind, detail, site) for kind in DETAILS
                  if kind not in ("replace", "apply")
                  for detail in DETAILS[kind] for site in it.sites]
        if events := [each for each in events if is_possible(it.but(events=(*it.events, each)))]:
            weights = [WEIGHTS.get(each.kind, WEIGHTS.get(each.detail, 1)) for each in events]
            it = it.but(events=(*it.events, *chance.choices(events, weights)))
    if seed <= KEPT_SEEDS:
        return it
    it = _choose(it, chance, [name for name in ADDED_CHOICES if name not in fixed])
    it = _choose(_lose_disk(it, chance), chance, {"handler"} - {*fixed})
    it = it if it.ported or "shrinks" in fixed else _preempt(it, chance)
    it = _choose(it, chance, {*APPLY_CHOICES} - {*fixed})
    for index in range(chance.choice((1, 1, 2)) * it.applies):
        it = _apply(it, chance, kills=index == 0 and chance.random() < 0.85)
    return it


def _with_mistake(it, mistake, chance):
    """Makes it at the start, or with a further event after as many as possible. May return None."""
    it = it.but(mistake=mistake)
    if chance.random() < 0.3 and is_possible(it.but(events=())):
        return it.but(events=())
    for count in range(len(it.events), -1, -1):
        found = [each for step in range(STEPS) for kind in RESTARTS for site in it.sites
                 if is_possible(each := it.but(
                     events=(*it.events[:count], Event(step, *kind, site))))]
        if found:
            return chance.choice(found)
    return None


def _crash_at_save(it, chance):
    """Adds a crash after the last step of an epoch, in place of the events that are too near."""
    event = Event(chance.choice((1, 2, 2)) * EPOCH_STEPS - 1, "crash", "rank",
                  chance.choice("a" + it.sites))
    kept = [each for each in it.events if abs(each.step - event.step) > 2]
    return next(filter(is_possible, (it.but(events=tuple(sorted([*kept, event]))),
                                     it.but(events=(event,)), it)))


def draw(seed, mistake=None, **fixed):
    """A third of the unchanged programs get a mistake, if they can have it."""
    chance = random.Random(f"mistake {seed}")
    if mistake in MISTAKES:
        for other in range(seed, seed + 100 * OTHER_SEED, OTHER_SEED):
            it = _draw_correct(other, **{"parallel": "torchrun", "shrinks": False, **fixed})
            if found := _with_mistake(it, mistake, chance):
                return found
        raise ValueError(f"no situation with {fixed} can have the mistake {mistake}")
    it = _draw_correct(seed, **fixed)
    if it.ported or seed <= KEPT_SEEDS:
        return it
    if mistake or chance.random() > 1 / 3:
        it = _choose(it, chance, [name for name in LAST_CHOICES if name not in fixed])
        return _crash_at_save(it, chance) if it.crash_calls else it
    return _with_mistake(it, chance.choice(MISTAKES), chance) or it


def _simpler(it):
    """Large cuts come first, because each try is a run."""
    names = [name for name, values in CHOICES.items() if getattr(it, name) != values[0]]
    yield it.but(events=())
    for index in range(len(it.events)):
        yield it.but(events=it.events[:index] + it.events[index + 1:])
    yield it.but(events=tuple(each._replace(victim="", phase="") for each in it.events))
    if sum(it.ranks) > 2:
        yield it.but(ranks=(1, 1))
    for size in (6, 3, 1):
        for end in range(len(names), 0, -size):
            yield it.but(**{name: CHOICES[name][0] for name in names[max(end - size, 0):end]})


def shrink(it, still_fails):
    """Until the failure needs each event and each choice."""
    tried = {it}
    while True:
        for each in filter(is_possible, _simpler(it)):
            if each not in tried and (tried.add(each) or still_fails(each)):
                it = each
                break
        else:
            return it
