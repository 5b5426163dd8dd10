"""export.quantize.layers and export.quantize.skip: which layers stay in float."""
from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase

from .needs import ExportError


def _matches(name: str, pattern: str) -> bool:
    """A pattern names whole parts of a dotted name, and so also the layers inside a block."""
    return fnmatchcase(f".{name}.", f"*.{pattern}.*")


@dataclass(frozen=True)
class Layers:
    only: tuple[str, ...] = ()
    skip: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.only or self.skip)

    def check(self, names: Collection[str]) -> None:
        """A misspelled name would quantize a layer that the user wants in float."""
        for pattern in self.only + self.skip:
            if not any(_matches(name, pattern) for name in names):
                some = ", ".join(sorted(names, key=lambda name: (len(name), name))[-3:])
                raise ExportError(f"export.quantize: no layer has the name '{pattern}'. Use the "
                                  f"names of model.named_modules(), such as {some}")

    def stays_float(self, names: Iterable[str]) -> bool:
        """names: of one layer."""
        pairs = [(name, pattern) for name in names for pattern in self.only + self.skip]
        found = {pattern for name, pattern in pairs if _matches(name, pattern)}
        return bool(found & set(self.skip) or (self.only and not found & set(self.only)))
