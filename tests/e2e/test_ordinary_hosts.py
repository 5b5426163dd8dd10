"""Names, limits, terminals and files as people have them."""
import contextlib
import json
import os
import pty
import resource
import shlex
import shutil
import subprocess

import harness
import pytest

SPEC = "viaduct: v1\nname: job\nworker:\n  program: /bin/true\ntrain:\n  steps: 4\n  batch: 8\n"
MODEL = {"family": "mlp", "classes": 10, "input": [1, 8, 8], "hidden": 8}
LONGEST_NAME = ".".join(["h" * 63] * 3 + ["h" * 56, "test"])


def small(folder, steps=6, **top):
    return harness.spec(folder, **{
        "images": 512, "evaluate": 128, "model": MODEL, "export": None,
        "train": {"steps": steps, "batch": 16, "lanes": 2}, **top})


def script_spec(folder):
    """The clone may lie where other users cannot read."""
    trainer = shutil.copy(harness.driver("own_trainer"), folder)
    shutil.copy(harness.ROOT / "libviaduct.so.1", folder)
    (folder / "job.yaml").write_text(SPEC.replace("/bin/true", trainer) + "export: null\n")
    return folder / "job.yaml"


def as_member(user, folder, program, *args, **options):
    os.chown(folder, 0, 54000)
    folder.chmod(0o2775)
    return subprocess.run([shutil.copy(program, folder), *args], user=user, group=user,
                          extra_groups=[54000], umask=0o002, cwd=folder, capture_output=True,
                          env={"LD_LIBRARY_PATH": str(folder)}, text=True, timeout=120,
                          check=False, **options)


def validate(folder, text, *args, **env):
    path = folder / "job.yaml"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return harness.viaduct("validate", path, *args, env=harness.environment(**env))


@pytest.mark.parametrize(("text", "place", "cause"), [
    (SPEC.replace("  batch", "\tbatch"), "7:1", "indented with a tab"),
    (SPEC.replace("  program", "\tprogram"), "4:1", "indented with a tab"),
    (f"```yaml\n{SPEC}```\n", "1:1", "Markdown"),
    (f"{SPEC}```\n", "8:1", "Markdown"),
    (SPEC.replace("name: ", "name:\u00a0"), "2:6", "no-break space"),
    (SPEC.replace("batch: ", "batch:\u00a0"), "7:9", "no-break space"),
    (SPEC.replace("steps: ", "steps:\u00a0"), "6:9", "no-break space"),
    (SPEC.replace("  steps", "\u00a0\u00a0steps").replace("  b", "\u00a0\u00a0b"), "6:1",
     "no-break space"),
    (SPEC.replace("name: job", "name: \u201cjob\u201d"), "2:7", "typographic quotes"),
    (SPEC.replace("name", "\u200bname"), "2:1", "invisible character"),
    (SPEC.replace("train:", "<<<<<<< HEAD\ntrain:"), "5:1", "merge conflict"),
    (SPEC.encode("utf-16")[:-1], "1:1", "UTF-16")], ids=lambda value: str(value)[:12])
def test_what_an_editor_left_in_a_spec_is_named(tmp_path, text, place, cause):
    done = validate(tmp_path, text)
    assert done.returncode == 2
    assert f"job.yaml:{place}: " in done.stderr
    assert cause in done.stderr


def test_a_spec_above_its_limit_is_an_invalid_spec(tmp_path, program):
    text = SPEC + "#" * 2**20
    assert validate(tmp_path, text).returncode == 2
    piped = subprocess.run([program, "run", "-"], input=text.encode(), capture_output=True,
                           check=False)
    assert piped.returncode == 2


def test_values_up_to_the_limit_of_linux_arrive_and_longer_ones_are_refused(workspace):
    longest, path = "x" * 131071, "/opt/module/bin:" * 500 + os.environ["PATH"]
    script = workspace / "train.sh"
    script.write_text(f'#!/bin/sh\necho "${{#1}} $LONG" > {shlex.quote(str(workspace))}/seen\n'
                      f'exec {shlex.quote(str(harness.driver("own_trainer")))}\n')
    script.chmod(0o755)
    spec = {"viaduct": "v1", "name": "job", "train": {"steps": 2, "batch": 8}, "export": None,
            "worker": {"program": str(script), "args": [longest], "env": {"LONG": "${LONG}:."}}}
    assert validate(workspace, json.dumps(spec), LONG=path).returncode == 0
    done = harness.run(workspace / "job.yaml", workspace / "run", LONG=path)
    assert done.returncode == 0, done.stderr
    assert (workspace / "seen").read_text() == f"131071 {path}:.\n"
    for key, value in (("args", [longest + "x"]), ("env", {"A": longest[1:]})):
        done = validate(workspace, json.dumps({**spec, "worker": {"program": "/bin/true",
                                                                  key: value}}))
        assert done.returncode == 2
        assert "it has 131072 bytes, and Linux passes at most 131071" in done.stderr


@pytest.mark.parametrize(("first_line", "cause"), [
    ("#!/bin/sh\r", "Windows line ends"), ("#!/gone/venv/bin/python", "/gone/venv/bin/python")])
def test_a_script_whose_interpreter_cannot_start_is_refused(tmp_path, first_line, cause):
    (tmp_path / "train.sh").write_bytes(f"{first_line}\ntrue\n".encode())
    (tmp_path / "train.sh").chmod(0o755)
    done = validate(tmp_path, SPEC.replace("/bin/true", "train.sh"))
    assert done.returncode == 2
    assert cause in done.stderr


def test_labels_that_count_from_1(tmp_path):
    spec, labels = small(tmp_path), tmp_path / "labels"
    labels.write_bytes(b"\0\0\x08\x01" + (512).to_bytes(4, "big")
                       + bytes(1 + i % 10 for i in range(512)))
    done = harness.viaduct("validate", spec, f"data.train.labels={labels}")
    assert done.returncode == 2
    assert "no label is 0, so these labels count from 1" in done.stderr
    assert "no label is 0" not in harness.viaduct("validate", spec, "model.classes=9").stderr


def test_a_limit_on_file_size_is_named(workspace, program):
    done = subprocess.run(
        [program, "run", small(workspace, steps=10**6), "--dir", workspace / "run"],
        env=harness.environment(), capture_output=True, text=True, timeout=300, check=False,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (1_024_000, 1_024_000)))
    assert done.returncode == 3
    assert "`ulimit -f` limits each file to 1.0 MB" in done.stderr
    assert "ulimit -f" in harness.report(workspace / "run")["error"]


def test_limits_on_open_files_and_processes_are_named(workspace, program):
    """Needs root, to become a user whose processes are limited."""
    def limit():
        resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
        resource.setrlimit(resource.RLIMIT_NPROC, (1, 1))
    done = as_member(54320, workspace, program, "run", script_spec(workspace), preexec_fn=limit)
    assert done.returncode != 0
    assert "`ulimit -n` allows only 100" in done.stderr
    assert "`ulimit -u`" in done.stderr


def test_too_few_open_files_are_refused_with_a_number_that_is_enough(workspace, program):
    spec = harness.tiny_spec(workspace, images=256, export=None,
                             train={"steps": 4, "batch": 32, "lanes": 8},
                             sites=[{"name": name, "ranks": 4} for name in "ab"])

    def start(files):
        return subprocess.run(
            [program, "run", spec, "--dir", workspace / "run"], env=harness.environment(),
            capture_output=True, text=True, check=False, timeout=120,
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (16, files)))

    refused = start(30)
    assert (refused.returncode, (workspace / "run").exists()) == (2, False), refused.stderr
    needed = int(refused.stderr.partition("needs at least ")[2].partition(";")[0])
    assert not harness.complete(workspace / "run", start(needed))
    assert harness.report(workspace / "run")["restarts"] == []


def test_two_members_of_a_group_start_runs_in_its_folder(workspace, program):
    """Needs root. The users have no entry in /etc/passwd, and no HOME."""
    spec = script_spec(workspace)
    for user in (54321, 54322):
        done = as_member(user, workspace, program, "run", spec, f"name=of-{user}")
        assert done.returncode == 0, done.stderr
        assert not (workspace / f"runs/of-{user}").stat().st_mode & 0o022


def on_terminal(program, *args, **env):
    ours, theirs = pty.openpty()
    base = {name: value for name, value in harness.environment().items()
            if name not in ("NO_LIVE", "NO_COLOR")}
    process = subprocess.Popen([program, *args], stdin=theirs, stdout=theirs, stderr=theirs,
                               env={**base, **env})
    os.close(theirs)
    said = b""
    with contextlib.suppress(OSError):      # EIO: the other end is closed
        while chunk := os.read(ours, 65536):
            said += chunk
    os.close(ours)
    assert process.wait(timeout=60) == 0, said
    return said


def test_a_dumb_terminal_gets_no_escape_codes(workspace, program):
    spec, run = small(workspace), workspace / "run"
    slow = {"VIADUCT_FAILPOINT": harness.paced(lane_ms=150)}
    assert b"\033" not in on_terminal(program, "run", spec, "--dir", run, TERM="dumb", **slow)
    for words in (("top",), ("top", "--once"), ("logs",), ("status",)):
        assert b"\033" not in on_terminal(program, *words, run, TERM="dumb")
    assert b"\033" in on_terminal(program, "run", spec, "--dir", workspace / "other",
                                  "train.steps=40", TERM="xterm", **slow)


@pytest.mark.parametrize("with_door", [True, False])
def test_host_names_of_253_characters(workspace, program, with_door):
    """Needs root: the run and the machine that joins get their own /etc/hosts."""
    assert len(LONGEST_NAME) == 253
    (workspace / "hosts").write_text(f"127.0.0.1 localhost\n127.0.0.1 {LONGEST_NAME}\n")
    within = ["unshare", "-m", "sh", "-ec", 'mount --bind "$0" /etc/hosts; exec "$@"',
              str(workspace / "hosts")]
    address, first = f"{LONGEST_NAME}:{harness.free_ports(1)[0]}", "s" * 63
    home = {"name": first, "ranks": 1, "ps_shards": 1, **({"door": address} if with_door else {})}
    coordinator = {"door": first} if with_door else {"listen": address, "address": address}
    coordinator["metrics"] = f"{LONGEST_NAME}:0"
    spec = small(workspace, steps=10**7, coordinator=coordinator,
                 sites=[home, {"name": "edge", "via": "join", "ranks": 1, "ps_shards": 1}])
    run = workspace / "run"
    started = harness.start(spec, run, within=within, failpoint=harness.paced(lane_ms=25))
    harness.wait_for(lambda: harness.step_of(run) > 0, story=run)
    token = workspace / "token"         # as it arrives by way of a Windows machine
    token.write_bytes((run / "state/tokens/edge.token").read_bytes().replace(b"\n", b"\r\n"))
    joined = subprocess.Popen([*within, program, "join", "--site", "edge", "--token", token,
                               "--dir", workspace / "edge"], env=harness.environment())
    try:
        harness.wait_for(lambda: harness.events(run, "site joined"), story=run)
        step = harness.step_of(run)
        harness.wait_for(lambda: harness.step_of(run) > step + 20, story=run)
        status = json.loads(harness.viaduct("status", run, "--json").stdout)
        assert status["metrics"].endswith("/metrics")
    finally:
        joined.terminate()
        joined.wait(timeout=60)
        started.terminate()
        started.communicate(timeout=60)
    assert not harness.events(run, "dead")
    longer = harness.viaduct("validate", spec, f"sites.0.door=h{address}")
    assert "at most 253" in longer.stderr
