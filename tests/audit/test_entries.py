"""Each kind of entry gets into the one log of a run, and the checks agree with what happened."""
import os
import re
import shutil
import subprocess
from pathlib import Path

import harness
from audits import TRAIN, Audit, call, small_spec
from hub_runs import Hub


def test_the_life_of_a_run(workspace):
    run, registry = workspace / "run", workspace / "models"
    address = f"127.0.0.1:{harness.free_ports(1)[0]}"
    spec = small_spec(workspace, train={**TRAIN, "steps": 100_000},
                      sites=[{"name": "home"}, {"name": "edge", "via": "join"}],
                      coordinator={"listen": address, "address": address},
                      export={"to": ["onnx"], "registry": str(registry), "model": "small"})
    home = harness.start(spec, run, failpoint=harness.paced(lane_ms=30))
    harness.wait_for(lambda: harness.step_of(run))
    edge = subprocess.Popen([harness.PROGRAM, "join", "--token", run / "state/tokens/edge.token",
                             "--dir", workspace / "edge"])
    harness.wait_for(lambda: "edge" in Audit(run).entries("read", "site"), every=0.3)
    assert "a joined site" in call("status", workspace / "edge").stdout
    assert f"listens on {address}" in Audit(run).said("ports", "note")
    token = call("grant", run, "--user", "oncall", "--role", "operator").stdout.strip()
    call("login", "--token", token, "--dir", workspace / "remote")
    call("revoke", workspace / "remote", "--site", "edge", code=5)
    call("drain", run, "--site", "edge")
    edge.wait(harness.TIMEOUT_S)
    backup = (run / "state/access").read_bytes()
    assert "rekey" not in call("revoke", run, "--site", "edge").stderr
    call("stop", workspace / "remote")
    home.communicate(timeout=harness.TIMEOUT_S)
    call("run", spec, "--dir", run, "--resume", f"train.steps={harness.report(run)['steps'] + 2}")
    call("models", "promote", "small", 1, "--registry", registry)

    audit = Audit(run)
    assert not audit.said("log", "damaged") + audit.said("log", "attention")
    actions = iter(each["action"] for each in audit.report["entries"])
    assert all(action in actions for action in (        # in this order
        "started", "joined", "read", "granted", "refused", "drained", "revoked", "stopped", "ended",
        "changed", "started", "exported", "registered", "ended", "promoted")), audit.report
    for action in ("started", "changed", "drained", "revoked", "exported", "promoted"):
        assert f"(uid {os.geteuid()})" in audit.entries(action, "who")[0]
    assert audit.entries("stopped", "who")[0].startswith("oncall (operator")
    assert audit.entries("joined")[1].partition("key: ")[2][:32].encode() in backup.split()
    assert "revocation of site edge still holds" in audit.said("access", "passed")
    assert "oncall has had the role operator" in audit.said("access", "note")
    assert "belongs to a joined site" in Audit(workspace / "edge").said("log", "attention")
    (run / "state/access").write_bytes(backup)
    call("token", run, "--site", "edge")        # it knows of no revocation, so it lifts none
    assert "revocation of site edge is missing" in Audit(run).said("access", "attention")


def test_sources_and_ports_of_an_own_loop(workspace, forking_path, monkeypatch):
    worker = {"program": str(Path(__file__).with_name("sources_job.py")),
              "args": [str(workspace / "gates")], "env": {"API_KEY": "first0secret0value"}}
    job = Hub(workspace, (2,), ("clinic", "cloud"), worker=worker, export=None, data={"sources": [
        {"name": "patients", "share": 0.25, "residency": ["clinic"]},
        {"name": "web", "share": 0.75}]})
    processes = [job.run(), job.join("cloud")]      # its audit must find the rank itself
    monkeypatch.setenv("PATH", forking_path)
    processes.append(job.join("clinic"))
    port = job.at(2, "cloud")
    open_ports = Audit(workspace / "cloud").said("ports", "attention").splitlines()
    assert len(open_ports) == 1 and f"0.0.0.0:{port}." in open_ports[0]
    assert Audit(job.dir).said("ports", "passed")
    job.release(2)
    for process in processes:
        job.ends(process)
    audit = Audit(job.dir)
    assert sorted(zip(audit.entries("read", "site"), audit.entries("read"))) == [
        ("clinic", "patients"), ("clinic", "web"), ("cloud", "web")]
    assert "reading only at: clinic." in audit.said("data", "passed")
    assert not Audit(workspace / "cloud").said("data", "passed")

    again = job.run("--resume", "train.steps=9", "worker.env.API_KEY=other0secret0value")
    harness.kill_all(job.dir)
    again.wait()
    spec = job.dir / "spec.yaml"
    spec.write_text(re.sub(r"residency: \[.*?]", "residency: [cloud]", spec.read_text()))
    audit = Audit(job.dir)
    assert "worker.env.API_KEY" in audit.entries("changed")[0]
    assert "0secret0" not in str(audit.report)
    assert "But the log shows reading at: clinic." in audit.said("data", "attention")


def test_an_encrypted_run_passes_until_one_file_is_plain(workspace, monkeypatch):
    run, key = workspace / "run", workspace / "key"
    subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
    call("run", small_spec(workspace, encryption={"key": str(key)}, export={
        "to": ["onnx"], "registry": str(workspace / "models")}), "--dir", run)
    call("decrypt", run / "export/float", workspace / "plain")
    call("audit", run)
    assert Audit(run).said("storage", "passed").count("are encrypted") == 3
    assert Audit(run).entries("exported")[-1].endswith("/plain")

    next((run / "ckpt").rglob("*.age")).write_bytes(b"weights")
    key.chmod(0o644)
    spec = run / "spec.yaml"
    spec.write_text(spec.read_text().replace("checkpoint: {", 'checkpoint: {to: ["s3://abc/d"], '))
    monkeypatch.setenv("RCLONE_S3_ENDPOINT", "http://127.0.0.1:1")      # an audit never connects
    audit = Audit(run)
    assert "Checkpoints in this folder: 1 of" in audit.said("storage", "attention")
    assert "s3://abc/d" in audit.said("storage", "unchecked")
    assert "s3://abc/d is reached without TLS" in audit.said("links", "attention")
    assert "encryption key" in audit.said("files", "attention")


def test_plain_copies_and_a_new_key(workspace):
    run, out = workspace / "run", workspace / "run/plain"
    for name in ("old", "new"):
        subprocess.run(["age-keygen", "-o", workspace / name], check=True, capture_output=True)
    address = f"127.0.0.1:{harness.free_ports(1)[0]}"
    call("run", small_spec(workspace, encryption={"key": str(workspace / "old")},
                           sites=[{"name": "home"}, {"name": "edge", "via": "join"}],
                           coordinator={"listen": address, "address": address},
                           export={"to": ["onnx", "safetensors"]}), "--dir", run)
    files = [next(run.rglob(f"{name}*.age")) for name in ("model.onnx", "model.safet", "part-")]
    for words in (["decrypt", run / "export/float", out / "a"], ["export", run, "--out", out / "a"],
                  ["ckpt", "convert", run, out / "a.safetensors"],
                  *(["decrypt", file, out / "model.h5"] for file in files)):
        out.mkdir()
        call(*words)
        audit = Audit(run)
        assert "not encrypted, such as plain/" in audit.said("storage", "attention"), words
        assert "Exported" not in audit.said("storage", "passed")
        assert audit.entries("exported")[-1].startswith("a plain (not encrypted) copy")
        shutil.rmtree(out)
    assert "viaduct rekey" in call("revoke", run, "--site", "edge").stderr
    call("rekey", run, workspace / "new", "--skip-sites")
    assert "in registries keep the old key" in Audit(run).entries("changed")[-1]
    assert not Audit(run).said("storage", "attention")


def test_a_registry_before_the_first_export_and_after_its_loss(workspace):
    run, registry = workspace / "run", workspace / "models"
    spec = small_spec(workspace, train={**TRAIN, "steps": 100_000},
                      export={"to": ["onnx"], "registry": str(registry)})
    process = harness.start(spec, run, failpoint=harness.paced(lane_ms=30))
    harness.wait_for(lambda: harness.step_of(run))
    audit = Audit(run)
    call("stop", run)
    process.communicate(timeout=harness.TIMEOUT_S)
    assert "no registered model yet" in audit.said("storage", "note")
    assert "could not be read" not in audit.said("storage", "unchecked")
    call("run", spec, "--dir", run, "--resume", f"train.steps={harness.report(run)['steps'] + 2}")
    shutil.rmtree(registry)
    assert "could not be read" in Audit(run).said("storage", "unchecked")
