"""data.sources in whole runs: the gradient, sites that are away, and a marked sample."""
import json
import os
import signal

import harness
import pytest
import torch
from residency_job import Model, sample
from residency_runs import IN_EXPORT, Sites, family
from takeover_runs import kill_all
from torch.utils.data import default_collate

FULL = pytest.mark.full
LOCAL = {"mode": "local", "every": 4, "growth": 0, "outer": {"lr": 1, "momentum": 0}}


def plain_pytorch(rows, shares, counts, steps, weights=None):
    """One process, whose loss is the sum over the sources of share * mean loss."""
    model = Model()
    model.load_state_dict(weights or model.state_dict())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for step in range(steps):
        for source, share, count in zip(rows.values(), shares, counts):
            batch = default_collate([sample(*row) for row in source[step * count:][:count]])
            (share * model(batch["codes"], batch["numbers"]).mean()).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


def all_end(sites, *processes):
    for process in processes:
        sites.ends(process)


@pytest.mark.parametrize(("ranks", "share", "counts", "words", "between"), [
    ({"cloud": 1, "clinic": 2}, 0.25, (3, 9), ["worker"], {}),
    ({"cloud": 2, "clinic": 1}, 0.7, (4, 8), ["count"], {}),
    pytest.param({"cloud": 2, "clinic": 1}, 0.7, (8, 16), ["ddp", "accumulates"], {}, marks=FULL),
    pytest.param({"cloud": 1, "clinic": 2}, 0.7, (4, 4), ["ddp", "mesh"], {}, marks=FULL),
    ({"hub": 0, "cloud": 1, "clinic": 1}, 0.7, (4, 4), ["stream"], {}),
    ({"cloud": 1, "clinic": 1}, 0.7, (4, 4), [], {**LOCAL, "every": 2, "growth": 100})])
def test_the_gradient_has_the_shares(workspace, forked, ranks, share, counts, words, between):
    """A share of 0.7 is more than the clinic's ranks can fill. The local rounds have one step."""
    sites = Sites(workspace, ranks, 6, *words, patients={"share": share},
                  web={"share": round(1 - share, 2)},
                  sync={"between": {"wait": "forever", **between}})
    all_end(sites, *map(sites.begin, ranks))
    torch.testing.assert_close(sites.weights(), plain_pytorch(
        sites.rows, (share, 1 - share), counts, 6), rtol=0, atol=1e-6)
    assert sites.check_counted_once()[0]["sites"] == {"clinic": 6 * counts[0]}
    firsts = [default_collate([sample(*row) for row in rows[:count]])
              for rows, count in zip(sites.rows.values(), counts)]
    patients, web = (Model()(each["codes"], each["numbers"]).mean().item() for each in firsts)
    assert harness.json_lines(sites.dir / "metrics.jsonl")[0]["loss"] == pytest.approx(
        share * patients + (1 - share) * web, rel=1e-4)
    assert bool(sites.notices("sites_weighted")) == (share == 0.7)
    assert not sites.notices("data_differ")
    assert sorted((entry["site"], entry["text"]) for entry in harness.json_lines(
        sites.dir / "audit.jsonl") if entry["action"] == "read") == [
            ("clinic", "patients"), ("clinic", "web"), ("cloud", "web")]


@FULL
@pytest.mark.parametrize("late", [{"overlap": 2}, {"codec": "top-k", "density": 0.25}])
def test_late_changes_have_the_shares(workspace, forked, late):
    sites = Sites(workspace, {"cloud": 1, "clinic": 1}, 24, patients={"share": 7},
                  sync={"between": {"wait": "forever", **LOCAL, **late}})
    all_end(sites, sites.begin("cloud"), sites.begin("clinic"))
    patients, web = sites.weights()["seen"].view(2, -1).sum(1).tolist()
    assert patients / (patients + web) == pytest.approx(0.7, abs=0.03)


def test_the_run_waits_for_a_source(workspace, forked):
    """At the start and after a drain, although it waits only 1 s for other sites."""
    sites = Sites(workspace, {"cloud": 1, "clinic": 1}, 8, holds=[3],
                  sync={"between": {"wait": "1s"}})
    cloud, clinic = sites.begin("cloud"), sites.begin("clinic")
    sites.at(3, "clinic")
    before = len(sites.notices("source_awaited"))
    assert harness.viaduct("drain", sites.dir, "--site", "clinic").returncode == 0
    sites.ends(clinic)
    sites.release(3)
    sites.wait_for(lambda: sites.notices("source_awaited")[before:])
    all_end(sites, sites.begin("clinic"), cloud)
    torch.testing.assert_close(sites.weights(), plain_pytorch(sites.rows, (0.25, 0.75), (2, 6), 8),
                               rtol=0, atol=1e-6)
    assert sites.check_counted_once()[0]["batches_without"] == 0
    drill = ("ckpt", "drill", sites.dir / "ckpt/cloud/step-00000003")
    assert "may not read source 'patients'" in harness.viaduct(*drill).stderr
    if harness.FULL:
        at_clinic = harness.viaduct(*drill, "coordinator=null", "sites=[{name: clinic, ranks: 2}]")
        assert at_clinic.returncode == 0, at_clinic.stderr + at_clinic.stdout


@FULL
@pytest.mark.parametrize("between", [LOCAL, {**LOCAL, "quorum": 1}])
def test_only_the_lost_round_lacks_an_awaited_source(workspace, forked, between):
    sites = Sites(workspace, {"cloud": 1, "clinic": 1}, 16, holds=[6],
                  sync={"between": {"wait": "10m", **between}})
    cloud, clinic = sites.begin("cloud"), sites.begin("clinic")
    sites.at(6, "clinic")
    assert harness.viaduct("drain", sites.dir, "--site", "clinic").returncode == 0
    sites.ends(clinic)
    sites.release(6)
    all_end(sites, sites.begin("clinic"), cloud)
    patients, _ = sites.check_counted_once()
    assert (patients["batches_without"], patients["samples"]) == (4, 2 * 12)
    assert "lacks source 'patients'" in sites.notices("source_away")[0]


@FULL
@pytest.mark.parametrize("away", ["wait", "skip"])
def test_a_takeover_after_the_loss_of_the_clinic(workspace, forked, monkeypatch, away):
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    sites = Sites(workspace, {"clinic": 1, "cloud": 1}, 8, holds=[4],
                  sync={"between": {"wait": "forever"}})
    clinic, cloud = sites.begin("clinic"), sites.begin("cloud")
    sites.at(4, "clinic")
    sites.at(4, "cloud")
    kill_all(sites.dir)
    clinic.wait()
    sites.dir, sites.first = workspace / "cloud/hub", "hub"
    door = f"127.0.0.1:{harness.free_ports(1)[0]}"
    hub = sites.start("takeover", workspace / "cloud", "--door", door, "sync.between.wait=1s",
                      f"data.sources.0.away={away}")
    sites.release(4)
    if away == "wait":
        sites.wait_for(lambda: sites.notices("source_awaited"))
        sites.ends(sites.begin("clinic"))
    all_end(sites, hub, cloud)
    assert sites.check_counted_once()[0]["batches_without"] == (4 if away == "skip" else 0)
    assert not sites.marked_at("cloud")


@FULL
def test_a_run_goes_back_and_another_begins_with_its_weights(workspace, forked):
    sites = Sites(workspace, {"clinic": 1}, 6, "stream", checkpoint={"every": "3 steps"})
    wanted = plain_pytorch(sites.rows, (0.25, 0.75), (1, 3), 6)
    for words in ([], ["--resume", "--from", 3]):
        sites.ends(sites.run(*words))
        torch.testing.assert_close(sites.weights(), wanted, rtol=0, atol=1e-6)
        assert sites.check_counted_once()[0]["samples"] == 6
        (sites.gates / "end-0").unlink()
    origin, sites.dir = sites.dir, workspace / "second"
    sites.ends(sites.run("--from", origin, "data.sources.0.share=3"))
    torch.testing.assert_close(sites.weights(), plain_pytorch(
        sites.rows, (0.5, 0.5), (2, 2), 6, wanted), rtol=0, atol=1e-6)


def come_back(sites, site, step):
    """The site joins while the others hold in that step, and then trains with them."""
    process = sites.begin(site)
    sites.wait_for(lambda: harness.viaduct("status", sites.dir, "--json").stdout.replace(
        " ", "").count('"takes_part":true') == 2)
    sites.release(step)
    return process


@pytest.mark.parametrize("between", [
    pytest.param({}, marks=FULL), LOCAL, pytest.param({**LOCAL, "overlap": 2}, marks=FULL)])
def test_the_run_goes_on_without_a_source(workspace, forked, between):
    """The clinic leaves inside a round. It returns at a resume, and is killed."""
    sites = Sites(workspace, {"cloud": 1, "clinic": 1}, 32, "stream", holds=[6, 19, 26],
                  patients={"away": "skip"}, sync={"between": {"wait": "forever", **between}})
    cloud, clinic = sites.begin("cloud"), sites.begin("clinic")
    sites.at(6, "clinic")
    assert harness.viaduct("drain", sites.dir, "--site", "clinic").returncode == 0
    sites.ends(clinic)
    sites.release(6)
    sites.at(19, "cloud")
    cloud.terminate()
    sites.ends(cloud, 128 + signal.SIGTERM)
    sites.release(19)
    cloud, clinic = sites.begin("cloud", "--resume"), sites.begin("clinic")
    os.kill(sites.at(26, "clinic"), signal.SIGKILL)
    sites.release(26)
    all_end(sites, cloud, clinic)
    patients, _ = sites.check_counted_once()
    assert patients["batches_without"] >= 4 and patients["samples"] >= 2 * 16
    assert "'patients'" in sites.notices("source_away")[0]


@pytest.mark.parametrize("order", [("cloud", "clinic"),
                                   pytest.param(("clinic", "cloud"), marks=FULL)])
def test_a_marked_sample_stays_at_its_site(workspace, order):
    """Through kills, errors that quote it, a site that leaves and returns, and the export."""
    sites = Sites(workspace, dict.fromkeys(order, 1), 20, "eval", holds=[2, 9, 12, 18, *IN_EXPORT],
                  patients={"away": "skip"}, sync={"between": {"wait": "forever"}},
                  checkpoint={"every": "4 steps"},
                  export={"to": ["onnx", "safetensors"], "registry": str(workspace / "models")})
    for gate in ("raise-4-clinic", "exit-7-clinic"):
        (sites.gates / gate).touch()
    started = {site: sites.begin(site) for site in order}

    def search(step):
        ranks = {site: sites.at(step, site) for site in order}
        others = family(started["cloud"].pid)
        assert ranks["cloud"] in others and len(others) >= 3
        assert not [pid for pid in others if sites.is_in_memory(pid)]
        assert sites.is_in_memory(ranks["clinic"])
        assert sites.shared_memory() and not sites.marked_files(*sites.shared_memory())
        assert not sites.marked_at("cloud")

    harness.kill_together([sites.at(2, site) for site in order])
    sites.release(2)
    search(9)
    assert harness.viaduct("drain", sites.dir, "--site", order[1]).returncode == 0
    sites.ends(started[order[1]])
    sites.release(9)
    sites.at(12, order[0])
    started[order[1]] = come_back(sites, order[1], 12)
    search(18)
    sites.offer_patients()
    sites.release(18)
    for moment in IN_EXPORT:
        export = sites.at(moment, "export")
        # What the export writes is published, so at the clinic it must be free of samples too.
        assert not sites.is_in_memory(export)
        assert not sites.marked_processes(started["cloud"].pid, but=export)
        assert not sites.marked_at("cloud") + sites.marked_files(*sites.shared_memory())
        sites.release(moment)
    all_end(sites, *started.values())
    sites.check_counted_once()
    causes = json.dumps(harness.report(sites.dir)["restarts"])
    assert "OSError (residency_job.py:" in causes and "its output stays at that site" in causes
    assert list((workspace / "models").rglob("samples.safetensors"))
    assert not sites.marked_at("cloud") + sites.marked_files(workspace / "models")
    assert sites.marked_at("clinic") == [sites.home_of("clinic") / "log/worker-clinic-0.out"]


def test_the_search_finds_a_sample_that_is_not_restricted(workspace, forked):
    sites = Sites(workspace, {"cloud": 1, "clinic": 1}, 4, "eval", holds=[3, *IN_EXPORT],
                  export={"to": ["safetensors"], "script": "start"},
                  data={"sources": [{"name": name, "share": 1} for name in ("patients", "web")]},
                  accept=["data_differ"])
    (workspace / "cloud-data/patients.json").write_text(json.dumps(sites.rows["web"]))
    (sites.gates / "raise-1-clinic").touch()
    cloud, clinic = sites.begin("cloud"), sites.begin("clinic")
    sites.at(3, "clinic")
    assert any(map(sites.is_in_memory, family(cloud.pid)))
    sites.offer_patients()
    sites.release(3)
    for moment in IN_EXPORT:
        assert sites.is_in_memory(sites.at(moment, "export"))
        sites.release(moment)
    all_end(sites, cloud, clinic)
    assert sites.marked_files(sites.dir / "export")
    assert sites.dir / "events.jsonl" in sites.marked_at("cloud")
    assert "another sample" in sites.notices("data_differ")[0]


@pytest.mark.parametrize(("mistake", "told"), [
    ("ignores", "has not called run.sources"), ("loader", "run.loader would ignore"),
    ("unused", "has taken no batch"), ("keep", "'kept' in state= could hold samples"),
    ("log", "run.log got a text"), ("gather", "run.gather got a text")])
def test_mistakes_end_the_run(workspace, forked, mistake, told):
    sites = Sites(workspace, {"clinic": 1}, 4, mistake)
    (sites.gates / f"{mistake}-1-clinic").touch()
    sites.ends(sites.begin("clinic"), 3)
    assert told in harness.report(sites.dir)["error"]
    assert not sites.marked_at("clinic")


@pytest.mark.parametrize(("words", "to", "code"), [
    ([], "onnx", 3), (["eval"], "safetensors", 0), pytest.param(["eval"], "onnx", 0, marks=FULL)])
def test_an_export_opens_no_restricted_source(workspace, forked, words, to, code):
    sites = Sites(workspace, {"clinic": 1}, 2, *words, holds=[1], web={"residency": ["clinic"]},
                  export={"to": [to], "script": "start"})
    process = sites.begin("clinic")
    sites.at(1, "clinic")
    (workspace / "clinic-data").rename(workspace / "gone")
    sites.release(1)
    sites.ends(process, code)
    assert ("the export has no samples" in sites.story()) == bool(code)
    assert (sites.dir / "export/evaluation").exists() == (not code)


@pytest.mark.parametrize("verb", ["plan", pytest.param("rehearse", marks=FULL)])
def test_trials_open_only_the_sources_of_this_machine(workspace, forked, verb):
    sites = Sites(workspace, {"cloud": 1, "clinic": 1}, 30)
    (workspace / "clinic-data/patients.json").unlink()
    result = harness.viaduct(verb, sites.spec)
    assert result.returncode == 0 and "patients" not in result.stderr, result.stderr
