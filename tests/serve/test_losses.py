"""The commands of docs/manual/backups.md, on an encrypted run with a real S3 server."""
import importlib
import re
import shlex
import shutil
import subprocess

import harness
from serve_rig import Models


def commands_by_heading(root):
    def of_page(page):
        sections = (root / "docs" / page).read_text().replace("train.yaml", "job.yaml")
        return {text.split("\n")[0]: re.findall(r"^    viaduct (.*)", text, re.M)
                for text in sections.split("\n## ")[1:]}

    page = of_page("manual/backups.md")     # two of its sections link to their commands
    page["Prove a backup"] += of_page("manual/own-loop-failures.md")["Drill a backup"]
    page["A lost disk"][:0] = of_page("guide/failures.md")["Keep a backup"]
    return page


def test_each_command_of_the_page(root, program, workspace, s3):
    page, bucket, models = commands_by_heading(root), s3.address(), Models(workspace / "models")
    key, runs = workspace / "lost.key", workspace / "runs"

    def viaduct(line, code=0, cwd=workspace):
        for old, new in (("s3://bucket", bucket), ("/srv", workspace), ("/media/safe", workspace)):
            line = line.replace(old, str(new))
        result = subprocess.run([program, *shlex.split(line)], cwd=cwd, text=True,
                                capture_output=True, timeout=600, check=False)
        assert result.returncode == code, line + "\n" + result.stdout + result.stderr
        return result.stdout + result.stderr

    def follow(heading, more=""):
        return [viaduct(f"{line} {more}") for line in page.pop(heading)]

    def stored():
        return sorted(s3.rclone("lsl", s3.remote(bucket)).stdout.splitlines())

    subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
    shutil.copy(key, workspace / "first.key")
    harness.tiny_spec(workspace, encryption={"key": str(key)},
                      train={"steps": 40, "batch": 128},
                      checkpoint={"every": "20 steps", "to": [f"{bucket}/first"]},
                      export={"registry": str(models.root)})
    models("replicate", f"{bucket}/models")
    viaduct("run job.yaml --dir runs/first")
    viaduct("run job.yaml --dir runs/first --resume train.steps=60")
    models("promote", "small", 1)

    before = stored()
    assert all("\nsame: " in said for said in follow("Prove a backup"))
    assert stored() == before

    trial = workspace / "trial"
    shutil.copytree(runs, trial / "runs", symlinks=True)
    shutil.copy(workspace / "job.yaml", trial)
    (resume,) = page.pop("Copy or move a run")
    viaduct(f"{resume} train.steps=80 export.registry=null checkpoint.to=[s3://bucket/trial]",
            cwd=trial)
    assert harness.report(trial / "runs/first")["steps"] == 80
    assert set(before) < set(stored())

    weights = harness.report(runs / "first")["weights_sha256"]
    shutil.rmtree(runs / "first")
    from_the_store, _ = page.pop("A lost disk")      # the next test runs the second command
    viaduct(f"{from_the_store} train.steps=60")
    assert harness.report(runs / "again")["weights_sha256"] == weights

    shutil.rmtree(runs / "again/ckpt/cloud", ignore_errors=True)
    follow("A lost site", "train.steps=80")
    assert harness.report(runs / "again")["steps"] == 80

    s3.rclone("delete", s3.remote(bucket))
    viaduct("ckpt drill s3://bucket/first", code=4)
    follow("A lost store")

    shown = models.shown()
    shutil.rmtree(models.root)
    follow("A lost registry")
    assert models.shown() == shown

    key.unlink()
    viaduct("ckpt drill s3://bucket/first --spec job.yaml", code=5)
    assert "steps 81 to 88" in follow("A lost key")[0]
    assert not any(page.values())

    part = f"{bucket}/" + next(name for name in s3.names(bucket) if re.search("0080-.*part-", name))
    s3.write(part, s3.read(part)[::-1])
    assert "cannot be restored" in viaduct("ckpt drill s3://bucket/first --run runs/again", code=3)


def test_the_command_that_resumes_without_the_hub(root, program, workspace, forked, monkeypatch):
    monkeypatch.syspath_prepend(root / "tests/loop")
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    job = importlib.import_module("hub_runs").Hub(workspace, names=["cloud"],
                                                  checkpoint={"every": "5 steps"})
    for process in job.run(), job.join("cloud"):
        job.ends(process)
    weights = harness.report(job.dir)["weights_sha256"]
    (workspace / "cloud/ckpt/cloud/step-00000010").rename(workspace / "CHECKPOINT")
    for folder in job.dir, workspace / "cloud":
        shutil.rmtree(folder)

    _, line = commands_by_heading(root)["A lost disk"]
    job.dir = workspace / "runs/again"
    job.ends(job.start(*shlex.split(line)))
    assert [row["step"] for row in harness.json_lines(job.dir / "metrics.jsonl")] == [11, 12]
    assert harness.report(job.dir)["weights_sha256"] == weights
    assert (job.dir / "export/float/model.safetensors").exists()
