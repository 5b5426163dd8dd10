#!/usr/bin/env python3
"""The parts of python/viaduct that need no torch. Prints TAP."""
import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path[:0] = [str(ROOT / "python"), str(ROOT / "tests/e2e")]
sys.modules["torch"] = None        # whoever asks for it gets an ImportError

from harness import finish, test   # noqa: E402

import viaduct                     # noqa: E402
from viaduct import errors, library   # noqa: E402


# ---- errors ----
def boom():
    raise ValueError("shapes (3,) and (4,)")


try:
    boom()
except ValueError as error:
    said = errors.describe(type(error), error, error.__traceback__)
test("an exception is told in one line, with its place", re.fullmatch(r"ValueError: shapes \(3,\) and \(4,\) \(package_test.py:\d+\)", said), said)

# ---- the C interface ----
CHECKED = {"viaduct_error": library.Error, "viaduct_tensor": library.Tensor}


def layout_by_c():
    lines = []
    for name, kind in CHECKED.items():
        lines.append(f'printf("{name} %zu\\n", sizeof(struct {name}));')
        lines += [f'printf("{name}.{f} %zu\\n", offsetof(struct {name}, {f}));' for f, *_ in kind._fields_]
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder) / "layout.c"
        source.write_text('#include <stddef.h>\n#include <stdio.h>\n#include "client/viaduct.h"\nint main(void)\n{\n' + "\n".join(lines) + "\n}\n")
        subprocess.run(["cc", f"-I{ROOT}", "-o", f"{folder}/layout", source], check=True)
        return subprocess.run([f"{folder}/layout"], capture_output=True, text=True, check=True).stdout.splitlines()


def layout_by_python():
    lines = []
    for name, kind in CHECKED.items():
        lines.append(f"{name} {library.c.sizeof(kind)}")
        lines += [f"{name}.{f} {getattr(kind, f).offset}" for f, *_ in kind._fields_]
    return lines


c, python = layout_by_c(), layout_by_python()
test("the structures are those of client/viaduct.h", c == python, "\n".join(f"{x}; here {y}" for x, y in zip(c, python) if x != y))
version = re.search(r'VIADUCT_VERSION "(.*)"', (ROOT / "lib/base/base.h").read_text())[1]
test(f"viaduct.__version__ is the program's, {version}", viaduct.__version__ == version)

# ---- the earlier interface ----
def refusal(call):
    try:
        call()
    except (TypeError, ImportError) as why:
        return str(why)
    return ""


for name, call, step in (("join(model, optimizer, N)", lambda: viaduct.join(0, 0, 8), "run.average()"),
                         ("join(model, optimizer=..., samples=N)", lambda: viaduct.join(0, optimizer=0, samples=8), "run.average()"),
                         ("TrainerCallback", lambda: viaduct.TrainerCallback, "viaduct.adapt(Trainer)")):
    why = refusal(call)
    test(f"{name} gives the upgrade steps", all(words in why for words in ("`parallel: script`", step, "--from")), why)
finish()
