"""No secret of a spec reaches a checkpoint, a log, a report, the terminal, or a file outside of
`state`. The trainer is a shell script around a C program; tests/loop has the PyTorch scripts."""
import json
import re
import shlex
import shutil
import subprocess

import harness
import pytest

KEY = "made-up-5f3a9c71d2"
RENEWED = "renewed-77b1e0aa94"
LITERAL = "correct horse"
PASSWORD = "tr0ub4dor"
SECRETS = (KEY, RENEWED, LITERAL, PASSWORD)
ENV = {"WANDB_API_KEY": "${WANDB_API_KEY}", "DB_PASSWORD": LITERAL, "OMP_NUM_THREADS": 1,
       "DATABASE": f"postgres://me:{PASSWORD}@db/x", "HEADER": "Bearer ${WANDB_API_KEY}"}
# What the script got is in a file whose name begins with "seen".
SCRIPT = """#!/bin/sh
echo "$WANDB_API_KEY|$DB_PASSWORD|$DATABASE|$HEADER|$*" > "seen-$VIADUCT_SITE"
env; echo "arguments: $*"
{before}
exec {trainer}
"""


def write_spec(folder, before="", args=("--token", "${WANDB_API_KEY}"), **top):
    script = folder / "train.sh"
    script.write_text(SCRIPT.format(before=before,
                                    trainer=shlex.quote(str(harness.driver("own_trainer")))))
    script.chmod(0o755)
    spec = {"viaduct": "v1", "name": "job", "export": None,
            "worker": {"program": "train.sh", "env": ENV, "args": args, "folder": str(folder)},
            "train": {"steps": 4, "batch": 8, "lanes": 2}, "sites": [{"name": "a"}], **top}
    (folder / "job.yaml").write_text(json.dumps(spec))
    return folder / "job.yaml"


def viaduct(*args, key=KEY, **more):
    env = harness.environment(**more, **({"WANDB_API_KEY": key} if key else {}))
    done = harness.viaduct(*args, env=env)
    assert not [s for s in SECRETS if s in done.stdout + done.stderr], done.stdout + done.stderr
    return done


def leaks(folder):
    found = []
    for path in folder.rglob("*"):
        if path.is_file() and any(s.encode() in path.read_bytes() for s in SECRETS):
            private = path.parent.name == "state" and not path.parent.stat().st_mode & 0o077
            found += [] if private else [path]
    return found


def seen(key):
    return f"{key}|{LITERAL}|{ENV['DATABASE']}|Bearer {key}|--token {key}\n"


def test_a_run_and_its_resumes(workspace):
    spec, run = write_spec(workspace), workspace / "run"
    done = viaduct("run", spec, "--dir", run)
    assert done.returncode == 0, done.stderr
    assert "worker.args[1] may be a secret" in done.stderr
    assert (workspace / "seen-a").read_text() == seen(KEY)
    assert "OMP_NUM_THREADS: \"1\"" in (run / "spec.yaml").read_text()
    assert "WANDB_API_KEY=[WANDB_API_KEY]***" in viaduct("logs", run).stdout
    assert (run / "log/worker-a-0.out").stat().st_mode & 0o077 == 0
    assert not leaks(run)

    # The printed command needs no variable, and takes a renewed key from the environment.
    again = ("run", run / "spec.yaml", "--dir", run, "--resume")
    assert viaduct(*again, "train.steps=5", key=None).returncode == 0
    assert (workspace / "seen-a").read_text() == seen(KEY)
    assert viaduct(*again, "train.steps=6", key=RENEWED).returncode == 0
    assert (workspace / "seen-a").read_text() == seen(RENEWED)

    done = viaduct("run", spec, "--dir", run, "--resume", "train.steps=7",
                   "worker.env.MORE=a phrase")
    assert done.returncode == 0, done.stderr
    assert "${WANDB_API_KEY} has a new value" in done.stderr
    assert "worker.env.MORE was not set and is a private value now" in done.stderr
    assert "DB_PASSWORD" not in done.stderr
    assert (workspace / "seen-a").read_text() == seen(KEY)
    assert not leaks(run)

    # Checkpoints alone are enough for the user's spec, and never start a script without its values.
    shutil.copytree(run / "ckpt", workspace / "other/ckpt")
    done = viaduct("run", spec, "--dir", workspace / "other", "--resume", "train.steps=8",
                   "worker.env.MORE=another phrase")
    assert done.returncode == 0, done.stderr
    assert "may differ: a checkpoint does not have them" in done.stderr


def test_a_copy_of_the_stored_spec_gets_its_own_values_or_none(workspace):
    spec, run, copy = write_spec(workspace), workspace / "r%41 ${n}é", workspace / "copy.yaml"
    assert viaduct("run", spec, "--dir", run).returncode == 0
    shutil.copy(run / "spec.yaml", copy)
    assert viaduct("run", spec, "--dir", run, "--resume", "train.steps=5").returncode == 0
    (workspace / "seen-a").unlink()
    done = viaduct("run", copy, "--dir", workspace / "second", key=None)
    assert done.returncode == 0, done.stderr
    assert (workspace / "seen-a").read_text() == seen(KEY)

    # Another run takes the folder, with the same keys. The second has its own values by now.
    shutil.rmtree(run)
    assert viaduct("run", spec, "--dir", run, key=RENEWED).returncode == 0
    done = viaduct("run", copy, "--dir", workspace / "third", key=None)
    assert (done.returncode, "Use your original spec" in done.stderr) == (2, True), done.stderr
    assert viaduct("validate", workspace / "second/spec.yaml", key=None).returncode == 0
    assert not leaks(run) + leaks(workspace / "second")


def test_a_run_whose_spec_file_has_the_values_still_resumes(workspace):
    """As earlier releases wrote it."""
    spec, run = write_spec(workspace), workspace / "run"
    assert viaduct("run", spec, "--dir", run).returncode == 0
    text = (run / "spec.yaml").read_text()
    for pair in (run / "state/private").read_text().split("\0")[:-1]:
        key, value = pair.split("=", 1)
        text = re.sub(rf"\$\{{private:{key}:[^}}]*\}}", value, text)
    (run / "spec.yaml").write_text(text)
    (run / "state/private").unlink()
    done = viaduct("run", run / "spec.yaml", "--dir", run, "--resume", "train.steps=5", key=None)
    assert done.returncode == 0, done.stderr
    assert (workspace / "seen-a").read_text() == seen(KEY)
    assert not leaks(run)


@pytest.mark.parametrize("via", ["local", "mpirun"])
def test_the_last_words_of_a_script(workspace, via):
    spec = write_spec(workspace, 'echo "401 for $HEADER at $DATABASE" >&2; exit 1',
                      sites=[{"name": "a", "via": via, "ranks": 1}])
    done = viaduct("run", spec, "--dir", workspace / "run")
    assert done.returncode == 3
    assert "401 for Bearer [" in (workspace / "run/log/worker-a-0.out").read_text()
    for verb in ("status", "logs", "report"):
        viaduct(verb, workspace / "run")
    assert not leaks(workspace / "run")


def test_a_machine_that_joins(workspace, program):
    address = f"127.0.0.1:{harness.free_ports(1)[0]}"
    spec = write_spec(workspace, train={"steps": 10**7, "batch": 8, "lanes": 2},
                      sites=[{"name": "a", "ranks": 1}, {"name": "b", "via": "join", "ranks": 1}],
                      coordinator={"listen": address, "address": address})
    run, edge = workspace / "run", workspace / "edge"
    home = harness.start(spec, run, WANDB_API_KEY=KEY)
    harness.wait_for(lambda: harness.step_of(run) > 0)
    joined = subprocess.Popen(
        [program, "join", "--site", "b", "--token", run / "state/tokens/b.token", "--dir", edge,
         f"worker.env.OWN_TOKEN={RENEWED}"],
        cwd=workspace, env=harness.environment(WANDB_API_KEY=RENEWED),
        stderr=subprocess.PIPE, text=True)
    try:
        harness.wait_for(lambda: harness.events(run, "site joined"))
        got = workspace / "seen-b"
        harness.wait_for(lambda: got.exists() and got.read_text())
        assert got.read_text() == seen(RENEWED)
    finally:
        joined.terminate()
        said = joined.communicate(timeout=60)[1]
        home.terminate()
        said += home.communicate(timeout=60)[1]
    assert "rejoin with" in said
    assert "${WANDB_API_KEY} has another value on this machine" in said
    assert "worker.env.OWN_TOKEN seems to contain a secret" in said
    assert not [s for s in SECRETS if s in said]
    assert not leaks(run) + leaks(edge)


def test_slurm_files(workspace):
    spec = write_spec(workspace, sites=[{"name": "a", "via": "slurm", "time": "1h"}])
    sbatch, run = workspace / "bin/sbatch", workspace / "run"
    sbatch.parent.mkdir()
    path = f"{sbatch.parent}:{harness.environment()['PATH']}"
    sbatch.write_text("#!/bin/sh\necho 'sbatch: error: invalid partition' >&2; exit 1\n")
    sbatch.chmod(0o755)
    assert viaduct("submit", spec, "--dir", run, PATH=path).returncode != 0
    assert not run.exists()
    sbatch.write_text("#!/bin/sh\necho 4711\n")
    assert viaduct("submit", spec, "--dir", run, PATH=path).returncode == 0
    assert not leaks(run)
    # The job finds the values also if it was submitted with --export=NONE.
    done = viaduct("run", run / "slurm/job.yaml", "--dir", run, "sites=[{name: a}]", key=None)
    assert done.returncode == 0, done.stderr
    assert (workspace / "seen-a").read_text() == seen(KEY)
    assert viaduct("slurm", "render", spec).returncode == 0
    for override in (f"worker.env.HF_TOKEN={RENEWED}", f"worker.args=[--token, {RENEWED}]",
                     f"worker.env.HUB={RENEWED}"):
        done = viaduct("slurm", "render", spec, "--dir", run, override)
        assert (done.returncode, "${private:override:" in done.stdout) == (0, True), done.stderr
    assert not leaks(run)


@pytest.mark.parametrize(("worker", "overrides"), [
    (f"{{program: /bin/true, env: {{2ND: x, OTHER: {KEY}}}}}", ()),
    (f"{{program: /bin/true, env: {{DB_PASSWORD: {LITERAL}}}", ()),
    (f"{{program: /bin/true, env: {{DB_PASSWORD: \"{LITERAL}\" x}}}}", ()),
    (f"{{program: /bin/true, env: [API_KEY={KEY}]}}", ()),
    (f"{{program: /bin/true, env: API_KEY={KEY}}}", ()),
    (f"{{program: /bin/true, environment: {{API_KEY: {KEY}}}}}", ()),
    ("{program: /bin/true, args: '--token ${WANDB_API_KEY}'}", ()),
    ("{program: /bin/true, env: 'X=${WANDB_API_KEY}'}", ()),
    ("{program: /bin/true}", (f"worker.env.API_KEY=[{KEY}",)),
    ("{program: /bin/true}", (f"worker.program.API_KEY={KEY}",))])
def test_errors_of_a_spec_do_not_repeat_them(tmp_path, worker, overrides):
    spec = tmp_path / "job.yaml"
    spec.write_text(f"viaduct: v1\nname: job\ntrain: {{steps: 1}}\nworker: {worker}\n")
    for json_flag in ((), ("--json",)):
        assert viaduct("validate", spec, *json_flag, *overrides).returncode == 2


def test_an_error_in_a_long_line_shows_no_end_of_a_secret(tmp_path):
    spec = tmp_path / "job.yaml"
    spec.write_text(f"{{worker: {{program: /bin/true, env: {{A: {'f3' * 200}}}}}, nmae: job}}")
    done = viaduct("validate", spec)
    assert "***}}, nmae" in done.stderr
    assert "f3f3" not in done.stderr


def test_validate_starts_python_with_no_value_on_a_command_line(workspace):
    """It asks the script's Python what the export lacks. These stand-ins record their arguments."""
    (workspace / "train.py").touch()
    for name, then in (("env", 'exec "$@"'), ("python3", 'echo "$DB_PASSWORD" > "$0.got"')):
        (workspace / name).write_text(f'#!/bin/sh\necho "$*" >> "$0.arguments"\n{then}\n')
        (workspace / name).chmod(0o755)
    done = viaduct("validate", write_spec(workspace), f"worker.program={workspace}/train.py",
                   "parallel=script", "train=null",
                   "export={to: [onnx]}", PATH=f"{workspace}:{harness.environment()['PATH']}")
    assert done.returncode == 0, done.stderr
    assert (workspace / "python3.got").read_text() == f"{LITERAL}\n"
    assert not [path for path in leaks(workspace) if path.suffix == ".arguments"]


def test_which_values_stay_in_the_stored_spec(workspace):
    hidden = ["hf_" + "AbCdEfGhIjKlMnOpQ" * 2, "batterystaple", "https://u:pw4index@host"]
    public = ["--text-key", "body", "/data/set-2012", "--tokenizer=gpt2"]
    spec = write_spec(workspace, args=["--token", hidden[0], f"--password={hidden[1]}", *public[:2],
                                       public[3], "${MODEL}"])
    done = viaduct("run", spec, "--dir", workspace / "run", f"worker.env.PYTHON_INDEX={hidden[2]}",
                   f"worker.env.DATA={public[2]}", f"worker.env.HUB={hidden[0][:-1]}x",
                   MODEL="Llama-3.1-8B-Instruct")
    assert done.returncode == 0, done.stderr
    assert "worker.args[6]" not in done.stderr
    stored = (workspace / "run/spec.yaml").read_text()
    printed = (workspace / "run/log/worker-a-0.out").read_text()
    assert [text for text in hidden + public if text in stored] == public
    assert not [text for text in (hidden[0][:20], *hidden) if text in printed]


def test_which_words_are_plain(workspace):
    plain = {"STAGE": "dev", "WANDB_MODE": "offline", "WANDB_PROJECT": "my-project"}
    private = {"LOGIN": "swordfish", "DB_PW": "abcd", "CODE": "a1b2", "KEY_NAME": "first",
               "RUN_NAME": "f3a9c71d2e77b1", "OTHER_MODE": "u:p@host"}
    done = viaduct("run", write_spec(workspace), "--dir", workspace / "run",
                   f"worker.env={json.dumps({**plain, **private})}")
    assert done.returncode == 0, done.stderr
    stored = (workspace / "run/spec.yaml").read_text()
    assert [name for name, value in {**plain, **private}.items()
            if f'{name}: "{value}"' in stored] == list(plain)


def test_a_secret_in_another_key_gets_a_warning(workspace):
    done = viaduct("validate", write_spec(workspace, name="${WANDB_API_KEY}"))
    assert "name uses ${WANDB_API_KEY}, whose value is stored" in done.stderr
