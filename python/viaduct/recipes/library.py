"""The calls of libraries whose results decide where a script saves, and what it loads."""
from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import Any, Callable, NamedTuple

from . import huggingface, lightning, options
from .values import UNKNOWN, Made, Name, Unreadable, is_plain, lookup, path_of

_PURE: dict[str, Callable[..., Any]] = {
    "str": str, "int": int, "bool": bool, "len": len, "list": list, "any": any,
    "os.path.join": os.path.join, "pathlib.Path": PurePosixPath}
_PURE_METHODS = ("endswith", "startswith", "lower", "strip", "split")
_PROBES = {"os.path.isdir": "exists", "os.path.exists": "exists", "glob.glob": "glob"}
_PARSERS = ("ArgumentParser", "TrlParser")
_LOADERS = ("yaml.safe_load", "yaml.load", "yaml.full_load", "json.load", "json.loads")
_GROUPS = ("add_argument_group", "add_mutually_exclusive_group")


def forget(known: dict[Any, Any]) -> None:
    known.update(dict.fromkeys([*known, UNKNOWN], UNKNOWN))


class Opened(NamedTuple):
    """A file, or its text."""

    path: str


class Library:
    """Answers the calls of one start, and notes those that train."""

    def __init__(self, args: Sequence[str], saved: str) -> None:
        self.args, self._saved = args, saved
        self.options: list[str] = []
        self.trainers: dict[Made, list[Made]] = {}      # with the calls that train
        self.is_sure = True                             # the present statement certainly runs
        self._declared: dict[Made, list[Made]] = {}     # the calls of each parser

    def function(self, call: Made) -> Any:
        name, first = call.dotted, call.args[0] if call.args else None
        if name in ("exec", "globals"):
            raise Unreadable(f"the script may change its settings with {name}()")
        if name in _PURE and all(map(is_plain, call.args)):
            return _PURE[name](*call.args)
        if name in _PROBES or name.endswith(".get_last_checkpoint"):
            return self._probe(_PROBES.get(name, "last"), path_of(first))
        if name == "open":
            return Opened(path_of(first))
        if name in _LOADERS and isinstance(first, Opened):
            return options.settings(first.path, self.args)
        if name == "dict" and not call.args:
            return call.fields
        if name == "vars" and isinstance(first, Made):
            return first.fields
        if name == "setattr" and isinstance(first, Made):
            forget(first.fields)
        if lightning.CLI.fullmatch(name):
            self.trainers[call] = []
        if huggingface.SETTINGS.fullmatch(name):
            call.fields["output_dir"] = call.get("output_dir", position=0)
        return call if name.rpartition(".")[2][:1].isupper() else UNKNOWN

    def method(self, owner: Any, call: Made) -> Any:
        name = call.dotted
        if isinstance(owner, Made):
            if owner.dotted.endswith(_PARSERS):
                return self._of_parser(owner, call)
            kind = {"train": huggingface.TRAINER, "fit": lightning.TRAINER}.get(name)
            if kind and kind.fullmatch(owner.dotted):
                self.trainers.setdefault(owner, []).append(call)
            elif name == "set_save":
                forget(owner.fields)
        elif isinstance(owner, str) and name in _PURE_METHODS:
            return getattr(owner, name)(*call.args)
        elif isinstance(owner, PurePosixPath) and name in ("exists", "is_dir", "glob"):
            return self._probe("glob" if name == "glob" else "exists", path_of(owner, *call.args))
        elif isinstance(owner, PurePosixPath) and name in ("open", "read_text"):
            return Opened(path_of(owner))
        elif isinstance(owner, Opened) and name == "read":
            return owner
        elif isinstance(owner, list) and name in ("append", "extend", "insert", "pop", "remove"):
            owner.append(call.args[0] if name == "append" and self.is_sure else UNKNOWN)
        elif isinstance(owner, dict) and name == "get" and is_plain(call.args[0]):
            return lookup(owner, *call.args)
        elif isinstance(owner, dict) and name in ("update", "pop", "setdefault", "clear"):
            forget(owner)
        return UNKNOWN

    def _probe(self, kind: str, path: str) -> Any:
        """Answers a look at the disk, of which only the saves are known."""
        saved = path_of(self._saved)
        if not path or not saved:
            return UNKNOWN
        if kind == "last" and path_of(path, huggingface.SAVES) == saved:
            return self._saved
        if kind == "glob" and path == saved:
            return ["one save", "another save"]     # in no order, so neither is the newest
        return True if kind == "exists" and f"{saved}/".startswith(f"{path}/") else UNKNOWN

    def _of_parser(self, parser: Made, call: Made) -> Any:
        name = call.dotted
        if name in _GROUPS:
            return parser
        if name in ("add_argument", "set_defaults"):
            self._declared.setdefault(parser, []).append(call)
        elif call.get("args", position=0) not in (None, list(self.args)) or call.get("namespace"):
            return UNKNOWN
        elif name == "parse_args":
            return self._namespace(parser)
        elif name == "parse_known_args":
            return [self._namespace(parser), UNKNOWN]
        elif name in ("parse_args_into_dataclasses", "parse_args_and_config"):
            config = name.endswith("config") and dict(options.pairs(self.args)).get("--config")
            classes = parser.get("dataclass_types", position=0)
            return [self._dataclass(each, options.configuration(str(config)) if config else {})
                    for each in (classes if isinstance(classes, list) else [classes])]
        return UNKNOWN

    def _dataclass(self, kind: Any, configured: dict[Any, Any]) -> Any:
        if not isinstance(kind, Name) or not huggingface.SETTINGS.fullmatch(kind.dotted):
            return UNKNOWN
        self.options += huggingface.OPTIONS
        return Made(kind.dotted, [], options.fields(self.args, huggingface.FIELDS, configured))

    def _namespace(self, parser: Made) -> Made:
        calls = self._declared.get(parser, [])
        added = [call for call in calls if call.args and is_plain(call.args)]
        declared = [name for call in added for name in call.args]
        defaults = {key: value for call in calls if call.dotted == "set_defaults"
                    for key, value in call.fields.items()}
        found = {UNKNOWN: UNKNOWN}
        for call in added:
            option = next((name for name in call.args if name.startswith("--")), call.args[0])
            key = call.get("dest", option.lstrip("-").replace("-", "_"))
            default = call.get("default", False if call.get("action") == "store_true" else None)
            value = options.given(self.args, call.args, None, declared)
            if not option.startswith("-") or key in found or parser.get("fromfile_prefix_chars"):
                found[key] = UNKNOWN
                continue
            self.options.append(option)
            found[key] = self._converted(call, lookup(defaults, key, default), value)
        return Made("argparse.Namespace", [], found)

    def _converted(self, option: Made, default: Any, value: Any) -> Any:
        action, kind = option.get("action", "store"), option.get("type", Name("str"))
        if value is None:
            value = default
        elif action in ("store_true", Name("argparse.BooleanOptionalAction")):
            return True if value is True else UNKNOWN
        elif (action != "store" or value is True or option.get("choices")
              or option.get("nargs") not in (None, "?")):
            return UNKNOWN
        if not isinstance(value, str):
            return UNKNOWN if action == "store_false" else value
        return self.function(Made(kind.dotted, [value])) if isinstance(kind, Name) else UNKNOWN
