"""Writes dicts and lists as YAML that reads well in a diff."""
from __future__ import annotations

import math
import re
from typing import Any

# PyYAML leaves `y` and `1e3` bare, which Kubernetes and Prometheus do not read as texts.
_MAY_BE_BARE = re.compile(r"(?![yYnN]$)[A-Za-z/]")


def _text(dumper: Any, text: str) -> Any:
    """Chooses the style of a text. Only double quotes keep every kind of line break."""
    style: str | None = '"'
    if text.replace("\n", "").isprintable():
        style = "|" if "\n" in text else None if _MAY_BE_BARE.match(text) else style
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style)


def dump(*documents: dict[str, Any] | list[Any]) -> str:
    import yaml  # the other commands of this package work without it

    class Dumper(yaml.SafeDumper):
        def ignore_aliases(self, _data: object) -> bool:
            return True     # a patch of one place must not change another

    Dumper.add_representer(str, _text)
    text: str = yaml.dump_all(documents, Dumper=Dumper, sort_keys=False, allow_unicode=True,
                              width=math.inf)
    return text
