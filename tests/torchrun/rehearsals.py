"""Starts `viaduct rehearse` on an unchanged program, and checks that it changes no file."""
import json
import os
import shutil
import sys
from pathlib import Path

import harness

SCRIPTS = Path(__file__).with_name("scripts")


def snapshot(folder):
    return {path: (path.lstat().st_mtime_ns, path.is_file() and path.read_bytes())
            for path in (folder, *folder.rglob("*"))}


def rehearse(folder, args="", *words, script="rehearsed.py", resume="--resume=out/*.pt",
             saves="out", ranks=(1, 1), forking=None, env=None, **environment):
    """The finished process. FOLDER/user has the user's files, and `project` below it.

    forking: a path of forks.python().
    """
    user = folder / "user"
    for made in user / "project", folder / "tmp":
        made.mkdir(parents=True, exist_ok=True)
    worker = {"program": shutil.copy(SCRIPTS / script, user / "project"), "args": args.split(),
              "folder": str(user / "project")}
    if forking:
        worker.update(program=forking, args=[worker["program"], *worker["args"]])
        environment.update(TEST_SITECUSTOMIZE="1", TEST_PASS_SIGNALS="1", TEST_ENTER_MOUNTS="1")
    if env:
        worker["env"] = env
    if resume is not None:
        worker["resume_args"] = resume.split()
    (user / "spec.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "trial", "parallel": "torchrun", "worker": worker,
        "checkpoint": saves and {"folder": str(saves)}, "export": None,
        "sites": [{"name": name, "ranks": count} for name, count in zip("ab", ranks)]}))
    before = snapshot(user)
    environment.setdefault("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    result = harness.viaduct("rehearse", user / "spec.yaml", "--steps", 3, *words, timeout=900,
                             env=harness.environment(TMPDIR=str(folder / "tmp"), **environment))
    assert snapshot(user) == before
    assert not list(folder.glob("tmp/viaduct-scratch-*"))
    assert len(list(folder.glob("tmp/viaduct-rehearse-*"))) == (
        result.returncode in (1, 3) or bool(result.stdout and result.returncode)
        or "fails even undisturbed" in result.stderr)
    return result


def verdict(folder, wanted, args="", *words, **options):
    result = rehearse(folder, args, "--json", *words, **options)
    assert result.stdout, result.stderr
    said = json.loads(result.stdout)
    code = 2 if options.get("resume", "") is None else wanted != "same"
    assert (said["verdict"], result.returncode) == (wanted, code), result.stdout
    return said
