"""`sync.between.outer: auto` through a resume, and in a Trainer. test_overlap.py has more."""
import pytest
import torch
from loop import forks, overlap_runs, own_runs

from viaduct.common.local_steps.late_outer import LateOuter
from viaduct.common.settings import LocalSteps, Settings

RANKS, RATES = (1, 1), {"lr": 0.7, "momentum": 0.7}     # those of auto in a long run
LONG = "--long-run", 45     # the job has 46 steps
ROUNDS = {"every": 3, "growth": 0, "overlap": 2}    # an epoch ends while a change crosses


@pytest.mark.parametrize("first, then, mean_step", [("auto", RATES, 23), (RATES, "auto", 46)])
def test_a_resume_may_change_it(program, workspace, forked, monkeypatch, first, then, mean_step):
    merge = overlap_runs.Reference.merge
    monkeypatch.setattr(overlap_runs.Reference, "merge",
                        lambda self, *_: merge(self, plain=self.step == mean_step))
    faults = ["a/0:backward:40:until-never", "b/0:backward:40:until-never",
              f"b/0:merged:{mean_step - 1}", f"a/0:sent:{mean_step - 1}"]
    spec = overlap_runs.spec_of(workspace, RANKS, {**ROUNDS, "outer": first}, *LONG, faults=faults)
    overlap_runs.stop(spec, overlap_runs.start_until(spec, "fault-0", "fault-1"))
    spec = overlap_runs.spec_of(workspace, RANKS, {**ROUNDS, "outer": then}, *LONG, faults=faults)
    own_runs.completed(spec, "--resume")
    overlap_runs.assert_as_the_reference(workspace, RANKS, {**ROUNDS, "outer": RATES}, faults)


def test_early_restarts_do_not_change_the_momentum_of_a_short_run(program, workspace, forked):
    between = {**ROUNDS, "growth": 4, "outer": "auto"}
    faults = [f"{site}/0:backward:{step}" for site in "ab" for step in (1, 9)]
    own_runs.completed(overlap_runs.spec_of(workspace, RANKS, between, faults=faults))
    overlap_runs.assert_as_the_reference(workspace, RANKS, between, faults)


@pytest.mark.parametrize("plans, is_long", [
    ([(0, False), (600, False), *[(3000, False)] * 6], False),       # a site has gone
    ([*[(0, False)] * 8, (600, False)], True),      # only a restart has made an estimate
    ([(600, False)] * 7, True),     # a restarted site may still lack its estimate
    ([*[(20, True)] * 20, (50_000, True)], True)])   # a second loop
def test_which_run_is_long(plans, is_long):
    """Each step restarts, and the first resumes a run of plain local steps."""
    saved = {"steps": 0, "common": {}, "momentum": {}}
    for plan in plans:
        outer = LateOuter(Settings(local=LocalSteps(10, 0, 0.7, 0.6), ends_in_mean=True), {})
        outer.load_state_dict(saved)
        outer.plan(*plan)
        saved = outer.state_dict()
    assert outer.is_long_run(60) == is_long and outer.is_long_run(2250)


@pytest.mark.full
def test_a_trainer_that_saves_often_ends_with_the_mean(program, workspace, frameworks):
    with forks.server("transformers.trainer") as socket:
        own_runs.completed(own_runs.write_spec(
            workspace, forks.PRELOADED, socket, own_runs.HERE / "auto_trainer_job.py", workspace,
            ranks=RANKS, sync={"between": {"mode": "local", **ROUNDS, "every": 4, "outer": "auto"}}
        ), VIADUCT_SPARE="off")
    a, b = (torch.load(workspace / f"{site}.pt") for site in "ab")
    assert torch.equal(a["final"], b["final"]) and not torch.equal(a["own"], b["own"])
    torch.testing.assert_close(a["final"], (a["own"] + b["own"]) / 2)
