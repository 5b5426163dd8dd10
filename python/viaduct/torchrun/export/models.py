"""Makes a module with the saved weights. Each weight must come from a file."""
from __future__ import annotations

import contextlib
import ctypes
import functools
import json
import mmap
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from ...compress import pretrained
from ...compress.needs import ExportError
from ...compress.tensor_file import load_file
from . import adapters
from .choice import Saved, Written
from .saves.tensors import Tensor
from .trained import Comparison

GIVE_MODEL = ('Write a file whose function export() returns {"model": MODULE, "eval": DATA}, and '
              "run `viaduct export RUN export.script=FILE.py`")
NO_CONFIG = f"the program has saved weights without a config.json. {GIVE_MODEL}"
MADV_PAGEOUT = 21       # unlike MADV_DONTNEED, it loses no change that a hook has made
PAGED_BYTES = 1 << 20


def _fill(model: torch.nn.Module, tensors: Mapping[str, torch.Tensor]) -> None:
    """Loads the tensors. The model may have been in DDP or compiled, and tied weights come once."""
    own = model.state_dict(keep_vars=True)
    saved = {name if name in own else name.replace("_orig_mod.", "").removeprefix("module."): tensor
             for name, tensor in tensors.items()}
    tied = {id(own[name]): tensor for name, tensor in saved.items() if name in own}
    try:
        model.load_state_dict({**{name: tied[id(each)] for name, each in own.items()
                                  if id(each) in tied}, **saved})
    except RuntimeError as why:
        raise ExportError(f"the model of export.script is not the saved one: {why}\nBuild it as "
                          "the program does, or name its entry in `weights`") from None


@contextlib.contextmanager
def _paging_out(model: torch.nn.Module, mapped: Mapping[str, torch.Tensor]) -> Iterator[None]:
    """Frees the file's pages behind each module, so that memory holds the weights only once."""
    madvise = ctypes.CDLL(None).madvise

    def page_out(names: list[str], *_: object) -> None:
        for each in (mapped[name] for name in names if name in mapped):
            if each.nbytes >= PAGED_BYTES:
                madvise(ctypes.c_void_p(each.data_ptr() & -mmap.PAGESIZE),
                        ctypes.c_size_t(each.nbytes), MADV_PAGEOUT)

    with contextlib.ExitStack() as hooks:
        for prefix, module in model.named_modules():
            if not isinstance(module, torch.jit.ScriptModule):      # it takes no hooks
                names = [name for name, _ in module.named_parameters(prefix, recurse=False)]
                hooks.enter_context(module.register_load_state_dict_post_hook(
                    functools.partial(page_out, names)))
        yield


def try_shapes(model: torch.nn.Module, saved: Mapping[str, Tensor]) -> None:
    """Raises what the loading would raise, without reading the values."""
    try:
        _fill(model, {name: torch.zeros((), dtype=getattr(torch, each.dtype)).expand(each.shape)
                      for name, each in saved.items()})
    except ExportError as why:      # a hook of the model may need the values
        if any(words in str(why) for words in ("Missing key", "Unexpected key", "size mismatch")):
            raise


def class_name(config: dict[str, Any], has_modules: bool) -> str:
    """Returns the class of a folder of transformers. has_modules: it has a modules.json."""
    if has_modules:
        raise ExportError("the model of sentence-transformers has further modules, such as its "
                          f"pooling, which the export would lose. {GIVE_MODEL}")
    import transformers
    names: list[str] = config.get("architectures") or [""]
    if not hasattr(transformers, names[0]):
        raise ExportError(f"config.json names no class of transformers. {GIVE_MODEL}")
    return names[0]


def load(kind: str, weights: Path, given: torch.nn.Module | None,
         comparison: Comparison | None = None) -> torch.nn.Module:
    """Loads the model that trained. given: by export.script; for an adapter, the base model."""
    comparison = comparison or Comparison([], Saved(weights.name, kind, Written(0, 0)))
    if kind == "adapter":
        return adapters.load(given, weights, comparison)
    comparison.of_module(model := _whole(kind, weights, given))
    return model


def _whole(kind: str, weights: Path, given: torch.nn.Module | None) -> torch.nn.Module:
    if given is not None:
        tensors = load_file(str(weights))
        with _paging_out(given, tensors):
            _fill(given, tensors)
        return given
    if kind == "bare":
        raise ExportError(NO_CONFIG)
    class_name(json.loads(weights.with_name("config.json").read_bytes()),
               weights.with_name("modules.json").exists())
    return pretrained.load(weights.parent, "auto")      # type: ignore[no-any-return]


def tokenizer_of(folder: Path) -> Any:
    """Loads the saved tokenizer, or else that of an adapter's base model. None if there is none."""
    has_own, base = (folder / "tokenizer_config.json").exists(), adapters.base_name(folder)
    if not has_own and not base:
        return None
    from transformers import AutoTokenizer
    if has_own:
        return AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
    with contextlib.suppress(OSError, ValueError, KeyError):
        found = AutoTokenizer.from_pretrained(base, trust_remote_code=False)
        if len(found) > len(found.all_special_ids):     # without files it makes an empty one
            return found
    return None
