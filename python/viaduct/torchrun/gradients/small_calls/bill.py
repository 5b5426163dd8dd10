"""Words the notice about the calls for which each local step waits. Pure."""
from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

# The others move data that only another site has. Above all, a broadcast carries a decision.
KEPT_CALLS = ("all_reduce", "reduce", "all_gather", "gather", "barrier")
ENTRIES_MAX = 16        # of sync.between.keep_inside
NOTICE_BYTES = 590      # the coordinator cuts a longer text


class Item(NamedTuple):
    """The calls of one kind that one line makes in a step."""

    call: str
    line: str       # FILE:LINE
    name: str       # for the spec
    times: int
    seconds: float
    obstacle: str = ""      # why Viaduct does not propose to keep it inside
    is_known: bool = False  # a framework makes it, so the user cannot make it less often


def _described(items: Sequence[Item]) -> str:
    file, count = items[0].line.rpartition(":")[0], sum(each.times for each in items)
    numbers = sorted({int(each.line.rpartition(":")[2]) for each in items})
    remarks = [f"{count} calls"] * (count > 1) + [
        f"{1000 * sum(each.seconds for each in items):.0f} ms",
        *sorted({each.obstacle for each in items} - {""})]
    return (f"{' and '.join(sorted({each.call for each in items}))} at "
            f"{file}:{','.join(map(str, numbers))} ({'; '.join(remarks)})")


def _joined(parts: Iterable[str]) -> list[str]:
    """Fills as many notices as the parts need."""
    texts = [""]
    for part in parts:
        if texts[-1] and len(f"{texts[-1]} {part}".encode()) > NOTICE_BYTES:
            texts.append("")
        texts[-1] = f"{texts[-1]} {part}".lstrip()
    return texts


def texts(items: Sequence[Item], entries: Sequence[str]) -> list[str]:
    """Returns the notices. entries: those that the spec has already."""
    by_name: dict[str, list[Item]] = defaultdict(list)
    for item in items:
        by_name[item.name].append(item)
    names = sorted(by_name, key=lambda name: -sum(each.seconds for each in by_name[name]))
    parts = ["in spite of local steps, each step waits for the link:",
             *(_described(by_name[name]) + ",."[name == names[-1]] for name in names)]
    # A name covers all its calls, so one obstacle excludes it.
    new = [name for name in names if not any(each.obstacle for each in by_name[name])]
    room = max(ENTRIES_MAX - len(entries), 0)
    while new[:room] and len(json.dumps([*entries, *new[:room]])) > NOTICE_BYTES - 20:
        room -= 1
    if new[:room]:
        parts += ["Without these waits the sites drift apart, so ranks that save at a signal must "
                  "agree on the step.",
                  "If each site may get its own results, add this line to sync.between, and let "
                  "`viaduct rehearse` check the weights:",
                  f"keep_inside: {json.dumps([*entries, *sorted(new[:room])])}"]
    elif not all(each.is_known for each in items):
        parts.append("Make such calls less often.")
    return _joined(parts)
