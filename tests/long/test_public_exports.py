"""The models of tests/public, from their programs' own saves over two sites to an export."""
import ast
import importlib
import os
import subprocess
import sys
from pathlib import Path

import harness
import pytest
from torchrun.runs import World

sys.path.append(str(Path(__file__).resolve().parents[1] / "public"))
programs = importlib.import_module("public_programs")
Trial = importlib.import_module("public_trial").Trial
write_inputs = importlib.import_module("public_inputs").write_inputs

EXPORTS = programs.HERE / "exports"


def script_of(name):
    own = EXPORTS / f"of_{name.replace('-', '_')}.py"
    return own if own.exists() else EXPORTS / "of_transformers.py"


@pytest.mark.parametrize("name", programs.PROGRAMS)
def test_the_export_answers_as_the_saved_model(workspace, name):
    program, script, inputs = programs.PROGRAMS[name], script_of(name), workspace / "inputs"
    (function,) = (node for node in ast.parse(script.read_text()).body
                   if getattr(node, "name", "") == "export")
    assert function.end_lineno - function.lineno < 10
    subprocess.run(["bash", "tests/oracle/venv.sh", program.packages or "frameworks"],
                   cwd=harness.ROOT, check=True)
    write_inputs(inputs)
    trial = Trial(program, inputs, workspace, 2)
    trial.prepare()
    world = World(workspace, *programs.words(program.command, inputs, 2), saves=program.folder,
                  resume_args=program.resume_args.split(), export={"script": str(script)})
    environment = {**trial.environment(), "INPUTS": str(inputs), "VIADUCT_EXPORT_TRIAL": "on",
                   "SAVES": str(world.site("a") / program.folder)}
    report = world.completed(**environment)
    assert not world.notices("export_will_fail") and not report["export"].get("warning")
    exported = world.dir / "export/float"
    subprocess.run([sys.executable, EXPORTS / "compare.py", script.stem, exported],
                   env={**os.environ, **environment}, cwd=workspace / "work", check=True)
