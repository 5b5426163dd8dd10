"""The recovery run as a second run. tests/long/test_second_run_sites.py has the other launchers."""
import json

import harness
from second_runs import STEPS, Pruned


def test_a_joined_machine_follows_through_a_stop_into_the_registry(workspace, forked):
    job = Pruned.with_edge(workspace, {}, {}, ())
    registry, join = workspace / "models", ("join", *job.way_in())
    keys = f"export.registry={registry}", "export.to=[onnx]"
    run = job.run(*keys)
    job.wait_for(job.takes_joins)
    joined = job.start(*join)
    job.held(2, run)
    assert "its recovery run" in harness.viaduct("status", job.dir).stdout
    longer = harness.viaduct("run", job.dir / "spec.yaml", "--dir", job.dir, "--resume",
                             "train.epochs=9")
    assert (longer.returncode, "recovery run" in longer.stderr) == (6, True), longer.stderr

    harness.viaduct("stop", job.dir)
    job.ends(run)
    job.ends(joined)
    status = job.status()
    assert (status["status"], 0 < status["step"] < STEPS) == ("stopped", True), job.story()
    assert status["resume"].endswith(f"--resume --dir {job.dir.resolve()}")
    assert harness.report(job.dir)["recovery"]["status"] == "stopped"
    assert not list(registry.rglob("*.onnx"))

    job.let_go()
    second_id = (job.second / "state/job").read_text()
    run, joined = job.run("--resume", *keys), job.start(*join)
    job.ends(run)
    job.ends(joined)
    teacher = job.check_recovered()
    for folder in (job.second, workspace / "edge/recovery"):
        assert (folder / "state/job").read_text() == second_id
    assert harness.report(job.second)["batch"] == 16
    assert harness.report(job.second)["export"]["registered"]["version"] == 1
    again = harness.viaduct("models", "register", job.dir)
    assert again.stdout.strip() == "own version 1", again.stderr
    assert "takes the model of the recovery run" in again.stderr
    shown = harness.viaduct("models", "show", "own", "1", "--registry", registry).stdout
    total = shown.partition("  in total ")[2].partition("\n")[0]
    assert "as trained" in total and "50 %" in total, shown
    stored = json.loads((registry / "store/own/1/viaduct/lineage.json").read_text())
    card = json.loads((job.second / "export/card/model-card.json").read_text())
    assert stored["recovers"] == card["lineage"]["recovers"] == teacher
    assert teacher["job"] in (job.second / "export/card/model-card.md").read_text()
    audit = json.loads(harness.viaduct("audit", job.second, "--json").stdout)      # one log
    assert [each["text"].partition(";")[0] for each in audit["entries"]
            if each["action"] == "started"] == ["a new run", *["the recovery run"] * 2]
    assert {each["result"] for each in audit["findings"]
            if each["topic"] == "log"} == {"passed", "unchecked"}
