"""Lets the export read a plain folder in place of a run's copy."""
import hashlib
import io
import shutil
import types
from pathlib import Path

import safetensors.torch
import torch

from viaduct.torchrun.export import files, first_save, source, stage


def assert_equal(found, wanted):
    torch.testing.assert_close(found, dict(wanted), rtol=0, atol=0)


class Content(io.BytesIO):
    def __init__(self, copy, digest, _decrypter):
        super().__init__(copy.contents[digest])
        self.size_bytes = len(copy.contents[digest])


class Folder:
    """steps: by path, for the files that are not of step 9."""

    def __init__(self, top, monkeypatch):
        self.top, self.path, self.steps = top, top / "out", {}
        self.entries, self.contents, self.extras = {}, {}, {}
        self.label = {"members": [["a", 1]]}
        self.path.mkdir()
        monkeypatch.setattr(source.stored, "Copy", self._copy)
        monkeypatch.setattr(source, "CopyFile", Content)

    def _copy(self, _folder):
        self.entries = {}
        for path in filter(Path.is_file, self.path.rglob("*")):
            name, data = str(path.relative_to(self.path)), path.read_bytes()
            digest = hashlib.sha256(data).hexdigest()
            self.contents[digest] = data
            self.entries[name] = types.SimpleNamespace(
                kind="file", step=self.steps.get(name, 9), mtime_ns=0, content=digest,
                size_bytes=len(data))
        return self

    def pieces(self, _digest):
        return []

    def read(self, digest):
        """In `extras`, the digest of a record is its content."""
        return [digest]

    def unpack(self, into, wanted):
        for name in filter(wanted, self.entries):
            (into / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(self.path / name, into / name)

    def export(self, opened=(), **options):
        shutil.rmtree(top := self.top / "export", ignore_errors=True)
        top.mkdir()
        taken = stage.take_weights({"dir": top, "step": 9}, options, source.Source(""),
                                   {str(self.path / each) for each in opened})
        folder, values = top / "float", top / "float/extras/values.safetensors"
        files.publish(taken.weights.parent, folder)
        files.add_extras(taken.weights, top, {})
        extras = safetensors.torch.load_file(values) if values.exists() else {}
        return types.SimpleNamespace(
            saved=taken.saved, left_out=taken.left_out, folder=folder,
            weights=safetensors.torch.load((folder / taken.weights.name).read_bytes()),
            extras={name: each.tolist() for name, each in extras.items()},
            files=sorted(str(each.relative_to(folder))
                         for each in folder.rglob("*") if each.is_file()))

    def first_save(self, **wishes):
        return first_save.problem("", wishes)
