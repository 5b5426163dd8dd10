"""The command `viaduct` of a wheel: the program lies in the package. No torch."""
import os
import shutil
import sys
from pathlib import Path


def main() -> None:
    package = Path(__file__).resolve().parent
    program = package / "bundle/bin/viaduct"
    if package.parent.name == "python" and not program.exists():      # pip install -e
        program = package.parents[1] / "viaduct"
    # For the commands that it prints: as a shell finds this one.
    called = os.path.abspath(sys.argv[0])
    found = shutil.which("viaduct")
    os.environ["VIADUCT_COMMAND"] = (
        "viaduct" if found and os.path.abspath(found) == called else called)
    # A spec's `program: train.py` is started by the first python3 of PATH: this one has viaduct.
    own = str(Path(sys.executable).parent)
    os.environ["PATH"] = os.pathsep.join([own, os.environ.get("PATH", os.defpath)])
    try:
        os.execv(program, [str(program), *sys.argv[1:]])
    except OSError as why:
        sys.exit(f"viaduct: cannot start {program}: {why.strerror}. Install the wheel again: "
                 "pip install --force-reinstall viaduct_train-*.whl")
