"""How the program of a `parallel: torchrun` run is started, and which commands leave it alone."""
import json
import subprocess
import sys

import harness
from torchrun.runs import World

SHOW = """#!{python}
import json, os, sys
open(f"seen-{{os.environ['RANK']}}", "w").write(json.dumps({{
    **os.environ, "prefix": sys.prefix, "args": sys.argv[1:], "modules": list(sys.modules)}}))
"""
SUM = """import os, torch, torch.distributed as dist
dist.init_process_group("gloo")
total = torch.tensor([dist.get_rank() + 1])
dist.all_reduce(total)
print("sum", int(total))
os._exit(0)
"""


def executable(path, text):
    path.write_text(text)
    path.chmod(0o755)
    return path


def test_a_command_of_another_environment_gets_the_variables_of_the_world(workspace):
    other = workspace / "other"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", other], check=True)
    (other / "sitecustomize.py").write_text("import os; os.environ['OWN_HOOK'] = str(os.getppid())")
    world = World(workspace, "show", "a b", ranks=(2, 1), hub=True,
                  worker={"env": {"PYTHONPATH": str(other)}})
    executable(workspace / "bin/show", SHOW.format(python=other / "bin/python"))
    run = world.start()
    joined = [world.join("a"), world.join("b")]
    world.ends(run)
    assert [each.wait(60) for each in joined] == [0, 0]
    seen = [json.loads((world.site(site) / f"seen-{rank}").read_text())
            for rank, site in enumerate("aab")]
    for name, values in {"ROLE_RANK": "012", "WORLD_SIZE": "333", "ROLE_WORLD_SIZE": "333",
                         "LOCAL_RANK": "010", "LOCAL_WORLD_SIZE": "221", "GROUP_RANK": "001",
                         "GROUP_WORLD_SIZE": "222", "TORCHELASTIC_RESTART_COUNT": "000",
                         "OMP_NUM_THREADS": "111"}.items():
        assert "".join(rank[name] for rank in seen) == values, name
    assert len({rank["OWN_HOOK"] for rank in seen}) == 3, "each has run it, not only its parent"
    assert (seen[2]["prefix"], seen[2]["args"]) == (str(other), ["a b"])
    assert "viaduct.torchrun.entry.start" in seen[2]["modules"]
    (notice,) = world.notices()
    assert "each of its 3 ranks works alone" in notice

    said = " ".join(harness.viaduct("audit", world.dir).stdout.split())
    for words in "can run code at the others", "hub never runs", "is not encrypted":
        assert words in said


def test_torchrun_in_a_shell_script_runs_as_the_ranks(workspace, forked):
    """Site a has fresh interpreters."""
    (workspace / "total.py").write_text(SUM)
    world = World(workspace, executable(workspace / "train.sh", f"""#!/bin/sh
export MASTER_PORT=29500 PYTHONPATH={workspace}:$PYTHONPATH
export PYTHON_EXEC=python3
[ $VIADUCT_SITE = b ] || {{ unset PYTHON_EXEC; PATH="{sys.prefix}/bin:$PATH"; }}
python3 -m torch.distributed.run --standalone --nproc-per-node 2 -m total"""))
    world.completed()
    assert [world.output(site).count("sum 3") for site in "ab"] == [1, 1]
    assert world.notices() == []


def test_a_python_without_the_hook_is_refused(workspace):
    script = executable(workspace / "train.sh", """#!/bin/sh
PYTHONPATH=. python3 -c 'import time, torch; time.sleep(200)'""")
    assert "without Viaduct's hook" in World(workspace, script, ranks=(1,)).failed()


def test_a_program_that_calls_join_is_refused(workspace):
    code = "import sys, viaduct; assert 'torch' not in sys.modules; viaduct.join(None)"
    assert "Set `parallel: script`" in World(workspace, "python3", "-c", code).failed()


def test_one_process_at_a_time_is_the_rank_and_one_its_child(workspace):
    code = """import os
from viaduct.torchrun.entry.start import claim
def child(then=int):
    if not os.fork():
        print("claimed", claim())
        then()
        os._exit(0)
    os.wait()
child(), child(), claim(), child(), child(child)"""
    world = World(workspace, "python3", "-c", code, ranks=(1,))
    assert "a third process of this rank" in world.failed()
    assert [line.split()[1] for line in world.output("a").splitlines()
            if line.startswith("claimed")] == ["True", "True", "False", "False"]


def test_only_a_run_starts_the_program(workspace):
    starts = workspace / "starts"
    world = World(workspace, "python3", "-c", f"""import os
open({str(starts)!r}, "a").write("x")
os.makedirs("out", exist_ok=True)
open("out/model", "w").write("1")""", saves="out", resume_args=[])

    def said(code, *words):
        (workspace / "terminal").write_text("")
        assert world.viaduct(*words).wait(120) == code, world.terminal()
        return " ".join(world.terminal().split())

    notes = said(0, "validate", world.spec)
    assert all(words in notes for words in ("run code", "not encrypted", "never runs"))
    assert "cannot resume" not in notes
    assert "cannot resume" in said(0, "validate", world.spec, "checkpoint=null",
                                   "worker.resume_args=null")
    assert "note:" not in said(0, "validate", world.spec, "checkpoint=null",
                               "worker.resume_args=null", "parallel=script")
    assert "it was not started" in said(0, "plan", world.spec)
    assert "the program decides" in said(2, "plan", world.spec, "--model", "1B")
    assert "mode: local" in said(2, "plan", world.spec, "--link", "100Mbit/s,50ms")
    said(0, "doctor", world.spec)
    assert not starts.exists()
    world.completed()
    copy = max(world.dir.glob("ckpt/a/step-*"))
    assert "are valid, but a drill" in said(2, "ckpt", "drill", copy)
    assert "only the checkpoint's spec" in said(
        2, "run", world.spec, "--dir", workspace / "next", "--from", copy, "parallel=script",
        "checkpoint=null", "worker.resume_args=null")
    assert starts.read_text() == "xx"
