"""Which files of a program's folder are its trained model.

The export prefers safetensors to pickles. It stops if the folder has a newer model, as a pickle or
in a format that it cannot read. Programs save pickles to resume, and safetensors to publish.

Different pickled models of one step are an error, whatever their paths. Equal ones count as one. A
wrong guess between the last weights, the best ones and an average would look right.
"""
from __future__ import annotations

import contextlib
import itertools
import posixpath
import re
from collections.abc import Collection, Mapping
from typing import Callable, NamedTuple

from ...compress.needs import ExportError
from .saves import distributed, entries, groups, safe
from .saves.distributed import FIRST_OF_RANKS, METADATA, SHARDS
from .saves.tensors import Tensor
from .saves.words import NO_MODEL, TRAINING_STATE

SUFFIX, INDEX = ".safetensors", ".safetensors.index.json"
ADAPTER = "adapter_model.safetensors"
JOIN_PARTS = ('If they are parts of one model, such as the stages of a pipeline, let export() '
              'load them all and return {"model": MODULE, "weights": False}')
SHARD = re.compile(r"-\d+-of-\d+\.safetensors$")
# A file that its name shows to be one of several, in any format.
ONE_OF_SEVERAL = re.compile(r".*-\d+-of-(?!0*1\.)\d+\.\w+")
BESIDE = re.compile(r"(.*config|tokenizer|vocab|special_tokens_map|added_tokens|chat_template"
                    r"|modules|merges|spiece|spm|sentencepiece.*)\.(json|txt|model|jinja)")
OF_TRAINER = ("README.md", "trainer_state.json", "training_args.bin")
# A format that is made for models, or a format for any data under the name of a model.
UNREAD_MODEL = re.compile(r".*\.(onnx|keras|gguf|tflite|torchscript|pt2|pte)|"
                          r"(.*(model|weights|ckpt|checkpoint|snapshot).*|final|last|best)"
                          r"\.(pkl|pickle|joblib|npz|h5|hdf5|msgpack|pb|bin|pt|pth|ckpt)")


class NoModel(ExportError):
    """The copy has no model. A later save may still have one."""


class Written(NamedTuple):
    step: int       # 0: the file was there before the training
    mtime_ns: int
    content: str = ""


def is_part(path: str, of: str) -> bool:
    """Returns whether the file is a further file of the save that begins with the file `of`."""
    (folder, name), (its_folder, first) = posixpath.split(path), posixpath.split(of)
    if folder != its_folder:
        return False
    if first in (METADATA, FIRST_OF_RANKS):
        return name.endswith(SHARDS) or bool(distributed.OF_RANK.fullmatch(name))
    if safe.OF_RANK.fullmatch(first):
        return bool(safe.OF_RANK.fullmatch(name))
    return first.endswith(INDEX) and SHARD.sub(INDEX, name) == first


def has_parts(path: str) -> bool:
    name = posixpath.basename(path)
    return name in (METADATA, FIRST_OF_RANKS) or name.endswith(INDEX) or bool(
        safe.OF_RANK.fullmatch(name))


def shows_whole(path: str, files: Collection[str], ranks: int) -> bool:
    """Returns whether a missing file of this save would be seen. ranks: of the run.

    If each rank has written by itself, no file lists the others, and a rank may have had nothing
    to write. Then only a file from each rank shows that none is missing.
    """
    name = posixpath.basename(path)
    parts = [posixpath.basename(each) for each in files if is_part(each, path)]
    if name == FIRST_OF_RANKS:
        return sum(each.endswith(METADATA) for each in parts) == ranks
    if first := safe.OF_RANK.fullmatch(name):
        places = {(int(each[1]), int(each[2])) for each in map(safe.OF_RANK.fullmatch, parts)
                  if each}
        return len(places) == ranks * int(first[3]) and max(places)[0] == ranks
    return not ONE_OF_SEVERAL.fullmatch(name)


def _written(path: str, files: Mapping[str, Written]) -> Written:
    parts = [files[each] for each in files if is_part(each, path)] if has_parts(path) else []
    return max([files[path], *parts])


class Saved(NamedTuple):
    path: str       # of the file with the weights, or of the index or the first of its shards
    kind: str       # "adapter", "pretrained" or "bare"
    written: Written
    is_pickled: bool = False
    entry: str | None = None    # the part of the file that the user has named
    named_path: str = ""        # empty if the user has left the file to the export

    @property
    def folder(self) -> str:
        return posixpath.dirname(self.path)

    def holds_weights(self, path: str) -> bool:
        return path == self.path or is_part(path, self.path)

    def needs(self, path: str) -> bool:
        folder, name = posixpath.split(path)
        if self.holds_weights(path):
            return True
        return self.kind != "bare" and folder == self.folder and bool(BESIDE.fullmatch(name)) and (
            name != "adapter_config.json" or self.kind == "adapter")


def _saved(path: str, files: Mapping[str, Written]) -> Saved:
    folder, name = posixpath.split(path)
    kind = "bare"
    if name == ADAPTER and posixpath.join(folder, "adapter_config.json") in files:
        kind = "adapter"
    elif (name in (f"model{SUFFIX}", f"model{INDEX}") or safe.OF_RANK.fullmatch(name)) and (
            posixpath.join(folder, "config.json") in files):
        kind = "pretrained"
    return Saved(path, kind, _written(path, files))


def _listed(paths: list[str], most: int = 4) -> str:
    return ", ".join(sorted(paths)[:most]) + (", ..." if len(paths) > most else "") or "no file"


def counted(names: list[str], letters: int = 300) -> str:
    """Lists as many of the names as fit, and the number of the others."""
    sizes = itertools.accumulate(len(name) + 2 for name in names)
    shown = [name for name, size in zip(names, sizes) if size <= letters]
    return ", ".join(shown + [f"and {len(names) - len(shown)} more"] * (shown != names))


def _rank(each: Saved) -> tuple[int, bool, int]:
    """Returns a sort key. A final save lies above the numbered ones, or beside them unnumbered."""
    numbered = bool(re.search(r"(checkpoint|ckpt|step|epoch|iter)\D?\d", each.path))
    return each.written.step, not numbered, -each.path.count("/")


def _series(each: Saved) -> str:
    """Saves of one series can share a copy. Other numbers may be those of ranks or of models."""
    return re.sub(r"((?:checkpoint|ckpt|step|epoch|iter)\D?)\d+", r"\1#", each.path)


def _newest(found: list[Saved]) -> list[Saved]:
    best = max(map(_rank, found))
    found = [each for each in found if _rank(each) == best]
    # Only in one folder: the text encoder of a diffusion pipeline is not the trained model.
    whole = {each.folder for each in found if each.kind != "bare"}
    found = [each for each in found if each.kind != "bare" or each.folder not in whole]
    if len(set(map(_series, found))) == 1:
        return [max(found, key=lambda each: each.written)]
    return found


def _further_modules(saved: Saved, files: Mapping[str, Written]) -> list[str]:
    if posixpath.join(saved.folder, "modules.json") not in files:
        return []
    module = re.escape(posixpath.join(saved.folder, "")) + r"\d+_\w+/[^/]+\.(safetensors|bin|json)"
    return [path for path in files if re.fullmatch(module, path)]


def _split(named: str | None, files: Mapping[str, Written]) -> tuple[str | None, str | None]:
    """Splits PATH, PATH:ENTRY or :ENTRY. A file's own name may have a colon."""
    if named is None:
        return None, None
    whole = posixpath.normpath(named)
    if ":" not in named or any(f"{path}/".startswith(f"{whole}/") for path in files):
        return whole, None
    path, _, entry = named.rpartition(":")
    return posixpath.normpath(path) if path else None, entry


def _pickled(path: str, files: Mapping[str, Written]) -> Saved:
    folder, name = posixpath.split(path)
    kind, config = {"pytorch_model.bin": ("pretrained", "config.json"),
                    "adapter_model.bin": ("adapter", "adapter_config.json")}.get(name, ("bare", ""))
    return Saved(path, kind if posixpath.join(folder, config) in files else "bare",
                 _written(path, files), is_pickled=True)


def _newest_with_weights(found: list[Saved], has_weights: Callable[[str], bool]) -> list[Saved]:
    """Returns all models of the newest step, the preferred path first. Opens no older file."""
    found = sorted(found, key=lambda each: each.written, reverse=True)
    for _, of_step in itertools.groupby(found, lambda each: each.written.step):
        models: dict[str, Saved] = {}
        for each in of_step:
            if _series(each) not in models and has_weights(each.path):
                models[_series(each)] = each
        if models:
            return sorted(sorted(models.values()), reverse=True,
                          key=lambda each: (each.kind != "bare", _rank(each)))
    return []


def _is_trained(each: Saved, has_steps: bool) -> bool:
    """Returns whether the save may be the trained model.

    The content of a pickle tells a model from an optimizer. That of safetensors does not.
    """
    return bool(each.written.step or not has_steps) and (
        each.is_pickled or not NO_MODEL.search(posixpath.basename(each.path)))


def _safetensors(files: Mapping[str, Written]) -> list[Saved]:
    of_ranks = {posixpath.dirname(each): each for each in sorted(
        (each for each in files if safe.OF_RANK.fullmatch(posixpath.basename(each))), reverse=True)}
    whole = [each for each in files if each.endswith((SUFFIX, INDEX)) and not SHARD.search(each)]
    return [_saved(each, files) for each in [*whole, *of_ranks.values()]]


def _of_pair(found: list[Saved], names_base: Callable[[Saved], bool]) -> list[Saved]:
    """Chooses between an adapter and a whole model, which may be merged or a copy of the base.

    The adapter is the trained model in both cases, but only with its base.
    """
    if sorted(each.kind for each in found) != ["adapter", "pretrained"]:
        return found
    adapter, whole = sorted(found, key=lambda each: each.kind)
    if names_base(adapter):
        return [adapter]
    return [whole] if "merge" in whole.folder.lower() else found


def has_safetensors(files: Mapping[str, Written], has_steps: bool) -> bool:
    return any(_is_trained(each, has_steps) for each in _safetensors(files))


def choose(files: Mapping[str, Written], named: str | None, has_steps: bool,
           has_weights: Callable[[str], bool] = lambda path: False,
           are_equal: Callable[[str, str], bool] = lambda one, other: False,
           names_base: Callable[[Saved], bool] = lambda adapter: True) -> Saved:
    """Chooses the save to export.

    Safetensors come first, and only without them does has_weights look into other files. named: the
    user's choice of a file or a folder. has_steps: the run has counted some. are_equal: whether two
    files have the same weights, as the last and the best save often do.
    """
    path, entry = _split(named, files)

    def wanted(each: Saved) -> bool:
        if path is not None:
            return path in (each.path, each.folder or ".")
        return _is_trained(each, has_steps)

    plain = _safetensors(files)
    others = (_pickled(each, files) for each in files if not each.endswith((SUFFIX, INDEX)))
    found = [*filter(wanted, plain)] or _newest_with_weights([*filter(wanted, others)], has_weights)
    how = 'Let export.script return {"weights": PATH}'
    if not found:
        what = "that this training has saved" if path is None else f"at '{named}'"
        raise NoModel(
            f"checkpoint.folder has no model {what}; it has "
            f"{_listed([each.path for each in plain] or list(files))}. The export reads "
            f"safetensors, torch.save and torch.distributed.checkpoint. {how}, or set "
            "`export: null`")
    if found[0].is_pickled:
        first, *_ = found = _of_pair(found, names_base)
        is_clear = all(each.written.content == first.written.content != ""
                       or are_equal(first.path, each.path) for each in found[1:])
    else:
        found = _of_pair(_newest(found), names_base)
        is_clear = len(found) == 1
    if not is_clear:
        raise ExportError("the program's last save has several models: "
                          f"{_listed([each.path for each in found])}. {how}. {JOIN_PARTS}")
    if path is None and (parts := _further_modules(found[0], files)):
        weights = [path for path in parts if not path.endswith(".json")]
        what = f"weights in {min(weights)}" if weights else f"the module {min(parts)}"
        raise ExportError(f"the model of sentence-transformers also has {what}, "
                          f"which the export would lose. To export one part: {how}")
    return found[0]._replace(entry=entry, named_path=path or "",
                             kind=found[0].kind if entry is None else "bare")


def _choices(saved: Saved, fitting: list[str]) -> str:
    """Words the choices of `weights`. Without a path they also hold for later saves."""
    listed = _listed([f"'{saved.named_path}:{each}'" for each in fitting], 8)
    example = f'{{"weights": "{saved.named_path}:{min(fitting)}"}}'
    return f"one of {listed}, as in {example}" if fitting[1:] else example


def _proposal(saved: Saved, found: Collection[groups.Group], own: entries.Layout) -> str:
    """Proposes what export.script should return. It names only entries that load."""
    if fitting := entries.loadable(found, own):
        return f"Let export.script return {_choices(saved, fitting)}"
    return ("No entry has the names and shapes of the model of export.script" if own.shapes else
            'Let export.script return {"model": MODULE}')


def choose_entry(saved: Saved, found: Collection[groups.Group], own: entries.Layout,
                 beside: Collection[groups.Group] = ()) -> dict[str, Tensor]:
    """Returns a save's weights, under the model's names. beside: see entries.weights_at."""
    models = groups.candidates(found) if saved.is_pickled or len(found) > 1 else list(found)
    if saved.entry is None and len(models) != 1:
        what = f"several models, in {_listed([each.entry or 'its top' for each in models], 8)}"
        raise ExportError(f"{saved.path} has {what if models else 'no model'}. "
                          f"{_proposal(saved, found, own)}")
    entry = models[0].entry if saved.entry is None else saved.entry
    try:
        taken = entries.weights_at(found, entry, own, beside)
    except entries.Unnamed as why:
        way = ("Let export() load it into the model" if own.shapes else
               'Let export() also return {"model": MODULE}. Or let it load the list into the model')
        raise ExportError(f"'{entry}' of {saved.path} is a list, and {why}. {way}, and return "
                          '{"weights": False}') from None
    if not taken:
        raise ExportError(f"{saved.path} has no entry '{entry}'. {_proposal(saved, found, own)}")
    if taken.keys() - own.shapes.keys() and (inner := entries.inner(found, entry, own)):
        raise ExportError("the model of export.script is not the saved one: the save has it under "
                          f"'{min(inner)}'. Return the module around it, or "
                          f"{_choices(saved, inner)}")
    return taken


def other_part(saved: Saved, files: Mapping[str, Written],
               groups_of: Callable[[str], Collection[groups.Group]],
               are_equal: Callable[[str, str], bool]) -> str | None:
    """Finds a file that may have another rank's part of the model.

    Its path differs only in numbers. The saves of a series have equal shapes, and those of replicas
    have equal weights too.
    """
    def shapes(path: str) -> list[dict[str, tuple[int, ...]]]:
        return [{name: each.shape for name, each in group.tensors.items()}
                for group in groups.candidates(groups_of(path))]

    def differs(other: Saved) -> bool:
        if other.written.step == saved.written.step and _series(other) != _series(saved):
            return not are_equal(saved.path, other.path)
        return shapes(other.path) not in ([], shapes(saved.path))

    pattern = re.sub(r"\d+", "0", saved.path)
    for path in sorted(each for each in files if not saved.holds_weights(each)):
        # The stages of a pipeline may be one step apart.
        if abs(files[path].step - saved.written.step) <= 1 and re.sub(r"\d+", "0", path) == pattern:
            with contextlib.suppress(ExportError):      # the user may have passed over that file
                if differs(Saved(path, "bare", files[path])):
                    return path
    return None


def left_out(saved: Saved, files: Mapping[str, Written]) -> list[str]:
    """Lists the files beside the weights, except for the trainer's own and for earlier saves."""
    def is_earlier(path: str) -> bool:      # at the same step, the number may be a rank
        return files[path].step < saved.written.step and (
            re.sub(r"\d+", "0", path) == re.sub(r"\d+", "0", saved.path))

    # A distributed checkpoint is a folder, so the program's other files lie beside that.
    is_folder = posixpath.basename(saved.path) in (METADATA, FIRST_OF_RANKS)
    folders = {saved.folder, posixpath.dirname(saved.folder) if is_folder else saved.folder}
    return sorted(path for path in files
                  if posixpath.dirname(path) in folders and not saved.needs(path)
                  and not is_earlier(path) and posixpath.basename(path) not in OF_TRAINER
                  and not TRAINING_STATE.search(posixpath.basename(path)))


def named_files(named: Collection[str], files: Collection[str]) -> list[str]:
    """Lists the files that `files` of export() names. A folder stands for all files in it."""
    found = []
    for name in named:
        path = posixpath.normpath(name)
        if not (inside := [each for each in files if f"{each}/".startswith(f"{path}/")]):
            raise ExportError(f"`files` of export.script names '{name}', but checkpoint.folder "
                              "has no such file or folder. Give a path relative to that folder")
        found += inside
    return sorted(set(found))
