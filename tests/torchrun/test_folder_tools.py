"""Tools that bypass libc get whole files: Go and static programs, and safetensors."""
import json
import os
import subprocess
import sys

import harness
import pytest
from loop import forks
from torchrun.preload_site import CONTENT, Site
from torchrun.runs import World

from viaduct.torchrun.entry import preload
from viaduct.torchrun.folder.files import cached
from viaduct.torchrun.folder.live import board
from viaduct.torchrun.folder.program import direct_calls

STARTS = {
    "execve": "subprocess.run([program, 'out/save'], env=dict(os.environ))",
    "execv": "os.spawnv(os.P_WAIT, program, [program, 'out/save'])",
    "execvp": "subprocess.run(['env', os.path.basename(program), 'out/save'])",
    "execvpe": "os.wait() if os.fork() else libc.execvpe(b'show', strings('show', 'out/save'), "
               "ctypes.c_void_p.in_dll(libc, 'environ'))",
    "posix_spawn": "os.posix_spawn(program, [program, 'out/save'], os.environ); os.wait()",
    "posix_spawnp": "os.posix_spawnp('show', ['show', 'out/save'], os.environ); os.wait()",
    "system": "os.system('show out/save')",
    "script": "subprocess.run([program + '.script'])",
}
SHOW = r"""
#include <stdio.h>
int main(int count, char **words) {
    FILE *file = count > 1 ? fopen(words[1], "r") : NULL;
    for (int c; file && (c = getc(file)) != EOF;) putchar(c);
}
"""


@pytest.fixture
def site(tmp_path):
    made = Site(tmp_path.resolve())
    yield made
    made.close()


@pytest.fixture(scope="module")
def show(tmp_path_factory):
    """A static program that prints a file, and says nothing if it cannot."""
    program = tmp_path_factory.mktemp("bin") / "show"
    subprocess.run(["cc", "-static", "-xc", "-", "-o", program], input=SHOW, text=True, check=True)
    program.with_suffix(".script").write_text(f"#! {program} out/save\n")
    program.with_suffix(".script").chmod(0o755)
    return program


@pytest.fixture
def python():
    """With forks, each site's folder has a path of its own."""
    with forks.python() as path:
        yield path


@pytest.fixture(scope="module")
def rclone():
    subprocess.run(["bash", harness.ROOT / "tests/oracle/tools.sh", "store"], check=True)
    return harness.ROOT / "build/tools/bin/rclone"


@pytest.mark.parametrize("start", STARTS)
def test_a_static_program_starts_when_the_files_have_arrived(site, show, start):
    site.announce()
    assert site.python(f"""
        import subprocess
        program = {str(show)!r}
        def strings(*words):
            return (ctypes.c_char_p * (len(words) + 1))(*map(str.encode, words))
        {STARTS[start]}""", PATH=f"{os.environ['PATH']}:{show.parent}") == CONTENT.decode()


@pytest.mark.parametrize("lacks", ["LD_PRELOAD", "VIADUCT_FOLDER"])
def test_so_does_a_program_without_the_variables(site, lacks):
    site.announce()
    assert site.run("env", "-u", lacks, "find", "out", "-type", "f") == "out/save\n"


def test_a_usual_program_and_a_missing_one_wait_for_nothing(site):
    site.announce()
    site.python("""
        import subprocess
        subprocess.run(["sh", "-c", "env true"], check=True)
        subprocess.run(["/sbin/ldconfig", "-p"], env={}, check=True)
        assert error_of(subprocess.run, ["no-such-program"]) == "ENOENT"
        """)
    assert not site.requests


def test_a_program_that_is_on_its_way_can_be_run(site):
    inode = site.announce("run", b"#!/bin/sh\necho runs\n")
    (site.folder / "run").chmod(0o1770)
    site.answer = lambda *_: site.arrive(inode) or (site.folder / "run").chmod(0o770) or b"\n"
    assert site.run("env", "out/run") == "runs\n"


@pytest.mark.parametrize(("below_rank", "argument", "holds"), [
    ("1", "out/save", True), ("1", "--from=out", True), ("1", ".", True), ("1", "/usr", False),
    ("", "out/save", False)])
def test_only_a_ranks_tool_that_is_told_of_the_folder_keeps_placeholders_away(site, below_rank,
                                                                              argument, holds):
    site.announce()
    marked = ["VIADUCT_FOLDER_BELOW_RANK=1"] * bool(below_rank)
    listed = site.run("env", *marked, "env", "-i", "/bin/sh", "-c", "ls -l /proc/$$/fd/[3-9] || :",
                      argument)
    assert ("socket:" in listed, site.requests.count("tool")) == (holds, 1)


def test_a_spawned_tool_keeps_placeholders_away_although_it_has_no_connection(make):
    run = make()
    run.start()
    parts = run.copies[1]._keeper.parts
    env = {**os.environ, board.VARIABLE: run.nodes[1], board.PATHS: str(run.roots[1]),
           board.BELOW_RANK: "1"}
    run.roots[1].mkdir()
    code = """import os
os.posix_spawn("/bin/cat", ["cat", "-", "out"], {}, file_actions=[
    (os.POSIX_SPAWN_CLOSE, fd) for fd in range(3, 10)])     # as Python 3.13 does"""
    with subprocess.Popen([sys.executable, "-S", "-c", code], cwd=run.roots[1].parent,
                          env={**env, **preload.variables(env)}, stdin=subprocess.PIPE) as starter:
        assert starter.wait(60) == 0
        run.write(0, "best.pt", bytes(1 << 20))
        run.barrier()
        assert parts.bare_tools == 1 and (run.roots[1] / "best.pt").is_file()
    harness.wait_for(lambda: not parts.bare_tools, 60, 0.01)


def test_a_file_that_stays_open_holds_up_only_a_tool_that_is_told_of_the_folder(make):
    run = make()
    run.start()
    keeper, path = run.copies[1]._keeper, run.roots[0] / "predictions.bin"
    path.parent.mkdir(exist_ok=True)
    with path.open("wb") as file:
        file.truncate(200 << 20)
    run.barrier()
    env = {**os.environ, board.VARIABLE: run.nodes[1], board.PATHS: str(run.roots[1]),
           board.BELOW_RANK: "1"}

    def start(*words):
        return subprocess.Popen(["env", "-i", *words], cwd="/",
                                env={**env, **preload.variables(env)})

    with path.open("r+b", 0) as file:
        file.write(b"x")
        harness.wait_for(lambda: any(keeper._catalog.is_lost(each.entry.key)
                                     for each in keeper.parts.arrivals.needed()))
        assert start("/bin/true").wait(60) == 0
        reader = start("/usr/bin/test", "-f", run.roots[1] / path.name)
        harness.wait_for(lambda: keeper.parts.arrivals.awaited, running=[reader])
    run.barrier()
    assert reader.wait(60) == 0


def test_rclone_uploads_the_shard_of_another_site(workspace, forked, rclone):
    code = f"""
import os, subprocess, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
for step in 1, 2:
    os.makedirs(f"out/{{step}}", exist_ok=True)
    with open(f"out/{{step}}/shard-{{rank}}.pt", "wb") as file:
        file.write(os.urandom(40_000_000 * rank))
    dist.barrier()
    if rank == 0:
        subprocess.run([{str(rclone)!r}, "--config", "/dev/null", "copy", "out", "up"], check=True)
        assert os.path.getsize(f"up/{{step}}/shard-1.pt") == 40_000_000
    dist.barrier()
dist.destroy_process_group()
"""
    (workspace / "train.py").write_text(code)
    world = World(workspace, workspace / "train.py", saves="out", resume_args=[])
    assert not world.completed()["restarts"] and not world.notices()


def test_safetensors_saves_at_the_path_of_another_site(workspace, python):
    (workspace / "train.py").write_text("""
import json, os, torch, torch.distributed as dist
import safetensors.numpy, safetensors.torch
dist.init_process_group("gloo")
rank, folder = dist.get_rank(), [os.path.abspath("out")]
own = folder[0]
dist.broadcast_object_list(folder)
os.makedirs(folder[0], exist_ok=True)
safetensors.torch.save_file({"w": torch.ones(4)}, f"{folder[0]}/torch-{rank}")
safetensors.numpy.save_file({"w": torch.ones(4).numpy()}, f"{folder[0]}/numpy-{rank}")
safetensors.torch.save_file({"w": torch.ones(4)}, "outside")
dist.barrier()
print(json.dumps([own == folder[0], {name: safetensors.torch.load_file(f"out/{name}")["w"].tolist()
                                     for name in os.listdir("out")}]))
dist.destroy_process_group()
""")
    world = World(workspace, workspace / "train.py", saves="out", resume_args=[], forking=python)
    world.completed()
    files = {f"{kind}-{rank}": [1] * 4 for kind in ("torch", "numpy") for rank in (0, 1)}
    assert [json.loads(world.output(name).splitlines()[-1]) for name in "ab"] == [
        [True, files], [False, files]]


def test_on_nfs_safetensors_replaces_a_file_through_libc(tmp_path, monkeypatch):
    monkeypatch.setenv("VIADUCT_PARENT", str(tmp_path))
    wrappers, replaced, replace = [], [], os.replace
    monkeypatch.setattr(direct_calls.patches, "wrap", lambda _, each, **__: wrappers.append(each))
    monkeypatch.setattr(cached, "is_cached", lambda _: True)
    monkeypatch.setattr(os, "replace", lambda *paths: replaced.append(paths[1]) or replace(*paths))
    direct_calls.install(root := tmp_path.resolve())
    for text in "first", "second":
        wrappers[0](lambda given, path: (root / path).write_text(given), text, root / "save")
    assert (replaced, os.listdir(root)) == ([root / "save"], ["save"])
    assert (root / "save").read_text() == "second"
