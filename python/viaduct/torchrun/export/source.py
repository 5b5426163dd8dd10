"""The saves in one copy of the folder, and the tensors of the one that is exported."""
from __future__ import annotations

import contextlib
import io
import itertools
import posixpath
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from ...compress.needs import ExportError
from ..folder.files import stored
from . import choice
from .copy_file import CopyFile, Decrypter
from .saves import arrays, distributed, entries, extras, groups, safe, tensors, torch_save, words
from .saves.pickles import Window
from .saves.tensors import Tensor

NORMALIZER_BYTES_MAX = 64 << 20     # of a file that goes into the export without being named


class Weights(NamedTuple):
    tensors: dict[str, Tensor]
    is_file: bool       # the saved file has exactly these tensors, and can be copied

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        return {name: each.shape for name, each in self.tensors.items()}


@contextlib.contextmanager
def naming(path: str) -> Iterator[None]:
    try:
        yield
    except ValueError as why:
        raise ExportError(f"cannot read {path} in checkpoint.folder: {why}. For another save, let "
                          'export.script return {"weights": PATH}') from None


class Source:
    def __init__(self, folder: str) -> None:
        self.copy = stored.Copy(Path(folder))
        self.files = {path: choice.Written(entry.step, entry.mtime_ns, entry.content)
                      for path, entry in self.copy.entries.items() if entry.kind in ("file", "log")}
        self._decrypter = Decrypter()
        self._windows: dict[str, Window] = {}
        self._groups: dict[str, list[groups.Group]] = {}
        self._archives: dict[str, torch_save.Save] = {}

    def _open(self, path: str) -> Window:
        if path not in self.files:
            raise ValueError(f"{path} is missing")
        if path not in self._windows:
            file = CopyFile(self.copy, self.files[path].content, self._decrypter)
            self._windows[path] = Window(io.BufferedReader(file), 0, file.size_bytes)
        return self._windows[path].part(0, self._windows[path].size_bytes)

    def _read(self, path: str) -> list[groups.Group]:
        folder, name = posixpath.split(path)
        parts = [posixpath.basename(each) for each in self.files
                 if choice.is_part(each, path)] if choice.has_parts(path) else []

        def open_file(name: str) -> Window:
            return self._open(posixpath.join(folder, name))

        if name.endswith(choice.INDEX):
            return safe.groups_in(safe.of_index(open_file(name), open_file))
        if safe.OF_RANK.fullmatch(name):
            return safe.groups_in(safe.of_ranks(parts, open_file))
        if name.endswith(choice.SUFFIX):
            return [groups.Group("", safe.File(open_file(name)).tensors)]
        if any(each.endswith(distributed.SHARDS) for each in parts) or distributed.is_metadata(
                name, self._open(path).read(torch_save.HEAD_BYTES)):
            return groups.find(distributed.Save(name, parts, open_file).root)
        if not name.endswith(distributed.SHARDS) and torch_save.is_save(
                name, self._open(path).read(torch_save.HEAD_BYTES)):
            self._archives[path] = torch_save.Save(self._open(path))
            return groups.find(self._archives[path].root)
        self._windows.pop(path, None)       # a folder may have a million other files
        return []

    def _json(self, path: str) -> Any:
        with naming(path):
            return safe.decoded(self._open(path).read(NORMALIZER_BYTES_MAX))

    def settings(self, saved: choice.Saved, name: str) -> Any:
        """Reads a JSON file beside the weights."""
        return self._json(posixpath.join(saved.folder, name))

    def verify(self, saved: choice.Saved) -> None:
        """Checks the CRCs of those parts of a file of torch.save that nothing has read."""
        if saved.path in self._archives:
            with naming(saved.path):
                self._archives[saved.path].verify()

    def groups_of(self, path: str) -> list[groups.Group]:
        """Returns a file's groups, or none for another format. A damaged save is an error."""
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
        """Yields digests of the weights alone, and without wrappers, as a final save has them."""
        models = groups.candidates(self.groups_of(path))
        for group in models:
            entry = group.entry if models[1:] else ""
            names = groups.plain_names(group.tensors, ())
            with naming(path):
                tensors.check(group.tensors, self.saved_bytes(path))
                for name in sorted(names, key=names.__getitem__):
                    yield entry, names[name], group.tensors[name].digest()

    def saved_bytes(self, path: str) -> int:
        saved = choice.Saved(path, "bare", self.files[path])
        return sum(self.copy.entries[each].size_bytes
                   for each in self.files if saved.holds_weights(each))

    def choose(self, named: str | None, has_steps: bool, own: Collection[str] = ()) -> choice.Saved:
        """Chooses the save to export. own: the names of the model, if it is known."""
        def has_weights(path: str) -> bool:
            return groups.has_model(self.groups_of(path), own) if named is None else (
                self.has_tensors(path))

        def names_base(adapter: choice.Saved) -> bool:
            return bool(self.settings(adapter, "adapter_config.json").get(
                "base_model_name_or_path"))

        files = {path: each for path, each in self.files.items() if named is not None
                 or not (path.endswith(choice.SUFFIX) and self.is_normalizer(path))}
        return choice.choose(files, named, has_steps, has_weights, self.are_equal, names_base)

    def numbers_in(self, path: str) -> list[groups.Group]:
        """Returns a file's groups of numbers, also for the formats that hold no model."""
        suffix = posixpath.splitext(path)[1]
        try:
            if suffix == ".json":
                return groups.of_value(self._json(path))
            if suffix in arrays.SUFFIXES and not torch_save.is_save(
                    "", self._open(path).read(torch_save.HEAD_BYTES)):
                return arrays.groups_in(suffix, self._open(path))
            found = self.groups_of(path)
            return groups.of_value(self._archives[path].root) if path in self._archives else found
        finally:
            self._windows.pop(path, None)

    def is_normalizer(self, path: str) -> bool:
        stem = posixpath.splitext(posixpath.basename(path))[0]
        if words.may_be_normalizer(stem) and (
                self.copy.entries[path].size_bytes <= NORMALIZER_BYTES_MAX):
            with contextlib.suppress(ExportError, ValueError):
                found = self.numbers_in(path)
                numbers = extras.of_file(stem, found, {})
                return not any(map(groups.has_layers, found)) and any(
                    map(words.is_statistic, (*numbers.tensors, *numbers.doubtful)))
        return False

    def later_model(self, saved: choice.Saved) -> str | None:
        """Finds a later step's model: a pickle after safetensors, or one in an unread format."""
        later = {path: each for path, each in self.files.items()
                 if each.step > saved.written.step and not path.endswith(choice.SUFFIX)}
        with contextlib.suppress(ExportError):
            return choice.choose(later, None, True,
                                 lambda path: groups.has_model(self.groups_of(path), ()),
                                 lambda *_: True).path
        return next((path for path in sorted(later, key=later.__getitem__, reverse=True)
                     if choice.UNREAD_MODEL.fullmatch(posixpath.basename(path))
                     and not self.is_readable(path)), None)

    def stray_part(self, saved: choice.Saved) -> str | None:
        """Finds a file of a later save that lacks its index or its metadata."""
        later = [path for path, each in self.files.items() if each.step > saved.written.step
                 and (choice.SHARD.search(path) or path.endswith(distributed.SHARDS))]
        firsts = list(filter(choice.has_parts, self.files)) if later else []
        return next((path for path in sorted(later)
                     if not any(choice.is_part(path, first) for first in firsts)), None)

    def shows_whole(self, saved: choice.Saved) -> bool:
        ranks = sum(count for _, count in self.copy.label.get("members", ()))
        return choice.shows_whole(saved.path, self.files, ranks)

    def _beside(self, saved: choice.Saved) -> str | None:
        """Finds the trained weights of the same save, for a file that has only an average."""
        stem = posixpath.basename(saved.path).partition(".")[0]
        if saved.is_pickled and words.AVERAGE.search(f"{stem}.{saved.entry}"):
            others = {path: each for path, each in self.files.items() if path != saved.path
                      and each.step == saved.written.step
                      and posixpath.dirname(path) == saved.folder}
            with contextlib.suppress(ExportError):
                return choice.choose(others, None, False, lambda path: groups.has_model(
                    self.groups_of(path), ()), self.are_equal).path
        return None

    def weights(self, saved: choice.Saved, own: entries.Layout) -> Weights:
        found, other = self.groups_of(saved.path), self._beside(saved)
        beside = self.groups_of(other) if other else []
        saved_bytes = sum(map(self.saved_bytes, filter(None, [saved.path, other])))
        with naming(saved.path):
            # Before anything is read, as it is to find the tied weights of an average.
            tensors.check_size((each for group in groups.candidates([*found, *beside])
                                for each in group.tensors.values()), saved_bytes)
            taken = choice.choose_entry(saved, found, own, beside)
            is_whole = not saved.is_pickled and saved.entry is None and len(found) == 1
            if is_whole:        # its names stay, as in the saved files
                taken = found[0].tensors
            is_file = is_whole and not choice.has_parts(saved.path)
            tensors.check({} if is_file else taken, saved_bytes)
        return Weights(taken, is_file)
