"""The sizes of its inputs for which a traced file is right. This module does no I/O.

A trace follows one path through the model's code, and notes the conditions on sizes that led
there. A size counts as right if it meets them all, or if the file was compared with the model at
that very size. Samples of the former are compared too, because code can tell that it is traced.

Samples alone would miss a branch that begins at 5,000 tokens. The conditions alone would refuse a
single token for most transformers. Each axis gets one range with a step, because a card can state
that in a few words.
"""
from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

BATCH, LENGTH = "batch", "length"
AXES = (BATCH, LENGTH)          # by their place in each input
SCANNED = 1 << 20               # conditions are computed up to this size
SCANNED_JOINTLY = 1 << 10       # batches, for a condition on both axes
COMPARED_LEAST, COMPARED_MOST = 8, 256      # sizes that break a condition, on each side of an axis

Shape = Mapping[str, int]

_OPERATIONS: dict[str, Callable[..., Any]] = {
    "Add": np.add, "Mul": np.multiply, "Pow": np.float_power, "PowByNatural": np.power,
    "Min": np.minimum, "Max": np.maximum, "Mod": np.mod, "PythonMod": np.mod,
    "FloorDiv": np.floor_divide, "CleanDiv": np.floor_divide, "IntTrueDiv": np.true_divide,
    "FloatTrueDiv": np.true_divide, "And": np.logical_and, "Or": np.logical_or,
    "Equality": np.equal, "Unequality": np.not_equal, "LessThan": np.less_equal,
    "StrictLessThan": np.less, "GreaterThan": np.greater_equal, "StrictGreaterThan": np.greater}
_FUNCTIONS: dict[str, Callable[..., Any]] = {
    "Not": np.logical_not, "Abs": np.abs, "ToFloat": np.asarray, "TruncToInt": np.trunc,
    "floor": np.floor, "FloorToInt": np.floor, "ceiling": np.ceil, "CeilToInt": np.ceil}


class Range(NamedTuple):
    """most: None if there is no limit. compared: the largest size that was compared."""

    least: int
    most: int | None
    step: int
    compared: int

    def has(self, size: int) -> bool:
        return self.least <= size <= (self.most or size) and (size - self.least) % self.step == 0

    def __str__(self) -> str:
        if self.least == self.most:
            return str(self.least)
        return (f"{self.least} {f'to {self.most}' if self.most else 'or more'}"
                + (f" in steps of {self.step}" if self.step > 1 else ""))


def describe(ranges: Mapping[str, Range]) -> str:
    return " and ".join(f"a {axis} of {each}" for axis, each in ranges.items())


def sentence(ranges: Mapping[str, Range]) -> str:
    """For the card."""
    text = f"The ONNX file takes {describe(ranges)}, and refuses other sizes."
    if LENGTH in ranges and ranges[LENGTH].compared != ranges[LENGTH].most:
        text += (f" It was compared with the model up to a length of {ranges[LENGTH].compared}. "
                 "Longer inputs take the same path through the model's code.")
    return text


class Condition(NamedTuple):
    """expression: of SymPy, with symbols that have the names of axes. None: it is not known."""

    axes: frozenset[str]
    expression: Any

    def holds(self, sizes: Mapping[str, Any]) -> Any:
        """For arrays of sizes. One that cannot be computed holds nowhere."""
        try:
            with np.errstate(all="ignore"):
                return self.expression is not None and _value(self.expression, sizes)
        except KeyError:
            return False

    def is_settled(self) -> bool:
        """Whether the sizes beyond SCANNED hold no surprise."""
        return self.expression is not None and all(
            abs(each) < SCANNED // 2 for each in self.expression.atoms() if each.is_Number)


def _value(expression: Any, sizes: Mapping[str, Any]) -> Any:
    if expression.is_Symbol:
        return sizes[expression.name]
    if expression.is_Number:
        return int(expression) if expression.is_Integer else float(expression)
    name, values = type(expression).__name__, [_value(each, sizes) for each in expression.args]
    if name in _FUNCTIONS:
        return _FUNCTIONS[name](*values)
    return functools.reduce(_OPERATIONS[name], values)


def conditions_of(program: Any, axes: Sequence[str]) -> list[Condition]:
    """program: of torch.export. The exporter to ONNX drops its conditions without a word."""
    import sympy
    names = set(program.graph_signature.user_inputs)
    inputs = [node.meta["val"] for node in program.graph.nodes
              if node.op == "placeholder" and node.name in names]
    found, symbols, env = [], {}, None
    for axis, sizes in zip(axes, zip(*(each.shape for each in inputs))):
        for size in sizes:
            if isinstance(size, int) or not size.node.expr.is_Symbol:
                found.append(Condition(frozenset([axis]), None))
            else:
                symbols[size.node.expr] = sympy.Symbol(axis, integer=True, positive=True)
                env = size.node.shape_env
    if env is None:
        return found
    noted = [each.expr for each in env.guards]
    noted += [each.expr for some in env.deferred_runtime_asserts.values() for each in some]
    for symbol in symbols:
        limits = env.var_to_range[symbol]
        noted.append(symbol >= max(2, limits.lower))        # a trace may assume that unnoted
        noted += [symbol <= limits.upper] if limits.upper.is_Integer else []
    for each in map(env.replace, noted):
        if each.free_symbols <= symbols.keys():     # others are about values, such as a count
            named = each.xreplace(symbols)
            if named is not sympy.true:
                found.append(Condition(frozenset(s.name for s in named.free_symbols), named))
    return found


def rungs(start: int, end: int) -> list[int]:
    """The powers of two between two sizes, and the last size, beginning beside the first."""
    powers = [1 << n for n in range(max(start, end).bit_length())]
    between = [size for size in powers if min(start, end) < size < max(start, end)]
    return (between if start < end else between[::-1]) + [end] * (start != end)


class Search(NamedTuple):
    """Widens each axis from the example, for as long as the file is right.

    agrees: compares file and model at a shape; its second argument allows more rounding. It
        chooses the size of an axis that the shape lacks.
    cost: of that, as a share of what a search may spend on one axis.
    longest: the largest size of each axis at which samples are compared.
    """

    example: Shape
    conditions: Sequence[Condition]
    agrees: Callable[[Shape, bool], bool]
    cost: Callable[[Shape], float]
    longest: Shape

    def ranges(self) -> dict[str, Range]:
        found: dict[str, Range] = {}
        for axis in reversed(list(self.example)):       # a length matters more than a batch
            found[axis] = self._range(axis, found.get(LENGTH))
        length = found.get(LENGTH)
        if length and not length.most and self._joint():
            found[LENGTH] = length._replace(most=SCANNED)
        return {axis: found[axis] for axis in self.example}

    def _joint(self) -> list[Condition]:
        return [each for each in self.conditions if len(each.axes) > 1]

    def _holds(self, axis: str, sizes: Any) -> Any:
        """With the other axis as in the example."""
        holds = np.ones(len(sizes), bool)
        for each in self.conditions:
            if axis in each.axes:
                holds &= each.holds({**self.example, axis: sizes})
        return holds | (sizes == self.example[axis])

    def _doubts(self, axis: str, path: Any, lengths: Range | None) -> Iterator[tuple[int, Shape]]:
        """The shapes that break a condition, and the place of each on the path."""
        broken, joint = ~self._holds(axis, path), self._joint() if lengths else []
        beside = [self.example]
        if lengths:
            beside += [{LENGTH: lengths.least}] * (lengths.least != self.example[LENGTH])
            every = np.arange(lengths.least, (lengths.most or SCANNED) + 1, lengths.step)
            every = np.unique(np.concatenate([every[:4096], every[::4096], every[-1:]]))
        for at in range(1, len(path)) if joint else map(int, np.flatnonzero(broken)):
            size = int(path[at])
            if broken[at]:
                yield from ((at, {**other, axis: size}) for other in beside)
            for each in joint:
                holds = np.broadcast_to(each.holds({BATCH: size, LENGTH: every}), every.shape)
                yield from ((at, {BATCH: size, LENGTH: int(length)}) for length in every[~holds])

    def _shown(self, axis: str, path: Any, lengths: Range | None) -> Any:
        """The path up to the first size that breaks a condition and is not found right."""
        spent = 0.0
        for count, (at, shape) in enumerate(self._doubts(axis, path, lengths)):
            spent += self.cost(shape)
            allowed = COMPARED_MOST if spent <= 1 else COMPARED_LEAST
            fits = self.cost(shape) <= max(1, 2 * self.cost(self.example)) and shape.get(
                LENGTH, 0) <= self.longest.get(LENGTH, 0)
            if not (count < allowed and fits and self.agrees(shape, False)):
                return path[:at]
        return path

    def _sampled(self, axis: str, path: Any) -> tuple[Any, int]:
        """The path up to where samples begin to differ, and the last size that was compared."""
        step = abs(int(path[1] - path[0])) if len(path) > 1 else 1
        good = 0
        for size in rungs(int(path[0]), min(int(path[-1]), self.longest[axis])):
            bad = abs(size - int(path[0])) // step
            if bad == good or self.agrees({axis: int(path[bad])}, True):
                good = bad
                continue
            middle = good + 1       # a limit is mostly a power of two
            while bad - good > 1:
                if self.agrees({axis: int(path[middle])}, False):
                    good = middle
                else:
                    bad = middle
                middle = (good + bad) // 2
            return path[:bad], int(path[good])
        return path, int(path[good])

    def _range(self, axis: str, lengths: Range | None) -> Range:
        start = self.example[axis]
        is_joint = bool(lengths and self._joint())
        end = max(SCANNED_JOINTLY if is_joint else SCANNED, start)
        later = np.flatnonzero(self._holds(axis, np.arange(start + 1, end + 1)))
        for step in dict.fromkeys([1, int(later[0]) + 1 if len(later) else 1]):
            whole = np.arange(start, end + 1, step)
            up, compared = self._sampled(axis, self._shown(axis, whole, lengths))
            down, _ = self._sampled(axis, self._shown(axis, np.arange(start, 0, -step), lengths))
            if len(up) + len(down) > 2:
                break
        is_open = len(up) == len(whole) and not is_joint and all(
            each.is_settled() for each in self.conditions if axis in each.axes)
        return Range(int(down[-1]), None if is_open else int(up[-1]), step, compared)
