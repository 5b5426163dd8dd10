"""Words for what a resumed script has changed. Pure."""
from __future__ import annotations

from collections.abc import Iterable, Iterator

from ..state.changes import Changes, Difference
from ..state.edits import is_below
from ..state.first_values import HASHED

LIST_BYTES = 360        # a notice has 599
PART_BYTES = 150


def _name(path: str, withholds: bool) -> str:
    """withholds: keys and values could quote a restricted source."""
    words = path.partition(" @")[0].removeprefix("state/").split("/")
    return ".".join(words[:1] if withholds else words)


def _lists(parts: Iterable[str]) -> Iterator[str]:
    text = ""
    for part in dict.fromkeys(part[-PART_BYTES:] for part in parts):
        if len(f"{text}{part}".encode()) > LIST_BYTES:
            yield text
            text = ""
        text = f"{text}, {part}" if text else part
    yield from [text] * bool(text)


def _described(changes: Iterable[Difference], form: str, withholds: bool) -> Iterator[str]:
    """The same change of many layers or groups is named once."""
    alike: dict[tuple[str, str], list[str]] = {}
    for path, new, old in changes:
        name = _name(path, withholds)
        values = "" if withholds or HASHED in new + old else form.format(new=new[:50], old=old[:50])
        alike.setdefault((name.rpartition(".")[2], values), []).append(name)
    for (_, values), names in alike.items():
        yield names[0] + (f" and {len(names) - 1} like it" if names[1:] else "") + values


def notices_of(changes: Changes, withholds: bool) -> Iterator[tuple[str, str]]:
    """Kinds and texts."""
    for text in _lists(_described(changes.applied, " ({new} instead of {old})", withholds)):
        yield "new_value_counts", f"the resume uses these new first values of the script: {text}"
    for text in _lists(_described(changes.kept, " ({old}, not {new})", withholds)):
        yield "saved_value_counts", (
            f"the resume continues with the saved {text}. The script now begins with another "
            "value, which counts only when its loop assigns it. To begin an entry of `state` "
            "anew, give it another name")
    fresh, gone = ([_name(path, withholds) for path in sorted(paths)
                    if not is_below(path, paths - {path})]
                   for paths in (changes.edits.fresh, changes.edits.gone))
    for text in _lists(fresh):
        yield "state_added", (
            f"this state is new or of another class, and begins as the script made it: {text}. A "
            "schedule begins at its first step, and a copy of the model has the weights from "
            "before the training. If it needs trained weights, fill it in the loop")
    for text in _lists(gone):
        yield "state_dropped", (f"the script no longer has this saved state, so the next "
                                f"checkpoints lack it: {text}. "
                                "If you still need it, stop the run and add it to state= again")
