"""Damages JSON values and bytes, and feeds them to a decoder."""
import json
import math
import random
from collections.abc import Callable, Iterator
from typing import Any

import harness

from viaduct.errors import ViaductError

TRIES = 20000 if harness.FULL else 1500
ODD = (None, True, -1, 0, 1, 1 << 70, 1.5, math.nan, math.inf, "", "x", "../x", "\0", "\ud800",
       "float32", "n" * 300, [], [[]], [1, 2], ["x", "y"], {}, {"x": 1})


def changed(value: Any, dice: random.Random) -> Any:
    """A copy of a JSON value, with one node removed or replaced."""
    if not isinstance(value, (dict, list)) or not value or dice.random() < 0.2:
        return dice.choice(ODD)
    copy = value.copy()
    key = dice.choice(list(value if isinstance(value, dict) else range(len(value))))
    if dice.random() < 0.15:
        del copy[key]
    else:
        copy[key] = changed(value[key], dice)
    return copy


def spliced(data: bytes, dice: random.Random) -> bytes:
    at, other = dice.randrange(len(data)), dice.randrange(len(data))
    new = dice.choice((b"", dice.randbytes(1), data[other:other + dice.randrange(12)]))
    return data[:at] + new + data[at + dice.choice((0, 1, len(new), 9)):]


def forms(value: Any, seed: int, wrap: Callable[[bytes], bytes] = bytes) -> Iterator[bytes]:
    dice = random.Random(seed)
    yield wrap(b"[" * 100_000)
    for _ in range(TRIES):
        if dice.random() < 0.7:
            yield wrap(json.dumps(changed(value, dice)).encode())
        else:
            yield spliced(wrap(json.dumps(value).encode()), dice)


def feed(inputs: Iterator[Any], target: Callable[[Any], None],
         refusal: type[Exception] = ViaductError) -> None:
    outcomes = set()
    for each in inputs:
        try:
            target(each)
            outcomes.add("taken")
        except refusal:
            outcomes.add("refused")
    assert outcomes == {"taken", "refused"}
