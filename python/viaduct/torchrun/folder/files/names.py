"""What the name of a file says about its role. Paths are relative to the folder.

The spec's rules come first. The expressions here are only the defaults.
"""
from __future__ import annotations

import functools
import json
import os
import re

from . import rules
from .rules import Rules

OURS = ".viaduct-"
_IGNORED = re.compile(r"\.viaduct-|\.nfs[0-9a-f]{8}|(lost\+found|__pycache__|\.git)$")
_TENSORS = re.compile(r"\.(pt|pth|bin|ckpt|safetensors|distcp|pkl|pickle|npy|npz|tar|tmp)$")
_STATE = re.compile(r"(ckpt|checkpoint|state|snapshot|latest)[^/]*$")
_DIAGNOSTIC = re.compile(r"\.(log(\.\d+)?|err|lock|wandb)$|\.tfevents\.[^/]*$"
                         r"|(^|/)mlflow\.db[^/]*$")
_LOG = re.compile(r"\.(out|csv|tsv|jsonl|ndjson)$|(^|/)(wandb|mlruns|swanlog|\.aim)/"
                  r"|(^|[/_.-])(logs?|stdout|stderr)([\d_-][^/.]*)?(\.txt)?$")
_OF_TOOLS = re.compile(r"\.wandb$|\.tfevents\.[^/]*$|(^|/)(mlflow\.db[^/]*|slurm-[^/]*\.(out|err))$"
                       r"|(^|/)(wandb|mlruns|swanlog|\.aim)/")
_REWRITTEN = re.compile(r"\.(json|ya?ml|toml|(db|sqlite3?)(-\w+)?)$")
_PULSE = re.compile(r"(progress|status|heartbeat|alive|timing|throughput)[^/]*$")
_DESCRIPTION = re.compile(r"\.(ya?ml|toml|ini|cfg|md|html|py|sh|png|jpe?g|gif|svg|pdf|mp4|wav)$")
_REPORT = re.compile(r"(config|args|hparams|metric|result|loss|eval|samples|history|trace|stats"
                     r"|status|heartbeat|(^|[/_.-])log)[^/]*\.(json|txt)$|(^|/)training_args\.bin$")

_given = [Rules(*json.loads(os.environ.get(rules.VARIABLE, "[]")))]


def given() -> Rules:
    return _given[0]


def use(agreed: Rules) -> None:
    """Sets the rules in a parent. A program gets them from its environment."""
    _given[0] = agreed
    for cached in is_log, is_given_state, holds_state, is_description, is_pulse:
        cached.cache_clear()


def is_ignored(name: str) -> bool:
    return bool(_IGNORED.match(name))


def is_local(path: str) -> bool:
    """Returns whether a file stays at its site, where Viaduct does not look at it."""
    return is_ignored(path.rpartition("/")[2]) or rules.any_matches(path, given().local)


def holds_local(folder: str) -> bool:
    """Returns whether a path below that folder is named as local, so that the folder must stay."""
    return any(path.lstrip("/").startswith(f"{folder}/") for path in given().local)


def is_marker(path: str) -> bool:
    return rules.any_matches(path, [given().marker])


def is_resumed(path: str) -> bool:
    """Returns whether worker.resume_args name that file, or a folder above it."""
    return rules.any_matches(path, [given().resumed])


def has_own_marker(path: str) -> bool:
    """Returns whether a file is of torch.distributed.checkpoint, whose saves end with .metadata."""
    return path.endswith((".distcp", ".metadata", ".metadata.tmp"))


@functools.lru_cache(maxsize=1 << 14)
def is_given_state(path: str) -> bool:
    return is_marker(path) or rules.any_matches(path, given().state)


@functools.lru_cache(maxsize=1 << 14)
def holds_state(path: str) -> bool:
    """Returns whether a file holds state. It is then no log, however it is written."""
    return is_given_state(path) or (bool(_TENSORS.search(path) or _STATE.search(path))
                                    and not rules.any_matches(path, given().logs))


def is_diagnostic(path: str) -> bool:
    """Returns whether a file is a log that is only for people and their tools."""
    return bool(_DIAGNOSTIC.search(path)) and not is_given_state(path)


@functools.lru_cache(maxsize=1 << 14)
def is_log(path: str) -> bool:
    return is_diagnostic(path) or (not holds_state(path) and (
        bool(_LOG.search(path)) or rules.any_matches(path, given().logs)))


def keeps_lines(path: str) -> bool:
    """Returns whether a log keeps its later lines at a restart, because no training reads it."""
    return bool(_OF_TOOLS.search(path)) or rules.any_matches(path, given().logs)


def is_rewritten(path: str) -> bool:
    """Returns whether a log is a document or a database, which changes in any place."""
    return bool(_REWRITTEN.search(path))


@functools.lru_cache(maxsize=1 << 14)
def is_description(path: str) -> bool:
    """Returns whether a file has settings, results or pictures, which alone allow no resume."""
    return bool(_DESCRIPTION.search(path) or _REPORT.search(path)) and not (
        _STATE.search(path) or is_given_state(path))


@functools.lru_cache(maxsize=1 << 14)
def is_pulse(path: str) -> bool:
    """Returns whether a file is of a kind that programs rewrite between their saves."""
    return bool(_PULSE.search(path)) and not holds_state(path)


def is_source(path: str) -> bool:
    return path.endswith((".py", ".sh", ".yaml", ".yml", ".toml"))


def may_differ(path: str) -> bool:
    """Returns whether each node's first rank may write a file, with its own host name or times."""
    return is_description(path) or is_pulse(path) or (
        path.endswith("trainer_state.json") and not rules.any_matches(path, given().state))


def is_save(path: str) -> bool:
    """Returns whether a program may resume from such a file, unless it behaves like a log."""
    return not (is_log(path) or is_description(path) or is_pulse(path))
