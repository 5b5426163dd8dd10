"""What the name of a file says about its role. Paths are relative to the folder."""
from __future__ import annotations

import functools
import re

OURS = ".viaduct-"
_IGNORED = re.compile(r"\.viaduct-|\.nfs[0-9a-f]{8}|(lost\+found|__pycache__|\.git)$")
_TENSORS = re.compile(r"\.(pt|pth|bin|ckpt|safetensors|distcp|pkl|pickle|npy|npz|tar|tmp)$")
_STATE = re.compile(r"(ckpt|checkpoint|state|snapshot|latest)[^/]*$")
_DIAGNOSTIC = re.compile(r"\.(log(\.\d+)?|err|lock|wandb)$|\.tfevents\.[^/]*$"
                         r"|(^|/)mlflow\.db[^/]*$")
_LOG = re.compile(r"\.(out|csv|tsv|jsonl|ndjson)$|(^|/)(wandb|mlruns|swanlog|\.aim)/"
                  r"|(^|[/_.-])(logs?|stdout|stderr)([\d_-][^/.]*)?(\.txt)?$")
_REWRITTEN = re.compile(r"\.(json|ya?ml|toml|(db|sqlite3?)(-\w+)?)$")
_PULSE = re.compile(r"(progress|status|heartbeat|alive|timing|throughput)[^/]*$")
_DESCRIPTION = re.compile(r"\.(ya?ml|toml|ini|cfg|md|html|py|sh|png|jpe?g|gif|svg|pdf|mp4|wav)$")
_REPORT = re.compile(r"(config|args|hparams|metric|result|loss|eval|samples|history|trace|stats"
                     r"|status|heartbeat|(^|[/_.-])log)[^/]*\.(json|txt)$|(^|/)training_args\.bin$")


def is_ignored(name: str) -> bool:
    return bool(_IGNORED.match(name))


def holds_state(path: str) -> bool:
    """Such a file is no log, however it is written."""
    return bool(_TENSORS.search(path) or _STATE.search(path))


def is_diagnostic(path: str) -> bool:
    """A log that is only for people and their tools."""
    return bool(_DIAGNOSTIC.search(path))


@functools.lru_cache(maxsize=1 << 14)
def is_log(path: str) -> bool:
    return is_diagnostic(path) or bool(_LOG.search(path) and not holds_state(path))


def is_rewritten(path: str) -> bool:
    """Whether such a log is a document or a database, which changes in any place."""
    return bool(_REWRITTEN.search(path))


def is_description(path: str) -> bool:
    """Settings, results and pictures: no program resumes from these alone."""
    return bool(_DESCRIPTION.search(path) or _REPORT.search(path)) and not _STATE.search(path)


def is_pulse(path: str) -> bool:
    """Programs rewrite such a file between their saves."""
    return bool(_PULSE.search(path)) and not holds_state(path)


def is_source(path: str) -> bool:
    return path.endswith((".py", ".sh", ".yaml", ".yml", ".toml"))


def may_differ(path: str) -> bool:
    """Each node's first rank may write it, with its own host name or times."""
    return is_description(path) or is_pulse(path) or path.endswith("trainer_state.json")
