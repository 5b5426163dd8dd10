"""Encryption of a built-in model's run, the commands that read it, and changes of the key."""
import hashlib
import json
import re
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import h5py
import harness
import pytest
from encrypted_runs import command, contents, files_with, new_key, opened, path_with_age
from safetensors.numpy import load_file

LAST = "ckpt/onprem/step-00000060"


@pytest.fixture(scope="module")
def made():
    """The same run in plain, and encrypted through a power cut."""
    with harness.workspace() as name:
        top = Path(name)
        spec = harness.tiny_spec(top, export={"to": ["onnx", "safetensors", "triton"]})
        key, plain, run = new_key(top / "key"), top / "plain", top / "run"
        command("run", spec, "--dir", plain)
        first = harness.start(spec, run, f"encryption.key={key}", failpoint=harness.paced(None, 15))
        harness.wait_for(lambda: len(list(run.glob("ckpt/*/*20/manifest.json"))) == 2)
        harness.kill_all(run)
        first.communicate()
        command("run", run / "spec.yaml", "--dir", run, "--resume")
        marks = []
        for part in plain.glob("ckpt/onprem/*/model.h5"):
            with h5py.File(part) as file:
                for group in (file["parameters"], *file["optimizer"].values()):
                    marks += [t[...].tobytes()[:24] for t in group.values() if t.size >= 6
                              and t[...].flat[:6].all()]
        yield SimpleNamespace(spec=spec, key=key, plain=plain, run=run, marks=marks)


@pytest.fixture
def run(made, workspace):
    return shutil.copytree(made.run, workspace / "run")


def longer(run, *words, steps=70, **options):
    return command("run", run / "spec.yaml", "--dir", run, "--resume", f"train.steps={steps}",
                   *words, **options)


def weights(run):
    return harness.report(run)["weights_sha256"]


def test_the_weights_are_the_same_and_in_no_file(made):
    assert weights(made.run) == weights(made.plain)
    assert {path.suffix for path in files_with(made.plain, *made.marks)} == {
        ".h5", ".onnx", ".safetensors"}
    assert not files_with(made.run, *made.marks, b"AGE-SECRET-KEY")
    for name in ("float/model.onnx", "float/model.safetensors"):
        assert opened(made.run / f"export/{name}.age", made.key) == (
            made.plain / "export" / name).read_bytes()


def test_the_manuals_lines_and_h5py_open_a_checkpoint(made, root, tmp_path):
    page = (root / "docs/manual/access.md").read_text()
    lines = re.search(r"```\w*\n(cp model.h5.*?)```", page, re.DOTALL)[1]
    subprocess.run(["sh", "-ec", lines], cwd=made.run / LAST, check=True,
                   env=harness.environment(KEY=str(made.key), OUT=str(tmp_path)))
    wanted = load_file(made.plain / "export/float/model.safetensors")
    with h5py.File(tmp_path / "model.h5") as file:
        assert len(file["parameters"]) > 3
        for name, tensor in file["parameters"].items():
            assert tensor[...].tobytes() == wanted[name].tobytes()
    command("ckpt", "verify", tmp_path)


def test_all_commands_read_it(made, run, workspace):
    for name, source in (("a", made.plain), ("b", run)):
        # Without shared memory, no part can have been copied there.
        command("ckpt", "convert", source, workspace / f"{name}.safetensors",
                VIADUCT_SHM_DIR="/nonexistent")
        command("ckpt", "merge", made.plain / "ckpt/cloud/step-00000040", source,
                "--out", workspace / name)
        command("export", workspace / name)
    a, b = (load_file(workspace / f"{name}.safetensors") for name in "ab")
    assert all((a[name] == b[name]).all() for name in a)
    assert opened(workspace / "b/export/float/model.onnx.age", made.key) == (
        workspace / "a/export/float/model.onnx").read_bytes()
    assert not list((workspace / "b").rglob("part-*.h5"))
    assert (workspace / "b" / harness.report(workspace / "b")["export"]["float"]["path"]).exists()
    models = made.plain, run, run / "export/float/model.onnx.age"
    assert len({json.loads(command("eval", model, "--data", made.spec, "--json"))["loss"]
                for model in models}) == 1
    assert "quantized/model.onnx.age" in command("export", run, "export.quantize={images: 64}",
                                                 "export.gate.max_drop=0.5")
    command("decrypt", run / LAST, workspace / "opened")
    command("decrypt", run / LAST, workspace / "opened", code=6)
    command("ckpt", "verify", workspace / "opened")
    assert files_with(workspace / "opened", *made.marks)
    assert not files_with(run, *made.marks)


def test_a_wrong_key_is_no_damage_and_changes_nothing(made, run, workspace):
    other, before = new_key(workspace / "other"), contents(run)
    (workspace / "public").write_text(made.key.read_text().split()[-2])
    for word, text in ((f"encryption.key={other}", "another key"),
                       (f"encryption.key={workspace}/none", "cannot read the key"),
                       (f"encryption.key={workspace}/public", "age-keygen"),
                       ("encryption=null", "the spec has no key")):
        assert text in longer(run, word, code=5)
    assert "install age" in longer(run, code=5, PATH="/nonexistent")
    secret = made.key.read_text().split()[-1]
    assert secret not in longer(run, f"encryption.key={secret}", code=2)
    assert contents(run) == before

    alone = shutil.copytree(run / LAST, workspace / "alone")
    convert = "ckpt", "convert", alone, workspace / "out.safetensors"
    assert "not tried" in command("ckpt", "verify", alone)
    assert "another key" in command("ckpt", "verify", alone, code=5, VIADUCT_KEY=str(other))
    assert "VIADUCT_KEY" in command(*convert, code=5)
    assert "another key" in command(*convert, code=5, VIADUCT_KEY=str(other))
    assert not list(workspace.glob("out*"))
    command(*convert, VIADUCT_KEY=f"{other}:{made.key}")


@pytest.mark.parametrize("at", [40, -1])       # in the header, age takes it for another key
def test_damage_is_found_without_a_key_and_passed_over(run, at):
    for part in run.glob("ckpt/*/step-00000060/part-*"):
        data = bytearray(part.read_bytes())
        data[at] = ord("A") + (data[at] == ord("A"))
        part.write_bytes(data)
    assert "damaged" in command("ckpt", "verify", run / LAST, code=3, PATH="/nonexistent")
    longer(run)
    assert any(".age is damaged" in str(event) for event in harness.events(run))
    command("ckpt", "verify", run)      # step 60 was written again
    assert harness.report(run)["steps"] == 70


def test_a_part_from_another_hdf5_is_read_too(made, workspace):
    folder = shutil.copytree(made.plain / LAST, workspace / "other")
    manifest = json.loads((folder / "manifest.json").read_text())
    for entry, part in zip(manifest["parts"], sorted(folder.glob("part-*"))):
        with h5py.File(part) as old, h5py.File(workspace / "new", "w") as new:
            for name in old:
                old.copy(name, new)
        data = (workspace / "new").read_bytes()
        entry.update(sha256=hashlib.sha256(data).hexdigest(), bytes=len(data))
        part.unlink()
        part.with_name(f"{part.name[:-19]}{entry['sha256'][:16]}.h5").write_bytes(data)
    (folder / "manifest.json").write_text(json.dumps(manifest))
    command("rekey", folder, made.key)
    a, b = (json.loads(command("eval", model, "--data", made.spec, "--json",
                               VIADUCT_KEY=str(made.key))) for model in (folder, made.plain))
    assert a["loss"] == b["loss"]


def test_a_key_is_changed_and_then_retired(made, run, workspace):
    new = new_key(workspace / "new")
    longer(run, f"encryption.key={new}", f"encryption.old_keys=[{made.key}]")
    newest = next(run.glob("ckpt/*/*70/*.age"))
    assert opened(newest, new) and not opened(newest, made.key)
    reached = weights(run)
    longer(run, "--from", "60")
    assert weights(run) == reached
    assert "another key" in longer(run, "encryption.old_keys=[]", steps=80, code=5)

    killing = path_with_age(workspace / "bin", '[ "$1" = -e ] && echo >>"$0.n" && '
                                               '[ "$(wc -l <"$0.n")" = 6 ] && kill -9 $PPID')
    command("rekey", run, new, code=-9, PATH=killing)
    command("ckpt", "verify", run)
    command("rekey", run, new)
    stored = files_with(run, b"age-encryption.org")
    assert any("set-aside" in str(path) for path in stored)
    assert all(opened(path, new) and not opened(path, made.key) for path in stored)
    assert str(made.key) not in (run / "spec.yaml").read_text()
    longer(run, steps=80)


def test_rekey_spares_its_key_and_linked_folders(run, workspace):
    new, other = new_key(run / "export/new.key"), workspace / "other"
    other.mkdir()
    (other / "notes").write_text("mine")
    (run / "export/linked").symlink_to(other)
    assert command("rekey", run, new).count("stays plain") == 2
    assert contents(other) == {other / "notes": b"mine"}
    assert opened(run / "export/float/model.onnx.age", new)


def test_a_killed_age_or_a_read_error_is_no_bad_key_and_no_damage(made, run, workspace):
    always = path_with_age(workspace / "always", "kill $$")
    said = command("rekey", run, made.key, code=75, PATH=always)
    assert "age ended" in said and "passphrase" not in said
    once = path_with_age(workspace / "once", f'[ "$1" = -e ] && ls "{run}"/export/float/*.tmp-* >&2'
                                             ' && mkdir "$0.killed" && kill $$')
    command("rekey", run, made.key, PATH=once)
    assert (workspace / "once/age.killed").exists()
    failing = path_with_age(workspace / "failing", "echo; echo >&2 age: error: read /dev/stdin: "
                                                   "stale file handle; exit 1")
    done = harness.viaduct("ckpt", "verify", run / LAST, env=harness.environment(PATH=failing))
    assert done.returncode and "cannot read" in done.stderr and "damaged" not in done.stderr


def test_a_worker_that_starts_without_the_record_writes_no_plain_part(made, workspace):
    run = workspace / "run"
    # The agent has read the record when it tries the key, and starts the worker afterwards.
    path = path_with_age(workspace / "bin", f"""if grep -qzx agent /proc/$PPID/cmdline; then
        until [ -e "{run}/state/coordinator.addr" ]; do kill -0 $PPID || exit; sleep .1; done
        rm -f "{run}/state/encryption"; fi""")
    done = harness.viaduct("run", made.spec, "--dir", run, f"encryption.key={made.key}",
                           "sites=[{name: onprem, ranks: 1}]", env=harness.environment(PATH=path))
    assert done.returncode and files_with(run / "log", b"is gone"), done.stderr
    assert list(run.glob("log/worker-*")) and not list(run.glob("ckpt/*/*/part-*"))


def test_a_resume_turns_it_on_and_off(made, workspace):
    run = shutil.copytree(made.plain, workspace / "run")
    assert "plain files" in longer(run, f"encryption.key={made.key}")
    assert not files_with(run, *made.marks)
    command("ckpt", "verify", run)
    assert "not encrypted" in longer(run, f"encryption={{old_keys: [{made.key}]}}", steps=80)
    assert list(run.glob("ckpt/*/*80/part-*.h5")) and list(run.glob("ckpt/*/*70/*.age"))
    assert (run / "export/float/model.onnx").exists()


def test_from_takes_plain_and_encrypted_weights(made, workspace):
    new = new_key(workspace / "new")

    def start(name, source, *words, code=0):
        return command("run", made.spec, "--dir", workspace / name, "--from", source,
                       "train.steps=12", *words, code=code)

    assert "has no key" in start("a", made.run, code=5)
    assert "another key" in start("a", made.run, f"encryption.key={new}", code=5)
    assert not (workspace / "a").exists()
    start("a", made.run, f"encryption.key={new}", f"encryption.old_keys=[{made.key}]")
    start("b", made.plain, f"encryption.key={new}")
    start("c", made.plain)
    assert len({weights(workspace / name) for name in "abc"}) == 1
    assert not files_with(workspace / "b", *made.marks)
    assert opened(next(workspace.glob("a/from/*.age")), new)


def test_a_rollback_reads_the_encrypted_checkpoint(made, workspace):
    run, pace = workspace / "run", harness.paced(None, 30)
    process = harness.start(made.spec, run, f"encryption.key={made.key}", failpoint=pace)
    harness.wait_for(lambda: len(list(run.glob("ckpt/*/*20/manifest.json"))) == 2)
    assert "is running" in command("rekey", run, made.key, code=6)
    harness.kill_together([pid for pid, _ in harness.processes(run, "ps")])
    harness.hurry(run, pace)
    errors = process.communicate(timeout=harness.TIMEOUT_S)[1]
    assert process.returncode == 0, errors
    assert json.loads((run / LAST / "manifest.json").read_text())["meta"]["generation"] > 1
    assert weights(run) == weights(made.plain)


def test_a_completed_run_is_encrypted_registered_and_drilled(made, workspace):
    run, registry = shutil.copytree(made.plain, workspace / "run"), workspace / "models"
    command("rekey", run, made.key)
    command("models", "register", run, "--registry", registry)
    longer(run, f"export.registry={registry}")
    assert len(list(registry.glob("store/small/*/model.onnx.age"))) == 2
    command("models", "verify", "--registry", registry)
    command("ckpt", "drill", run / LAST, "--steps", "3", f"encryption.key={made.key}")
    assert not files_with(workspace, *made.marks)


def test_a_new_directory_is_private_and_another_keeps_its_mode(made, workspace):
    assert made.plain.stat().st_mode & 0o777 == 0o700
    (workspace / "open").mkdir()
    (workspace / "open").chmod(0o750)
    command("run", made.spec, "--dir", workspace / "open", "train.steps=12")
    longer(workspace / "open", steps=13)
    assert (workspace / "open").stat().st_mode & 0o777 == 0o750
