"""Which imports of a script the spare process runs, and for which ranks they hold."""
import importlib
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "python"))

from viaduct.spare import own_code
from viaduct.spare.preload import Preloaded, check_rank
from viaduct.spare.rank import Order, parse_order
from viaduct.spare.script import Imports, Unfit, is_installed_and_known, leading_imports

COMPILER = "import torch._dynamo"


def imports(source):
    return leading_imports(source.encode(), "t.py", lambda m: is_installed_and_known(m, "/none"))


@pytest.mark.parametrize(("source", "statements", "required"), [
    ('"""Doc."""\nX = 1\nimport os, torch as t', ["import os", "import torch", COMPILER], 2),
    ("from torch import nn\nimport math", ["from torch import nn", "import math", COMPILER], 1),
    ("import torch, mine, json", ["import torch", COMPILER], 1),
    ("import torch\nprint()\nimport transformers", ["import torch", COMPILER], 1),
    ("import viaduct\nimport numpy", ["import torch", "import numpy", COMPILER], 1),
], ids=["constants", "from", "own module", "code", "viaduct"])
def test_the_leading_imports_run_in_their_order(source, statements, required):
    assert imports(source) == Imports(tuple(statements), required)


@pytest.mark.parametrize(("source", "why"), [
    ("import os\nos.environ['A'] = '1'\nimport torch", "t.py:2 runs code"),
    ("import sys\nsys.path.insert(0, 'x')\nimport torch", "t.py:2 runs code"),
    ("import mine\nimport torch", "t.py:1 imports mine"),
    ("import pytest, torch", "t.py:1 imports pytest"),
    ("from . import torch", "t.py:1 runs code"),
    ("if True:\n    import torch", "t.py:1 runs code"),
    ("import os", "does not import torch"),
    ("import torch\ndef (", "cannot be parsed"),
], ids=["variable", "path", "own module", "library", "relative", "condition", "none", "syntax"])
def test_anything_else_before_torch_needs_a_fresh_interpreter(source, why):
    with pytest.raises(Unfit, match=why):
        imports(source)


def test_a_rank_needs_as_many_cores_as_the_spare_had():
    done = Preloaded(imports("import torch"), {}, {0, 1})
    check_rank(done, {}, {2, 3})
    with pytest.raises(Unfit, match="number of cores"):
        check_rank(done, {}, {2})


def test_only_a_whole_order_counts():
    whole = b"/log/a b\0" b"1 2 \0" b"A=b=c\0" b"B=\0" b"\0"
    assert parse_order(whole) == Order("/log/a b", {1, 2}, {"A": "b=c", "B": ""})
    assert parse_order(b"/log\0\0A=1\0\0") == Order("/log", set(), {"A": "1"})
    for size in range(len(whole)):
        assert parse_order(whole[:size]) is None


def test_code_that_is_read_ahead_runs_only_at_its_import_and_follows_edits(tmp_path, monkeypatch):
    for name, text in {"kept": "raise KeyError", "edited": "", "broken": "("}.items():
        (tmp_path / f"ahead_{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    own_code.read(tmp_path)
    (tmp_path / "ahead_edited.py").write_text("value = 2")
    assert importlib.import_module("ahead_edited").value == 2
    with pytest.raises(SyntaxError):
        importlib.import_module("ahead_broken")
    with monkeypatch.context() as patch, pytest.raises(KeyError):
        patch.setattr(importlib.machinery.SourceFileLoader, "source_to_code", None)
        importlib.import_module("ahead_kept")
