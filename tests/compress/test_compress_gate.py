"""The gate without evaluation data, and in the real server; what the run page shows of it."""
import json
import re
import shutil
import venv

import browser
import harness
import pytest
from serve_rig import Models

TRAIN = {"steps": 60, "batch": 64, "lanes": 2, "optimizer": {"name": "adamw", "lr": 0.01}}
MODEL = {"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": [32, 16]}
RUINOUS = {"sparsity": 0.99, "epochs": 0.05}


def train(folder, evaluated=True, **export):
    spec = folder / "job.yaml"
    harness.spec(folder, model=MODEL, train=TRAIN, sites=harness.one_site(1),
                 export={"to": ["onnx"], "registry": str(folder / "models"), **export})
    keys = json.loads(spec.read_text())
    if not evaluated:
        del keys["data"]["eval"]
    spec.write_text(json.dumps(keys))
    return harness.run(spec, folder / "run"), folder / "run"


def register(run):
    return harness.viaduct("models", "register", run, "--registry", run.parent / "models")


def test_without_evaluation_data_pruning_is_judged_on_training_samples(workspace):
    done, run = train(workspace, evaluated=False, prune=RUINOUS)
    assert done.returncode == 3 and "export.gate.max_total_drop" in done.stderr, done.stderr
    (rejected,) = harness.report(run)["export"]["rejected"]
    assert rejected["score"] < rejected["trained_score"] - 0.1
    assert register(run).returncode == 3 and not (workspace / "models/store").exists()

    assert harness.viaduct("export", run, "export.gate.max_total_drop=1").returncode == 0
    told = harness.report(run)["export"]
    assert told["registered"]["version"] == 1 and told["on_training_samples"]
    assert told["evaluation"] is None and not (run / "export/evaluation").exists()
    assert "training samples" in (run / "export/card/model-card.md").read_text()

    gone = workspace / "gone"
    gone.write_bytes(b"")
    unjudged = harness.viaduct("export", run, f"data.train.images={gone}")
    assert unjudged.returncode == 3 and "add data.eval" in unjudged.stderr, unjudged.stderr
    assert (run / "export/float/model.onnx").exists()
    assert "could not judge" in register(run).stderr


def test_a_promotion_over_a_champion_needs_a_measurement_or_force(workspace):
    _, run = train(workspace, evaluated=False)
    again = harness.viaduct("export", run)
    assert re.search(r"files +float +[\d.]+ kB, not scored, \S+ ms per sample", again.stderr)
    card = run / "export/card/model-card.json"
    told = json.loads(card.read_text())
    told["lineage"]["job"] = "another"
    card.write_text(json.dumps(told))
    models = Models(workspace / "models")
    assert models.register(run) == 2
    models("promote", "small", 1)
    assert "neither version" in models("promote", "small", 2, code=3).stderr
    assert models.champion() == 1
    models("promote", "small", 2, "--force", "--reason", "tried by hand")
    assert models.champion() == 2


def test_a_model_that_a_release_pruned_is_registered_only_if_it_lost_little(workspace):
    _, run = train(workspace, prune=RUINOUS, gate={"max_total_drop": 1})
    shutil.rmtree(workspace / "models")
    card, result = run / "export/card/model-card.json", run / "export/result.json"
    told = json.loads(card.read_text())
    del told["export"]["served"]        # as a release wrote it
    card.write_text(json.dumps(told))
    assert "lost more than 2 points" in register(run).stderr
    result.write_text(json.dumps({"eval_accuracy": None}))
    assert "did not evaluate it" in register(run).stderr
    result.write_text(json.dumps({"eval_accuracy": told["export"]["float"]["accuracy"] + 0.01}))
    assert register(run).returncode == 0


def test_without_its_server_the_limits_are_left_to_promote(workspace, tmp_path):
    _, run = train(workspace, registry=None)
    venv.create(tmp_path / "bare")      # neither Triton nor the packages of the extra `serve`
    done = harness.viaduct("export", run, "serve.limits.p50_ms=100",
                           env=harness.environment(PATH=f"{tmp_path}/bare/bin:/usr/bin:/bin"))
    assert done.returncode == 0 and "left to `viaduct models promote`" in done.stderr, done.stderr
    server = harness.report(run)["export"]["served"]["server"]
    assert server["passed"] is None and "pip install aiohttp" in server["text"]
    models = Models(workspace / "models")
    models.register(run)
    assert models.log(1) == [("gate", server["text"])]
    assert json.loads(models.shown()["versions"][0]["serve"])["limits"] == {"p50_ms": 100}


CANDIDATES = """[...document.querySelector('table[aria-label=Candidates]').tBodies[0].rows].map(
  (row) => [...row.cells].map((cell) => cell.innerText))"""
# How far each point of a curve reaches beyond the area in which the curve is drawn.
BEYOND = """[...document.querySelectorAll('g[clip-path]')].flatMap((g) => {
  const r = g.parentNode.querySelector('clipPath rect');
  const [x, y, w, h] = ['x', 'y', 'width', 'height'].map((k) => +r.getAttribute(k));
  const b = g.lastChild.getBBox();
  return [x - b.x, y - b.y, b.x + b.width - x - w, b.y + b.height - y - h]; })"""


def test_the_run_page_shows_size_speed_and_quality_of_each_candidate(workspace):
    done, run = train(workspace, prune={"sparsity": 0.3, "epochs": 0.2}, quantize={"images": 16},
                      gate={"max_drop": 0.1, "max_total_drop": 0.3})
    assert done.returncode == 0, done.stderr
    served = harness.report(run)["export"]["served"]
    with browser.Browser(browser.find()) as page:
        page.open(run / "report.html")
        rows = page.value(CANDIDATES)
        assert max(page.value(BEYOND)) <= -3
        assert not page.complaints
    told = harness.report(run)["export"]
    is_slower = served["speed"]["ms"] > 1.05 * told["models"][0]["speed"]["ms"]
    results = ["to serve", "published"] if is_slower else ["published", "to serve"]
    assert [row[-1] for row in rows] == ["kept", *results]
    for text in done.stderr, register(run).stderr, (run / "export/card/model-card.md").read_text():
        assert ("quantized file is slower" in text) == is_slower
    assert all("kB" in size and "ms per sample" in time and "accuracy" in quality
               for _, size, time, quality, _ in rows)
    assert float(rows[2][1].split()[0]) == pytest.approx(served["bytes"] / 1000, rel=0.01)
    assert f"{100 * served['score']:.2f} %" in rows[2][3]
