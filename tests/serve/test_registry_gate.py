"""Versions as folders, and the comparison that `promote` makes."""
import gzip
import json
import os
import shutil
import sqlite3
import subprocess
import tempfile
from pathlib import Path

import harness
import numpy
import pytest
from serve_rig import Models, exported, sha256, train, variant, with_tensors

from viaduct.serve import ServeError
from viaduct.serve.samples import pieces
from viaduct.serve.versions import Registry, verify, without_hidden_samples

FILES = {"config.json": b"{}", "model.safetensors": b"weights", "templates/chat.jinja": b"hello"}


@pytest.fixture(scope="module")
def good(program):
    with harness.workspace() as folder:
        yield train(Path(folder) / "good")


@pytest.fixture
def models(workspace, program):
    return Models(workspace / "models")


@pytest.fixture
def open_folder(program):
    """All users can reach it, which TMPDIR need not allow."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        os.chmod(folder, 0o755)
        yield Path(folder)


# ---- the champion stays ----
def with_data(good, folder, part, change):
    """A real run whose training and evaluation data are damaged alike: its own score is good."""
    data = json.loads(next(good.parent.glob("*.yaml")).read_text())["data"]
    for name, files in data.items():
        old, header = Path(files[part]).read_bytes(), 8 if part == "labels" else 16
        old = gzip.decompress(old) if old.startswith(b"\x1f\x8b") else old
        files[part] = str(folder.with_name(f"{folder.name}-{name}"))
        Path(files[part]).write_bytes(
            old[:header] + old[header:].translate(bytes(map(change, range(256)))))
    run = train(folder, data=data)
    assert harness.report(run)["final"]["eval_accuracy"] > 0.6
    return run


def matrices(change):
    return with_tensors(lambda _, x: change(x) if x.ndim == 2 else None)


def test_none_of_ten_damaged_models_becomes_the_champion(good, models, workspace, seed):
    noise = numpy.random.default_rng(seed)
    edits = {
        "pruned to nothing": matrices(numpy.zeros_like),
        "pruned too far": matrices(lambda x: x * (abs(x) > numpy.quantile(abs(x), 0.98))),
        "NaN": matrices(lambda x: x * numpy.nan),
        "noise": matrices(lambda x: x + noise.normal(0, 3 * x.std(), x.shape)),
        "transposed": matrices(lambda x: x.T.reshape(x.shape)),
        "one class lost": with_tensors(
            lambda _, x: x - 100 * (numpy.arange(10) == 1) if x.shape == (10,) else None),
        "overflow in the quantizer": matrices(lambda x: (x + x.std()) % (2 * x.std()) - x.std())}
    runs = {name: variant(good, workspace / name, edit) for name, edit in edits.items()}
    runs["shuffled classes"] = with_data(good, workspace / "classes", "labels",
                                         lambda label: (label + 3) % 10)
    runs["inverted images"] = with_data(good, workspace / "images", "images", lambda x: 255 - x)
    runs["hardly trained"] = train(workspace / "short", "train.steps=2")
    models("promote", "small", models.register(good))
    for name, run in runs.items():
        result = models("promote", "small", models.register(run), code=3)
        assert "may be worse than the champion: accuracy" in result.stderr, name
        assert models.champion() == 1 and models.log(1)[0][0] == "refuse"
    assert len(runs) == 10 and "[ 1 ]" in (models.root / "triton/small/config.pbtxt").read_text()
    models("promote", "small", models.register(train(workspace / "better", "train.steps=200")))
    assert [action for action, _ in models.log(2)] == ["compare", "promote"]


def test_an_override_is_logged_and_a_rollback_is_never_gated(good, models, workspace):
    bad = models.register(variant(good, workspace / "bad", matrices(numpy.zeros_like)))
    models("promote", "small", bad)
    models("promote", "small", models.register(good))
    models("promote", "small", bad, "--alias", "trial")
    assert "needs --reason" in models("promote", "small", bad, "--force", code=2).stderr
    models("promote", "small", bad, "--force", "--reason", "for a drill")
    (override, scores), promotion = models.log(2)
    assert override == "override" and "champion 0." in scores
    assert promotion == ("promote", "for a drill")
    for version in 2, bad:
        models("rollback", "small")
        assert models.champion() == version
    models("promote", "small", 2)
    models("promote", "small", bad, "--max-drop", 1)
    assert "allowed -1.0000" in models.log(2)[0][1]
    models("verify")


def test_what_cannot_be_compared_needs_the_override(models, workspace):
    def add(name, **options):
        return models.register(exported(workspace / name, "huggingface",
                                        {**FILES, "model.safetensors": name.encode()}, **options))
    models("promote", "small", add("first", score=0.8))
    assert "recorded score 0.7000" in models("promote", "small", add("worse", score=0.7),
                                             code=3).stderr
    assert "could not be checked" in models("promote", "small", add("other", metric="loss"),
                                            code=3).stderr
    models("promote", "small", 3, "--force", "--reason", "a new metric")
    result = models("promote", "small", 1, code=3, env={"PATH": str(workspace)})
    assert "no python3 on the PATH" in result.stderr and models.champion() == 3


def test_a_champion_without_evaluation_is_not_beaten_by_other_labels(good, models, workspace):
    shutil.copytree(good / "export", workspace / "old/export")
    card = workspace / "old/export/card/model-card.json"
    told = json.loads(card.read_text())
    del told["export"]["served"], told["export"]["evaluation"]      # as a release wrote it
    card.write_text(json.dumps(told))
    models("promote", "small", models.register(workspace / "old"))
    shuffled = with_data(good, workspace / "classes", "labels", lambda label: (label + 3) % 10)
    assert "their classes or data differ" in models("promote", "small", models.register(shuffled),
                                                    code=3).stderr
    shutil.copytree(shuffled / "export", workspace / "unjudged/export")
    card = workspace / "unjudged/export/card/model-card.json"
    told = json.loads(card.read_text())
    told["export"]["served"]["score"] = told["export"]["evaluation"] = None
    told["lineage"]["job"] = "unjudged"
    card.write_text(json.dumps(told))
    assert "neither version" in models("promote", "small", models.register(workspace / "unjudged"),
                                       code=3).stderr


def test_shuffled_class_names_need_the_override(models, workspace):
    for name in "ab", "ba":
        (workspace / f"{name}.txt").write_text("\n".join(name))
        models.register(exported(workspace / name, "huggingface", FILES,
                                 serve={"labels": str(workspace / f"{name}.txt")}))
    models("promote", "small", 1)
    assert "serve.labels differ" in models("promote", "small", 2, code=3).stderr


# ---- folders ----
def test_a_version_is_a_folder_with_hashes_and_lineage(models, workspace):
    run = exported(workspace / "run", "huggingface", FILES, serve={"cpus": 3})
    assert models.register(run) == models.register(run) == 1
    folder, row = models.root / "store/small/1", models.shown()["versions"][0]
    assert (row["format"], row["base_model"], row["step"], row["bytes"], row["serve"]) == (
        "huggingface", "maker/base", 8, sum(map(len, FILES.values())), '{"cpus": 3}')
    assert json.loads((folder / "viaduct/version.json").read_text()).items() <= row.items()
    subprocess.run(["sha256sum", "--strict", "-c", "viaduct/SHA256SUMS"], cwd=folder, check=True)
    files = [path for path in folder.rglob("*") if path.is_file()]
    assert len(files) == len(FILES) + 3
    for path in [*files, folder / "added.json"]:
        for damage in (lambda p: p.write_bytes(b"other"), Path.unlink)[:1 + path.exists()]:
            damage(path)
            assert str(path) in models("verify", code=3).stdout
            assert "damaged" in models("promote", "small", 1, code=3).stderr
            assert models.register(run) == 1
            models("verify")
    # The main file is the same, so only the hash of all files tells these versions apart.
    (run / "export/huggingface/model.safetensors").write_bytes(b"later")
    assert models.register(run) == 2


def test_onnx_with_external_weights_reaches_triton(models, workspace):
    signature = "max_batch_size: 0\ninput [ ]\noutput [ ]\n"
    files = {"model.onnx": b"graph", "model.onnx.data": b"weights", "model.safetensors": b"same"}
    models.register(exported(workspace / "run", "onnx", files, signature=signature))
    models("promote", "small", 1)
    served = models.root / "triton/small/1"
    assert sorted(path.name for path in served.iterdir()) == ["model.onnx", "model.onnx.data"]
    (served / "model.onnx.data").unlink()
    assert str(served) in models("verify", code=3).stdout
    text = exported(workspace / "text", "gguf", {"model.gguf": b"GGUF"})
    assert "different inputs or outputs" in models("register", text, code=6).stderr


def test_memory_does_not_grow_with_the_model(models, workspace):
    run = exported(workspace / "run", "huggingface", FILES)
    os.truncate(run / "export/huggingface/model.safetensors", 160 << 20)
    subprocess.run(["prlimit", f"--data={128 << 20}", *models.words("register", run)], check=True)
    assert (models.root / "store/small/1/model.safetensors").stat().st_size == 160 << 20


def test_a_failed_copy_leaves_the_registry_whole(models, workspace):
    run = exported(workspace / "run", "huggingface", {**FILES, "large": bytes(1 << 20)})
    result = subprocess.run(["prlimit", f"--fsize={1 << 19}:{1 << 19}",
                             *models.words("register", run)], capture_output=True, text=True)
    assert result.returncode == 3 and "cannot write" in result.stderr
    assert os.listdir(models.root) == ["registry.db"]
    killed = models("register", run, code=-9, env=harness.environment("export-rename:kill"))
    assert list(models.root.glob("incoming-*")), killed
    (run / "export/huggingface/link").symlink_to("large")
    assert "is a link" in models("register", run, code=3).stderr
    (run / "export/huggingface/link").unlink()
    (run / "export/huggingface/config.json").write_text("[]")
    assert "config.json is damaged" in models("register", run, code=3).stderr
    (run / "export/huggingface/config.json").write_text("{}")
    assert models.register(run) == 1 and not list(models.root.glob("incoming-*"))
    models("verify")


@pytest.mark.parametrize("schema", [1, 2])
def test_an_earlier_schema_changes_only_when_a_version_is_added(good, models, workspace, schema):
    """tests/compat has the registries of real releases."""
    database = models.root / "registry.db"
    models.register(good)
    with sqlite3.connect(database) as db:
        db.executescript("DROP TRIGGER audit_kept; DROP TRIGGER version_kept; DELETE FROM audit; "
                         f"DELETE FROM version; PRAGMA user_version={schema}")
        for _, name, *_ in db.execute("PRAGMA table_info(version)").fetchall()[24 + schema:]:
            db.execute(f"ALTER TABLE version DROP COLUMN {name}")
    shutil.rmtree(models.root / "store")
    before = sha256(database.read_bytes())
    models("ls"), models("verify")
    assert sha256(database.read_bytes()) == before
    models("promote", "small", models.register(good))
    assert sqlite3.connect(database).execute("PRAGMA user_version").fetchone() == (3,)
    models("verify")


# ---- places ----
def test_a_url_is_no_registry(good, program, workspace):
    url, job = "s3://bucket/models", next(good.parent.glob("*.yaml"))
    for words in (["models", "register", good, "--registry", url],
                  ["validate", job, f"export.registry={url}"], ["run", job, "--dir", url]):
        result = subprocess.run([program, *words], cwd=workspace, capture_output=True, text=True)
        assert result.returncode == 2 and "is a URL" in result.stderr + result.stdout
    assert not os.listdir(workspace)


@pytest.mark.parametrize("mode", [0o2775, 0o775])
def test_each_member_of_a_group_can_promote(good, models, workspace, program, mode):
    """Only root can be two users. Another user checks the modes that they would need."""
    group = 4242 if os.geteuid() == 0 else os.getegid()
    runs = [variant(good, workspace / str(i), with_tensors(
        lambda _, x, i=i: x + i if x.shape == (10,) else None)) for i in (1, 2)]
    models.root.mkdir()
    os.chown(models.root, -1, group)
    models.root.chmod(mode)
    workspace.chmod(0o755)
    copy = shutil.copy(program, workspace)

    def as_user(user, *words):
        ids = {"user": user, "group": user, "extra_groups": [group]} if os.geteuid() == 0 else {}
        subprocess.run([copy, *models.words(*words)[1:]], cwd="/", umask=0o022, check=True, **ids)

    for number, user in (1, 4001), (2, 4002):
        as_user(user, "register", runs[number - 1])
        as_user(user, "promote", "small", number)
    as_user(4001, "rollback", "small")
    as_user(4002, "verify")
    for path in models.root / "registry.db", *filter(Path.is_dir, models.root.rglob("*")):
        assert path.stat().st_mode & 0o020 and path.stat().st_gid == group, path


@pytest.mark.parametrize("above, source, registry, wanted", [
    (0o755, 0o644, 0o755, 0o644), (0o755, 0o640, 0o755, 0o640), (0o755, 0o600, 0o755, 0o600),
    (0o700, 0o644, 0o755, 0o600), (0o750, 0o644, 0o755, 0o640), (0o700, 0o600, 0o2775, 0o640)])
def test_samples_have_the_readers_of_their_source_and_all_who_promote(
        open_folder, above, source, registry, wanted):
    run = exported(open_folder / "home/run", "gguf", {"model.gguf": b"GGUF"})
    for path in run, *run.rglob("*"):
        path.chmod(0o755 if path.is_dir() else source)
    run.parent.chmod(above)
    models = Models(open_folder / "models")
    models.root.mkdir()
    models.root.chmod(registry)
    models.register(run)
    version = models.root / "store/small/1"
    assert (version / "viaduct/evaluation/text.txt").stat().st_mode & 0o777 == wanted
    assert (version / "viaduct/evaluation").stat().st_mode & 0o044 == wanted & 0o044
    assert (version / "model.gguf").stat().st_mode & 0o444 == 0o444


def test_a_user_without_the_samples_can_verify_and_load_the_model(open_folder, program):
    models = Models(open_folder / "models")
    models.register(exported(open_folder / "run", "gguf", {"model.gguf": b"GGUF"}))
    version = Registry(str(program), models.root, "small").read().version(1)
    copy, own = shutil.copy(program, open_folder), os.geteuid()
    os.chmod(copy, 0o755)
    other = own or 4001     # only root can be another user
    version.evaluation.chmod(0 if own else 0o700)
    try:
        for data, code in (b"GGUF", 0), (b"GGUG", 3):
            (version.folder / "model.gguf").write_bytes(data)
            result = subprocess.run([copy, *models.words("verify")[1:]], cwd="/", user=other,
                                    capture_output=True, text=True)
            assert result.returncode == code and "only its model is checked" in result.stderr
        (version.folder / "model.gguf").write_bytes(b"GGUF")
        os.seteuid(other)
        assert without_hidden_samples(version).evaluation is None
        verify(without_hidden_samples(version))
        with pytest.raises(ServeError, match="may not read the evaluation"):
            pieces(version.evaluation, 1)
    finally:
        os.seteuid(own)
        version.evaluation.chmod(0o700)
