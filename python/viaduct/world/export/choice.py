"""Which files of a program's folder are its trained model."""
from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from typing import NamedTuple

from ...compress.needs import ExportError

SUFFIX, INDEX = ".safetensors", ".safetensors.index.json"
ADAPTER = "adapter_model.safetensors"
SHARD = re.compile(r"-\d+-of-\d+\.safetensors$")
NO_MODEL = re.compile(r"(^|[^a-z])(opt|optim|optimizers?|scheduler|scaler|rng)([^a-z]|$)")
BESIDE = re.compile(r"(.*config|tokenizer|vocab|special_tokens_map|added_tokens|chat_template"
                    r"|modules|merges|spiece|spm|sentencepiece.*)\.(json|txt|model|jinja)")


class Written(NamedTuple):
    step: int       # 0: the file was there before the training
    mtime_ns: int


class Saved(NamedTuple):
    path: str       # of the safetensors file, or of the index of its shards
    kind: str       # "adapter", "pretrained" or "bare"
    written: Written

    @property
    def folder(self) -> str:
        return posixpath.dirname(self.path)

    def needs(self, path: str) -> bool:
        folder, name = posixpath.split(path)
        if self.path in (path, SHARD.sub(INDEX, path)):
            return True
        return self.kind != "bare" and folder == self.folder and bool(BESIDE.fullmatch(name)) and (
            name != "adapter_config.json" or self.kind == "adapter")


def _saved(path: str, files: Mapping[str, Written]) -> Saved:
    folder, name = posixpath.split(path)
    kind = "bare"
    if name == ADAPTER and posixpath.join(folder, "adapter_config.json") in files:
        kind = "adapter"
    elif name in (f"model{SUFFIX}", f"model{INDEX}") and posixpath.join(
            folder, "config.json") in files:
        kind = "pretrained"
    shards = [files[each] for each in files
              if SHARD.sub(INDEX, each) == path] if path.endswith(INDEX) else []
    return Saved(path, kind, max([files[path], *shards]))


def _listed(paths: list[str]) -> str:
    return ", ".join(sorted(paths)[:4]) + (", ..." if len(paths) > 4 else "") or "no file"


def _newest(found: list[Saved]) -> list[Saved]:
    """A final save lies above the numbered ones, or beside them under a name without a number."""
    def rank(each: Saved) -> tuple[object, ...]:
        numbered = bool(re.search(r"(checkpoint|ckpt|step|epoch|iter)\D?\d", each.path))
        return each.written.step, not numbered, -each.path.count("/")

    best = max(map(rank, found))
    found = [each for each in found if rank(each) == best]
    # Only in one folder: the text encoder of a diffusion pipeline is not the trained model.
    whole = {each.folder for each in found if each.kind != "bare"}
    found = [each for each in found if each.kind != "bare" or each.folder not in whole]
    # Saves of one series can share a copy. Other numbers may be those of ranks or of models.
    if not best[1] and len({re.sub(r"((?:checkpoint|ckpt|step|epoch|iter)\D?)\d+", r"\1", each.path)
                            for each in found}) == 1:
        return [max(found, key=lambda each: each.written)]
    return found


def _further_modules(saved: Saved, files: Mapping[str, Written]) -> list[str]:
    if posixpath.join(saved.folder, "modules.json") not in files:
        return []
    module = re.escape(posixpath.join(saved.folder, "")) + r"\d+_\w+/[^/]+\.(safetensors|bin|json)"
    return [path for path in files if re.fullmatch(module, path)]


def choose(files: Mapping[str, Written], named: str | None, has_steps: bool) -> Saved:
    """named: the user's choice of a file or a folder. has_steps: the run has counted some."""
    found = [_saved(path, files) for path in files
             if path.endswith((SUFFIX, INDEX)) and not SHARD.search(path)]
    if not found:
        raise ExportError(
            f"checkpoint.folder has no model as safetensors; it has {_listed(list(files))}. The "
            "export opens no pickles. Let the program call save_pretrained or "
            "safetensors.torch.save_model there, or set `export: null`")
    all_paths = _listed([each.path for each in found])
    if named is not None:
        found = [each for each in found
                 if posixpath.normpath(named) in (each.path, each.folder or ".")]
    else:
        found = [each for each in found if (each.written.step or not has_steps)
                 and not NO_MODEL.search(posixpath.basename(each.path))]
    how = 'Let export.script return {"weights": PATH}'
    if not found:
        what = "that this training has saved" if named is None else f"at '{named}'"
        raise ExportError(f"checkpoint.folder has no model {what}; it has {all_paths}. {how}")
    found = _newest(found)
    if len(found) > 1:
        raise ExportError("the program's last save has several models: "
                          f"{_listed([each.path for each in found])}. {how}")
    if named is None and (parts := _further_modules(found[0], files)):
        weights = [path for path in parts if not path.endswith(".json")]
        what = f"weights in {min(weights)}" if weights else f"the module {min(parts)}"
        raise ExportError(f"the model of sentence-transformers also has {what}, "
                          f"which the export would lose. To export one part: {how}")
    return found[0]
