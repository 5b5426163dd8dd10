"""data.sources with the Trainer and Accelerate: against plain PyTorch, and with a marked sample."""
import json
import os
import signal
import subprocess

import harness
import pytest
import torch
from loop import forks
from residency_hf_job import HELD_OUT, RATE, collate, llama, tokens, with_lora
from residency_runs import SCRIPT, Sites, family

FULL = pytest.mark.full
JOB = SCRIPT.with_name("residency_hf_job.py")
WAITS = {"between": {"wait": "forever"}}
PAIR = {"cloud": 1, "clinic": 1}
pytestmark = pytest.mark.usefixtures("forked")


@pytest.fixture(scope="module")
def forking_path(frameworks, root):
    if harness.FULL:        # for TensorBoard
        subprocess.run(["bash", "tests/oracle/venv.sh", "tools"], cwd=root, check=True)
    with forks.path("transformers.trainer", "transformers.models.llama.modeling_llama",
                    "warm_loop") as path:
        yield path


def plain_pytorch(rows, shares, counts, steps, labels="labels", lora=False):
    """One process. Each token weighs its source's share over that source's samples in a step."""
    model, losses = with_lora(llama()) if lora else llama(), []
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    for step in range(steps):
        total = divisor = 0
        for source, share, count in zip(rows.values(), shares, counts):
            batch = collate(tokens(source[step * count:][:count]))
            wanted = batch[labels][:, 1:]
            total += share / count * torch.nn.functional.cross_entropy(
                model(batch["input_ids"]).logits[:, :-1].mT, wanted, reduction="sum")
            divisor += share / count * (wanted != -100).sum()
        (total / divisor).backward()
        losses.append((total / divisor).item())
        optimizer.step()
        optimizer.zero_grad()
    return model, losses


def logs_if_equal(sites, site, model):
    weights, logs = torch.load(sites.gates / f"end-{site}")
    torch.testing.assert_close(weights, model.state_dict(), rtol=0, atol=1e-6)
    return logs


def logged(logs, name):
    return [entry[name] for entry in logs if name in entry]


def kill_and_search(sites):
    """A kill in step 1, and the search in step 5. Returns the processes of the sites."""
    cloud, clinic = sites.begin("cloud"), sites.begin("clinic")
    harness.kill_together([sites.at(1, site) for site in PAIR])
    sites.release(1)
    assert sites.is_in_memory(sites.at(5, "clinic"))
    assert not list(filter(sites.is_in_memory, {sites.at(5, "cloud"), *family(cloud.pid)}))
    assert sites.shared_memory() and not sites.marked_files(*sites.shared_memory())
    sites.offer_patients()
    sites.release(5)
    return cloud, clinic


@pytest.mark.parametrize(("ranks", "share", "counts", "words"), [
    (PAIR, 0.7, (4, 4), []),
    pytest.param({"cloud": 1, "clinic": 2}, 0.5, (6, 6), ["epochs", "best"], marks=FULL),
    pytest.param({"cloud": 2, "clinic": 1}, 0.7, (4, 8), ["worker"], marks=FULL)])
def test_the_trainer_has_the_shares_and_keeps_the_samples(workspace, ranks, share, counts, words):
    """Through a kill, an error that quotes a sample, evaluations on patients, and the export."""
    sites = Sites(workspace, ranks, 6, *words, script=JOB, holds=[1, 5, "written"], sync=WAITS,
                  patients={"share": share}, web={"share": round(1 - share, 2)},
                  export={"to": ["safetensors", *["onnx"] * bool(words)], "script": "start"})
    if ranks["clinic"] == 1:
        (sites.gates / "raise-3").touch()
    cloud, clinic = kill_and_search(sites)
    assert not sites.is_in_memory(sites.at("written", "export"))
    sites.release("written")
    sites.ends(cloud)
    sites.ends(clinic)
    assert not sites.marked_at("cloud") + sites.marked_files(workspace / "cloud-out")
    assert bool(sites.marked_at("clinic")) == (ranks["clinic"] == 1)
    model, losses = plain_pytorch(sites.rows, (share, 1 - share), counts, 6)
    for site in ranks:
        logs = logs_if_equal(sites, site, model)
        assert logged(logs, "loss") == pytest.approx(losses, rel=1e-4)
        assert ("test_patients_loss" in logs[-1]) == (site == "clinic")
        for name, rows in sites.rows.items():
            assert logged(logs, f"eval_{name}_rows") == 4 * [HELD_OUT]
            if ranks == PAIR:       # with several ranks, Accelerate repeats samples in the loss
                assert logged(logs, f"eval_{name}_loss")[-1] == pytest.approx(
                    model(**collate(tokens(rows[-HELD_OUT:]))).loss.item(), rel=1e-5)
    assert logged(harness.json_lines(sites.dir / "metrics.jsonl"), "loss")[0] == pytest.approx(
        losses[0], rel=1e-4)
    assert harness.report(sites.dir)["sources"][0]["sites"] == {"clinic": 6 * counts[0]}
    assert not sites.notices("data_differ")


def test_accelerate_has_the_shares_and_keeps_the_samples(workspace):
    sites = Sites(workspace, PAIR, 6, "accelerate", "epochs", script=JOB, holds=[1, 5], sync=WAITS)
    for process in kill_and_search(sites):
        sites.ends(process)
    assert not sites.marked_at("cloud")
    model, _ = plain_pytorch(sites.rows, (0.25, 0.75), (2, 6), 6, labels="input_ids")
    assert [logs_if_equal(sites, site, model) for site in PAIR] == [HELD_OUT, HELD_OUT]


@FULL
@pytest.mark.parametrize("words", ["shuffle lora reports baseline", "stream worker",
                                   "accelerate epochs shuffle reports",
                                   "accelerate epochs stream lora"])
def test_shuffled_sources_streams_and_lora(workspace, words):
    sites = Sites(workspace, PAIR, 6, *words.split(), script=JOB, holds=[1, 5], sync=WAITS,
                  train={"seed": 7}, export={"to": ["safetensors"], "script": "start"})
    for process in kill_and_search(sites):
        sites.ends(process)
    assert not sites.marked_at("cloud") + sites.marked_files(workspace / "cloud-out")
    for rows in sites.rows.values() if "shuffle" in words else ():
        order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(7))
        rows[:] = [rows[i] for i in order]
    model, _ = plain_pytorch(sites.rows, (0.25, 0.75), (2, 6), 6,
                             "input_ids" if "accelerate" in words else "labels", "lora" in words)
    for site in PAIR:
        logs_if_equal(sites, site, model)


@FULL
@pytest.mark.parametrize("moment", [3, "eval2"])
def test_the_trainer_waits_for_a_source(workspace, moment):
    """The clinic returns without its seals, so it cannot end its step or its evaluation."""
    sites = Sites(workspace, PAIR, 6, script=JOB, holds=[moment], sync=WAITS)
    cloud, clinic = map(sites.begin, PAIR)
    sites.at(moment, "clinic")
    assert harness.viaduct("drain", sites.dir, "--site", "clinic").returncode == 0
    sites.ends(clinic)
    sites.release(moment)
    for process in sites.begin("clinic"), cloud:
        sites.ends(process)
    model, _ = plain_pytorch(sites.rows, (0.25, 0.75), (2, 6), 6)
    for site in PAIR:
        logs_if_equal(sites, site, model)


@FULL
def test_accelerate_restarts_before_its_first_seal(workspace):
    """The sites have compared their prepared loaders by then."""
    sites = Sites(workspace, PAIR, 2, "accelerate", "epochs", script=JOB, holds=["opening"],
                  sync=WAITS)
    processes = list(map(sites.begin, PAIR))
    harness.kill_together([sites.at("opening", "clinic")])
    sites.release("opening")
    for process in processes:
        sites.ends(process)
    model, _ = plain_pytorch(sites.rows, (0.25, 0.75), (2, 6), 2, labels="input_ids")
    logs_if_equal(sites, "clinic", model)


@FULL
def test_the_search_finds_a_gathered_sample_that_is_not_restricted(workspace):
    sites = Sites(workspace, PAIR, 2, "gather", script=JOB, holds=[1], sync=WAITS,
                  data={"sources": [{"name": name, "share": 1} for name in ("patients", "web")]})
    (workspace / "cloud-data/patients.json").write_text(json.dumps(sites.rows["web"]))
    processes = list(map(sites.begin, PAIR))
    assert sites.is_in_memory(sites.at(1, "cloud"))
    sites.release(1)
    for process in processes:
        sites.ends(process)


@FULL
@pytest.mark.parametrize(("words", "between"), [
    ([], {}), (["plateau"], {"mode": "local", "every": 2, "growth": 0})])
def test_the_trainer_goes_on_without_a_source(workspace, words, between):
    sites = Sites(workspace, PAIR, 6, *words, script=JOB, holds=[2], patients={"away": "skip"},
                  sync={"between": {"wait": "forever", **between}})
    cloud, clinic = map(sites.begin, PAIR)
    sites.at(2, "clinic")
    assert harness.viaduct("drain", sites.dir, "--site", "clinic").returncode == 0
    sites.ends(clinic)
    sites.release(2)
    sites.ends(cloud)
    _, logs = torch.load(sites.gates / "end-cloud")
    assert [len(logged(logs, f"eval_{name}_loss")) for name in sites.rows] == [2, 4]
    assert harness.report(sites.dir)["sources"][0]["samples"] == 4
    assert any("metric_for_best_model" in text for text in sites.notices("gather_incomplete"))
    assert not sites.marked_at("cloud")


@FULL
def test_a_trainer_resumes_with_more_steps(workspace):
    sites = Sites(workspace, {"clinic": 1}, 4, script=JOB, holds=[3], web={"share": 1})
    process = sites.run()
    sites.at(3, "clinic")
    process.terminate()
    sites.ends(process, 128 + signal.SIGTERM)
    sites.release(3)
    for steps in 4, 6:
        sites.ends(sites.run("--resume", f"worker.args.1={steps}"))
        logs_if_equal(sites, "clinic", plain_pytorch(sites.rows, (1, 1), (2, 2), steps)[0])


@FULL
@pytest.mark.parametrize("words", [[], ["epochs"], ["accelerate", "epochs"]])
def test_without_a_run_the_shares_are_equal(workspace, words):
    sites = Sites(workspace, {"clinic": 1}, 4, script=JOB)
    subprocess.run(["python3", JOB, workspace, "4", *words], check=True,
                   env={**os.environ, "PYTHONPATH": str(JOB.parents[2] / "python")})
    labels = "input_ids" if "accelerate" in words else "labels"
    logs_if_equal(sites, "clinic", plain_pytorch(sites.rows, (1, 1), (2, 2), 4, labels)[0])


@FULL
@pytest.mark.parametrize("verb", ["plan", "rehearse"])
def test_trials_open_only_the_sources_of_this_machine(workspace, verb):
    sites = Sites(workspace, PAIR, 30, script=JOB)
    (workspace / "clinic-data/patients.json").unlink()
    result = harness.viaduct(verb, sites.spec)
    assert result.returncode == 0 and "patients" not in result.stderr, result.stderr + result.stdout


@pytest.mark.parametrize(("words", "told"), [
    ("ignores", "the training set must be viaduct.Sources"), ("gather", "could carry samples"),
    ("keep", "'last' of trainer could hold"), ("log", "'log_history' of trainer could hold"),
    *(pytest.param(*each, marks=FULL) for each in [
        ("callback", "'worst' of callback/Steering could hold"),
        ("name", "a metric's name"), ("evaluates", "Evaluate on another data set"),
        ("typo", "KeyError"), ("reports quotes", "a tracker"),
        ("accelerate epochs reports log", "a tracker"),
        ("accelerate", "Give it epoch_samples=N"),
        ("accelerate epochs gather", "could carry samples"),
        ("accelerate epochs reduce", "could carry samples"),
        ("accelerate epochs keep", "'Kept' of registered could hold")])])
def test_mistakes_end_the_run(workspace, words, told):
    sites = Sites(workspace, {"clinic": 1}, 4, *words.split(), script=JOB, web={"share": 1})
    sites.ends(sites.begin("clinic"), 3)
    assert told in harness.report(sites.dir)["error"]
    # The Trainer prints its logs, which stay at the site.
    assert {path.name for path in sites.marked_at("clinic")} <= (
        {"worker-clinic-0.out", "clinic.terminal"} if words == "log" else set())
    assert not sites.marked_files(workspace / "clinic-out/runs")


@FULL
def test_a_tracker_gets_no_sample_before_the_training(workspace):
    sites = Sites(workspace, {"clinic": 1}, 4, "reports", "quotes", "baseline", script=JOB)
    sites.ends(sites.begin("clinic"), 3)
    assert "a tracker" in sites.story() and not sites.marked_files(workspace / "clinic-out")


@FULL
def test_an_error_before_the_training_stays_at_its_site(workspace):
    sites = Sites(workspace, PAIR, 4, "unreadable", script=JOB, sync=WAITS)
    cloud, clinic = map(sites.begin, PAIR)
    sites.ends(clinic, 3)
    cloud.terminate()
    cloud.wait()
    assert sites.marked_at("clinic") and not sites.marked_at("cloud")


@pytest.mark.parametrize(("words", "told"), [
    pytest.param("best", "load_best_model_at_end would", marks=FULL),
    ("accelerate epochs divides", "a DataLoader that is not prepared")])
def test_evaluations_that_would_mislead_are_refused(workspace, words, told):
    sites = Sites(workspace, PAIR, 4, *words.split(), script=JOB, patients={"away": "skip"},
                  sync=WAITS)
    for process in list(map(sites.begin, PAIR)):
        sites.ends(process, 3)
    assert told in harness.report(sites.dir)["error"]
