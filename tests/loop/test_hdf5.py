"""Checkpoint folders of own-loop runs, judged by safetensors and NumPy. No PyTorch."""
import ctypes
import hashlib
import importlib
import json
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest
import safetensors

from viaduct.common.native import hdf5
from viaduct.errors import ViaductError

SCRIPT = {"label": {"step": 7, "note": "\u00e9\n\""}, "summary": {"steps": 7}}


def model(seed=0):
    """name: (elements as `read` gives them, dtype, is_buffer, alias)"""
    rng = np.random.default_rng(seed)
    weight = rng.standard_normal((300, 500), np.float32)        # more than two blocks
    counts = rng.integers(-2**63, 2**63, (3, 4000))
    return {
        "nothing": (np.zeros((0, 4), np.float32), "fp32", False, None),
        "a/weight": (weight, "fp32", False, None),
        "head": (weight, "fp32", False, "a/weight"),
        "viaduct.scalar": (np.float32(2.5), "fp32", False, None),
        "half": (rng.standard_normal(5).astype(np.float16).astype(np.float32), "fp16", False, None),
        "double": (rng.standard_normal((2, 9000)), "fp64", False, None),
        "tracked": (np.int64(2**53 + 1), "int64", True, None),
        "counts": (counts, "int64", True, None),
        "counts2": (counts, "int64", True, "counts"),
        "packed": (rng.integers(0, 256, 9).astype(np.uint8), "uint8", False, None),
        "mask": (rng.random((3, 1)) > 0.5, "bool", True, None),
        "turns": (np.exp(1j * rng.random(3)).astype(np.complex64), "complex64", True, None),
        "no_counts": (np.zeros(0, np.int32), "int32", True, None)}


def entries_of(tensors):
    return [hdf5.Entry(name, t[0].shape, *t[1:]) for name, t in tensors.items()]


def write(folder, tensors, step=7, files=("state-1.bin", "state-0.bin"), read=None):
    arrays = [np.ravel(t[0]) for t in tensors.values()]

    def copy(entry, first, count, address):
        piece = arrays[entry][first:first + count]
        assert 0 < count == len(piece) <= 65536
        ctypes.memmove(address, piece.ctypes.data, piece.nbytes)

    folder.mkdir(parents=True, exist_ok=True)
    for name in files:
        (folder / name).write_bytes(name.encode() * 9)
    hdf5.write(folder, entries_of(tensors), read or copy, files,
               {"step": step, "generation": 1, "pass": 0, "script": SCRIPT})
    return folder


@pytest.fixture
def folder(tmp_path):
    return write(tmp_path / "ckpt/a/step-00000007", model())


def ckpt(program, *arguments):
    return subprocess.run([program, "ckpt", *arguments], capture_output=True, text=True)


def test_every_bit_comes_back_also_after_the_folder_is_removed(folder):
    assert hdf5.script_of(folder) == SCRIPT
    assert hdf5.files_of(folder) == ["state-0.bin", "state-1.bin"]
    assert sorted(hdf5.all_files(folder)) == sorted(p.name for p in folder.iterdir())
    reader = hdf5.Reader(folder)
    shutil.rmtree(folder)
    assert sorted(reader.entries) == sorted(entries_of(model()))
    for name, (array, *_) in model().items():
        for first in (0, array.size // 3):
            got = np.empty(array.size - first, array.dtype)
            reader.read(name, first, got.size, got.ctypes.data)
            assert got.tobytes() == np.ravel(array)[first:].tobytes(), name
    with pytest.raises(ViaductError, match="has 12000 elements"):
        reader.read("counts", 11999, 2, np.empty(2).ctypes.data)
    reader.close()


@pytest.mark.parametrize("options", [(), ("--dtype", "fp32")])
def test_convert_gives_the_types_and_shapes_of_the_script(program, folder, tmp_path, options):
    out = tmp_path / "model.safetensors"
    assert ckpt(program, "convert", tmp_path, out, *options).returncode == 0
    found = dict(safetensors.deserialize(out.read_bytes()))
    assert set(found) == set(model())
    for name, (array, dtype, *_) in model().items():
        if dtype.startswith("fp"):
            array = array.astype("float32" if options else "float" + dtype[2:])
        kind = "BOOL" if dtype == "bool" else f"{array.dtype.kind.upper()}{8 * array.itemsize}"
        assert (found[name]["dtype"], tuple(found[name]["shape"])) == (kind, array.shape), name
        assert bytes(found[name]["data"]) == array.tobytes(), name


def test_convert_takes_the_latest_state_and_then_the_first_site(program, tmp_path, monkeypatch):
    monkeypatch.setenv("VIADUCT_LOOP", json.dumps({"sites": ["z", "y", "x"]}))
    for site in "xyz":
        monkeypatch.setenv("VIADUCT_SITE", site)
        monkeypatch.setitem(SCRIPT, "label", {"round": 9, "final": site != "z"})
        write(tmp_path / "ckpt" / site / "step-00000007", model())
    said = ckpt(program, "convert", tmp_path, tmp_path / "m.safetensors", "--json").stdout
    assert json.loads(said)["checkpoint"].endswith("/y/step-00000007")


def test_show_and_verify_name_the_files(program, folder):
    shown = ckpt(program, "show", folder).stdout
    assert "state-1.bin" in shown and "[3, 4000] int64" in shown and "[0, 4]" in shown
    assert ckpt(program, "show", folder, "--json").stdout == (folder / "manifest.json").read_text()
    assert "2 files of state" in ckpt(program, "verify", folder).stdout
    (folder / "state-1.bin").write_bytes(b"x" * 99)
    assert hdf5.present(folder)
    with pytest.raises(ViaductError, match="state-1.bin .* SHA-256"):
        hdf5.verify(folder)
    assert ckpt(program, "verify", folder).returncode == 3
    (folder / "state-1.bin").unlink()
    assert not hdf5.present(folder)


def test_an_exception_of_read_publishes_nothing(tmp_path):
    with pytest.raises(ZeroDivisionError):
        write(tmp_path, model(), files=(), read=lambda *_: 1 / 0)
    assert not list(tmp_path.iterdir())


def test_another_checkpoint_of_a_step_needs_a_folder_without_a_manifest(folder):
    with pytest.raises(ViaductError, match="different checkpoint"):
        write(folder, model(1))
    (folder / "manifest.json").unlink()
    assert not hdf5.present(folder)
    write(folder, model(2))
    assert len(list(folder.glob("part-*"))) == 1


def test_a_copy_is_adopted_only_when_it_is_whole(folder, tmp_path):
    copy, manifest = tmp_path / "copy", (folder / "manifest.json").read_bytes()
    shutil.copytree(folder, copy, ignore=shutil.ignore_patterns("m*", "state-0*"))
    with pytest.raises(ViaductError, match="state-0.bin of the checkpoint is missing"):
        hdf5.adopt(copy, manifest)
    assert not hdf5.present(copy)
    shutil.copy(folder / "state-0.bin", copy)
    hdf5.adopt(copy, manifest)
    assert all((copy / p.name).read_bytes() == p.read_bytes() for p in folder.iterdir())


@pytest.mark.parametrize("way", ["link", "storage"])
def test_a_part_cannot_point_to_other_files(folder, tmp_path, way):
    subprocess.run(["bash", Path(__file__).parents[1] / "oracle/venv.sh", "tools"], check=True)
    h5py = importlib.import_module("h5py")
    part, manifest = next(folder.glob("part-*.h5")), folder / "manifest.json"
    before, size = hashlib.sha256(part.read_bytes()).hexdigest(), part.stat().st_size
    with h5py.File(part, "r+") as file:
        if way == "link":
            file["elsewhere"] = h5py.ExternalLink(str(tmp_path / "other.h5"), "/")
        else:
            file.create_dataset("elsewhere", (1,), "f4", external=[(str(tmp_path / "other"), 0, 4)])
    after = hashlib.sha256(part.read_bytes()).hexdigest()
    manifest.write_text(manifest.read_text().replace(before[:16], after[:16]).replace(
        before[16:], after[16:]).replace(str(size), str(part.stat().st_size)))
    part.rename(part.with_name(part.name.replace(before[:16], after[:16])))
    with pytest.raises(ViaductError, match="refers to data outside of it"):
        hdf5.Reader(folder)


def test_prune_removes_the_files_too(folder):
    write(folder.with_name("step-00000009"), model(), 9)
    hdf5.prune(folder.parent, 1)
    assert [p.name for p in folder.parent.iterdir()] == ["step-00000009"]


@pytest.mark.parametrize("name", ["../x", "/x", "", ".", "manifest.json", "model.h5", "part-0",
                                  "a b", "x" * 128, "state-1.bin"])
def test_a_manifest_with_an_unsafe_or_repeated_name_is_refused(folder, name):
    manifest = json.loads((folder / "manifest.json").read_text())
    manifest["files"][0]["name"] = name
    (folder / "manifest.json").write_text(json.dumps(manifest))
    with pytest.raises(ViaductError, match="manifest is damaged"):
        hdf5.files_of(folder)


@pytest.mark.parametrize("entry, why", [
    (hdf5.Entry("x", (1,), "complex128", True), "is complex128"),
    (hdf5.Entry("x", (1,) * 8, "int8", True), "8 dimensions"),
    (hdf5.Entry("x" * 256, (1,), "fp32", True), "255 bytes"),
    (hdf5.Entry("x", (1,), "fp32", True, "y"), "no earlier tensor"),
    (hdf5.Entry("x", (0,), "fp32", True), "have elements")])
def test_what_cannot_be_held_is_refused_by_name(entry, why):
    with pytest.raises(ValueError, match=why):
        hdf5.check([entry])
