"""When the real agent forks, and when not. A stand-in for torch misbehaves on purpose."""
import os
import re
import signal
import sys

import harness
import pytest
from spare_runs import NOTE, PATIENCE_S, Job, kill

TORCH = """
import multiprocessing, os, types
imported_in, saw = os.getpid(), os.environ.get("SETTING")
cuda = types.SimpleNamespace(is_initialized=bool)
distributed = types.SimpleNamespace(is_available=lambda: True, is_initialized=bool)
default_generator = types.SimpleNamespace(seed=bool)
get_rng_state = lambda: memoryview(b"")
initial_seed = int
"""
WAIT = NOTE + """
import os, time, torch._dynamo
note(forked=torch.imported_in != os.getpid(), saw=torch.saw, compiler_saw=torch._dynamo.saw,
     cache=os.environ.get("CACHE"))
time.sleep(600)
"""
COMPILER = "import os\nsaw = os.environ.get('OPTION')\nos.environ.setdefault('CACHE', 'default')\n"
SET_OPTION = "import os\nos.environ['OPTION'] = 'own'\n"


@pytest.fixture
def start(workspace):
    def started(head="import torch\n", torch="", files=None, tail=WAIT, ranks=1, spare="auto",
                **env):
        for name, text in {"site/torch/__init__.py": TORCH + torch,
                           "site/torch/_dynamo.py": COMPILER, "train.py": head + tail,
                           **(files or {})}.items():
            (workspace / name).parent.mkdir(parents=True, exist_ok=True)
            (workspace / name).write_text(text)
            (workspace / name).chmod(0o755)
        return Job(workspace / "train.py", "run", ranks,
                   {"PYTHONPATH": str(workspace / "site"), **env}, spare)
    return started


def test_each_rank_prints_what_the_imports_printed(start):
    job = start(torch="print('a warning of the import')", ranks=2)
    assert [n["forked"] for n in job.notes(2)] == [True, True]
    assert job.output(0) == job.output(1) == "a warning of the import\n"


def test_a_variable_that_is_set_before_the_import_takes_effect(start):
    job = start("import os\nos.environ['SETTING'] = 'own'\nimport torch\n")
    assert job.notes(1)[0]["saw"] == "own"
    assert "train.py:2 runs code before torch is imported" in job.log()


@pytest.mark.parametrize(("torch", "why"), [
    ("driver = open('/dev/zero')", "keeps /dev/zero open"),
    ("cuda.is_initialized = lambda: True", "uses a GPU"),
    ("import threading, time\nthreading.Thread(target=time.sleep, args=[600]).start()",
     "starts a thread"),
    ("import random\nrandom.seed(1)", "random numbers"),
    ("os.environ['VIADUCT_RANK']", "raises KeyError"),
    ("'VIADUCT_RANK' in os.environ or os.abort()", "ended before its first fork"),
    ("os.getenv('VIADUCT_RANK')", "read VIADUCT_RANK"),
], ids=["file", "gpu", "thread", "seed", "error", "crash", "rank"])
def test_an_import_that_a_fork_would_change_runs_in_each_rank(start, torch, why):
    job = start(torch=torch)
    assert not job.notes(1)[0]["forked"]
    assert why in job.log() + job.output()


def test_the_spare_stops_before_a_later_import_that_is_unfit(start):
    job = start("import torch\nimport torch.late\n",
                files={"site/torch/late.py": "import os\nos.dup2(os.open('/dev/zero', 0), 99)"})
    assert job.notes(1)[0]["forked"]
    spare, = job.spares()
    assert "/dev/zero" not in [os.path.realpath(fd) for fd in os.scandir(f"/proc/{spare}/fd")]


@pytest.mark.parametrize(("files", "why"), [
    ({"site/sitecustomize.py": ""}, "runs when Python starts"),
    ({"dataclasses.py": ""}, "dataclasses.py beside the script"),
    ({"bin/python3": f'#!/bin/sh\nexec "{sys.executable}" "$@"\n'}, "wrapper script"),
], ids=["sitecustomize", "module name", "wrapper"])
def test_an_unusual_interpreter_is_not_forked(start, workspace, files, why):
    job = start(files=files, PATH=f"{workspace}/bin:{os.environ['PATH']}")
    assert not job.notes(1)[0]["forked"]
    assert why in job.log()


@pytest.mark.parametrize(("change", "fact"), [
    ("os.environ['OPTION'] = 'own'", "compiler_saw"),
    ("os.environ.setdefault('CACHE', 'own')", "cache"),
], ids=["read", "written"])
def test_a_variable_of_the_compiler_takes_effect(start, change, fact):
    job = start("import torch\nimport lib\n", files={"site/lib.py": f"import os\n{change}"})
    assert job.notes(1)[0][fact] == "own"
    assert "fresh interpreter: the script changes" in job.output()


def test_connected_ranks_start_again_together_for_such_a_variable(start):
    job = start("import torch\ntorch.distributed.is_initialized = lambda: True\nimport lib\n",
                files={"site/lib.py": SET_OPTION}, ranks=2)
    assert [n["compiler_saw"] for n in job.notes(2, incarnation=2)] == ["own", "own"]


@pytest.mark.parametrize(("then", "saw"), [
    (SET_OPTION, "own"), ("import mine\n", "own"), ("import torch._dynamo, lib\n", None),
], ids=["in the script", "beside the script", "after the compiler"])
def test_the_script_runs_once_where_the_change_can_be_foreseen(start, then, saw):
    job = start("import torch\nprint('begins')\n" + then, files={
        "mine.py" if "mine" in then else "site/lib.py": SET_OPTION})
    seen, = job.notes(1)
    assert (seen["forked"], seen["compiler_saw"], job.output()) == (True, saw, "begins\n")


def test_threads_that_openmp_binds_rule_out_forks(start):
    job = start(OMP_PROC_BIND="close")
    assert not job.notes(1)[0]["forked"]


def test_a_spawned_process_returns_objects_of_the_script(start):
    job = start(tail=NOTE + """
import multiprocessing, os
class Batch: pass
def send(pipe): pipe.send(Batch())
if __name__ == "__main__":
    ours, theirs = multiprocessing.Pipe()
    multiprocessing.get_context("spawn").Process(target=send, args=[theirs]).start()
    note(forked=torch.imported_in != os.getpid(), is_ours=isinstance(ours.recv(), Batch))
""")
    seen = job.notes(1)[0]
    assert (seen["forked"], seen["is_ours"]) == (True, True)


def test_other_variables_may_change_after_the_import(start):
    job = start("import os, torch\nos.environ['SETTING'] = 'late'\n")
    seen, = job.notes(1)
    assert seen["forked"]
    assert seen["saw"] is None


def test_a_restart_runs_the_script_as_it_is_now(start, workspace):
    job = start()
    first, = job.notes(1)
    (workspace / "train.py").write_text("import os\nos.environ['SETTING'] = 'new'\n" + WAIT)
    kill(first["pid"])
    assert job.notes(1, incarnation=2)[0]["saw"] == "new"


def test_a_dead_spare_is_replaced(start):
    job = start()
    first, = job.notes(1)
    kill(*job.spares(), first["pid"])
    assert job.notes(1, incarnation=2)[0]["forked"]
    assert len(set(job.spares())) == 2


def test_the_spare_outlives_signals_to_the_run_but_not_its_agent(start):
    job = start()
    first, = job.notes(1)
    spare, = job.spares()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):
        os.kill(spare, number)
    kill(first["pid"])
    second, = job.notes(1, incarnation=2)
    assert job.spares() == [spare]
    kill(job.agent())
    harness.wait_for(lambda: harness.has_exited(spare), PATIENCE_S)
    harness.wait_for(lambda: f"(pid {second['pid']}, instance 2)" in
                     job.log().partition("adopted")[2], PATIENCE_S, every=0.2)


@pytest.mark.parametrize("tail", [
    "def f():\n    raise ValueError('no')\nf()", "raise SystemExit(7)", "raise KeyboardInterrupt",
    "import atexit\natexit.register(print, 'last')\nunclosed = open(1, 'w', closefd=False)\n"
    "unclosed.write('buffered')\ndef cycle(): pass\ntorch.keeps = cycle",
], ids=["exception", "exit", "interrupt", "clean-up"])
def test_a_script_ends_as_in_a_fresh_interpreter(start, workspace, tail):
    ends = []
    for wish in ("auto", "off"):
        job = start(tail=tail, spare=wish)
        job.end()
        how = re.search(r"worker a/0 \(.*\) ended: (.*)", job.log())[1]
        ends.append((how, job.output(), job.process.returncode))
        assert bool(job.spares()) == (wish == "auto")
        job.directory.rename(workspace / wish)
    assert ends[0] == ends[1]


def test_a_wrong_value_of_the_switch_is_refused(start):
    job = start(spare="no")
    assert "must be auto or off" in job.process.communicate(timeout=PATIENCE_S)[1]
    assert job.process.returncode != 0
