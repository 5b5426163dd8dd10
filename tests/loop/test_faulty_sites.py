"""A faulty site harms nobody, and a loss spike rolls the run back if the spec asks for that."""
import json
import re
import socket

import harness
import pytest
import torch
from loop import own_runs
from loop.encrypted_runs import files_with, new_key

LOCAL = {"mode": "local", "every": 4, "growth": 0}
OVERLAP = {**LOCAL, "overlap": 2, "codec": "int8"}
TOP_K = {**LOCAL, "overlap": 2, "codec": "top-k", "density": 0.25}
QUORUM = {"quorum": 2}      # growth can be a fault, but nobody is left out
ROLLBACK = {"on_spike": "rollback"}
WEIGHTS = {"to": ["safetensors"], "script": "skip"}
BATCH, GOOD_LOSS = 8, 0.15
full = pytest.mark.full


def train(folder, *words, between=None, ranks=(1, 1), epochs=2, how=own_runs.completed, **top):
    spec = own_runs.write_spec(folder, own_runs.HERE / "faulty_job.py", folder, *words, ranks=ranks,
                               **top, **({"sync": {"between": between}} if between else {}))
    return how(spec, FAULTY_EPOCHS=str(epochs), FAULTY_RANKS=str(sum(ranks)))


def told(report, kind):
    return [each for each in report.get("notices") or [] if each["kind"] == kind]


def kinds(report):
    return {each["kind"] for each in report.get("notices") or []} - {"changes_not_sent", "overhead"}


def assert_same(found, wanted):
    torch.testing.assert_close(found, wanted, rtol=0, atol=0)


def result(folder):
    """That all ranks have, and that is well trained."""
    first, *others = [torch.load(path) for path in sorted(folder.glob("[abc]?.pt"))]
    for other in others:
        assert_same(other, first)
    assert first["loss"] < GOOD_LOSS and first["average.weight"].norm() < 10
    return first


def ledger(passes, skipped):
    return {"passes": passes, "missing": 0, "duplicated": 0, "skipped": skipped}


@pytest.mark.parametrize(("between", "ranks", "words"), [
    (LOCAL, (1, 1), []), (OVERLAP, (1, 1), []), pytest.param(TOP_K, (1, 1), [], marks=full),
    pytest.param(LOCAL, (2, 2), ["fsdp"], marks=full)], ids=["plain", "overlap", "top-k", "fsdp"])
def test_a_bad_round_reaches_nobody_also_with_kills(workspace, forked, between, ranks, words):
    options = {"between": between | QUORUM, "ranks": ranks, "checkpoint": {"every": "12 steps"}}
    words = [*words, "nan:a:12", "huge:b:42", "nan:a:63"]
    report = train(workspace / "calm", *words, **options)
    sites = "abba" if "overlap" in between else "aba"   # a round has begun before b's verdict
    assert [each["site"] for each in told(report, "round_dropped")] == list(sites)
    assert kinds(report) == {"round_dropped"}
    assert report["ledger"] == ledger(2, (len(sites) + 1) * 4 * BATCH * ranks[0])
    killed = train(workspace, *words, "kill:a:14", "kill:a:16", "kill:b:44", **options)
    assert len(list(workspace.glob("killed-*"))) == 3 and killed["ledger"] == report["ledger"]
    assert_same(result(workspace), result(workspace / "calm"))


@pytest.mark.parametrize(("word", "cause", "rounds"), [
    ("nan:a:9:999", "3 rounds in a row", 2), ("memory:b:9", "changed by themselves", 0)])
def test_a_site_that_keeps_failing_is_sent_away(workspace, forked, word, cause, rounds):
    report = train(workspace, word, between=LOCAL)
    (notice,) = told(report, "site_failed")
    assert notice["site"] == word.split(":")[1] and cause in notice["text"]
    assert f"(node {socket.gethostname().partition('.')[0]})" in notice["text"]
    assert {"skipped": 0, **report["ledger"]} == ledger(2, rounds * 4 * BATCH)
    result(workspace)


def assert_replays(folder, *words, between, **options):
    """Returns the kinds of the record's lines. The last one has the hash of the weights."""
    record = (folder / "run/rounds.txt").read_text()
    report = train(folder / "again", *words, between={**between, "replay": record}, **options)
    assert (folder / "again/run/rounds.txt").read_text() == record
    assert report["ledger"] == harness.report(folder / "run")["ledger"]
    assert not told(report, "site_failed")
    return [line.split("/")[1] for line in record.split()]


@full
@pytest.mark.parametrize("again", [[], ["nan:a:48:999"]], ids=["sound", "faulty"])
def test_a_replay_repeats_what_faults_have_caused(workspace, forked, again):
    train(workspace, "huge:b:26", "nan:a:48:999", between=OVERLAP, train=ROLLBACK)
    assert {"void", "drop"} < set(assert_replays(workspace, *again, between=OVERLAP,
                                                 train=ROLLBACK))


@full
def test_a_replay_repeats_a_rollback_without_its_nan(workspace, forked):
    options = {"between": {}, "epochs": 1, "train": ROLLBACK}
    train(workspace, "nan:b:15", **options)
    assert "rollback" in assert_replays(workspace, **options)


@pytest.mark.parametrize(("between", "kind"), [
    (LOCAL, "resume-open"), pytest.param({}, "resume", marks=full)], ids=["local", "sync"])
def test_a_replay_repeats_a_resume_with_other_sites(workspace, forked, between, kind):
    """Site b is sent away, and the resume brings it back."""
    options = {"between": between, "epochs": 1}
    train(workspace, "away:b:9", "raise:a:22", how=own_runs.failed, **options)
    train(workspace, how=lambda spec, **more: own_runs.completed(spec, "--resume", **more),
          **options)
    assert kind in assert_replays(workspace, **options)


def test_the_run_stops_if_all_sites_fail(workspace, forked):
    assert "no site has a sound round" in train(workspace, "nan:ab:9", between=LOCAL,
                                                how=own_runs.failed)


@pytest.mark.parametrize(("ranks", "word"), [
    ((1, 1, 1), "flip"), ((1, 1), "huge"), pytest.param((1, 1, 1), "huge", marks=full)])
def test_a_faulty_first_site_gets_the_weights_of_the_others(workspace, forked, ranks, word):
    options = {"checkpoint": {"every": "20 steps"}, "epochs": 1, "ranks": ranks, "train": ROLLBACK}
    train(workspace / "calm", **options)
    (notice,) = told(train(workspace, f"{word}:a:19", "kill:a:10", **options), "site_outvoted")
    assert "at site a" in notice["text"] and "those of site b" in notice["text"]
    assert_same(*(torch.load(each / "a0.pt")["0.weight"]
                  for each in (workspace, workspace / "calm")))


def test_with_rollbacks_a_tie_stops_the_run(workspace, forked):
    assert "no majority" in train(workspace, "shift:a:19", how=own_runs.failed, train=ROLLBACK,
                                  checkpoint={"every": "20 steps"})


@pytest.mark.parametrize("ranks", [(1, 1, 1), pytest.param((1, 1), marks=full)])
def test_weights_that_the_script_sets_at_the_first_site_reach_all(workspace, forked, ranks):
    report = train(workspace, "data:a:9", "mask:a:14", "kill:a:17", "flip:a:29", ranks=ranks,
                   epochs=1, checkpoint={"every": "10 steps"})
    found = torch.load(workspace / "b0.pt")
    assert kinds(report) == {"weights_drifted"}
    assert found["0.weight"].std() > 5 and found["1.bias"][0] == -1e30


@pytest.mark.parametrize(("between", "words", "notices"), [
    (LOCAL, ["data:ab:42", "mask:b:48", "kill:b:50"], set()),
    (OVERLAP, ["data:b:42"], {"weights_grew"}),
    pytest.param(TOP_K | QUORUM, ["init:b:42"], set(), marks=full)], ids=["all", "unseen", "seen"])
def test_weights_that_the_script_sets_are_merged(workspace, forked, between, words, notices):
    report = train(workspace, *words, between=between, accept=sorted(notices) or None)
    assert kinds(report) == notices and "skipped" not in report["ledger"]
    assert torch.load(workspace / "b0.pt")["0.weight"].std() > 2


def test_no_majority_undoes_an_average_that_only_the_first_site_keeps(workspace, forked):
    options = {"checkpoint": {"every": "20 steps"}, "epochs": 1, "ranks": (1, 1, 1),
               "train": ROLLBACK}
    train(workspace / "all", **options)
    assert kinds(train(workspace, "lone", "kill:b:20", **options)) == {"weights_drifted"}
    assert_same(torch.load(workspace / "a0.pt"), torch.load(workspace / "all/a0.pt"))


def skipped_span(report):
    text = told(report, "rolled_back")[-1]["text"]
    first, last = re.search(r"steps (\d+) to (\d+)", text).groups()
    return int(first) - 1, int(last)


@pytest.mark.parametrize(("ranks", "words"), [
    ((1,), ["nan:a:125"]), ((1, 1), ["poison:b:125:165"]),
    pytest.param((2,), ["fsdp", "poison:a:125:165"], marks=full)], ids=["alone", "two", "fsdp"])
def test_a_rollback_equals_a_run_that_skips_those_batches(workspace, forked, ranks, words):
    report = train(workspace, *words, "kill:a:130", "kill:a:150", ranks=ranks, epochs=6,
                   train=ROLLBACK)
    first, end = skipped_span(report)
    assert (first, end) == (50, 130 if "nan" in words[-1] else 170)
    assert report["ledger"] == ledger(6, (end - first) * BATCH * sum(ranks))
    lines = map(json.loads, (workspace / "run/metrics.jsonl").read_text().splitlines())
    kept = [line["loss"] for line in lines if line["epoch"] == 6 and line["step"] > end]
    assert report["final"]["train_loss"] == pytest.approx(sum(kept) / len(kept), rel=1e-4)
    train(workspace / "skips", *words[:-1], f"skip:ab:{first}:{end}", ranks=ranks, epochs=6)
    assert_same(result(workspace), result(workspace / "skips"))


@full
def test_a_resume_from_before_a_rollback_counts_its_steps_again(workspace, forked):
    def resumed(spec, **env):
        return own_runs.completed(spec, "--resume", "--from", 160, **env)

    options = {"ranks": (1,), "epochs": 8, "train": ROLLBACK,
               "checkpoint": {"every": "80 steps", "keep": 9}}
    faulty = train(workspace, "nan:a:65", "nan:a:235", **options)
    assert len(told(faulty, "rolled_back")) == 2
    mended = train(workspace, "nan:a:65", how=resumed, **options)
    assert told(mended, "rolled_back") == told(faulty, "rolled_back")[:1]
    last = [line["loss"] for line in harness.json_lines(workspace / "run/metrics.jsonl")][-32:]
    assert mended["final"]["train_loss"] == pytest.approx(sum(last) / 32, rel=1e-4)
    again = train(workspace, "nan:a:65", "nan:a:235", how=resumed, **options)
    assert told(again, "rolled_back") == told(faulty, "rolled_back")
    assert again["final"]["train_loss"] == pytest.approx(faulty["final"]["train_loss"])


@pytest.mark.parametrize("between", [OVERLAP, pytest.param(LOCAL, marks=full)],
                         ids=["late", "plain"])
def test_local_steps_roll_back_to_the_same_bits_whatever_was_skipped(workspace, forked, between):
    options = {"between": between, "epochs": 7, "train": ROLLBACK}
    report = train(workspace / "calm", "nan:ab:5", "poison:a:140:185", **options)
    first, end = skipped_span(report)
    assert first <= 90 and end >= 185
    early = told(report, "rolled_back")[0]["step"]
    assert report["ledger"] == ledger(7, (early + end - first) * BATCH * 2)
    killed = train(workspace, "nan:ab:6", "poison:ab:140:185", f"kill:a:{early}", "kill:b:160",
                   f"kill:b:{end}", **options)
    assert killed["ledger"] == report["ledger"]
    assert_same(result(workspace), result(workspace / "calm"))


@pytest.mark.parametrize(("ranks", "words"), [
    ((1, 1), []), ((1, 1), ["forget:b:21"]),
    pytest.param((2, 2), ["fsdp", "raise:a:22"], marks=full)], ids=["seen", "met", "raised"])
def test_a_nan_of_synchronous_steps_is_traced_and_never_saved(workspace, forked, ranks, words):
    options = {"ranks": ranks, "checkpoint": {"every": "12 steps"}}
    train(workspace, "saved:ab:13", "nan:b:14", *words, how=own_runs.failed, **options)
    assert {int(each.name[5:]) for each in workspace.glob("run/ckpt/*/step-*")} == {12}
    report = harness.report(workspace / "run")
    origin = "In step 15, the loss was NaN or infinite only at site b."
    assert origin in told(report, "nan_spread")[0]["text"]
    assert words or origin in report["error"]
    if harness.FULL:
        train(workspace, "nan:b:14", *words[:1], train=ROLLBACK, **options,
              how=lambda spec, **more: own_runs.completed(spec, "--resume", **more))
        result(workspace)


@pytest.mark.parametrize(("name", "between"), [
    ("running_var", None), ("running_var", LOCAL), ("exp_avg_sq", OVERLAP)])
def test_a_spoiled_running_average_is_named_and_ends_no_run(workspace, forked, name, between):
    report = train(workspace, f"{name}:ab:14", *["bf16"] * bool(between), between=between, epochs=1,
                   export=WEIGHTS)
    is_sound = name != "running_var"
    assert (workspace / "run/export/float").exists() == is_sound
    assert "warning" not in report["export"]
    assert is_sound or "'1.running_var' is NaN or infinite" in report["export"]["missing"]
    assert f"{name}' is NaN or infinite" in told(report, "statistic_not_finite")[0]["text"]
    assert report["ledger"].get("skipped", 0) == 0


def test_a_placeholder_is_no_spoiled_running_average(workspace, forked):
    report = train(workspace, "placeholder", "fp64", ranks=(1,), epochs=1, train=ROLLBACK,
                   export=WEIGHTS)
    assert not kinds(report)
    assert "'2.running_mean' has NaN or infinity in" in report["export"]["warning"]
    assert "In all, 2 tensors have such values." in report["export"]["warning"]
    assert (workspace / "run/export/float/model.safetensors").exists()


@pytest.mark.parametrize("words", [["placeholder"], []])
def test_the_registry_repeats_the_warning_of_an_export(workspace, forked, words):
    train(workspace, *words, ranks=(1,), epochs=1, name="net",
          export={"to": ["onnx", "safetensors"]})
    for command in ("register", workspace / "run"), ("show", "net", "1"), ("promote", "net", "1"):
        done = harness.viaduct("models", *command, "--registry", workspace / "models")
        assert done.returncode == 0, done.stderr
        for text in "warning", "'2.running_mean' has NaN", "'state-average.0.spare' has NaN":
            assert (text in done.stderr) == bool(words), done.stderr


def test_a_spoiled_running_average_is_not_registered(workspace, forked):
    text = train(workspace, "running_var:a:14", "fp64", ranks=(1,), epochs=1, how=own_runs.failed,
                 export={"to": ["onnx"], "registry": str(workspace / "models")})
    assert "running_var' is NaN or infinite, so the model is broken" in text
    assert not list(workspace.rglob("model.onnx"))


@pytest.mark.parametrize("options", [
    {"ranks": (1,), "checkpoint": {"ram_every": 2}},
    pytest.param({"between": {**LOCAL, "every": 2}}, marks=full)])
def test_losses_of_nan_end_a_run_only_if_none_is_finite(workspace, forked, options):
    assert train(workspace / "gaps", "gaps", epochs=4, **options)["steps"] == 128
    assert "the loss is NaN" in train(workspace, "void", epochs=4, how=own_runs.failed, **options)


@pytest.mark.parametrize(("options", "kind"), [
    ({"between": OVERLAP}, "round_dropped"), ({}, "rolled_back")])
def test_a_spoiled_running_average_is_mended_like_a_weight(workspace, forked, options, kind):
    report = train(workspace, "running_var:a:6", "exp_avg_sq:b:14", train=ROLLBACK, **options)
    first, second = told(report, kind)
    assert "running_var" in first["text"] and "exp_avg_sq" in second["text"]
    result(workspace)


def test_with_synchronous_steps_the_site_that_causes_each_nan_is_sent_away(workspace, forked):
    report = train(workspace, "nan:b:15:999", epochs=3, train=ROLLBACK)
    assert [each["site"] for each in told(report, "site_failed")] == ["b"]
    assert report["ledger"] == ledger(3, 40 * BATCH * 2)
    result(workspace)


@full
@pytest.mark.parametrize("between", [{"wait": "10m"}, OVERLAP], ids=["sync", "local"])
def test_a_site_that_has_lost_its_state_in_a_spike_rolls_back_too(workspace, forked, between):
    report = train(workspace, "poison:ab:140:185", "forget:b:146", between=between, ranks=(1, 2),
                   epochs=8, train=ROLLBACK)
    first, end = skipped_span(report)
    assert first < 140 and end >= 185 and "global_batch_changed" in kinds(report)
    assert "weights_drifted" not in kinds(report)
    assert report["ledger"]["missing"] == report["ledger"]["duplicated"] == 0
    result(workspace)


@full
def test_a_run_that_a_nan_has_ended_resumes_with_the_key(workspace, forked):
    text = train(workspace, "nan:a:41", ranks=(1,), between=LOCAL, how=own_runs.failed)
    assert "NaN or infinite at site a" in text
    report = train(workspace, "nan:a:41", ranks=(1,), between=LOCAL, train=ROLLBACK,
                   how=lambda spec, **more: own_runs.completed(spec, "--resume", **more))
    assert skipped_span(report) == (40, 44) and report["ledger"] == ledger(2, 4 * BATCH)
    result(workspace)


@full
def test_an_encrypted_run_rolls_back_to_a_copy_from_its_checkpoint(workspace, forked, tmp_path):
    options = {"epochs": 1, "train": ROLLBACK}
    train(workspace / "plain", "nan:b:16", **options)
    options["encryption"] = {"key": str(new_key(tmp_path / "key"))}
    train(workspace, "raise:a:14", how=own_runs.failed, **options)
    report = train(workspace, "nan:b:16", **options,
                   how=lambda spec, **more: own_runs.completed(spec, "--resume", **more))
    assert skipped_span(report) == (0, 20)
    assert_same(torch.load(workspace / "a0.pt"), torch.load(workspace / "plain/a0.pt"))
    assert files_with(workspace / "plain/run/ckpt", b"exp_avg")
    assert not files_with(workspace / "run/ckpt", b"exp_avg")


def test_a_nan_in_the_last_steps_is_gone_before_the_script_evaluates(workspace, forked):
    report = train(workspace, "nan:a:126", ranks=(1,), epochs=4, train=ROLLBACK)
    assert skipped_span(report) == (50, 128) and report["final"]["train_loss"] is None
    result(workspace)


def test_a_spike_in_the_last_steps_is_named(workspace, forked):
    report = train(workspace, "poison:a:115:999", ranks=(1,), epochs=4, train=ROLLBACK)
    assert kinds(report) == {"ends_in_spike"}


def test_plan_counts_the_copies(workspace, forked):
    def seal_bytes(spec, **more):
        done = harness.viaduct("plan", spec, "--json", env=harness.environment(**more),
                               timeout=own_runs.TIMEOUT_S)
        assert "shared_memory_bytes" in done.stdout, done.stdout + done.stderr
        return json.loads(done.stdout)["sites"][0]["shared_memory_bytes"]

    options = {"ranks": (1,), "between": OVERLAP, "how": seal_bytes}
    assert train(workspace, train=ROLLBACK, **options) == pytest.approx(
        3 * train(workspace / "without", **options), rel=0.1)


def test_rollbacks_are_bounded(workspace, forked):
    assert "returned to step 50 30 times" in train(
        workspace, "poison:a:125:999", ranks=(1,), epochs=20, train=ROLLBACK, how=own_runs.failed)


@pytest.mark.parametrize("between", [None, {**OVERLAP, "every": 8, "growth": 8}],
                         ids=["sync", "local"])
def test_a_healthy_run_gets_no_alarm_and_trains_the_same(workspace, forked, between):
    for folder, top in ((workspace / "without", {}), (workspace, {"train": ROLLBACK})):
        report = train(folder, "moods", "scaler", between=between, epochs=7, **top)
        assert not kinds(report) and "skipped" not in report["ledger"]
    assert_same(torch.load(workspace / "a0.pt"), torch.load(workspace / "without/a0.pt"))


@full
@pytest.mark.parametrize("framework", ["trainer", "lightning", "accelerate"])
def test_a_framework_gets_past_a_nan_and_a_spike(workspace, forked, framework):
    report = own_runs.completed(own_runs.write_spec(
        workspace, own_runs.HERE / "spiking_job.py", workspace, framework, train=ROLLBACK,
        sync={"between": {**LOCAL, "every": 5}}), HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
    assert len(told(report, "round_dropped")) == 1 and skipped_span(report) == (50, 170)
    assert report["ledger"] == ledger(1, (5 + 2 * 120) * BATCH)
    assert report["final"]["train_loss"] < 1
    assert torch.load(workspace / "a0.pt") == torch.load(workspace / "b0.pt") < 0.03
