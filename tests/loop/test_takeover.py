"""`viaduct takeover`. tests/long/test_takeover_faults.py has more of what can go wrong."""
import json

import harness
import pytest
from takeover_runs import Lost


@pytest.fixture(autouse=True)
def without_spare(monkeypatch):
    """Each agent's spare process would import PyTorch once more."""
    monkeypatch.setenv("VIADUCT_SPARE", "off")


@pytest.mark.usefixtures("forked")
def test_a_lost_hub_costs_no_step(workspace):
    job = Lost(workspace, holds=(7,))
    run = job.run()
    cluster, cloud = job.join("cluster"), job.join("cloud")
    job.at(7, "cluster")
    job.at(7, "cloud")

    def is_refused():       # without --door, an answer that comes too late changes nothing
        early = harness.viaduct("takeover", workspace / "cloud")
        return early.returncode == 6 and "still answers" in early.stderr

    job.wait_for(is_refused)
    job.lose_hub(run)
    assert not list(workspace.glob("*/ckpt/*/step-*"))      # only seals have the steps

    hub = job.take_over("cloud")
    job.wait_for(lambda: job.follows("cloud"))
    job.release(7)
    job.ends(job.join("cluster"))       # it only hands the token to the command that runs
    for process in (hub, cluster, cloud):
        job.ends(process)
    job.check_result()
    assert min(line["step"] for line in harness.json_lines(job.dir / "metrics.jsonl")) > 1
    assert not job.notices("steps_lost") + job.notices("global_batch_changed")
    assert not job.seals()
    audit = json.loads(harness.viaduct("audit", job.dir, "--json").stdout)
    assert [audit["entries"][0][key] for key in ("action", "site")] == ["taken-over", "cloud"]
    assert audit["head"] and "before the takeover" in str(audit["findings"])


def test_what_cannot_be_taken_over_is_refused_with_the_way_out(workspace):
    site = workspace / "edge"
    (site / "state/tls").mkdir(parents=True)
    (site / "state/job").write_text("0123456789abcdef\n")
    (site / "state/tls/agent-edge.pem").touch()
    (workspace / "train.py").touch()
    spec = {"viaduct": "v1", "name": "own", "worker": {"program": str(workspace / "train.py")},
            "coordinator": {"listen": "127.0.0.1:1", "address": "127.0.0.1:1"}, "export": None,
            "sites": [{"name": "home"}, *({"name": name, "via": "join"} for name in ("edge", "b"))]}

    def refusal(*words):
        result = harness.viaduct("takeover", site, *words)
        return result.returncode, " ".join(result.stderr.split())

    (site / "spec.yaml").write_text(json.dumps({**spec, "train": {"steps": 9, "batch": 64}}))
    code, text = refusal("--door", "127.0.0.1:1")
    assert (code, "--resume --dir NEW" in text) == (2, True), text
    (site / "spec.yaml").write_text(json.dumps({**spec, "parallel": "script"}))
    for words, wanted in [((), (2, "add --door")),
                          (("--door", "0.0.0.0:1"), (2, "cannot connect to")),
                          (("--door", "127.0.0.1:1", "train.seed=2"), (2, "can change only")),
                          (("--door", "127.0.0.1:1", "--alone"), (2, "not seen this run train")),
                          (("--door", "127.0.0.1:1", "--dir", workspace), (6, "another --dir"))]:
        code, text = refusal(*words)
        assert (code, wanted[1] in text) == (wanted[0], True), text
    assert not (site / "state/leader").exists()
