"""Follows a script's statements with the values that its text and arguments decide.

Where a condition is not known, the walk takes both branches, and keeps what they agree on.
"""
from __future__ import annotations

import ast
import functools
import operator
import os
from collections import ChainMap
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Callable

from . import options
from .library import Library, Opened, forget
from .values import UNKNOWN, Made, Name, Unreadable, either, is_plain, lookup, truth

STEPS_MAX = 100_000
DEPTH_MAX = 8
LENGTH_MAX = 4096
Scope = ChainMap[str, Any]

_OPERATORS: dict[type, Callable[[Any, Any], Any]] = {
    ast.Add: operator.add, ast.Div: operator.truediv, ast.Eq: operator.eq, ast.NotEq: operator.ne,
    ast.Is: operator.is_, ast.IsNot: operator.is_not, ast.Gt: operator.gt, ast.Lt: operator.lt,
    ast.In: lambda a, b: a in b, ast.NotIn: lambda a, b: a not in b}
# A subclass that defines or passes one of these no longer saves and resumes as its base does.
_DECISIVE = {"train", "fit", "output_dir", "resume_from_checkpoint", "save_only_model", "dirpath",
             "save_strategy", "_save_checkpoint", "add_arguments_to_parser", "trainer_defaults",
             "before_instantiate_classes", "instantiate_trainer", "callbacks", "default_root_dir"}


@dataclass(eq=False)
class _Function:
    node: ast.FunctionDef
    scope: Scope


@functools.lru_cache(maxsize=64)
def _parsed(path: str, text: bytes) -> ast.Module:
    try:
        return ast.parse(text)
    except (SyntaxError, ValueError):
        raise Unreadable(f"python3 cannot parse {path}") from None


def _defined(node: ast.ClassDef) -> set[str]:
    """Returns the names that a class defines, assigns as attributes, or gives to its base."""
    names = set()
    for member in node.body:
        is_method = isinstance(member, ast.FunctionDef)
        names.add(getattr(member, "name", ""))
        for each in ast.walk(member):
            if isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store):
                names.add(each.attr)
            elif isinstance(each, ast.Name) and not is_method:
                names.add(each.id)
            elif isinstance(each, ast.keyword) and getattr(member, "name", "") == "__init__":
                names.add(each.arg or "")
    return names


class Walk:
    """One start of a script. `root` is the folder of the script's own modules."""

    def __init__(self, library: Library, root: str) -> None:
        self._library, self._root = library, root
        self._modules: dict[str, Scope] = {}
        self._returns: list[list[Any]] = [[]]
        self._steps = 0

    def module(self, path: str, name: str = "__main__") -> Scope:
        if path not in self._modules:
            self._modules[path] = ChainMap({"__name__": name})
            self._block(_parsed(path, options.read(path)).body, self._modules[path])
        return self._modules[path]

    def _block(self, body: Sequence[ast.stmt], scope: Scope) -> bool:
        """Follows the statements, and tells whether they certainly return."""
        return any(self._statement(node, scope) for node in body)

    def _branches(self, bodies: Sequence[Sequence[ast.stmt]], scope: Scope) -> bool:
        was_sure, self._library.is_sure = self._library.is_sure, False
        scopes = [scope.new_child() for _ in bodies]
        open_ends = [each for body, each in zip(bodies, scopes) if not self._block(body, each)]
        self._library.is_sure = was_sure
        for name in {name for each in open_ends for name in each.maps[0]}:
            scope[name] = either([each[name] for each in open_ends if name in each])
        return not open_ends

    def _statement(self, node: ast.stmt, scope: Scope) -> bool:
        if isinstance(node, ast.Return):
            self._returns[-1].append(self._value(node.value, scope))
            return True
        if isinstance(node, ast.If):
            if (holds := truth(self._value(node.test, scope))) is None:
                return self._branches([node.body, node.orelse], scope)
            return self._block(node.body if holds else node.orelse, scope)
        if isinstance(node, ast.Try):
            returns = self._block([*node.body, *node.orelse], scope)
            if not isinstance(node.body[0], (ast.Import, ast.ImportFrom)):
                self._branches([[], *(each.body for each in node.handlers)], scope)
            return self._block(node.finalbody, scope) or returns
        if isinstance(node, ast.With):
            for item in node.items:
                opens = ast.unparse(item.context_expr).partition("(")[0].endswith("open")
                value = self._value(item.context_expr, scope) if opens else UNKNOWN
                self._assign(item.optional_vars, value if isinstance(value, Opened) else UNKNOWN,
                             scope)
            return self._block(node.body, scope)
        if isinstance(node, (ast.For, ast.While)):
            self._assign(getattr(node, "target", None), UNKNOWN, scope)
            return self._branches([node.body, node.orelse], scope)
        if cases := getattr(node, "cases", None):
            return self._branches([[], *(case.body for case in cases)], scope)
        self._simple(node, scope)
        return False

    def _simple(self, node: ast.stmt, scope: Scope) -> None:
        if isinstance(node, ast.Expr):
            self._value(node.value, scope)
        elif isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value:
            value = self._value(node.value, scope)
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                self._assign(target, value, scope)
        elif isinstance(node, ast.AugAssign):
            self._assign(node.target, UNKNOWN, scope)
        elif isinstance(node, (ast.Global, ast.Nonlocal)):
            for names in scope.maps:
                names.update(dict.fromkeys(node.names, UNKNOWN))
        elif isinstance(node, ast.FunctionDef):
            scope[node.name] = _Function(node, scope)
        elif isinstance(node, ast.ClassDef):
            if "configure_callbacks" in (defined := _defined(node)):
                raise Unreadable("the model chooses its own callbacks")
            is_like_base = len(node.bases) == 1 and not defined & _DECISIVE and not ast.unparse(
                node.bases[0]).endswith(("ModelCheckpoint", "Logger"))
            scope[node.name] = self._value(node.bases[0], scope) if is_like_base else UNKNOWN
        elif isinstance(node, ast.Import):
            for each in node.names:
                dotted = each.name if each.asname else each.name.partition(".")[0]
                scope[each.asname or dotted] = Name(dotted)
        elif isinstance(node, ast.ImportFrom):
            for each in node.names:
                scope[each.asname or each.name] = UNKNOWN if node.level else self._attribute(
                    Name(node.module or ""), each.name)

    def _assign(self, target: ast.expr | None, value: Any, scope: Scope) -> None:
        if isinstance(target, ast.Name):
            scope[target.id] = value
        elif isinstance(target, (ast.Tuple, ast.List)):
            values = iter(value if isinstance(value, list) else [])
            for each in target.elts:
                values = iter([]) if isinstance(each, ast.Starred) else values
                self._assign(each, next(values, UNKNOWN), scope)
        elif isinstance(target, (ast.Attribute, ast.Subscript)):
            owner = self._value(target.value, scope)
            known = owner.fields if isinstance(owner, Made) else owner
            key = (target.attr if isinstance(target, ast.Attribute)
                   else self._value(target.slice, scope))
            if isinstance(known, dict) and isinstance(key, str):
                known[key] = value if self._library.is_sure else UNKNOWN
            elif isinstance(known, dict):
                forget(known)

    def _attribute(self, owner: Any, name: str) -> Any:
        if isinstance(owner, Made):
            return owner.fields if name == "__dict__" else owner.fields.get(name, UNKNOWN)
        if not isinstance(owner, Name):
            return UNKNOWN
        if (owner.dotted, name) == ("sys", "argv"):
            return ["script", *self._library.args]
        path = os.path.join(self._root, *owner.dotted.split(".")) + ".py"
        if os.path.isfile(path):
            return self.module(path, owner.dotted).get(name, UNKNOWN)
        return Name(f"{owner.dotted}.{name}")

    def _value(self, node: ast.expr | None, scope: Scope) -> Any:
        self._steps += 1
        if self._steps > STEPS_MAX:
            raise Unreadable("the script is too long to follow")
        try:
            value = self._expression(node, scope) if node else None
        except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError):
            return UNKNOWN      # as when the user has not given a required option yet
        sized = str(value) if isinstance(value, os.PathLike) else value
        return UNKNOWN if isinstance(sized, (str, list)) and len(sized) > LENGTH_MAX else value

    def _expression(self, node: ast.expr, scope: Scope) -> Any:
        value = functools.partial(self._value, scope=scope)
        if isinstance(node, ast.Constant):
            if isinstance(node.value, str) and node.value.startswith("--resume"):
                self._library.options.append(node.value)    # as in `"--resume" in sys.argv`
            return node.value
        if isinstance(node, ast.Name):
            return scope.get(node.id, Name(node.id))
        if isinstance(node, ast.Attribute):
            return self._attribute(value(node.value), node.attr)
        if isinstance(node, ast.Call):
            return self._call(node, scope)
        if isinstance(node, (ast.List, ast.Tuple)):
            return [value(each) for each in node.elts]
        if isinstance(node, ast.Dict) and all(isinstance(key, ast.Constant) for key in node.keys):
            return {value(key): value(each) for key, each in zip(node.keys, node.values)}
        if isinstance(node, ast.Subscript):
            return value(node.value)[value(node.slice)]
        if isinstance(node, ast.Slice):
            return slice(value(node.lower), value(node.upper), value(node.step))
        if isinstance(node, ast.NamedExpr):
            scope[node.target.id] = value(node.value)
            return scope[node.target.id]
        return _computed(node, value)

    def _call(self, node: ast.Call, scope: Scope) -> Any:
        call = Made("")
        for each in node.args:
            value = self._value(each.value if isinstance(each, ast.Starred) else each, scope)
            if isinstance(each, ast.Starred) and not isinstance(value, list):
                call.fields[UNKNOWN] = UNKNOWN
                break
            call.args += value if isinstance(each, ast.Starred) else [value]
        for keyword in node.keywords:
            value = self._value(keyword.value, scope)
            call.fields.update({keyword.arg: value} if keyword.arg else
                               value if isinstance(value, dict) else {UNKNOWN: UNKNOWN})
        if isinstance(node.func, ast.Attribute):
            owner, call.dotted = self._value(node.func.value, scope), node.func.attr
            if not isinstance(owner, Name):
                return self._library.method(owner, call)
            callee = self._attribute(owner, node.func.attr)
        else:
            callee = self._value(node.func, scope)
        if isinstance(callee, Name):
            call.dotted = callee.dotted
            return self._library.function(call)
        if isinstance(callee, _Function) and len(self._returns) <= DEPTH_MAX:
            return self._enter(callee, call)
        return UNKNOWN

    def _enter(self, function: _Function, call: Made) -> Any:
        wanted, scope = function.node.args, function.scope.new_child()
        names = [each.arg for each in (*wanted.posonlyargs, *wanted.args)]
        defaults: dict[str, ast.expr | None] = dict(zip(reversed(names), reversed(wanted.defaults)))
        defaults.update(zip((each.arg for each in wanted.kwonlyargs), wanted.kw_defaults))
        if function.node.decorator_list:    # Hydra and Click pass arguments of their own
            defaults.clear()
        given = {**dict(zip(names, call.args)), **call.fields}
        for name in (each.arg for each in ast.walk(wanted) if isinstance(each, ast.arg)):
            default = self._value(defaults[name], function.scope) if defaults.get(name) else UNKNOWN
            scope[name] = lookup(given, name, default)
        self._returns.append([])
        returns = self._block(function.node.body, scope)
        return either(self._returns.pop() + ([] if returns else [None]))


def _computed(node: ast.expr, value: Callable[[ast.expr], Any]) -> Any:
    """Returns the result of an operator."""
    if isinstance(node, ast.IfExp):
        if (holds := truth(value(node.test))) is None:
            return either([value(node.body), value(node.orelse)])
        return value(node.body if holds else node.orelse)
    if isinstance(node, ast.BoolOp):
        for each in node.values[:-1]:
            if (holds := truth(found := value(each))) is not isinstance(node.op, ast.And):
                return UNKNOWN if holds is None else found
        return value(node.values[-1])
    if isinstance(node, ast.JoinedStr):
        return "".join(map(value, node.values))
    apply: Callable[..., Any]
    if isinstance(node, ast.FormattedValue) and node.conversion < 0 and not node.format_spec:
        apply, operands = str, [node.value]
    elif isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.Not):
        apply, operands = operator.not_, [node.operand]
    elif isinstance(node, ast.BinOp):
        apply, operands = _OPERATORS[type(node.op)], [node.left, node.right]
    elif isinstance(node, ast.Compare) and len(node.ops) == 1:
        apply, operands = _OPERATORS[type(node.ops[0])], [node.left, *node.comparators]
    else:
        return UNKNOWN
    values = [value(each) for each in operands]
    return apply(*values) if all(map(is_plain, values)) else UNKNOWN
