"""Which settings may be recorded, which the export takes over, and which must agree.

Settings that name code, files or repositories are left out when the record is written, and again
when it is read. A record may come from another site.
"""
from __future__ import annotations

import functools
import math
import re
from collections.abc import Iterator, Mapping
from typing import Any

DEPTH_MAX = 8
# These make a library load code or files, or they describe only how the training has run.
_LEFT_OUT = re.compile(
    r"^_|auto_map|custom|remote|implementation|compile|quantiz|cache|backbone$|_class$|_files?$"
    r"|_path$|_plan$|^transformers_|^architectures$|dtype$|gradient_checkpointing|^return_dict"
    r"|^output_(attentions|hidden_states|router_logits|scores|logits)$|^torchscript$")
_SWITCH = re.compile(r"kernel|pretrained")      # as a number, it is the size of a convolution
_NAMES = "id2label", "label2id"
# A program may set these for serving, and they change no weight's effect.
_FOR_SERVING = re.compile(r"^(id2label|label2id|problem_type|task_specific_params)$|_token_id$")
_WITHOUT_EFFECT = re.compile(
    r"drop|initializer|^init_|^tie_|loss_coef|^finetuning_task$|^pretraining_tp$")
_MISSING = object()


@functools.lru_cache(maxsize=4096)
def _may_record(key: str, is_number: bool) -> bool:
    return not _LEFT_OUT.search(key) and (is_number or not _SWITCH.search(key))


def _plain(value: Any, depth: int, is_name: bool) -> Any:
    if value is None or type(value) in (bool, int):
        return value
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else _MISSING
    if type(value) is str:      # a slash marks a file, or a repository of the hub
        return value if is_name or "/" not in value else _MISSING
    if depth < DEPTH_MAX and isinstance(value, (list, tuple)):
        items = [_plain(each, depth + 1, is_name) for each in value]
        return _MISSING if any(each is _MISSING for each in items) else items
    if depth < DEPTH_MAX and isinstance(value, dict):
        pairs = ((str(key), _plain(each, depth + 1, is_name or key in _NAMES))
                 for key, each in value.items() if is_name or _may_record(
                     str(key), type(each) in (int, float, list, tuple)))
        return {key: each for key, each in pairs if each is not _MISSING}
    return _MISSING


def harmless(settings: Mapping[Any, Any]) -> dict[str, Any]:
    """As JSON would give them back, and without any that could make a library load code."""
    return dict(_plain(dict(settings), 0, False))


def applied(own: Mapping[str, Any], trained: Mapping[str, Any]) -> dict[str, Any]:
    """A configuration with the recorded settings. It keeps its own classes, files and code."""
    found = {**own, **trained}
    for key, value in own.items():
        if key == "model_type":
            found[key] = value
        elif isinstance(value, dict) and isinstance(found[key], dict) and key in trained:
            unseen = {name: each for name, each in value.items()
                      if str(name) in trained[key] or str(name) not in harmless(value)}
            found[key] = trained[key] if key in _NAMES else applied(unseen, trained[key])
    return {key: value for key, value in found.items()
            if key in own or not (key == "model_type" or _names_a_model(value))}


def _names_a_model(value: Any) -> bool:
    return isinstance(value, dict) and "model_type" in value


def differences(trained: Any, own: Any, name: str = "") -> Iterator[str]:
    """Of the settings that both have. Both have passed `harmless`."""
    if isinstance(trained, dict) and isinstance(own, dict):
        for key in trained.keys() & own.keys() if trained != own else ():
            if not (_FOR_SERVING.search(key) or _WITHOUT_EFFECT.search(key)):
                yield from differences(trained[key], own[key], f"{name}.{key}".lstrip("."))
    elif trained != own:
        yield f"{name} is {own!r:.60} in the export, and was {trained!r:.60} in the training"


def _has_no_names(labels: Any) -> bool:
    return not isinstance(labels, dict) or all(
        str(each).startswith("LABEL_") for each in labels.values())


def _as_list(tokens: Any) -> list[Any]:
    return tokens if isinstance(tokens, list) else [] if tokens is None else [tokens]


def lacking_in_config(trained: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """What the program's save, or the model of export(), has left unset for serving."""
    found = {key: value for key, value in trained.items() if key not in _NAMES
             and _FOR_SERVING.search(key) and value is not None and own.get(key) is None}
    labels = trained.get("id2label")
    if isinstance(labels, dict) and not _has_no_names(labels) and _has_no_names(
            own.get("id2label")) and all(key.isdecimal() for key in labels):
        found.update(id2label={int(key): name for key, name in labels.items()},
                     label2id={str(name): int(key) for key, name in labels.items()})
    return found


def lacking_in_generation(trained: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Likewise. A model must stop at each token at which it has learnt to stop."""
    found = {key: value for key, value in trained.items()
             if value is not None and own.get(key) is None}
    stops = _as_list(own.get("eos_token_id"))
    if stops and (new := [each for each in _as_list(trained.get("eos_token_id"))
                          if each not in stops]):
        found["eos_token_id"] = new + stops
    return found
