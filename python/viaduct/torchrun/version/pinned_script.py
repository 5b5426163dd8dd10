"""Runs in place of an edited script, and starts the version's text under that script's name."""
import builtins
import io
import os
import sys
import types


def _run() -> None:
    del sys.argv[0]
    path = os.path.abspath(sys.argv[0])
    if sys.path[0] == os.path.dirname(os.path.realpath(__file__)):
        sys.path[0] = os.path.dirname(os.path.realpath(path))
    main = types.ModuleType("__main__")
    main.__dict__.update(__file__=path, __builtins__=builtins, __cached__=None)
    with io.open_code(path) as file:    # reading.py has patched this call
        code = compile(file.read(), path, "exec", dont_inherit=True)
    sys.modules["_viaduct_pinned"], sys.modules["__main__"] = sys.modules["__main__"], main
    exec(code, main.__dict__)


if __name__ == "__main__":
    _run()
