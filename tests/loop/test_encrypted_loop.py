"""Encryption of own-loop runs: a power cut, joined sites, a hub, a takeover, the recovery run."""
import random
import shutil
from pathlib import Path

import harness
import own_runs
import pytest
from encrypted_runs import command, files_with, keeping_drafts, new_key, opened, path_with_age
from second_runs import STEPS, Pruned
from takeover_runs import Lost, kill_all

from viaduct.common.native import encrypted
from viaduct.errors import ViaductError

SCRIPT = Path(__file__).with_name("marked_job.py")
MARKS = b"<WEIGHT>", b"<FROZEN>", b"<BUFFER>", b"<MOMENT>", b"<STRING>"
KEYS = {"export": {"to": ["safetensors"]}, "checkpoint": {"every": "4 steps"}}
pytestmark = pytest.mark.usefixtures("forked")


@pytest.fixture(autouse=True)
def without_spare(monkeypatch):
    monkeypatch.setenv("VIADUCT_SPARE", "off")


@pytest.fixture(scope="module")
def plain_weights(forking_path):
    with harness.workspace() as folder:
        spec = own_runs.write_spec(folder, SCRIPT, folder, 12, ranks=(1,), **KEYS)
        report = own_runs.completed(spec, PATH=forking_path, VIADUCT_SPARE="off")
        assert all(files_with(folder, mark) for mark in MARKS)
        return report["weights_sha256"]


def test_no_file_ever_has_plain_state_and_a_resume_has_the_same_weights(
        workspace, plain_weights, monkeypatch):
    key, run = new_key(workspace / "key"), workspace / "run"
    spec = own_runs.write_spec(workspace, SCRIPT, workspace, 12, ranks=(2,),
                               encryption={"key": str(key)}, **KEYS)
    assert "no tmpfs" in command("run", spec, "--dir", run, code=2, VIADUCT_SHM_DIR="/proc")
    monkeypatch.setenv("PATH", keeping_drafts([run / "ckpt", run / "export"], workspace / "kept"))
    (workspace / "hold-7").touch()
    first = harness.start(spec, run)
    harness.wait_for(lambda: list(run.glob("ckpt/a/step-*4/manifest.json")))
    kill_all(run)
    first.communicate()
    (workspace / "hold-7").unlink()
    command("run", spec, "--dir", run, "--resume", f"encryption.key={new_key(workspace / 'b')}",
            code=5)
    (workspace / "hold-1").touch()      # a run from step 0 would never end
    assert own_runs.completed(spec, "--resume")["weights_sha256"] == plain_weights
    assert list(workspace.glob("kept/ckpt/a/.new-*/weights-*"))
    assert not files_with(workspace, *MARKS)
    inside = b"".join(opened(path, key) for path in run.glob("ckpt/a/step-*12/*.age"))
    assert all(mark in inside for mark in MARKS)
    assert MARKS[0] in opened(run / "export/float/model.safetensors.age", key)
    assert "files are not encrypted" not in command("audit", run, "--json")

    (workspace / "hold-1").unlink()
    command("run", spec, "--dir", workspace / "next", "--from", run, "sites.0.ranks=1")
    assert harness.report(workspace / "next")["weights_sha256"] != plain_weights
    assert not files_with(workspace / "next", *MARKS)


def test_joined_sites_need_the_key_and_a_new_hub_gets_ciphertext(
        workspace, plain_weights, tmp_path):
    key, other = new_key(tmp_path / "key"), new_key(tmp_path / "other")
    job = Lost(workspace, holds=(3, 7, 10), encryption={"key": str(key)},
               worker={"program": shutil.copy(SCRIPT, tmp_path),    # beside the key
                       "args": [str(workspace / "gates"), 12]}, **KEYS)
    run, cluster = job.run(), job.join("cluster")
    join = "join", "--token", job.dir / "state/tokens/cloud.token", "--dir", workspace / "cloud"
    assert "sends no keys" in command(*join, f"encryption.key={tmp_path}/none", code=5)
    for word in (f"encryption.key={other}", "encryption=null"):
        assert "does not have the key" in command(*join, word, code=5)
    own_path = f"encryption.key={shutil.copy(key, tmp_path / 'copy')}"
    cloud = job.join("cloud", own_path)
    job.at(3, "cloud")
    for step, site, process in ((3, "cluster", cluster), (7, "cloud", cloud)):
        job.at(step, site)
        command("drain", job.dir, "--site", site)
        job.ends(process)
        job.release(step)
    cluster = job.join("cluster")
    job.wait_for(lambda: job.notices("site_needed"))
    cloud = job.join("cloud", own_path)
    job.at(10, "cluster")
    job.at(10, "cloud")
    sent, received = ({path.name for path in workspace.glob(f"{site}/ckpt/*/step-*6/*.age")}
                      for site in ("cloud", "cluster"))
    assert sent and sent == received
    job.lose_hub(run, keep_as=workspace / "lost")
    hub = job.take_over("cloud")
    job.wait_for(lambda: job.follows("cloud"))
    job.release(10)
    for process in (job.join("cluster"), hub, cluster, cloud):
        job.ends(process)
    assert harness.report(job.dir)["weights_sha256"] == plain_weights
    command("ckpt", "verify", job.dir)
    assert not files_with(workspace, *MARKS, b"AGE-SECRET-KEY")
    for folder in (job.dir, workspace / "cloud", workspace / "cluster"):
        assert list(folder.glob("ckpt/*/step-*12/state-*.age"))
        assert folder.stat().st_mode & 0o777 == 0o700


def test_the_recovery_run_reads_its_teacher_and_encrypts(workspace, tmp_path):
    key = new_key(tmp_path / "key")
    job = Pruned.with_edge(workspace, {}, {}, ())
    job.let_go()
    run = job.run(f"encryption.key={key}", "export.to=[onnx]")
    job.wait_for(job.takes_joins)
    joined = job.start("join", *job.way_in(), f"encryption.key={shutil.copy(key, tmp_path / 'b')}")
    job.ends(run)
    job.ends(joined)
    assert harness.report(job.second)["steps"] == STEPS
    for pattern in ("part-*.h5", "*.safetensors", "*.onnx"):
        assert not list(workspace.rglob(pattern))
    new = new_key(tmp_path / "new")
    assert "old key: the folder of site edge" in command("rekey", job.dir, new, code=6)
    key.unlink()
    assert opened(job.second / "export/float/model.onnx.age", new)
    command("ckpt", "convert", job.second, tmp_path / "student.safetensors")


@pytest.mark.parametrize("size", [1, 65535, 65536, 65537, 6 << 20])
def test_any_order_of_reads_survives_a_signal_to_age(tmp_path, monkeypatch, seed, size):
    draw, path, key = random.Random(seed), tmp_path / "file.age", new_key(tmp_path / "key")
    data = draw.randbytes(size)
    monkeypatch.setenv("VIADUCT_KEY", str(key))
    monkeypatch.setenv("PATH", path_with_age(tmp_path / "bin", 'mkdir "$0$1" && kill $$'))
    with path.open("wb") as out:
        encrypted.write(out, path, lambda: [data])
    reader = encrypted.Reader(path)
    for _ in range(200):
        at = draw.randrange(size)
        into = bytearray(min(size - at, draw.randrange(100_000)))
        reader.read_into(into, at)
        assert into == data[at:at + len(into)]
    reader.close()
    assert opened(path, key) == data
    if size > 65536:        # without its last chunk, it has the size of a whole file
        path.write_bytes(path.read_bytes()[:-((size - 1) % 65536 + 17)])
        reader = encrypted.Reader(path)
        with pytest.raises(ViaductError, match="damaged"):
            reader.read_into(bytearray(reader.size_bytes), 0)
