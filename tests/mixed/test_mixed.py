"""Drawn mixtures of a script, a spec and events keep all invariants. See situations.py."""
import re

import campaign
import harness
import pytest
import situations
from compat import releases
from situations import CHOICES, DETAILS, MISTAKES, Event, Situation
from trial import Trials

DRAWN = 300 if harness.FULL else 16
MENDED = {
    "a resume with fewer ranks writes the line of its checkpoint's step": Situation(
        ranks=(2,), layout="hub", accumulate=2, events=(Event(12, "resume", "ranks", "a"),)),
    "a round at rate 0 moves the master weights": Situation(
        ranks=(1, 1), layout="joined", mode="local", optimizer="master", schedule="cosine",
        loader="stream", events=(Event(9, "drain", "command", "b"),)),
    "the first local round counts only its own samples": Situation(
        ranks=(1, 1), events=(Event(10, "resume", "mode"), Event(12, "kill", "rank", "b"))),
    "the progress does not fall when a site's round is lost": Situation(
        ranks=(1, 1), layout="joined", mode="local", schedule="progress",
        events=(Event(15, "drain", "command", "b"),)),
    "a longer LambdaLR counts from the first step of a resume": Situation(
        schedule="linear", loop="steps", events=(Event(13, "resume", "longer"),)),
    "an epoch's loss lacks the short last step of the epoch before": Situation(
        ranks=(1, 1), layout="hub", mode="local", accumulate=2, token="reusable",
        events=(Event(8, "replace", "drained", "b"),)),
    "unequal sites keep one rate when the first site is lost": Situation(
        framework="accelerate", ranks=(1, 1, 1), layout="hub", schedule="cosine",
        last_site="smaller", token="reusable", events=(Event(3, "replace", "killed", "a"),)),
    **{f"{name} makes a whole step with the state of a site that does not accumulate": Situation(
        framework=name, ranks=(1, 1), layout="hub", mode="local", last_site="accumulates",
        events=(Event(7, "late", "others", "a"),)) for name in ("lightning", "accelerate")},
}
MENDED_FULL = {
    **{f"a kill inside and after a save with the saver {name}": Situation(
        parallel="torchrun", ranks=(1, 1), layout="joined", saver=name,
        events=(Event(11, "kill", "rank", "b"), Event(15, "crash", "rank", "a")))
       for name in ("thread", "pool", "process", "queue", "marker")},
    "a list of the used data fits a save in the background": Situation(
        parallel="torchrun", ranks=(1, 1), layout="joined", saver="thread", lists=True,
        events=(Event(11, "kill", "rank", "b"),)),
    "a kill comes between a save and the next step": Situation(
        parallel="torchrun", ranks=(1, 1), events=(Event(14, "kill", "rank", "b"),)),
    "ranks that load their own saves of a clamped weight become equal again": situations.draw(
        136, "none"),
    "a failed version does not fail `viaduct join` at the end": Situation(
        parallel="torchrun", applies=True, ranks=(1, 1), layout="hub",
        events=(Event(9, "apply", "fails", "a", "coordinator", "judge"),)),
    "an apply does not wait for a site that has left": Situation(
        parallel="torchrun", applies=True, ranks=(1, 1), layout="hub", handler=True, shrinks=True,
        events=(Event(3, "drain", "signal", "a"), Event(6, "apply", "good", "b"),
                Event(13, "return", "same-folder", "a"))),
    "the next coordinator hears of a version's first step": Situation(
        parallel="torchrun", applies=True, ranks=(1, 1), layout="hub",
        events=(Event(3, "apply", "good", "b", "coordinator", "judge"),)),
    **{f"unchanged program {seed} loses a site, which returns": situations.draw(
        seed, "none", parallel="torchrun", applies=False) for seed in (1033, 1072, 1074, 1083)},
    "Lightning with loader processes saves at two drains": situations.draw(
        910014, "none", shrinks=False, applies=False),
    **{f"an unchanged {name} program saves on request inside a round": Situation(
        parallel="torchrun", framework=name, ranks=(1, 1), layout="joined", mode="local",
        events=(Event(5, "drain", "signal", "b"), Event(10, "resume", "same")))
       for name in ("trainer", "lightning")},
    "a lone site takes over inside its first round": Situation(
        layout="hub", mode="local", events=(Event(2, "takeover", "hub", "a"),)),
    "the metrics keep the steps before an earlier checkpoint": situations.draw(227009, "none"),
    "unequal sites resume their first round with other ranks": situations.draw(910026, "none"),
    "a site that accumulates enters between passes, and holds no batches": Situation(
        ranks=(1, 1), layout="hub", loop="steps", last_site="accumulates", events=(
            Event(3, "resume", "same"), Event(11, "drain", "command", "b"),
            Event(16, "return", "same-folder", "b"))),
    **{f"it also holds none after a kill, with {mode} steps": Situation(
        ranks=(1, 1), layout="hub", mode=mode, loop="steps", last_site="accumulates", events=(
            Event(3, "resume", "same"), Event(11, "drain", "command", "b"),
            Event(16, "return", "same-folder", "b"), Event(20, "kill", "rank", "b")))
       for mode in ("sync", "local")},
    "a stream begins anew with more ranks, because the stop has saved nothing": Situation(
        ranks=(1, 1), mode="local", schedule="cosine", loader="stream",
        events=(Event(2, "resume", "ranks", "b"),)),
    **{f"a site that is {kind} enters at the end of its {loader}": Situation(
        ranks=(1, 1), layout="joined", loader=loader, last_site=kind,
        events=(Event(step, "late", "others", "a"),))
       for kind, loader, step in [("smaller", "stream", 8), ("accumulates", "shards", 11)]},
    "an unequal site returns in a pass's last step": Situation(
        ranks=(1, 1), layout="hub", loop="steps", last_site="accumulates", token="reusable",
        events=(Event(13, "replace", "killed", "b"),)),
    "a site that accumulates returns near the end of the shards": Situation(
        ranks=(1, 1), layout="joined", mode="local", loader="shards", last_site="accumulates",
        events=(Event(5, "drain", "command", "b"), Event(9, "return", "same-folder", "b"))),
    "Lightning makes up for a site that is lost in an epoch's last step": Situation(
        framework="lightning", ranks=(1, 1), layout="joined",
        events=(Event(6, "drain", "command", "b"),)),
    "or tells of its samples, in the last epoch": Situation(
        framework="lightning", ranks=(1, 1), layout="joined",
        events=(Event(20, "drain", "command", "b"),)),
    "an unequal site enters while an earlier pass owes samples": Situation(
        ranks=(1, 1), layout="joined", mode="local", accumulate=2, last_site="smaller",
        token="reusable", events=(Event(5, "replace", "killed", "b"),)),
}
# Faults of release 22b4dc13: the invariant, its text, and what the situation has.
RELEASED_FAULTS = {
    "master weights undo a merge": ("merges_last", "", '"master"'),
    "a merge breaks a clamp": ("constraints_hold", "", '"mode"'),
    "moving averages differ": ("sites_end_equal", "ema", '"mode"'),
    "a large buffer differs": ("sites_end_equal", "table", '"large"'),
    "the first site sizes the schedule": ("schedule_ends_with_training", "", '"late"'),
    "a cosine climbs": ("schedule_ends_with_training", "", '"cosine".*"drain"'),
    "a resume freezes again": ("changed_script_counts", "", '"unfreeze"'),
    "no resume with local steps": ("completes", "sync.between was", '"resume", "mode"'),
    "no resume with more state": ("completes", "ema", '"resume", "average"'),
    "no resume with another order": ("completes", "seed", '"resume", "order"'),
    "no site with its own batch": ("completes", "batch", '"last_site"'),
    "a refused step back changes the run": ("refusal_changes_nothing", "", '"refuse", "back"'),
    "a takeover's report counts a part": ("report_is_true", "exchanges", '"takeover"'),
}


@pytest.fixture(scope="module")
def trials(program, frameworks, tools):
    tools("store")
    with Trials(program) as made:
        yield made


@pytest.mark.parametrize("index", range(DRAWN))
def test_a_drawn_situation_keeps_the_invariants(trials, seed, index):
    it = situations.draw((seed - 1) * DRAWN + index + 1)
    broken = campaign.attempt(trials, it, keep=harness.ROOT / f"build/results/mixed/test-{index}")
    assert not broken, f"to shrink it: tests/mixed/campaign.py --replay '{it}'"


@pytest.mark.parametrize("name", [
    *MENDED, *(pytest.param(name, marks=pytest.mark.full) for name in MENDED_FULL)])
def test_a_situation_that_has_failed_keeps_the_invariants(trials, name):
    assert not campaign.attempt(trials, (MENDED | MENDED_FULL)[name])


def test_other_data_after_a_kill_stop_the_run(trials, workspace):
    it = Situation(parallel="torchrun", ranks=(1, 1), mistake="data",
                   events=(Event(10, "kill", "rank", "b"),))
    assert not trials.run(it, workspace)
    assert "corpora/toy/scale.txt" in (workspace / "drawn/run.out").read_text()


@pytest.mark.full
@pytest.mark.parametrize("index", range(3))
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_drawn_mistake_stops_the_run_or_does_no_harm(trials, seed, mistake, index):
    it = situations.draw(1000 * seed + index, mistake)
    assert not campaign.attempt(trials, it), f"tests/mixed/campaign.py --replay '{it}'"


@pytest.mark.parametrize(("last_site", "step"), [("smaller", 7), ("equal", 10)])
def test_only_an_unequal_site_gives_way_in_an_epochs_last_step(trials, workspace, last_site, step):
    it = Situation(ranks=(1, 1), layout="joined", mode="local", last_site=last_site,
                   events=(Event(step, "late", "others", "a"),))
    assert not trials.run(it, workspace)
    assert ("too near its end" in (workspace / "drawn/b.out").read_text()) == (last_site != "equal")


@pytest.mark.parametrize("step", [5, 8])
def test_a_notice_says_what_a_lost_site_takes_from_the_batch_and_metrics(trials, workspace, step):
    it = Situation(ranks=(1, 1), layout="hub", mode="local", last_site="accumulates",
                   events=(Event(step, "drain", "signal", "a"),))
    assert not trials.run(it, workspace)
    told = (workspace / "drawn/run/report.json").read_text()
    assert "has 4 samples instead of 8" in told
    assert ("may lack the last merged losses" in told) == (step == 8)


def test_a_campaign_draws_each_choice_and_each_event():
    drawn = [situations.draw(seed) for seed in range(1, 301)]
    assert drawn[:20] == [situations.parse(str(situations.draw(seed))) for seed in range(1, 21)]
    drawn += [situations.draw(seed, "none", parallel="torchrun", framework="own", handler=False,
                              applies=False, mode="sync") for seed in range(17, 77)]
    for name, values in CHOICES.items():
        assert {getattr(it, name) for it in drawn} == set(values)
    assert {event[1:3] for it in drawn for event in it.events} == {
        (kind, detail) for kind in DETAILS for detail in DETAILS[kind]}


class FaultyProduct:
    def __init__(self):
        self.tried, self.is_mended = [], False

    def run(self, it, _folder, _only):
        self.tried.append(it)
        return {"rule": "text"} if it.dropout and it.has("crash") and not self.is_mended else {}


def test_a_campaign_shrinks_its_failures_and_continues(tmp_path):
    product = FaultyProduct()
    failed = campaign.campaign(product, tmp_path, range(30), jobs=2)
    assert failed and all(map(situations.is_possible, product.tried))
    for line in failed:
        short = situations.parse(line["shrunk"])
        assert [event.kind for event in short.events] == ["crash"]
        assert short.but(events=(), ranks=(1,)) == Situation(dropout=True)
    product.tried, product.is_mended = [], True
    assert not campaign.campaign(product, tmp_path, range(31))
    assert product.tried == [situations.draw(seed)
                             for seed in (*sorted(line["seed"] for line in failed), 30)]


@pytest.mark.full
def test_it_finds_the_faults_of_a_release(tools):
    tools("store")
    found = {}
    with Trials(releases.release("22b4dc13").program) as trials:
        # That release has no unchanged programs, no run.progress, and none of the added keys.
        plain = {name: values[0] for name, values in situations.ADDED_CHOICES.items()}
        drawn = (situations.draw(seed, framework="own", parallel="script", **plain)
                 for seed in range(1, 61))
        for it in (each for each in drawn if each.schedule != "progress"):
            broken = campaign.attempt(trials, it, only="none")
            for name, (invariant, text, needs) in RELEASED_FAULTS.items():
                if invariant in broken and text in broken[invariant] and re.search(needs, str(it)):
                    found.setdefault(name, it)
        print(*found, sep="\n")
        assert len(found) >= 5, list(found)
        short = campaign.shrunk(trials, found["master weights undo a merge"], "merges_last")
    assert short.but(mode="local") == Situation(mode="local", optimizer="master")
