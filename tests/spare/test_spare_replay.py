"""Which recorded imports a spare process repeats, and what a fork checks before it hands one out.

Each test has small libraries of its own, and runs in a new interpreter.
"""
import random
import subprocess
import sys
import textwrap

import harness
import pytest

LIBRARIES = {
    "helper.py": "import os; HOME = os.environ.get('HELPER_HOME')",
    "big/__init__.py": "import os, helper; MODE = os.environ.get('BIG_MODE')\n"
                       "def load(): return 'plain'\ndef seed(): return 'plain'\n"
                       "try: import optional\nexcept ImportError: pass",
    "big/wraps.py": "import big; big.seed = lambda: 'wrapped'",
    "big/late.py": "import atexit, os, sys; from big import load; from signal import getsignal\n"
                   "os.environ['BIG_CACHE'] = 'set'; print('late is here', file=sys.stderr)\n"
                   "atexit.register(print, 'exit of late')",
    "big/handles.py": "import signal; signal.signal(signal.SIGTERM, print)",
    "big/logs.py": "import logging; logging.basicConfig()",
    "big/thread.py": "import threading, time\n"
                     "threading.Thread(target=time.sleep, args=[9], daemon=True).start()",
    "big/dice.py": "import random; FREE, FIXED = random.Random(), random.Random(1)",
    "big/draws.py": "import random; FIRST = random.getrandbits(24)",
    "big/seeds.py": "import random; random.seed(1)",
    "top/__init__.py": "import big, logging; logging.basicConfig()",
    "big/tables.py": "import pyarrow",
    "big/plugin.py": "import mine",
    "untested.py": "import big; big.IS_PATCHED = True",
}
SPARE = """
import atexit, importlib.util, os, sys, time
from viaduct import imports, patches
from viaduct.spare import hidden, preload, record, replay
sys.path[:0] = ["{folder}/site-packages", "{folder}/own"]
replay.TESTED = {{"big", "top"}}
began_ns = time.time_ns()
start, outputs = dict(os.environ), [os.dup(1), os.dup(2)]
made = replay.Replay(record.Record({modules!r}, [start, {{**start, "BIG_MODE": "fast"}}]))
try:
    made.run({also!r}, (), {unfit!r})
finally:
    os.dup2(outputs[0], 1), os.dup2(outputs[1], 2)
preload.set_environment(start)
changed_file, early = replay.stamps(began_ns), made.early()
hidden.Hidden(made.steps).serve(lambda name, why: sys.exit(f"gives up at {{name}}: {{why}}"))
"""


@pytest.fixture
def fork(tmp_path):
    def run(script, modules=(("big", 0), ("helper", 0), ("big.late", 0)), also=(), unfit=()):
        source = SPARE.format(folder=tmp_path, modules=modules, also=also, unfit=unfit)
        source += textwrap.dedent(script)
        done = subprocess.run([sys.executable, "-uBc", source], capture_output=True, text=True,
                              env=harness.environment(PYTHONPATH=str(harness.ROOT / "python")),
                              cwd=tmp_path, timeout=60, check=False)
        return done.stdout + done.stderr

    files = {**{f"site-packages/{name}": text for name, text in LIBRARIES.items()},
             "own/mine.py": ""}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return run


def test_an_import_has_its_effects_when_the_program_makes_it(fork):
    assert fork("""
        imports.after_import("big.late", lambda late: print("hook", late.load()))
        print(importlib.util.find_spec("big").origin.endswith("big/__init__.py"))
        print({"big", "helper"} & sys.modules.keys())
        import big
        print(big is made.steps[0].modules["big"], hasattr(big, "late"), "BIG_CACHE" in os.environ)
        atexit.register(print, "exit of the program")
        import big.late
        print(big.late is made.steps[1].modules["big.late"], os.environ["BIG_CACHE"])
    """).splitlines() == ["True", "set()", "True False False", "hook plain", "True set",
                          "exit of late", "exit of the program", "late is here"]


def test_a_patch_reaches_the_modules_that_take_its_name(fork):
    assert fork("""
        patches.wrap("signal:getsignal", lambda original, number: "patched")
        from big import late
        print(late.getsignal(2))
    """).startswith("patched\n")


def test_a_later_import_replaces_a_function_only_when_the_program_makes_it(fork):
    assert fork("""
        import big
        print(big.seed())
        import big.wraps
        print(big.seed())
    """, [("big", 0), ("big.wraps", 0)]) == "plain\nwrapped\n"


def test_the_record_outlasts_a_program_that_replaces_its_environment(fork):
    assert fork("""
        recorder = record.Recorder()
        os.environ["SET_FIRST"] = "1"
        os.environ = dict(os.environ)
        import mine
        (name, index), = (made := recorder.end()).modules
        print(name, made.environments[index]["SET_FIRST"])
    """, []) == "mine 1\n"


def test_a_variable_counts_if_the_import_has_read_it(fork):
    recorded = [("big", 1)]
    assert fork("""
        os.environ.update(BIG_MODE="fast", UNREAD="1")
        import big
        print(big.MODE)
    """, recorded) == "fast\n"
    assert fork("import big", recorded) == (
        "gives up at big: BIG_MODE has another value at the import of big\n")


@pytest.mark.parametrize("script, why", [
    ("import big; big.load = print; import big.late", "replaces big.load before"),
    ("sys.modules['helper'] = os; import big", "provides the module helper"),
    ("open('helper.py', 'w').close(); sys.path.insert(0, os.getcwd()); import big",
     "helper now comes from"),
    ("open('optional.py', 'w').close(); sys.path.append(os.getcwd()); import big",
     "optional now comes from")])
def test_a_fork_gives_up_if_the_program_has_prepared_the_import(fork, script, why):
    assert why in fork(script)


@pytest.mark.parametrize("module, why", [
    ("big.handles", "sets a signal handler"), ("big.logs", "or the output"),
    ("big.seeds", "seeds random numbers"),
    ("big.thread", "starts a thread"), ("big.plugin", "mine.py, which is not installed")])
def test_an_import_with_other_effects_is_unfit(fork, module, why):
    text = fork("", [("big", 0), (module, 0)])
    assert f"UnfitImport: `import {module}`" in text and why in text


def test_the_allocator_of_pyarrow_works_in_a_fork(fork):
    assert fork("""
        if not (pid := os.fork()):
            from big.tables import pyarrow
            pool = pyarrow.jemalloc_memory_pool()
            print(sum(pyarrow.allocate_buffer(1 << 20, pool).size for _ in range(64)) >> 20)
            os._exit(0)
        os.waitpid(pid, 0)
    """, [("big", 0), ("big.tables", 0)]) == "64\n"


def test_forks_share_only_the_generators_that_have_a_given_seed(fork):
    first, second = map(str.split, fork("""
        from viaduct.spare import rank
        for _ in range(2):
            if not (pid := os.fork()):
                rank.reseed()
                from big import dice
                print(dice.FREE.random(), dice.FIXED.random())
                os._exit(0)
            os.waitpid(pid, 0)
    """, [("big", 0), ("big.dice", 0)]).splitlines())
    assert first[0] != second[0] and first[1] == second[1] == str(random.Random(1).random())


def test_an_import_may_draw_from_a_generator_that_the_program_has_not_seeded(fork):
    modules = [("big", 0), ("big.draws", 0)]
    assert fork("import big.draws; print('is here')", modules) == "is here\n"
    assert fork("import random; random.seed(0); import big.draws", modules).startswith(
        "gives up at big.draws: the program uses `random` before")


def test_the_libraries_below_an_unfit_one_are_still_imported(fork):
    assert fork("import top; print([step.name for step in made.steps], top.big.load())",
                [("top", 0), ("big", 0)], unfit=["top"]) == "['big'] plain\n"


def test_an_untested_library_is_left_to_the_fork(fork):
    assert fork("""
        import big
        print(hasattr(big, "IS_PATCHED"), early)
        import untested
        print(big.IS_PATCHED)
    """, [("untested", 0), ("big", 0)]) == "False set()\nTrue\n"


def test_a_dependency_that_the_program_imports_first_becomes_a_step(fork):
    modules = [("helper", 0), ("big", 1)]
    assert fork("print(early)", modules) == "{'helper'}\n"
    assert fork("""
        import helper
        os.environ["BIG_MODE"] = "fast"
        import big
        print(big.MODE, early)
    """, modules, ["helper"]) == "fast set()\n"


@pytest.mark.parametrize("path, named", [("helper.py", "helper.py"), ("new.py", "site-packages")])
def test_an_update_of_a_package_is_seen(fork, path, named):
    assert fork(f"""
        print(repr(changed_file()))
        open("site-packages/{path}", "a").write("# updated")
        print(os.path.basename(changed_file()))
    """) == f"''\n{named}\n"


def test_an_update_during_the_imports_is_seen(fork):
    assert fork("print(bool(replay.stamps(began_ns - 60 * 10 ** 9)()))") == "True\n"
