"""torch.distributed over two sites, through `viaduct run`. tests/long has PyTorch's own tests."""
import os
import re
import subprocess
import sys
from pathlib import Path

from loop import forks
from torchrun.runs import TIMEOUT_S, World

from viaduct.common.messages import place

SCRIPTS = Path(__file__).with_name("scripts")
BYPASS = "That would bypass Viaduct, and not reach the other sites."


def test_calls(workspace):
    script = SCRIPTS / "calls.py"
    with forks.python("warm_compiler") as python:
        World(workspace, script, workspace, ranks=(2, 2), forking=None if forks.FULL else python,
              fresh="a0").completed()
    checks = re.findall(r"^def (check_\w+)", script.read_text(), re.MULTILINE)
    for rank in range(4):
        assert (workspace / f"rank{rank}").read_text() == "".join(f"{n} passed\n" for n in checks)


def test_a_mesh_after_device_id(workspace, forked):
    World(workspace, SCRIPTS / "bound_mesh.py", ranks=(2, 2)).completed()


def test_bypass(root):
    sites = place.Site("a", 0, 1), place.Site("b", 1, 1)
    printed = subprocess.run(
        [sys.executable, SCRIPTS / "bypasses.py"], stdout=subprocess.PIPE, text=True, check=True,
        timeout=TIMEOUT_S,
        env={**os.environ, place.VARIABLE: place.Place(1, sites, 0, "127.0.0.1", 1).encode(),
             "PYTHONPATH": f"{root / 'python'}:{root / 'python/viaduct/torchrun/entry/hook'}",
             "GLOO_SOCKET_IFNAME": "lo"}).stdout
    printed = re.sub(r"(?m)^\[Gloo\].*\n", "", printed)       # as PyTorch 2.8 prints
    *lines, notice = printed.replace("NCCL2", "NCCL").splitlines()
    assert "the program reads the FileStore" in notice
    assert [line.partition(f". {BYPASS}")[0] for line in lines] == [
        "the program builds a ProcessGroupGloo of 2 ranks by itself",
        "the program builds a ProcessGroupNCCL of 2 ranks by itself",
        "the program starts torch.distributed.rpc",
        "the program asks for rank 0 of 1 in the process that is rank 0 of 2",
        "the program asks for rank 1 of 2 in the process that is rank 0 of 2",
        "allowed", "quiet so far"]


def test_sudden_exit(workspace, forked):
    world = World(workspace, SCRIPTS / "sudden_exit.py", fresh="b0")
    world.completed()
    assert "received 3000000.0" in world.output("a")
    assert not world.notices()


def test_the_children_of_the_ranks_form_their_own_worlds(workspace, forked):
    world = World(workspace, SCRIPTS / "children.py", "env", "store", "env", ranks=(1, 2))
    world.completed()
    for rank in ("a", 0), ("b", 0), ("b", 1):
        assert re.findall(r"\w+ has (\d+)", world.output(*rank)) == ["6"] * 3
    assert not world.notices()


def test_a_child_that_cannot_work_is_refused(workspace, forked):
    for way, advice in [("trains", "name that script in worker.program"),
                        ("smaller", "Give it a group of all ranks"),
                        ("alone", "Start such a process on every rank")]:
        assert advice in World(workspace / way, SCRIPTS / "children.py", way).failed()
