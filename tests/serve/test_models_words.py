"""What `viaduct models` prints and takes by default, and the files that people give it."""
import json
import os
import re
import shlex
import subprocess

import harness
import pytest
from serve_rig import Models, exported

LABELS = [b"cat\ndog\n", b"\xef\xbb\xbfcat\r\ndog", b"cat\ndog\n \n\n",
          "cat\r\ndog\r\n".encode("utf-16")]


@pytest.fixture
def models(workspace, program):
    return Models(workspace / "our models")


def run_of(models, name, **options):
    return exported(models.root.parent / name, "gguf", {"model.gguf": name.encode()}, **options)


def test_register_takes_the_name_of_the_spec(models):
    spec = run_of(models, "run") / "spec.yaml"
    spec.write_text(json.dumps({**json.loads(spec.read_text()), "export": {"model": "chat"}}))
    assert models("register", spec.parent).stdout == "chat version 1\n"


def test_printed_commands_work_when_pasted(models):
    models.register(run_of(models, "run"))
    for words in ("show", "none"), ("promote", "none", 1), ("serve", "small"):
        advice = re.search(r"viaduct (models \w[^`\n]*)", models(*words, code=4).stderr)[1]
        subprocess.run([harness.PROGRAM, *shlex.split(advice)], check=True)
    assert models.champion() == 1


def test_a_killed_server_does_not_count(models):
    models("promote", "small", models.register(run_of(models, "first")))
    second = models.register(run_of(models, "second"))
    status = models.root / "live/small/server-host-1.json"
    status.parent.mkdir(parents=True)
    status.write_text('{"url": "http://host", "champion": 1, "canary": 2, "share": 10}')
    assert "the canary, version 2, gets 10 %" in models("show", "small").stdout
    os.utime(status, (0, 0))
    before = models.shown()
    assert "no server" in models("rollout", "small", second, code=4).stderr
    assert "http://host" not in models("show", "small").stdout and models.shown() == before


def test_a_pair_of_language_models_is_scored_once(models, workspace):
    for name in "abc":
        models.register(run_of(models, name, metric="perplexity", score=20.0))
    assert "perplexity 20.0000 on plain text" in models("ls").stdout
    answer = json.dumps({"metric": "perplexity", "candidate": 27, "champion": 20, "samples": 9,
                         "drop": 0.1, "low95": -0.15, "max_drop": 0.02, "passed": False})
    python, calls, env = workspace / "python3", workspace / "calls", {"PATH": str(workspace)}
    python.write_text(f"#!/bin/sh\nprintf x >> '{calls}'\necho '{answer}'\n")
    python.chmod(0o755)
    models("promote", "small", 1)
    tries = (2, 0.02, 3, 1), (2, 0.12, 3, 1), (3, 0.02, 3, 2), (2, 0.2, 0, 2)
    for version, limit, code, scored in tries:
        said = models("promote", "small", version, "--max-drop", limit, code=code, env=env).stderr
        assert "loss +10.00 %" in said and len(calls.read_text()) == scored
    models("promote", "small", 3, code=3, env=env)      # against another champion
    assert len(calls.read_text()) == 3
    models("verify")


def test_class_names_from_any_editor(models, workspace):
    for i, data in enumerate([*LABELS, b"dog\ncat\n"]):
        (workspace / "labels.txt").write_bytes(data)
        run = run_of(models, f"run{i}", serve={"labels": str(workspace / "labels.txt")})
        models("promote", "small", models.register(run), code=0 if data in LABELS else 3)
