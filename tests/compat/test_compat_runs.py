"""Run directories, checkpoints, exports and registries of each release, used by today's build."""
import contextlib
import json
import os
import shutil
import signal
import sqlite3
import subprocess
from pathlib import Path

import harness
import pytest
from releases import FIRST, RELEASES, TODAY, cases, release
from stored import EPOCH_STEPS, lose_checkpoints_after, write_job

EXPORT = {"to": ["onnx", "safetensors", "triton"], "prune": {"sparsity": 0.5, "epochs": 1},
          "quantize": {"images": 16}, "gate": {"max_drop": 1}, "registry": "models"}
LONG_NAME = "7" + "x" * 61  # too long for Kubernetes once it begins with a letter


@pytest.fixture(scope="module", params=cases(RELEASES))
def original(request):
    """A release, and the folder in which it trained two epochs, pruned, exported and promoted."""
    old = release(request.param)
    with harness.workspace() as top:
        folder = write_job(Path(top) / "job", export=EXPORT)
        old.train(folder)
        old.call("models", "register", "run", "--model", LONG_NAME, cwd=folder)
        for words in (["small", 1], ["small", 1, "--alias", "canary"], [LONG_NAME, 1]):
            old.call("models", "promote", *words, cwd=folder)
        folder.rename(folder.with_name("original"))
        yield old, folder


@pytest.fixture
def stored(original):
    """A fresh copy of that folder, at the path where it was made."""
    old, folder = original
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(folder.with_name("original"), folder, symlinks=True)
    return old, folder


def test_readers_say_the_same(stored):
    old, folder = stored
    checkpoint = "run/ckpt/cloud/step-00000008"
    for words in (["ckpt", "ls", "run"], ["ckpt", "show", checkpoint],
                  ["ckpt", "verify", checkpoint], ["eval", "run"],
                  ["eval", checkpoint, "--data", "job.yaml"],
                  ["eval", "run/export/float/model.onnx", "--data", "job.yaml"],
                  ["eval", "run/export/quantized/model.onnx", "--data", "job.yaml"]):
        assert TODAY.json(*words, cwd=folder) == old.json(*words, cwd=folder), words
    assert TODAY.json("status", "run", cwd=folder)["step"] == 3 * EPOCH_STEPS
    lines = [build.call("logs", "run", "--json", cwd=folder).stdout for build in (old, TODAY)]
    assert lines[0] and len(lines[1].splitlines()) >= len(lines[0].splitlines())
    (folder / "run/report.html").unlink()
    TODAY.call("report", "run", cwd=folder)
    assert harness.report(folder / "run")["weights_sha256"][:12] in (
        folder / "run/report.html").read_text()


def test_completed_run_stays_and_exports_again(stored):
    _, folder = stored
    was, metrics = harness.report(folder / "run"), (folder / "run/metrics.jsonl").read_text()
    assert TODAY.train(folder, "--resume")["weights_sha256"] == was["weights_sha256"]
    assert (folder / "run/metrics.jsonl").read_text() == metrics
    TODAY.call("export", "run", cwd=folder)
    now = harness.report(folder / "run")
    assert now["final"] == was["final"]
    assert now["export"]["float"]["accuracy"] == was["export"]["float"]["accuracy"]
    TODAY.call("models", "verify", cwd=folder)


def test_an_audit_says_what_was_not_recorded(stored):
    old, folder = stored

    def of_the_log():
        result = harness.viaduct("audit", folder / "run", "--json")
        assert result.returncode == 1, result.stderr
        return "".join(each["text"] for each in json.loads(result.stdout)["findings"]
                       if (each["topic"], each["result"]) == ("log", "attention"))

    assert "There is no audit log" in of_the_log() if old.is_early else not of_the_log()
    TODAY.train(folder, "--resume", "--from", EPOCH_STEPS)
    assert "after the start of the run" in of_the_log() if old.is_early else not of_the_log()


def test_a_long_log_gets_a_digest(original, workspace):
    old, _ = original
    train = {"steps": 2200, "batch": 2, "lanes": 1, "optimizer": {"name": "sgd", "lr": 0.01}}
    folder = write_job(workspace / "job", export=None, train=train, sites=harness.one_site(1),
                       checkpoint={"every": "1000 steps", "keep": 9})
    was, metrics = old.train(folder), (folder / "run/metrics.jsonl").read_text()
    assert TODAY.train(folder, "--resume", "train.steps=2210")["samples"] == 4420
    assert (folder / "run/metrics.jsonl").read_text().startswith(metrics)
    with contextlib.closing(sqlite3.connect(folder / "run/log/decisions.db")) as log:
        assert log.execute("PRAGMA user_version").fetchone() == (4,)
    now = TODAY.train(folder, "--resume", "--from", "2000")
    assert (now["weights_sha256"], now["ledger"]) == (was["weights_sha256"], was["ledger"])
    assert now["final"] == pytest.approx(was["final"])


def tensors(run):
    """The bytes of the exported weights, without the header."""
    data = (run / "export/float/model.safetensors").read_bytes()
    return data[8 + int.from_bytes(data[:8], "little"):]


@pytest.mark.parametrize("step", [8, 14], ids=["training", "pruning"])
def test_earlier_checkpoint_gives_the_same_weights(stored, step):
    _, folder = stored
    was, pruned = harness.report(folder / "run"), tensors(folder / "run")
    lose_checkpoints_after(folder / "run", step)
    now = TODAY.train(folder, "--resume", *(["export=null"] if step == 8 else []))
    assert harness.events(folder / "run", "resumed")[0]["step"] == step
    if step == 8:
        assert now["weights_sha256"] == was["weights_sha256"]
    else:
        assert tensors(folder / "run") == pruned


@pytest.mark.parametrize("end", ["stopped", "killed"])
def test_interrupted_run_gives_the_same_weights(original, end, workspace):
    old, done = original
    folder = write_job(workspace / "job", export=None)
    run = folder / "run"
    process = old.start("run", "job.yaml", "--dir", run, "checkpoint.every=7 steps", cwd=folder,
                        failpoint="worker-reduce:stop:9")
    harness.wait_for(lambda: harness.step_of(run) == 8
                     and list(run.glob("ckpt/*/step-00000007/manifest.json")))
    if end == "killed":
        harness.kill_all(run)
        process.wait()
    else:
        paused = harness.wait_for(lambda: harness.paused_pids(run, "worker"))
        stop = old.start("stop", run, cwd=folder)
        harness.wait_for(lambda: stop.poll() is not None or '"stopping"' in old.call(
            "status", run, "--json", cwd=folder, code=None).stdout, every=0.1)
        for pid in paused:
            with contextlib.suppress(ProcessLookupError):  # the stop does not need the workers
                os.kill(pid, signal.SIGCONT)
        assert stop.wait() == 0
        process.wait()
        assert harness.report(run)["status"] == "stopped"
    now = TODAY.train(folder, "--resume")
    assert EPOCH_STEPS < harness.events(run, "resumed")[-1]["step"] < 2 * EPOCH_STEPS
    assert not harness.events(run, "damaged")
    assert [line["step"] for line in harness.json_lines(run / "metrics.jsonl")] == [*range(1, 13)]
    assert now["weights_sha256"] == harness.report(done.with_name("original") / "run")[
        "weights_sha256"]


@pytest.mark.parametrize("name", cases(RELEASES))
def test_token_and_joined_folder_still_admit(name, workspace):
    """One site joins with an unused token of the release, one with the certificate that it got."""
    old, address = release(name), f"127.0.0.1:{harness.free_ports(1)[0]}"
    sites = [{"name": "onprem"}, {"name": "known", "via": "join"}, {"name": "new", "via": "join"}]
    folder = write_job(workspace / "job", sites=sites, export=None,
                       coordinator={"listen": address, "address": address})
    run, tokens = folder / "run", {}
    for build, names, more in ((old, ["known"], []), (TODAY, ["known", "new"], ["--resume"])):
        before = len(harness.events(run, "site works"))
        process = build.start_slowly("run", "job.yaml", "--dir", run, "train.steps=100000", *more,
                                     "checkpoint.every=1000 steps", cwd=folder)
        step = harness.step_of(run)
        harness.wait_for(lambda step=step: harness.step_of(run) > step)
        tokens = tokens or {site: shutil.copy(old.call("token", run, "--site", site, cwd=folder)
                                              .stdout.strip(), workspace / f"{site}.token")
                            for site in ("known", "new")}
        visitors = [build.start("join", address, "--site", site, "--token", tokens[site], "--dir",
                                folder / site, cwd=folder) for site in names]
        wanted = before + len(names)
        harness.wait_for(lambda n=wanted: len(harness.events(run, "site works")) >= n)
        build.call("stop", run, cwd=folder)
        assert [p.wait(60) for p in (process, *visitors)] == [0] * (1 + len(names))
        if build is old:
            shutil.copytree(folder / "known", folder / "copy")

    # The site now has its own key. Its revocation also covers the keys from the release.
    assert not (folder / "known/state/tls/agent-known.key").exists()
    key, = (entry["key"] for entry in TODAY.json("access", run, cwd=folder)["access"]
            if entry["name"] == "known")
    TODAY.call("revoke", run, "--key", key, cwd=folder)
    TODAY.start_slowly("run", run / "spec.yaml", "--dir", run, "--resume", cwd=folder)
    assert TODAY.start("join", address, "--site", "known", "--token", tokens["known"], "--dir",
                       folder / "copy", cwd=folder).wait(harness.TIMEOUT_S) == 5


# ---- registries ----
def test_registry_is_whole_and_goes_on(stored):
    old, folder = stored
    shown = old.json("models", "show", "small", "--audit", cwd=folder)
    database = (folder / "models/registry.db").read_bytes()
    TODAY.call("models", "verify", cwd=folder)
    assert (folder / "models/registry.db").read_bytes() == database
    now = TODAY.json("models", "show", "small", "--audit", cwd=folder)
    for version in now["versions"] if old.is_early else ():
        assert version.pop("format") == "onnx"
        assert not any([version.pop(key) for key in (
            "signature", "method", "base_model", "metric", "score", "evaluation_sha256", "serve",
            "files_sha256")])
    for version in shown["versions"] if old.is_early else ():
        version.pop("signature", None)
    assert now == shown
    TODAY.call("export", "run", "export.quantize=null", "export.gate=null", cwd=folder)
    TODAY.call("models", "promote", "small", 2, "--expect", 1, "--max-drop", 1, cwd=folder)
    TODAY.call("models", "verify", cwd=folder)
    TODAY.call("models", "rollback", "small", "--expect", 2, cwd=folder)
    TODAY.call("models", "verify", cwd=folder)


def test_damage_of_any_registry_file_is_found(stored):
    old, folder = stored
    parts = ("serving/small", "triton/small", "triton/small.canary", "store/small")
    files = [path for part in parts for path in (folder / "models" / part).rglob("*")
             if path.is_file()]
    assert len(files) == (13 if old.is_early else 19)
    for path in files:
        intact = path.read_bytes()
        path.write_bytes(intact[:-2] + bytes([intact[-2] ^ 1]) + intact[-1:])
        result = TODAY.call("models", "verify", cwd=folder, code=3)
        assert str(path.relative_to(folder)) in result.stdout + result.stderr
        path.write_bytes(intact)
    TODAY.call("models", "verify", cwd=folder)


def test_registry_opens_for_a_user_who_may_only_read(stored):
    _, folder = stored
    database = folder / "models/registry.db"
    database.chmod(0o444)
    before = database.read_bytes()
    # root writes whatever the mode says, unless it gives up that right
    limited = ["setpriv", "--bounding-set=-dac_override"] if os.geteuid() == 0 else []
    for words in (["verify"], ["ls"], ["show", "small", "1"]):
        result = subprocess.run([*limited, TODAY.program, "models", *words], cwd=folder, text=True,
                                capture_output=True, check=False)
        assert result.returncode == 0, result.stderr
    assert "quantized" in result.stdout
    assert database.read_bytes() == before


def test_registry_made_under_a_closed_umask_is_whole(stored):
    old, folder = stored
    was = os.umask(0o077)
    try:
        old.call("models", "register", "run", "--registry", "private", cwd=folder)
        old.call("models", "promote", "small", 1, "--registry", "private", cwd=folder)
    finally:
        os.umask(was)
    TODAY.call("models", "verify", "--registry", "private", cwd=folder)


def test_int8_export_is_registered(stored):
    old, folder = stored
    result = TODAY.call("models", "register", "run", "--registry", "new", cwd=folder)
    assert ("VNNI" in result.stderr) == (old == release(FIRST))
    assert (folder / "new/store/small/1/model.onnx").read_bytes() == (
        folder / "run/export/quantized/model.onnx").read_bytes()


@pytest.mark.parametrize("name", cases(RELEASES))
def test_a_run_with_residency_goes_on_without_stored_samples(name, workspace):
    """A release checked that key, but did not store it."""
    old, key = release(name), "data.residency=[onprem, cloud]"
    folder = write_job(workspace / "job", export={"to": ["onnx"], "registry": "models"})
    was = old.train(folder, key)
    old.call("models", "promote", "small", 1, cwd=folder)
    assert TODAY.train(folder, "--resume", key)["weights_sha256"] == was["weights_sha256"]
    assert TODAY.train(folder, "--resume", key, "train.steps=24")["samples"] > was["samples"]
    TODAY.call("models", "promote", "small", 2, cwd=folder)
    TODAY.call("models", "verify", cwd=folder)
    assert not [*folder.glob("run/**/images.idx"), *folder.glob("models/**/images.idx")]
