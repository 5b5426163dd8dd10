"""The saves in one copy of the folder, and the tensors of the one that is exported."""
from __future__ import annotations

import contextlib
import hashlib
import io
import itertools
import json
import posixpath
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from ... import safetensors_header
from ...compress.needs import ExportError
from ..folder.files import stored
from . import choice
from .copy_file import CopyFile, Decrypter
from .saves import distributed, groups, tensors, torch_save
from .saves.pickles import Window
from .saves.tensors import Tensor

_DTYPES = {code: name for name, code in safetensors_header.TYPES.items()}


class Weights(NamedTuple):
    tensors: dict[str, Tensor]
    left_out: list[str]     # as PATH:ENTRY


@contextlib.contextmanager
def naming(path: str) -> Iterator[None]:
    try:
        yield
    except ValueError as why:
        raise ExportError(f"cannot read {path} in checkpoint.folder: {why}. For another save, let "
                          'export.script return {"weights": PATH}') from None


def _safetensors(window: Window) -> list[groups.Group]:
    def of(entry: safetensors_header.Entry) -> Tensor:
        if entry.dtype not in _DTYPES:
            return tensors.unreadable(f"has the type {entry.dtype}")
        return Tensor(_DTYPES[entry.dtype], entry.shape,
                      lambda: tensors.blocks(window.part(entry.offset, entry.size_bytes)))

    header = safetensors_header.decode(window.read)
    return [groups.Group("", {name: of(each) for name, each in header.tensors.items()}, False)]


class Source:
    def __init__(self, folder: str) -> None:
        self.copy = stored.Copy(Path(folder))
        self.files = {path: choice.Written(entry.step, entry.mtime_ns, entry.content)
                      for path, entry in self.copy.entries.items() if entry.kind in ("file", "log")}
        self._decrypter = Decrypter()
        self._windows: dict[str, Window] = {}
        self._groups: dict[str, list[groups.Group]] = {}

    def _open(self, path: str) -> Window:
        if path not in self.files:
            raise ValueError(f"{path} is missing")
        if path not in self._windows:
            file = CopyFile(self.copy, self.files[path].content, self._decrypter)
            self._windows[path] = Window(io.BufferedReader(file), 0, file.size_bytes)
        return self._windows[path].part(0, self._windows[path].size_bytes)

    def _read(self, path: str) -> list[groups.Group]:
        folder, name = posixpath.split(path)
        if name.endswith(choice.SUFFIX):
            return _safetensors(self._open(path))
        save: distributed.Save | torch_save.Save
        if name == distributed.METADATA and any(
                choice.is_shard(each, folder) for each in self.files):
            save = distributed.Save(lambda name: self._open(posixpath.join(folder, name)))
        elif not name.endswith(distributed.SHARDS) and torch_save.is_save(
                name, self._open(path).read(torch_save.HEAD_BYTES)):
            save = torch_save.Save(self._open(path))
        else:
            self._windows.pop(path, None)       # a folder may have a million other files
            return []
        return groups.find(save.root, save.tensor)

    def settings(self, saved: choice.Saved, name: str) -> Any:
        """A JSON file beside the weights."""
        window = self._open(posixpath.join(saved.folder, name))
        return json.loads(window.read(window.size_bytes))

    def groups_of(self, path: str) -> list[groups.Group]:
        """Empty for a file of another format. A damaged save is an error, and not passed over."""
        if path not in self._groups:
            with naming(path):
                self._groups[path] = self._read(path)
        return self._groups[path]

    def has_tensors(self, path: str) -> bool:
        return bool(groups.candidates(self.groups_of(path)))

    def is_readable(self, path: str) -> bool:
        with contextlib.suppress(ExportError):
            return bool(self.groups_of(path))
        return False

    def are_equal(self, *paths: str) -> bool:
        return all(one == other for one, other in itertools.zip_longest(*map(self._digests, paths)))

    def _digests(self, path: str) -> Iterator[tuple[object, ...]]:
        """A final save often has only the weights of a checkpoint, and without its wrappers."""
        models = groups.candidates(self.groups_of(path))
        for group in models:
            entry = group.entry if models[1:] else ""
            names = groups.plain_names(group.tensors, ())
            with naming(path):
                tensors.check(group.tensors, self._saved_bytes(path))
                for name in sorted(names, key=names.__getitem__):
                    tensor, digest = group.tensors[name], hashlib.sha256()
                    for block in tensor.read():
                        digest.update(block)
                    yield entry, names[name], tensor.dtype, tensor.shape, digest.digest()

    def _saved_bytes(self, path: str) -> int:
        saved = choice.Saved(path, "bare", self.files[path])
        return sum(self.copy.entries[each].size_bytes
                   for each in self.files if saved.holds_weights(each))

    def choose(self, named: str | None, has_steps: bool, own: Collection[str] = ()) -> choice.Saved:
        """own: the names of the model, if it is known."""
        def has_weights(path: str) -> bool:
            return groups.has_model(self.groups_of(path), own) if named is None else (
                self.has_tensors(path))

        return choice.choose(self.files, named, has_steps, has_weights, self.are_equal)

    def later_model(self, saved: choice.Saved) -> str | None:
        """A model of a later step: a pickle after safetensors, or one in an unread format."""
        later = {path: each for path, each in self.files.items()
                 if each.step > saved.written.step and not path.endswith(choice.SUFFIX)}
        with contextlib.suppress(ExportError):
            return choice.choose(later, None, True,
                                 lambda path: groups.has_model(self.groups_of(path), ()),
                                 lambda *_: True).path
        return next((path for path in sorted(later, key=later.__getitem__, reverse=True)
                     if choice.UNREAD_MODEL.fullmatch(posixpath.basename(path))
                     and not self.is_readable(path)), None)

    def weights(self, saved: choice.Saved, own: Collection[str] = ()) -> Weights:
        """Not for the index of safetensors' shards. own: the names of the model, if it is known."""
        found = self.groups_of(saved.path)
        taken = choice.choose_entry(saved, found)
        with naming(saved.path):
            tensors.check(taken, self._saved_bytes(saved.path))
        names = groups.plain_names(taken, own)
        return Weights({names[name]: tensor for name, tensor in taken.items()},
                       [f"{saved.path}:{entry}" for entry in groups.left_out(found, taken)])
