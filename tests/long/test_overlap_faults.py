"""`sync.between.overlap` and top-k under more faults than tests/loop/test_overlap.py has."""
import json
import os
import random
import shutil
import signal
import sys

import harness
import pytest
import torch
from loop import overlap_job, overlap_runs, own_runs, rehearsals

sys.path.append(str(harness.ROOT / "tests/loop"))
from hub_runs import Hub

OUTER = {"lr": 0.7, "momentum": 0.6}
WAYS = {"overlap": {"every": 10, "growth": 1, "overlap": 4, "outer": OUTER},
        "top-k": {"every": 4, "growth": 0, "codec": "top-k", "density": 0.25, "outer": OUTER},
        "both": {"every": 2, "growth": 0, "overlap": 1, "codec": "top-k", "density": 0.03,
                 "outer": {"lr": 1, "momentum": 0}}}
DENSE = {"every": 6, "growth": 0, "overlap": 3, "outer": OUTER}
HUB = {"coordinator": {"door": "hub"},
       "sites": [{"name": "hub", "ranks": 0, "door": "127.0.0.1:7443"},
                 *({"name": name, "via": "join", "ps_shards": 0} for name in "ab")]}
LONG_RUN = """
import torch, viaduct
model = torch.nn.Linear(256, 256)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = viaduct.join(model, state={"optimizer": optimizer})
for step in run.steps(100_000):
    model(torch.randn(64, 256)).square().mean().backward()
    run.average()
    optimizer.step()
    optimizer.zero_grad()
run.leave()
"""


@pytest.mark.parametrize("way", WAYS)
def test_kills_anywhere_change_no_bit(program, workspace, seed, way):
    draws, ranks = random.Random(f"{seed} {way}"), (2, 1)
    means = draws.sample(range(30), 5)
    faults = [f"{draws.choice(['a/0', 'a/1', 'b/0'])}:backward:{step}"
              for step in draws.sample(range(30), 6)]
    faults += ["a/0:sent:7", "b/0:merged:14", "a/1:evaluated:14", "b/0:sent:29"]
    checkpoint = {"every": draws.choice([3, 5, "1s"]), "ram_every": draws.choice([1, 3])}
    own_runs.completed(overlap_runs.spec_of(workspace, ranks, WAYS[way], faults=faults,
                                            means=means, checkpoint=checkpoint))
    overlap_runs.assert_as_the_reference(workspace, ranks, WAYS[way], faults, means)


@pytest.mark.parametrize("overlap", [{}, {"overlap": 2}])
def test_kills_between_the_seals_of_one_round_do_not_end_the_run(program, workspace, overlap):
    between = {"every": 10, "growth": 0, "outer": OUTER, **overlap}
    faults = [f"a/0:backward:{step}" for step in range(14, 19)]
    (quiet := workspace / "quiet").mkdir()
    for folder, kills in (quiet, []), (workspace, faults):
        own_runs.completed(overlap_runs.spec_of(folder, (1, 1), between, faults=kills,
                                                checkpoint={"ram_every": 1}))
    assert len(list(workspace.glob("fault-*"))) == len(faults)
    assert len(found := overlap_runs.results(workspace)) == 2
    torch.testing.assert_close(found, overlap_runs.results(quiet), rtol=0, atol=0)


def test_four_kills_in_one_step_end_the_run_and_a_resume_has_the_same_bits(program, workspace):
    between = {**DENSE, "every": 10}
    faults = ["a/0:backward:17"] * 4
    spec = overlap_runs.spec_of(workspace, (1, 1), between, faults=faults,
                                checkpoint={"every": 5, "ram_every": 1})
    assert "died 4 times without progress" in own_runs.failed(spec)
    own_runs.completed(spec, "--resume")
    overlap_runs.assert_as_the_reference(workspace, (1, 1), between, faults)


@pytest.mark.parametrize("step", [12, 13, 16])
def test_the_death_of_all_servers_and_the_coordinator_changes_no_bit(program, workspace, step):
    faults = [f"b/0:backward:{step}:until-release"]
    spec = overlap_runs.spec_of(workspace, (1, 1), DENSE, faults=faults, checkpoint={"every": 4})
    process = overlap_runs.start_until(spec, "fault-0")
    for role in ("ps", "coordinator"):
        for pid, _ in harness.processes(workspace / "run", role):
            os.kill(pid, signal.SIGKILL)
    (workspace / "release").touch()
    _, said = process.communicate(timeout=own_runs.TIMEOUT_S)
    assert process.returncode == 0, said
    overlap_runs.assert_as_the_reference(workspace, (1, 1), DENSE, faults)


def test_a_resume_from_a_checkpoint_right_after_a_merge_has_the_same_bits(program, workspace):
    faults = ["b/0:backward:10:until-never"]
    spec = overlap_runs.spec_of(workspace, (1, 1), DENSE, faults=faults, checkpoint={"every": 6})
    process = overlap_runs.start_until(spec, "fault-0", "run/ckpt/a/step-00000009",
                                       "run/ckpt/b/step-00000009")
    overlap_runs.stop(spec, process)
    own_runs.completed(spec, "--resume")
    overlap_runs.assert_as_the_reference(workspace, (1, 1), DENSE, faults)


@pytest.mark.parametrize("keep", [1, 3])
def test_a_stop_after_one_site_has_merged_and_saved(program, workspace, keep):
    """With `keep: 1`, a may have only that checkpoint. Then b takes it, and the bits differ."""
    faults = ["b/0:backward:7:until-never"]
    spec = overlap_runs.spec_of(workspace, (1, 1), DENSE, faults=faults,
                                checkpoint={"every": 6, "keep": keep})
    overlap_runs.stop(spec, overlap_runs.start_until(spec, "fault-0", "run/ckpt/a/step-00000009"))
    report = own_runs.completed(spec, "--resume")
    assert report["ledger"] == {"passes": overlap_job.EPOCHS, "missing": 0, "duplicated": 0}
    assert report["samples"] == overlap_job.EPOCHS * overlap_job.SAMPLES
    if keep > 1:
        overlap_runs.assert_as_the_reference(workspace, (1, 1), DENSE, faults)


def test_sharded_residuals_go_on_in_another_mesh(program, workspace):
    between, faults = WAYS["both"], ["a/1:backward:4", "b/0:backward:9:until-never"]
    spec = overlap_runs.spec_of(workspace, (2, 1), between, "--fsdp", faults=faults)
    overlap_runs.stop(spec, overlap_runs.start_until(spec, "fault-1"))
    own_runs.completed(overlap_runs.spec_of(workspace, (2, 1), between), "--resume")
    overlap_runs.assert_as_the_reference(workspace, (2, 1), between, faults)


@pytest.mark.parametrize("way", ["overlap", "both"])
def test_weights_that_the_script_loads_during_a_flight_are_the_result(program, workspace, way):
    own_runs.completed(overlap_runs.spec_of(workspace, (1, 1), WAYS[way], "--load-at", 8))
    first = [p.detach() for p in overlap_job.problem()[2].parameters()]
    for rank in overlap_runs.results(workspace):
        torch.testing.assert_close(rank["weights"], first, rtol=0, atol=1e-6)


@pytest.mark.parametrize(("kind", "fault"), [
    ("map", "forgets:7"), ("map", "forgets:8"), ("shards", "forgets:9"), ("map", "leaves:7"),
    ("shards", "leaves:8")])
def test_rows_of_a_lost_site_count_once(program, workspace, kind, fault):
    wait = "1s" if "leaves" in fault else "10m"
    report = own_runs.completed(overlap_runs.rows_spec(workspace, kind, fault, wait))
    assert "global_batch_changed" in [notice["kind"] for notice in report["notices"]]
    overlap_runs.marks_of_rows(workspace, report)


@pytest.mark.parametrize(("kind", "overlap"), [("map", 2), ("shards", 2), ("map", 0)])
def test_a_site_that_resumes_from_anothers_checkpoint_repeats_its_rows(program, workspace, kind,
                                                                       overlap):
    spec = overlap_runs.rows_spec(workspace, kind, "holds:10", overlap=overlap)
    report = overlap_runs.stop(spec, overlap_runs.start_until(spec, "fault"))
    assert report["checkpoint"]["step"] == 8
    shutil.rmtree(workspace / "run/ckpt/b")
    marks = overlap_runs.marks_of_rows(workspace, own_runs.completed(spec, "--resume"))
    assert marks.unique().tolist() == [0, 0.5]      # no step of a came from both sites
    assert marks[:, :12, 1].any(dim=0).tolist() == [True] * 4 + [False] * 4 + [True] * 4


def test_rows_of_a_site_that_loses_its_state_and_returns_count_once(program, workspace):
    report = own_runs.completed(overlap_runs.rows_spec(workspace, "shards", "forgets:7"))
    marks = overlap_runs.marks_of_rows(workspace, report)
    # The round after the one that lacked b ends with all standing still, and b comes in there.
    assert marks[:, :16, 1].any(dim=0).tolist() == [True] * 4 + [False] * 8 + [True] * 4


def test_a_site_that_resumes_with_fewer_ranks_repeats_its_rows(program, workspace):
    spec = overlap_runs.rows_spec(workspace, "map", "holds:10", ranks=(2, 1))
    overlap_runs.stop(spec, overlap_runs.start_until(spec, "fault"))
    report = own_runs.completed(overlap_runs.rows_spec(workspace, "map", "holds:10"), "--resume")
    marks = overlap_runs.marks_of_rows(workspace, report)
    assert marks[:, :12, 0].any(dim=0).tolist() == [True] * 4 + [False] * 4 + [True] * 4


def test_both_sites_leave_a_hub_in_flight_and_each_row_counts_once(program, workspace, monkeypatch):
    """A change has so few marks that top-k sends them all."""
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    between = {"mode": "local", "every": 4, "growth": 0, "overlap": 2, "wait": "forever",
               "codec": "top-k", "density": 0.25, "outer": {"lr": 1, "momentum": 0}}
    job = Hub(
        workspace, holds=(9, 25), names="ab", export=None, sync={"between": between},
        worker={"program": str(own_runs.HERE / "overlap_rows.py"),
                "args": [str(workspace / "gates"), "map", "none:-1"]})
    run, joins = job.run(), {site: job.join(site) for site in "ab"}
    job.at(9, "a")
    for step, site in ((9, "b"), (25, "a")):
        job.at(step, site)
        job.ends(job.start("drain", job.dir, "--site", site))
        job.ends(joins[site])
        job.release(step)
    first = job.join("b")
    job.wait_for(lambda: job.notices("site_needed"))
    for process in (job.join("a"), first, run):
        job.ends(process)
    marks = overlap_runs.marks_of_rows(job.gates, harness.report(job.dir))
    assert not marks[:, 8:20, 1].any() and marks[:, 24:, 1].any()


def test_a_rehearsal_finds_no_fault(program, workspace):
    between = {"mode": "local", "every": 4, "growth": 0, "overlap": 2, "codec": "top-k"}
    rehearsals.verdict(workspace, "", "same", ranks=(1, 1), sync={"between": between})


@pytest.mark.parametrize("hub", [False, True])
def test_plan_counts_codes_and_proposes_rounds_delay_and_codec(program, workspace, hub):
    """Each code crosses once. With a hub, it goes there, and both sites fetch both."""
    crossings, top = (6, HUB) if hub else (2, {})
    (workspace / "train.py").write_text(LONG_RUN)
    between = {"mode": "local", "overlap": 5, "codec": "top-k"}
    spec = own_runs.write_spec(workspace, workspace / "train.py", sync={"between": between},
                               **top)
    done = harness.viaduct("plan", spec, "--json", "--link", "20kbit/s",
                           timeout=own_runs.TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    plan = json.loads(done.stdout)
    dense_s, proposed = 4 * plan["parameters"] / 2500, plan["link"]["proposed"]
    assert plan["link"]["synchronous"]["exchange_seconds"] == pytest.approx(
        dense_s * (2 if hub else 1), rel=0.01)
    assert sum(plan["wan"].values()) == pytest.approx(
        crossings * 4 * plan["parameters"] / 108, rel=0.01)
    assert proposed["codec"] == "top-k"
    assert proposed["exchange_seconds"] == pytest.approx(crossings / 2 * dense_s / 108, rel=0.01)
    assert 1 <= proposed["overlap"] <= proposed["every"] / 2
