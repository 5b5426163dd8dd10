"""log.mask in whole runs, and the example that masks a text stream."""
import json
import os
import shutil
import signal
import subprocess
from pathlib import Path

import harness
import pytest
from audits import call
from hub_runs import Hub
from test_own_launchers import Job

MASK = {"mask": {"email": r"[\w.+-]+@[\w-]+(\.[\w-]+)+"}}


def leaky(folder):
    return {"program": str(Path(__file__).with_name("leaky_job.py")),
            "args": [str(folder / "gates")]}


def files_with(folder, word):
    """A joined site has a copy of this file."""
    return [str(path) for path in folder.rglob("*")
            if path.is_file() and path.suffix != ".py" and word in path.read_bytes()]


@pytest.mark.parametrize(("mask", "words"), [
    ({"a": "(x"}, "missing closing parenthesis"), ({"a": "x*"}, "matches an empty text"),
    ({"a": "\bx"}, "single quotes"), ({"a": "x\n"}, "one line"), ({"a": "x" * 2001}, "longer"),
    ({"a": None}, "no value"), ({"a b": "x"}, "name of a pattern"), (["x"], "a map of patterns"),
    ({f"a{i}": "x" for i in range(33)}, "the maximum is 32")])
def test_validate_refuses_a_bad_pattern(workspace, mask, words):
    job = Job(workspace, [{"name": "home"}], (), log={"mask": mask})
    assert words in call("validate", job.spec, code=2).stderr


def test_a_joined_site_prints_dies_and_fails(workspace):
    job = Hub(workspace, (2,), ["cloud"], worker=leaky(workspace), log=MASK)
    for name in ("die-cloud", "fail-cloud"):
        (job.gates / name).touch()
    run, cloud = job.run(), job.join("cloud")
    rank = job.at(2, "cloud")
    assert all(os.readlink(f"/proc/{rank}/fd/{fd}").startswith("pipe:") for fd in (1, 2))
    job.release(2)
    job.wait_for(lambda: "bad rows" in (job.dir / "events.jsonl").read_text())
    harness.viaduct("stop", job.dir)
    for process in (run, cloud):
        process.wait(harness.TIMEOUT_S)
    assert not files_with(workspace, b"patient4")
    printed = (workspace / "cloud/log/worker-cloud-0.out").read_text()
    assert all(f"{words} [email]***" in printed for words in ("in pieces", "of a child", "step 3"))
    for path in job.output, *(job.dir / n for n in ("events.jsonl", "report.json", "report.html")):
        assert all(f"{words} [email]***" in path.read_text()
                   for words in ("last words", "bad rows", "too long")), path


def test_masks_outlive_the_agent_and_reach_the_export(workspace, forked):
    job = Job(workspace, [{"name": "home"}], (2,), worker=leaky(workspace), log=MASK,
              export={"to": ["safetensors"], "script": "start"})
    run = job.run()
    job.wait_for((job.gates / "at-2-home").exists)
    os.kill(harness.processes(job.dir, "agent")[0][0], signal.SIGKILL)
    (job.gates / "die-home").touch()
    job.release(2)
    job.ends(run)
    job.ends(job.start("export", job.dir))
    assert not files_with(workspace, b"patient4") and not harness.below(workspace)
    assert "last words [email]" in (job.dir / "log/worker-home-0.out").read_text()
    assert "in pieces [email]" in (job.dir / "log/export-home-0.out").read_text()
    assert "in pieces [email]" in job.output.read_text()
    with (job.dir / "log/worker-home-0.out").open("a") as printed:
        printed.write("late: patient4@example.org\n" * 2)
    assert call("logs", job.dir).stdout.count("late: [email]***") == 2


def test_the_terminal_of_mpirun(workspace):
    job = Job(workspace, [{"name": "home", "via": "mpirun"}], (), worker=leaky(workspace), log=MASK)
    job.ends(job.run(before=["mpirun", "-n", "1"]))
    assert files_with(workspace, b"in pieces [email]") and not files_with(workspace, b"patient4")


def test_the_example_trains_on_masked_text(workspace, root, forked):
    subprocess.run(["bash", "tests/oracle/venv.sh", "presidio"], cwd=root, check=True)
    example = shutil.copytree(root / "jobs/examples/masking", workspace / "example")
    (workspace / "sitecustomize.py").write_text(
        "import os, sys\n"
        "sys.addaudithook(lambda event, _: event == 'socket.getaddrinfo' and os._exit(9))\n")
    env = {"PYTHONPATH": f"{workspace}:{root}/build/venv-oracle/presidio",
           "TEST_SITECUSTOMIZE": "1"}
    call("run", example / "spec.yaml", "--dir", workspace / "run", f"worker.env={json.dumps(env)}",
         "sites=[{name: onprem}]")
    report = harness.report(workspace / "run")
    assert (report["status"], report["restarts"]) == ("completed", [])
    printed = (workspace / "run/log/worker-onprem-0.out").read_text()
    rows = [line for line in printed.splitlines() if line.startswith("trained on:")]
    assert len(rows) == len((example / "tickets.txt").read_text().splitlines())
    assert not set("".join(rows)) & set("@*0123456789")
    for kind in ("EMAIL_ADDRESS", "PHONE_NUMBER", "CREDIT_CARD", "IBAN_CODE", "IP_ADDRESS"):
        assert f"<{kind}>" in printed
