"""Turns a pickle into plain values. Whatever a pickle would import or call becomes a stand-in.

`pickle.Unpickler` is not used, even with a harmless `find_class`: a few bytes can make it allocate
gigabytes, or overflow the C stack.

`torch.load` with `weights_only` refuses a save that has a config object, and
`torch.distributed.checkpoint` unpickles its `.metadata` without any limit.
"""
from __future__ import annotations

import dataclasses
import pickletools
import warnings
from typing import Any, BinaryIO, Callable, NamedTuple, cast

OPCODES_MAX = 20_000_000    # a tensor needs about 30, and a number in a list needs one
BYTES_MAX = 1 << 30         # without the tensors' data, which is outside the pickle
DEPTH_MAX = 1000            # Python's own limit of recursion keeps real saves far below it
TOO_DEEP = f"it is nested more than {DEPTH_MAX} levels deep"
_CONSTANTS = {"NONE": None, "NEWTRUE": True, "NEWFALSE": False, "EMPTY_TUPLE": ()}
_LITERALS = {"INT", "BININT", "BININT1", "BININT2", "LONG", "LONG1", "LONG4", "FLOAT", "BINFLOAT",
             "STRING", "BINSTRING", "SHORT_BINSTRING", "UNICODE", "BINUNICODE", "BINUNICODE8",
             "SHORT_BINUNICODE", "BINBYTES", "BINBYTES8", "SHORT_BINBYTES", "BYTEARRAY8"}


class Window:
    """A part of a file. No length in a damaged file can make it read beyond that part."""

    def __init__(self, file: BinaryIO, start: int, size_bytes: int) -> None:
        self.file, self.start, self.size_bytes, self._at = file, start, size_bytes, 0

    def part(self, offset: int, size_bytes: int) -> Window:
        if not 0 <= offset <= offset + size_bytes <= self.size_bytes:
            raise ValueError("it ends too early")
        return Window(self.file, self.start + offset, size_bytes)

    def _take(self, read: Callable[[int], bytes], count: int) -> bytes:
        left = self.size_bytes - self._at
        self.file.seek(self.start + self._at)
        data = read(left if count < 0 else min(count, left))
        self._at += len(data)
        return data

    def read(self, count: int = -1) -> bytes:
        return self._take(self.file.read, count)

    def readline(self) -> bytes:
        return self._take(self.file.readline, -1)

    def seek(self, offset: int, whence: int = 0) -> int:
        self._at = min(max(offset + (0, self._at, self.size_bytes)[whence], 0), self.size_bytes)
        return self._at

    def tell(self) -> int:
        return self._at


class Name(NamedTuple):
    """The name of a class or a function."""

    dotted: str


@dataclasses.dataclass(eq=False, repr=False)
class StandIn:
    """What a call would have made. A reference to a tensor's data has the maker STORED."""

    maker: str
    args: Any = ()
    state: Any = None
    items: dict[Any, Any] = dataclasses.field(default_factory=dict)
    elements: list[Any] = dataclasses.field(default_factory=list)


STORED = "persistent id"


def _made(maker: object, args: object) -> StandIn:
    return StandIn(maker.dotted if isinstance(maker, Name) else "", args)


def _key(value: object) -> object:
    """Returns a safe key. The hash of a nested tuple could overflow the stack, or take years."""
    is_small = type(value) is int and abs(value) < 1 << 60
    return value if is_small or isinstance(value, (str, StandIn)) else StandIn("key", value)


class _Machine:
    def __init__(self) -> None:
        self.stack: list[Any] = []
        self.below: list[list[Any]] = []    # the stacks under the marks
        self.memo: dict[int, Any] = {}
        self.references: list[StandIn] = []

    def _marked(self) -> list[Any]:
        values, self.stack = self.stack, self.below.pop()
        return values

    def _popped(self, count: int) -> list[Any]:
        return [self.stack.pop() for _ in range(count)][::-1]

    def _extend(self, values: list[Any]) -> None:
        top = self.stack[-1]
        list.extend(top.elements if isinstance(top, StandIn) else top, values)

    def _update(self, values: list[Any]) -> None:
        top = self.stack[-1]
        dict.update(top.items if isinstance(top, StandIn) else top,
                    zip(map(_key, values[::2]), values[1::2]))

    def _value(self, code: str, argument: Any) -> Any:
        if code in _LITERALS:
            return argument
        if code in _CONSTANTS:
            return _CONSTANTS[code]
        if code in ("GET", "BINGET", "LONG_BINGET"):
            return self.memo[argument]
        if code in ("TUPLE1", "TUPLE2", "TUPLE3"):
            return tuple(self._popped(int(code[-1])))
        if code == "TUPLE":
            return tuple(self._marked())
        if code in ("LIST", "FROZENSET"):
            return self._marked()
        if code in ("EMPTY_LIST", "EMPTY_SET", "EMPTY_DICT"):
            return {} if code == "EMPTY_DICT" else []
        if code in ("GLOBAL", "STACK_GLOBAL"):
            words = argument.split(" ") if code == "GLOBAL" else self._popped(2)
            return Name(".".join(word[:200] for word in words))
        if code in ("REDUCE", "NEWOBJ", "NEWOBJ_EX"):
            return _made(*self._popped(3 if code == "NEWOBJ_EX" else 2)[:2])
        if code in ("INST", "OBJ"):
            return StandIn("", self._marked())
        if code in ("BINPERSID", "PERSID"):
            self.references.append(StandIn(STORED, argument or self.stack.pop()))
            return self.references[-1]
        if code in ("EXT1", "EXT2", "EXT4"):
            return Name("")
        if code == "DUP":
            return self.stack[-1]
        raise ValueError(f"its pickle has the opcode {code}")

    def step(self, code: str, argument: Any) -> None:
        if code in ("PUT", "BINPUT", "LONG_BINPUT", "MEMOIZE"):
            if not 0 <= (place := len(self.memo) if argument is None else argument) < 1 << 32:
                raise IndexError
            self.memo[place] = self.stack[-1]
        elif code == "MARK":
            self.below.append(self.stack)
            self.stack = []
        elif code in ("APPEND", "APPENDS", "ADDITEMS"):
            self._extend(self._popped(1) if code == "APPEND" else self._marked())
        elif code in ("SETITEM", "SETITEMS"):
            self._update(self._popped(2) if code == "SETITEM" else self._marked())
        elif code == "DICT":
            values = self._marked()
            self.stack.append({})
            self._update(values)
        elif code == "BUILD":
            state = self.stack.pop()
            if isinstance(self.stack[-1], StandIn):
                self.stack[-1].state = state
        elif code == "POP" and self.stack:
            self.stack.pop()
        elif code in ("POP", "POP_MARK"):
            self._marked()
        elif code not in ("PROTO", "FRAME", "STOP"):
            value = self._value(code, argument)     # it may replace the stack
            self.stack.append(value)
        # Each open level has a mark, or leaves a few values that wait outside all marks.
        if len(self.below) > DEPTH_MAX or (not self.below and len(self.stack) > 4 * DEPTH_MAX):
            raise ValueError(TOO_DEEP)


def load(window: Window, references: list[StandIn] | None = None) -> Any:
    """Reads the pickle at the window's position, and moves behind it. Raises ValueError.

    references: gets each reference to data outside the pickle.
    """
    at, machine = window.tell(), _Machine()
    own = window.part(at, min(window.size_bytes - at, BYTES_MAX))
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")     # of odd escapes in a damaged string
            for count, (opcode, argument, _) in enumerate(pickletools.genops(cast(Any, own))):
                if count == OPCODES_MAX:
                    raise ValueError(f"its pickle has more than {OPCODES_MAX} opcodes")
                machine.step(opcode.name, argument)
        window.seek(own.tell(), 1)
        if references is not None:
            references += machine.references
        return machine.stack.pop()
    except (LookupError, TypeError):
        raise ValueError("its pickle is not valid") from None
    except ValueError:
        if own.tell() == BYTES_MAX:
            raise ValueError(f"its pickle has more than {BYTES_MAX} bytes") from None
        raise
