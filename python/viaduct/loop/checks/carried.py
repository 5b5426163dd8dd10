"""Which values a script's source carries from one step to the next. Pure."""
from __future__ import annotations

import argparse
import ast
import contextlib
import functools
import operator
import re
import warnings
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

LOOPS = (ast.For, ast.While)
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
COMPARISONS: dict[type, Any] = {
    ast.Eq: operator.eq, ast.NotEq: operator.ne, ast.Gt: operator.gt, ast.Is: operator.is_,
    ast.IsNot: operator.is_not, ast.In: lambda item, items: item in items}
SETTINGS = (type(None), bool, int, float, str, argparse.Namespace)
SHOWS = re.compile(r"p?print.*|log|log_(metric|dict|scalar).*|info|debug|warning|write|flush|plot"
                   r"|display|add_scalars?|set_postfix.*|set_description.*"
                   r"|synchronize|empty_cache")
SETS_RATE = re.compile(r"((adjust|set|update)_(learning_rate|lr)|sched\w*\.step(_update)?)$")
# The result of another function need not depend on its arguments, as with validate(log_at=i).
COMPUTES = re.compile(r"^(min|max|abs|pow|round|int|float|(math|np|numpy)\..*"
                      r"|(.*[._])?(lrs?|rate|schedule|warmup|decay)(_\w*)?)$")


class Loop(NamedTuple):
    line: int
    in_body: bool           # the line that was asked for, as opposed to the header
    assigned: set[str]
    carried: set[str]       # an iteration, or the code behind the loop, reads an earlier value
    counter: str | None     # of a plain enumerate()


def _names(node: ast.AST, context: type) -> set[str]:
    """Of this scope."""
    if isinstance(node, ast.Name):
        return {node.id} if isinstance(node.ctx, context) else set()
    if isinstance(node, (*FUNCTIONS, ast.ClassDef)):
        return set()
    found = {name for child in ast.iter_child_nodes(node) for name in _names(child, context)}
    for each in node.generators if isinstance(node, COMPREHENSIONS) else ():
        found -= _names(each.target, ast.Store)
    if isinstance(node, ast.AugAssign):
        found |= _names(node.target, ast.Store)
    return found


def _breaks(statement: ast.AST, flag: str) -> bool:
    return ast.unparse(statement) in ("break", f"if {flag}:\n    break")


def _read_first(block: Iterable[ast.AST], known: set[str]) -> set[str]:
    """The names that a block reads before it sets them. Adds those that it always sets to `known`.

    An inner loop counts as running at least once.
    """
    found: set[str] = set()
    for node in block:
        if isinstance(node, ast.If):
            found |= _read_first([node.test], known)
            one, other = set(known), set(known)
            found |= _read_first(node.body, one) | _read_first(node.orelse, other)
            known |= one & other
        elif isinstance(node, ast.For):
            found |= _read_first([node.iter, node.target, *node.body, *node.orelse], known)
        elif isinstance(node, (ast.While, ast.With, ast.Try, ast.ExceptHandler)):
            found |= _read_first(ast.iter_child_nodes(node), known)
        else:
            found |= _names(node, ast.Load) - known
            known |= _names(node, ast.Store)
    return found


def _word(node: ast.AST) -> str:
    """`best` of best, self.best, my["best"] and best[i]."""
    if isinstance(node, ast.Subscript):
        key = getattr(node.slice, "value", None)
        return key if isinstance(key, str) else _word(node.value)
    return str(getattr(node, "attr", None) or getattr(node, "id", ""))


def _root(node: ast.AST) -> str:
    while isinstance(node, (ast.Attribute, ast.Subscript)):
        node = node.value
    return str(getattr(node, "id", ""))


def _shows(node: ast.AST) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Call) and bool(
        SHOWS.fullmatch(_word(node.value.func)))


def _operands(node: ast.AST) -> Iterator[ast.Name]:
    """The names from which an expression computes its value."""
    if isinstance(node, ast.Name):
        yield node
    elif not isinstance(node, ast.Call) or any(
            each.search(ast.unparse(node.func)) for each in (COMPUTES, SETS_RATE)):
        for child in ast.iter_child_nodes(node):
            yield from _operands(child)


def _may_take_metric(function: ast.AST, variables: Mapping[str, object]) -> bool:
    """Whether this is the step() of a plateau scheduler, or of an unknown one."""
    if not isinstance(function, ast.Attribute) or function.attr != "step":
        return False
    scheduler = variables.get(ast.unparse(function.value))
    return scheduler is None or any("Plateau" in each.__name__ for each in type(scheduler).__mro__)


class Source:
    """One file. Text that is no Python has no loops and no names."""

    def __init__(self, text: str) -> None:
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")     # Python has shown them when it ran the file
                self._nodes = list(ast.walk(ast.parse(text)))
        except (SyntaxError, ValueError):
            self._nodes = []
        self._parents = {child: node for node in self._nodes
                         for child in ast.iter_child_nodes(node)}

    @functools.cached_property
    def _stores(self) -> list[ast.AST]:
        return [node for node in self._nodes if isinstance(getattr(node, "ctx", None), ast.Store)]

    @functools.cached_property
    def updated(self) -> set[str]:
        """The variables, attributes and keys that a function or a loop reads and then sets."""
        return {word for node in self._nodes if isinstance(node, (*FUNCTIONS, *LOOPS))
                for word in self._updated_in(node)}

    def _above(self, node: ast.AST) -> Iterator[ast.AST]:
        while node in self._parents:
            node = self._parents[node]
            yield node

    def _statement(self, node: ast.AST) -> ast.stmt:
        return next(each for each in self._above(node) if isinstance(each, ast.stmt))

    def _updated_in(self, scope: ast.AST) -> Iterator[str]:
        nodes = list(ast.walk(scope))
        shared = {name for node in nodes if isinstance(node, (ast.Global, ast.Nonlocal))
                  for name in node.names}
        places = [node for node in nodes if isinstance(node, (ast.Attribute, ast.Subscript))
                  or (isinstance(node, ast.Name) and node.id in shared)]
        stored = {_word(node) for node in places if isinstance(node.ctx, ast.Store)}
        is_read: dict[str, bool] = {}       # at its first use
        for node in sorted((node for node in places if _word(node) in stored), key=lambda node: (
                self._statement(node).lineno, isinstance(node.ctx, ast.Store))):
            reads = isinstance(node.ctx, ast.Load) or isinstance(self._parents[node], ast.AugAssign)
            if is_read.setdefault(ast.unparse(node), reads) and isinstance(node.ctx, ast.Store):
                yield _word(node)

    def counts_from_step(self, name: str) -> bool:
        """Whether the script begins a counter from run.step, and then only adds to it."""
        sets = [self._statement(node) for node in self._stores if getattr(node, "id", "") == name
                and not isinstance(self._parents[node], ast.AugAssign)]
        return len(sets) == 1 and isinstance(sets[0], ast.Assign) and (
            "run.step" in ast.unparse(sets[0].value))

    def _scope(self, node: ast.AST) -> ast.AST | None:
        return next((each for each in self._above(node) if isinstance(each, FUNCTIONS)), None)

    def _counts_from_constant(self, name: str, loop: ast.AST) -> bool:
        sets = [self._statement(node) for node in self._stores if getattr(node, "id", "") == name]
        adds = [each for each in sets if isinstance(each, ast.AugAssign)]
        starts = [each for each in sets if each not in adds]
        return (any(loop in self._above(each) for each in adds)
                and any(self._scope(each) is self._scope(loop) for each in starts)
                and all(isinstance(each, ast.Assign) and isinstance(each.value, ast.Constant)
                        for each in starts))

    def _is_rate(self, node: Any, variables: Mapping[str, object]) -> bool:
        """Whether this statement gives an optimizer its learning rate."""
        if isinstance(node.value, ast.Call) and SETS_RATE.search(ast.unparse(node.value.func)):
            return not _may_take_metric(node.value.func, variables)
        over = getattr(self._parents[node], "iter", node)       # for group in x.param_groups
        return any(isinstance(each, ast.Subscript) and _word(each) == "lr"
                   and "param_groups" in ast.unparse(each) + ast.unparse(over)
                   for each in getattr(node, "targets", ()))

    def sets_rate(self, name: str, loop: Loop, variables: Mapping[str, object]) -> bool:
        """Whether a loop computes a learning rate from a counter that begins at a constant.

        It follows values and no conditions, so it misses some scripts and accuses no right one.
        """
        top = next(node for node in self._nodes
                   if isinstance(node, LOOPS) and node.lineno == loop.line)
        if name != loop.counter and not (name in loop.carried
                                         and self._counts_from_constant(name, top)):
            return False
        reached = {name}
        for node in sorted((node for node in ast.walk(top) if isinstance(node, ast.stmt)),
                           key=lambda node: node.lineno):
            value = getattr(node, "value", None)
            operands = list(_operands(value)) if value else []
            follows = any(each.id in reached and not self._is_turned_off(each, variables)
                          for each in operands)
            # With first = run.step before the loop, first + i survives a restart.
            follows = follows and not any(self.counts_from_step(each.id) for each in operands)
            if follows and self._is_rate(node, variables):
                return True
            targets = getattr(node, "targets", [])
            if isinstance(node, ast.For) and node is not top:
                targets = [node.target]
            if follows:
                reached |= {each.id for each in targets if isinstance(each, ast.Name)}
            else:       # a carried counter stays one, although a condition may reset it
                reached -= {stored for each in targets for stored in _names(each, ast.Store)
                            if stored != name or name == loop.counter}
        return False

    def loops_at(self, line: int) -> list[Loop]:
        """Those around a line in its function, the innermost first."""
        around = [node for node in self._nodes if isinstance(node, (*LOOPS, ast.FunctionDef))
                  and node.lineno <= line <= (node.end_lineno or 0)]
        found = []
        for node in reversed(around):
            if not isinstance(node, LOOPS):
                break
            found.append(self._loop(node, line))
        return found

    def _loop(self, node: ast.For | ast.While, line: int) -> Loop:
        always: set[str] = set()
        head = node.target if isinstance(node, ast.For) else node.test
        read = _read_first([head, *node.body, *self._behind(node)], always)
        assigned, index = _names(node, ast.Store), None
        if isinstance(node, ast.For) and isinstance(head, ast.Tuple) and any(
                isinstance(call, ast.Call) and getattr(call.func, "id", "") == "enumerate"
                and all(isinstance(start, ast.Constant) for start in (
                    *call.args[1:], *(each.value for each in call.keywords)))
                for call in ast.walk(node.iter)):
            index = _word(head.elts[0])
        carried = {name for name in assigned & read if not self._is_exit_flag(name, node)}
        return Loop(node.lineno, line >= node.body[0].lineno, assigned, carried, index)

    def _is_exit_flag(self, name: str, loop: ast.AST) -> bool:
        """Whether the loop ends as soon as it sets the name, as with `done = True; break`."""
        later = [each for each in self._behind(loop) if not _breaks(each, name)]
        if name in _read_first(later, set()):       # a restart there has lost it
            return False
        return all(self._leaves(self._statement(node), name, loop) for node in ast.walk(loop)
                   if isinstance(node, ast.Name) and node.id == name
                   and isinstance(node.ctx, ast.Store))

    def _leaves(self, statement: ast.AST, name: str, loop: ast.AST) -> bool:
        if ast.unparse(statement) != f"{name} = True":
            return False
        while statement is not loop:
            block = getattr(self._parents[statement], "body", [])
            behind = block[block.index(statement) + 1:] if statement in block else []
            if not behind or not _breaks(behind[0], name):
                return False
            statement = next(each for each in self._above(statement) if isinstance(each, LOOPS))
        return True

    def _behind(self, node: ast.AST) -> Iterator[ast.AST]:
        for above in self._above(node):
            for block in getattr(above, "body", []), getattr(above, "orelse", []):
                if node in block:
                    yield from block[block.index(node) + 1:]
            if isinstance(above, FUNCTIONS):
                return
            node = above

    def _setting(self, node: ast.AST, variables: Mapping[str, object]) -> Any:
        """The value of a simple expression of options. LookupError: it may change."""
        if isinstance(node, ast.Constant):
            return node.value
        if isinstance(node, ast.Compare) and len(node.ops) == 1:
            return COMPARISONS[type(node.ops[0])](*(
                self._setting(each, variables) for each in (node.left, *node.comparators)))
        stores = [each for each in self._stores if _word(each) == _word(node)]
        value: Any = self
        if isinstance(node, ast.Attribute) and not stores:
            value = vars(self._setting(node.value, variables))[node.attr]
        elif isinstance(node, ast.Name) and len(stores) == 1 and not any(
                isinstance(each, LOOPS) for each in self._above(stores[0])):
            value = variables[node.id]
        if type(value) in SETTINGS or (type(value) is list and stores and (
                "argv" in ast.unparse(self._statement(stores[0])))):
            return value
        raise LookupError

    def _is_turned_off(self, node: ast.AST, variables: Mapping[str, object]) -> bool:
        """Whether an option of the script keeps this code from running."""
        for above in self._above(node):
            tests: list[ast.expr] = []
            if isinstance(above, ast.BoolOp) and isinstance(above.op, ast.And):
                tests = above.values
            elif (isinstance(above, ast.If) and node in above.body) or (
                    isinstance(above, ast.IfExp) and node is above.body):
                tests = [above.test]
            for test in tests:
                with contextlib.suppress(LookupError, TypeError):
                    if not self._setting(test, variables):
                        return True
            node = above
        return False

    def acts(self, name: str, variables: Mapping[str, object]) -> bool:
        """Whether the script does more with a variable than to update it and to show it."""
        followed: set[str] = set()

        def is_used(name: str) -> bool:
            if name in followed:
                return False
            followed.add(name)
            return any(does(self._statement(node)) for node in self._nodes
                       if isinstance(node, ast.Name) and node.id == name
                       and isinstance(node.ctx, ast.Load)
                       and not self._is_turned_off(node, variables))

        def does(node: ast.AST) -> bool:
            if isinstance(node, (ast.If, ast.For, ast.With)):
                return any(map(does, node.body + getattr(node, "orelse", [])))
            if isinstance(node, (ast.Assign, ast.AugAssign)):
                targets = node.targets if isinstance(node, ast.Assign) else [node.target]
                return any(is_used(each.id) if isinstance(each, ast.Name)
                           else _root(each) not in followed
                           for target in targets for each in getattr(target, "elts", [target]))
            if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call) and (
                    _word(node.value.func) in ("append", "extend", "update", "reset", "clear")):
                return is_used(_root(node.value.func))
            return not _shows(node)

        return is_used(name)
