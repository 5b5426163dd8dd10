"""`viaduct audit` on a run of a built-in model: altered logs, and each check of its settings."""
import hashlib
import json
import os
import shutil
import subprocess
from pathlib import Path

import harness
import pytest
from audits import TRAIN, Audit, call, small_spec


@pytest.fixture(scope="module")
def trained():
    with harness.workspace() as folder:
        call("run", small_spec(folder), "--dir", Path(folder) / "run")
        yield Path(folder) / "run"


@pytest.fixture
def run(trained, workspace):
    return shutil.copytree(trained, workspace / "run", symlinks=True)


def resume(run, *words):
    call("run", run / "spec.yaml", "--dir", run, "--resume", "train.steps=8", *words)


def chained(entries):
    """As the manual describes it."""
    chain, text = "", ""
    for position, entry in enumerate(entries, 1):
        members = {**entry, "position": position}
        del members["chain"]
        line = json.dumps(members, separators=(",", ":"), ensure_ascii=False)
        chain = hashlib.sha256((chain + line).encode()).hexdigest()
        text += f'{line[:-1]},"chain":"{chain}"}}\n'
    return text, f"{len(entries)}:{chain}"


def test_an_untouched_log(run):
    audit, log = Audit(run), run / "audit.jsonl"
    assert chained(harness.json_lines(log)) == (log.read_text(), audit.report["head"])
    assert not audit.said("log", "damaged") + audit.said("log", "attention")
    assert f"(uid {os.geteuid()})" in audit.entries("started", "who")[0]
    assert sorted(audit.entries("read", "site")) == ["cloud", "onprem"]
    assert (audit.code, audit.said("storage", "passed")) == (1, "")
    assert audit.said("storage", "attention").count("are not encrypted") == 2
    assert "No process" in audit.said("ports", "unchecked") and not audit.said("ports", "passed")


def test_each_change_of_each_line_is_noticed(run):
    log = run / "audit.jsonl"
    lines = log.read_bytes().splitlines(keepends=True)
    for i, line in enumerate(lines):
        before, after = lines[:i], lines[i + 1:]
        for changed in (before, before + after, [*before, line[:-1]], [*before, line, line, *after],
                        [*before, line.replace(b'"who":"', b'"who":"x'), *after],
                        [*before, b"\0\xff" * 9000 + b"\n", line, *after],
                        [line, *before, *after] if i else [*after, line]):
            log.write_bytes(b"".join(changed))
            audit = Audit(run)
            assert (audit.code, audit.report["head"], audit.said("log", "passed")) == (3, None, "")


@pytest.mark.parametrize(("names", "later"), [
    (["audit.jsonl"], "damaged"), (["audit.jsonl", "state/audit-head"], "damaged"),
    (["state/audit-head"], "attention")])
def test_a_deletion_is_noticed_also_after_a_resume(run, names, later):
    for name in names:
        (run / name).unlink()
    assert Audit(run).code == 3
    resume(run)
    assert Audit(run).said("log", later)


def test_only_a_kept_head_shows_a_forged_log(run):
    kept = Audit(run).report["head"]
    resume(run)
    assert "match the head" in Audit(run, "--head", kept).said("log", "passed")
    text, head = chained([{**each, "who": "x"} for each in harness.json_lines(run / "audit.jsonl")])
    (run / "audit.jsonl").write_text(text)
    (run / "state/audit-head").write_text(head)
    (run / "log/run.jsonl").unlink()
    assert "could have rewritten" in Audit(run).said("log", "unchecked")
    assert Audit(run, "--head", kept).code == 3


def test_a_spec_that_is_edited_in_place(run):
    spec = run / "spec.yaml"
    spec.write_text(spec.read_text().replace("keep: ", "keep: 1"))
    assert "differ from those of the last start" in Audit(run).said("log", "attention")
    resume(run)
    assert Audit(run).entries("changed") == ["train.steps, checkpoint.keep"]
    assert not Audit(run).said("log", "attention")
    spec.write_text("[")
    assert {each["result"] for each in Audit(run).report["findings"]
            if each["topic"] != "log"} == {"unchecked"}


def test_a_log_that_cannot_be_written_stops_a_start(run):
    (run / "audit.jsonl").unlink()
    (run / "audit.jsonl").mkdir()
    assert "cannot add to the audit log" in call(
        "run", run / "spec.yaml", "--dir", run, "--resume", "train.steps=8", code=3).stderr
    assert harness.report(run)["steps"] == TRAIN["steps"]


def test_a_command_goes_on_without_the_log_and_the_audit_tells(run):
    (run / "state/audit-lock").unlink()
    (run / "state/audit-lock").mkdir()
    assert "cannot add" in call("ckpt", "convert", run, run.parent / "a.safetensors").stderr
    assert "could not be written: 1." in Audit(run).said("log", "attention")


def test_checkpoints_on_a_disk_that_is_not_mounted(run):
    shutil.rmtree(run / "ckpt")
    (run / "ckpt").symlink_to(run.parent / "scratch")
    audit = Audit(run)
    assert "such as ckpt" in audit.said("storage", "unchecked")
    assert "there are none" not in audit.said("storage", "note")
    assert not audit.said("files", "passed")


def test_each_way_of_weights_out_of_the_run(run):
    out = run.parent.resolve()
    call("export", run, "export.to=[safetensors]")
    call("export", run, "--out", out / "a")
    call("ckpt", "convert", run, out / "b.safetensors")
    resume(run)
    call("ckpt", "merge", *(run / "ckpt/cloud").glob("step-*"), "--out", out / "c")
    said = "\n".join(Audit(run).entries("exported"))
    assert "with other export.to" in said and all(f"to {out / name}" in said for name in "abc")


def test_file_modes(run):
    for name, mode in (("state", 0o755), ("state/tls", 0o711), ("state/tls/ca.key", 0o640),
                       ("spec.yaml", 0o666), (".", 0o700)):
        (run / name).chmod(mode)
    assert Audit(run).said("files", "passed")
    run.chmod(0o711)
    said = Audit(run).said("files", "attention")
    assert "change: 1, such as spec.yaml" in said and "read: 1, such as state/tls/ca.key" in said
    run.chmod(0o700)
    (run / "export").rename(run.parent / "elsewhere")
    (run / "export").symlink_to(run.parent / "elsewhere")
    assert "such as export/" in Audit(run).said("files", "attention")


def test_a_site_of_several_machines_has_links_in_plain(run):
    (run / "spec.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "a", "worker": {"program": "a.py"}, "parallel": "script",
        "sites": [{"name": "big", "via": "slurm", "nodes": 2, "ranks": 2}]}))
    audit = Audit(run)
    assert "machines of site big" in audit.said("links", "attention"), audit.report
    assert not audit.said("links", "passed")


def test_the_text_fits_80_columns_with_whole_words(run):
    text = call("audit", run, code=1).stdout.partition("HTML report")[0]
    assert not [line for line in text.splitlines() if len(line) > 80 and " " in line]
    assert all(each["text"] in " ".join(text.split()) for each in Audit(run).report["findings"])


def test_wrong_command_lines(run):
    call("audit", run / "none", code=4)
    for words in (["--head", "7:abc"], ["--head", "0:"], ["--out", run / "audit.jsonl"], [run]):
        call("audit", run, *words, code=2)
    assert "not written" in call("audit", run, "--out", run / "none/a.html", code=1).stderr


def test_the_report_in_a_browser(run):
    call("ckpt", "convert", run, run.parent / "<u>&amp;.safetensors")
    assert "no certification" in call("audit", run, code=1).stdout
    page = subprocess.run(
        ["chromium", "--headless", "--no-sandbox", "--disable-background-networking",
         "--host-resolver-rules=MAP * ~NOTFOUND", f"--user-data-dir={run.parent}/browser",
         "--dump-dom", (run / "audit.html").as_uri()],
        capture_output=True, text=True, check=True).stdout
    report = Audit(run).report
    assert page.count("<tr") == len(report["findings"]) + len(report["entries"]) + 1
    assert "&lt;u&gt;&amp;amp;.safetensors" in page
    assert report["head"] in page and "no certification" in page
