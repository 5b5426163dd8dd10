"""The table of notices has each kind that the source sends, and its page is current."""
import ast
import re

import harness
import pytest

KIND = r"[a-z][a-z0-9_/-]*"
SENDERS = {"notice", "_notice", "tell", "_tell", "_tell_once", "Notice", "on_unread"}
# These travel like notices, but no report lists them.
INTERNAL = {"dead", "program/ended", "same/read", "version/batch", "version/stepped",
            "version/untrained"}
# This module puts a prefix before each kind.
PREFIXES = {"torchrun/gradients/watch.py": "local-steps/"}
IN_C = [r'msg_notice \w+ = \{\s*\.kind = "(\w+)"', r'struct notice \w+ = \{"(\w+)"',
        r'membership_notice\(\s*[^,]+, "(\w+)"', r'r->tell\([^,]+, "(\w+)"']


def last_name(node):
    return getattr(node, "attr", getattr(node, "id", ""))


def places_of_kinds(tree):
    """Yields the expressions that may hold a kind."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            name = last_name(node.func)
            if last_name(getattr(node.func, "value", None)) in ("line", "_line"):
                continue    # Line.tell sends mail to other ranks
            # A function that gets a sender as its first argument sends facts for a comparison.
            if name in SENDERS and node.args and last_name(node.args[0]) not in SENDERS:
                yield from node.args[:-1][:2]
        elif isinstance(node, ast.FunctionDef) and "notice" in (
                f"{node.name} {ast.get_docstring(node)}"):
            for each in ast.walk(node):
                if isinstance(each, (ast.Yield, ast.Return)) and isinstance(each.value, ast.Tuple):
                    yield each.value.elts[0]


def constants_of(tree):
    found = {}
    for node in tree.body:
        if isinstance(node, ast.Assign):
            names, values = (getattr(x, "elts", [x]) for x in (node.targets[0], node.value))
            found.update(zip(map(ast.unparse, names), values))
    return found


def kinds_in_python(source, constants_in):
    """Returns the kinds that a module sends. constants_in: of the modules of a given name."""
    tree, found = ast.parse(source), set()
    constants, places = constants_of(tree), list(places_of_kinds(tree))
    while places:
        node = places.pop()
        if isinstance(node, ast.IfExp):
            places += [node.body, node.orelse]
        elif isinstance(node, ast.Name):
            places.append(constants.get(node.id))
        elif isinstance(node, ast.Attribute) and node.attr.isupper():
            places += [each.get(node.attr) for each in constants_in(ast.unparse(node.value))]
        elif isinstance(node, ast.Constant) and re.fullmatch(KIND, str(node.value)):
            found.add(node.value)
    return found


def kinds_in_c(source):
    found = {kind for pattern in IN_C for kind in re.findall(pattern, source)}
    if "shell_notice(" in source:   # the coordinator also turns some events into notices
        found.update(re.findall(r'sizeof \S+kind, "(\w+)"', source))
        events = "".join(re.findall(r"kinds\[\] = \{(.*?)\}", source, re.S))
        found.update(event.replace(" ", "_") for event in re.findall(r'"(.*?)"', events))
    return found


def kinds_in_source(root):
    package, found = root / "python/viaduct", set()

    def constants_in(module):
        return [constants_of(ast.parse(p.read_text())) for p in package.rglob(f"{module}.py")]

    for path in package.rglob("*.py"):
        if re.search("notice|tell", source := path.read_text()):
            prefix = PREFIXES.get(str(path.relative_to(package)), "")
            found.update(prefix + kind for kind in kinds_in_python(source, constants_in))
    for path in harness.c_sources():
        found |= kinds_in_c(path.read_text())
    return found - INTERNAL


@pytest.fixture(scope="module")
def page(program):
    return harness.viaduct("help", "notices").stdout


def test_the_page_is_current(root, page):
    assert page == (root / "docs/manual/notices.md").read_text(), "run `make reference`"


@pytest.fixture(scope="module")
def rows(page):
    return [line.strip("| ").split(" | ") for line in page.splitlines() if line.startswith("| `")]


def test_the_index_has_each_notice_of_the_source_once(root, rows):
    listed = [kind for row in rows for kind in re.findall(f"`({KIND})`", row[0])]
    sent = kinds_in_source(root)
    assert not sorted(sent - set(listed)), "add these to lib/base/notice_kinds.c"
    assert not sorted(set(listed) - sent), "no source sends these, or not in a form known here"
    assert len(listed) == len(sent)


def test_each_row_has_a_cause(rows):
    assert [row for row in rows if len(row) != 2 or not row[1].endswith(".")] == []


def test_the_index_marks_the_kinds_that_stop(root, rows):
    table = re.findall(r'\{"(.+)", NOTICE_STOPS', (root / "lib/base/notice_kinds.c").read_text())
    marked = [kind for row in rows if row[1].startswith("**Stop.**")
              for kind in re.findall(f"`({KIND})`", row[0])]
    assert table and sorted(marked) == sorted(table)    # so no row that stops has several kinds
