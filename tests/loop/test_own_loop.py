"""The contract of a script with its own loop: torchrun's result, and the same bits after faults."""
import tempfile
from pathlib import Path

import harness
import own_runs
import pytest
import torch

JOB = own_runs.HERE / "loop_job.py"
STEPS, RANKS = 12, (2, 1)       # 96 samples, 3 ranks, batches of 8, 3 epochs


def spec_of(folder, *args, faults=(), ranks=RANKS, **top):
    return own_runs.write_spec(folder, JOB, folder, "--faults", ",".join(faults), *args,
                               ranks=ranks, **top)


def results(folder):
    return [torch.load(path) for path in sorted(folder.glob("rank-*.pt"))]


def assert_same(folder, wanted, tolerance=0.0):
    found = results(folder)
    assert len(found) == len(wanted)
    for one, other in zip(found, wanted):
        torch.testing.assert_close(one, other, rtol=0, atol=tolerance)


def assert_all_happened(folder, faults):
    assert [fault for i, fault in enumerate(faults) if not (folder / f"fault-{i}").exists()] == []


def assert_each_sample_once(report):
    assert report["ledger"] == {"passes": 3, "missing": 0, "duplicated": 0}
    assert report["samples"] == 3 * 96


def notices(report):
    return [notice["kind"] for notice in report.get("notices") or []]


def undisturbed(path, **top):
    with harness.workspace() as folder:
        report = own_runs.completed(spec_of(Path(folder), **top), PATH=path,
                                    TEST_SITECUSTOMIZE="1")     # the hook could give notices
        metrics = harness.json_lines(Path(folder, "run/metrics.jsonl"))
        return report, results(Path(folder)), metrics


@pytest.fixture(scope="module")
def calm(forking_path):
    return undisturbed(forking_path)


@pytest.fixture(scope="module")
def oracle():
    with tempfile.TemporaryDirectory() as folder:
        own_runs.torchrun(3, JOB, folder, "--oracle", preloaded=["torch._dynamo"])
        return results(Path(folder))


def test_two_sites_compute_what_torchrun_computes(calm, oracle):
    report, found, metrics = calm
    for rank in found:
        torch.testing.assert_close(rank, oracle[0], rtol=0, atol=1e-5)
    assert report["steps"] == STEPS
    assert_each_sample_once(report)
    assert notices(report) == []
    assert [(line["step"], line["epoch"], line["samples"]) for line in metrics] == [
        (step + 1, step // 4 + 1, 24) for step in range(STEPS)]


def test_one_site_in_ddp_has_torchruns_result_and_keeps_its_bits(workspace, oracle, forked):
    calm_folder, faults = workspace / "calm", ["a/2:between:2", "a/0:validation:8"]
    own_runs.completed(spec_of(calm_folder, "--ddp", ranks=[3]))
    assert_same(calm_folder, oracle, 1e-5)
    own_runs.completed(spec_of(workspace, "--ddp", faults=faults, ranks=[3]))
    assert_all_happened(workspace, faults)
    assert_same(workspace, results(calm_folder))


def test_a_kill_at_any_point_changes_no_bit(workspace, calm):
    """With the real spare process."""
    faults = ["b/0:summed-join:0", "a/0:summed-scale:0", "b/0:between:0", "a/1:sent-critic:1",
              "b/0:summed-critic:2", "b/0:sent-model:3", "a/0:update:3", "b/0:validation:4",
              "a/0:sent-validation:4", "b/0:epoch:4", "a/1:between:5", "b/0:summed-model:6",
              "b/0:backward:7", "a/0:end:8", "b/0:end:12", "a/1:summed-leave:12"]
    report = own_runs.completed(spec_of(workspace, faults=faults, checkpoint={"every": 5}))
    assert_all_happened(workspace, faults)
    assert_same(workspace, calm[1])
    assert report["weights_sha256"] == calm[0]["weights_sha256"]
    assert_each_sample_once(report)
    assert not any(restart["lost_steps"] for restart in report["restarts"])
    assert [line["loss"] for line in harness.json_lines(workspace / "run/metrics.jsonl")] == [
        line["loss"] for line in calm[2]]


def test_a_logout_costs_no_checkpoint_and_no_step(workspace, calm, forked):
    faults = ["a/0:between:2:logout", "a/1:between:4", "b/0:between:4", "b/0:update:9:logout"]
    report = own_runs.completed(spec_of(workspace, faults=faults, checkpoint={"every": 5}))
    assert_all_happened(workspace, faults)
    assert_same(workspace, calm[1])
    assert not any(restart["lost_steps"] for restart in report["restarts"])
    assert notices(report) == []
    assert len(list(workspace.glob("run/ckpt/*/step-00000010"))) == 2


def held_run(workspace, spec):
    """Starts the run, and returns when the script has reached its first fault."""
    process = harness.start(spec, workspace / "run")
    harness.wait_for((workspace / "fault-0").exists, own_runs.TIMEOUT_S)
    return process


def test_the_death_of_all_servers_and_the_coordinator_loses_no_step(workspace, calm, forked):
    process = held_run(workspace, spec_of(workspace, faults=["b/0:between:6:hold"]))
    harness.kill_together([pid for role in ("ps", "coordinator")
                           for pid, _ in harness.processes(workspace / "run", role)])
    (workspace / "release-0").touch()
    _, said = process.communicate(timeout=own_runs.TIMEOUT_S)
    assert process.returncode == 0, said
    assert_same(workspace, calm[1])
    assert harness.events(workspace / "run", "rollback")
    assert not any(r["lost_steps"] for r in harness.report(workspace / "run")["restarts"])


def test_a_stop_saves_while_the_script_is_busy_and_a_resume_has_the_same_bits(
        workspace, calm, forking_path):
    spec = spec_of(workspace, faults=["b/0:between:6:hold"])
    process = held_run(workspace, spec)
    harness.viaduct("stop", workspace / "run")
    process.communicate(timeout=own_runs.TIMEOUT_S)
    report = harness.report(workspace / "run")
    assert (report["status"], report["checkpoint"]["step"]) == ("stopped", 6)
    assert results(workspace) == []
    assert_each_sample_once(own_runs.completed(spec, "--resume", PATH=forking_path))
    assert_same(workspace, calm[1])


def test_an_exception_saves_the_steps_and_a_completed_run_can_be_extended(workspace, calm, forked):
    faults = ["a/1:between:5:raise"]
    spec = spec_of(workspace, "--epochs", 2, faults=faults)
    assert "OSError: the disk is on fire" in own_runs.failed(spec)
    assert harness.report(workspace / "run")["checkpoint"]["step"] == 5
    (workspace / "fault-0").touch()
    assert own_runs.completed(spec, "--resume")["steps"] == 8
    assert own_runs.completed(spec_of(workspace, faults=faults), "--resume")["steps"] == STEPS
    assert_same(workspace, calm[1])


def test_a_site_without_its_seals_gets_the_state_from_the_other(workspace, forked):
    report = own_runs.completed(spec_of(workspace, faults=["b/0:backward:5:forget"]))
    assert_each_sample_once(report)
    assert notices(report) == ["partial_line"]      # no step has a smaller batch
    first, *others = results(workspace)
    assert len(others) == 2
    for other in others:
        torch.testing.assert_close(other["weights"], first["weights"], rtol=0, atol=0)


def test_sites_begin_with_the_first_ones_weights_and_a_drift_is_mended(workspace, forked):
    report = own_runs.completed(spec_of(workspace, "--own-weights", ranks=(1, 1),
                                        faults=["b/0:update:7:drift"],
                                        sync={"between": {"codec": "int8"}}))
    assert [(notice["kind"], notice["step"]) for notice in report["notices"]] == [
        ("weights_drifted", 18)]
    assert "'0.weight' at site b" in report["notices"][0]["text"]
    first, other = results(workspace)
    torch.testing.assert_close(other["weights"], first["weights"], rtol=0, atol=0)


def test_local_steps_learn_and_keep_their_bits(workspace, forking_path, forked):
    local = {"between": {"mode": "local", "every": 3, "growth": 0}}
    calm_report, wanted, _ = undisturbed(forking_path, sync=local)
    assert wanted[0]["my"]["validation"][-1] < wanted[0]["my"]["validation"][0]
    assert calm_report["wan"]["rounds"] < 2 * STEPS
    torch.testing.assert_close(wanted[2]["weights"], wanted[0]["weights"], rtol=0, atol=0)
    faults = ["b/0:between:1", "a/1:sent-model:3", "b/0:summed-model:4", "a/0:end:8",
              "b/0:backward:11"]
    report = own_runs.completed(spec_of(workspace, faults=faults, sync=local,
                                        checkpoint={"every": 6, "ram_every": 2}))
    assert_all_happened(workspace, faults)
    assert_same(workspace, wanted)
    assert_each_sample_once(report)
