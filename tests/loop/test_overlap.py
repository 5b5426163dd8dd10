"""`sync.between.overlap` and top-k in real runs. tests/long/test_overlap_faults.py has more."""
import harness
import pytest
from hub_runs import Hub
from loop import overlap_runs, own_runs


def test_sites_train_on_and_neither_kills_nor_a_stop_change_a_bit(program, workspace, forked):
    # Changes depart before the steps 6, 12, 21 and 27, and an epoch has 15 steps.
    ranks, means = (2, 1), (7, 10)
    between = {"every": 6, "growth": 0, "overlap": 3, "codec": "top-k", "density": 0.1,
               "outer": {"lr": 0.9, "momentum": 0.2}}
    faults = ["b/0:backward:11:until-fault-1", "a/0:backward:14:mark",  # a gets there without b
              "a/1:sent:5", "b/0:backward:8", "b/0:evaluated:14", "b/0:backward:22:until-never",
              "a/0:backward:23:until-never"]
    spec = overlap_runs.spec_of(workspace, ranks, between, faults=faults, means=means,
                                checkpoint={"every": 7})
    report = overlap_runs.stop(spec, overlap_runs.start_until(spec, "fault-5", "fault-6"))
    assert "overlap_cut_short" in [notice["kind"] for notice in report["notices"]]
    notices = own_runs.completed(spec, "--resume")["notices"]
    assert any("as long as 5 rounds, and needs more than 10." in n["text"] for n in notices)
    overlap_runs.assert_as_the_reference(workspace, ranks, between, faults, means)


def test_with_auto_each_long_epoch_ends_with_the_mean_also_after_kills(program, workspace, forked):
    # An epoch has 23 steps, so it ends while a change crosses.
    between = {"every": 5, "growth": 0, "overlap": 3, "outer": "auto"}
    faults = ["b/0:backward:21", "a/0:evaluated:22"]
    own_runs.completed(overlap_runs.spec_of(workspace, (1, 1), between, faults=faults))
    overlap_runs.assert_as_the_reference(workspace, (1, 1), between, faults)


@pytest.mark.parametrize("lr, codec, warns", [
    (5, {"codec": "int4"}, True), (5, {"codec": "top-k"}, True), (2, {}, False),
    (5, {"codec": "top-k", "density": 1 / 128}, False)])
def test_validate_warns_of_an_outer_step_that_overshoots(program, workspace, lr, codec, warns):
    spec = overlap_runs.spec_of(workspace, (1, 1), {"outer": {"lr": lr}, **codec})
    result = harness.viaduct("validate", spec)
    assert (result.returncode, "overshoot" in result.stderr) == (0, warns)


def test_a_hub_passes_the_codes_on(program, workspace, forked):
    between = {"every": 6, "growth": 0, "overlap": 4, "codec": "top-k", "density": 0.1,
               "outer": {"lr": 1, "momentum": 0}}
    faults = ["cloud/0:backward:13"]
    job = Hub(workspace, export=None,
              sync={"between": {"mode": "local", "wait": "forever", **between}},
              worker={"program": str(own_runs.HERE / "overlap_job.py"),
                      "args": [str(workspace), "--faults", *faults]})
    for process in (job.run(), job.join("cluster"), job.join("cloud")):
        job.ends(process)
    overlap_runs.assert_as_the_reference(workspace, (1, 1), between, faults)
