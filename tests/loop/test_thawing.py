"""A script with phases, torchdata's loader and a layer that thaws keeps its bits through kills."""
import own_runs


def test_phases_with_an_own_loader_and_a_layer_that_thaws_keep_their_bits(
        workspace, frameworks, forked):
    job = own_runs.HERE / "phased_job.py"
    faults = ["update:1", "epoch:3", "update:3", "update:4", "update:7", "update:11", "forget:13"]
    calm_report = own_runs.completed(own_runs.write_spec(workspace / "calm", job, workspace))
    report = own_runs.completed(own_runs.write_spec(workspace, job, workspace, *faults))
    assert [fault for fault in faults if not (workspace / fault).exists()] == []
    assert (report["steps"], report["weights_sha256"]) == (13, calm_report["weights_sha256"])
    assert report["ledger"] is None
    assert {"samples_not_counted", "several_loops"} <= {one["kind"] for one in report["notices"]}
    assert report["checkpoint"]["verified_sites"] == ["a"]
