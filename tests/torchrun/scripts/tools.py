"""For test_entry_tools.py: imports the tools once, and runs each line of its input in a fork.

A line is Python code as JSON. The answer is a line with its exit code and its output.
"""
import importlib
import json
import os
import runpy
import sys
import tempfile
import traceback


def command(line):
    """As the console command, or as `python -m`."""
    sys.argv = line.split()
    if "." in sys.argv[0]:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        from importlib.metadata import distribution
        name = sys.argv[0]
        package = distribution({"torchrun": "torch", "fabric": "lightning"}.get(name, name))
        next(each for each in package.entry_points if each.name == name).load()()


def run(code):
    try:
        exec(code, {"command": command})
    except SystemExit as end:
        return end.code or 0
    except Exception:
        traceback.print_exc()
        return 1
    return 0


for module in sys.argv[1:]:
    importlib.import_module(module)
for request in sys.stdin:
    with tempfile.TemporaryFile("w+") as output:
        if not (pid := os.fork()):
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
            os._exit(run(json.loads(request)))
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        output.seek(0)
        print(json.dumps([status, output.read()]))
