"""viaduct.patches is the only module that changes other libraries, and each change has a test."""
import ast
import importlib
import re
import sys

import pytest

from viaduct import patches

PYTHON = {"sys", "tempfile", "threading", "weakref", "operator", "typing"}      # its own settings


def targets_of(node):
    """The objects whose attribute this statement or call sets."""
    if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "setattr":
        return node.args[:1]
    assigned = getattr(node, "targets", [getattr(node, "target", None)])
    return [each.value for each in assigned if isinstance(each, ast.Attribute)]


def changes_of_imported_names(source):
    """Each assignment to an attribute of something that comes from another package."""
    nodes = list(ast.walk(ast.parse(source)))
    imported = {(alias.asname or alias.name).partition(".")[0] for node in nodes
                if isinstance(node, (ast.Import, ast.ImportFrom)) and not getattr(node, "level", 0)
                for alias in node.names
                if getattr(node, "module", alias.name).partition(".")[0] not in PYTHON}
    return [ast.unparse(node) for node in nodes for target in targets_of(node)
            if re.match(r"\w*", ast.unparse(target))[0] in imported]


@pytest.mark.parametrize("source, count", [
    ("import torch.distributed as dist\ndist.barrier = print", 1),
    ("from torch import nn\nsetattr(nn.Module, 'train', print)", 1),
    ("import torch\nself.x = torch.ones(1)\nfrom . import own\nown.x = 1", 0)])
def test_the_search_finds_a_patch(source, count):
    assert len(changes_of_imported_names(source)) == count


def test_no_other_module_patches(root):
    package = root / "python/viaduct"
    assert {str(path.relative_to(package)) for path in package.rglob("*.py")
            if changes_of_imported_names(path.read_text())} == set()


def test_each_patch_names_a_test(root):
    missing = set()
    for patch in patches.PATCHES.values():
        file, function = patch.test.split("::")
        path = root / "tests" / file
        if not (path.exists() and re.search(rf"^def {function}\(", path.read_text(), re.M)):
            missing.add(patch.test)
    assert not missing


@pytest.mark.parametrize("lacking", ["", "old_framework.loop.step", "old_framework.moved.step"])
def test_a_framework_gets_all_its_patches_or_none(tmp_path, monkeypatch, lacking):
    (package := tmp_path / "old_framework").mkdir()
    (package / "__init__.py").write_text("def fit(): return 'fit'")
    (package / "loop.py").write_text("" if "loop" in lacking else "def step(): return 'step'")
    names = ["old_framework:fit", f"old_framework.{'moved' if 'moved' in lacking else 'loop'}:step"]
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(patches, "PATCHES", dict.fromkeys(names))
    told = []
    patches.wrap_all("old_framework", dict.fromkeys(names, lambda _: "patched"), told.append)
    assert importlib.import_module("old_framework").fit() == ("fit" if lacking else "patched")
    assert told == [lacking] * bool(lacking)
    for name in "old_framework", "old_framework.loop":
        sys.modules.pop(name, None)


def test_a_patch_without_a_row_is_refused():
    with pytest.raises(KeyError, match="no row"):
        patches.wrap("json:loads", print)
