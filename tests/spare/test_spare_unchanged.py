"""An unchanged program restarts as a fork, and finds what it finds in a fresh interpreter."""
import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import harness
import pytest
from torchrun import runs

PROGRAM = Path(__file__).with_name("warm_program.py").read_text()


class Warm(runs.World):
    patience_s = 120

    def __init__(self, folder, **more):
        self.script = folder / "code/train.py"
        self.script.parent.mkdir()
        self.script.write_text(PROGRAM)
        super().__init__(folder, self.script, folder, saves="out", resume_args=[], **more)
        python = folder / "bin/python3"     # a mount for each start would rule out forks
        python.write_text(python.read_text().replace(runs.MOUNT, runs.CHANGE))

    def starts(self, rank=0):
        path = self.folder / f"starts-{rank}"
        return list(harness.json_lines(path)) if path.exists() else []

    def spares(self):
        """Those that listen, and so have made their imports."""
        listening = {f"socket:[{line.split()[6]}]" for line in
                     Path("/proc/net/unix").read_text().splitlines() if "@viaduct-spare-" in line}
        found = set()
        for pid in harness.below(self.folder):
            with contextlib.suppress(OSError):
                if Path(f"/proc/{pid}/comm").read_text() == "viaduct-spare\n" and listening & {
                        os.readlink(fd) for fd in Path(f"/proc/{pid}/fd").iterdir()}:
                    found.add(pid)
        return found

    def warm(self, other_than=frozenset(), count=2):
        self.wait_for(lambda: len(self.spares() - other_than) == count)
        return self.spares()

    def after(self, action):
        """Returns what rank 0 finds in the start that follows."""
        count = len(self.starts())
        action()
        self.wait_for(lambda: len(self.starts()) > count)
        return self.starts()[-1]

    def after_kill(self):
        return self.after(lambda: os.kill(self.starts()[-1]["pid"], signal.SIGKILL))

    def after_edit(self, old, new):
        self.script.write_text(self.script.read_text().replace(old, new))
        return self.after(lambda: subprocess.run(
            [harness.PROGRAM, "apply", self.dir], check=True, timeout=self.patience_s,
            env=harness.environment(), cwd=self.folder))

    def finish(self, run):
        (self.folder / "last").touch()
        self.ends(run)
        assert not harness.below(self.folder)


def _same(start):
    return {key: value for key, value in start.items() if key not in ("pid", "is_fork", "draws")}


def test_forks_follow_kills_and_an_apply_and_give_the_weights_of_torchrun(workspace):
    world = Warm(workspace)
    run = world.start()
    spares = world.warm()
    fresh, first = world.starts()[0], world.after_kill()
    parent = next(pid for pid, words in harness.processes(world.dir, "agent") if "a" in words)
    second = world.after(lambda: harness.kill_together([parent, *(
        pid for pid in harness.below(workspace)
        if b"viaduct.torchrun\0" in Path(f"/proc/{pid}/cmdline").read_bytes())]))
    assert harness.has_exited(first["pid"])
    third = world.after_edit("# before the imports", "facts['is_edited'] = True")
    assert third.pop("is_edited") and world.spares() == spares
    starts = [fresh, first, second, third]
    assert [each["is_fork"] for each in starts] == [False, True, True, True]
    assert all(_same(each) == _same(fresh) for each in starts)
    assert len({draw for each in starts for draw in each["draws"]}) == 3 * len(starts)
    world.finish(run)
    assert all(each["is_fork"] for each in world.starts(1)[1:])
    assert "fresh interpreter" not in world.output("a") + world.output("b")
    assert "spare process" not in world.output("a") + world.output("b")
    end, step = re.search(r"ends at (\d+) with \w+", world.output("a")).group(0, 1)
    (workspace / "plain").mkdir()
    assert end in runs.torchrun(workspace / "plain", 2, world.script, workspace / "plain", step)


@pytest.mark.full
def test_a_new_variable_of_the_script_takes_effect(workspace):
    world = Warm(workspace, ranks=(1,))
    run = world.start()
    spares = world.warm(count=1)
    start = world.after_edit("# before the imports", "os.environ['OMP_NUM_THREADS'] = '2'\n"
                             "os.environ['MKL_DYNAMIC'] = 'false'")
    assert start["threads"] == 2
    assert re.search("fresh interpreter: (MKL_DYNAMIC|OMP_NUM_THREADS) has another value",
                     world.output("a"))
    world.warm(spares, count=1)
    start = world.after_kill()
    assert start["is_fork"] and not start["has_torch_early"] and start["threads"] == 2
    assert world.output("a").count("fresh interpreter") == 1
    world.finish(run)


@pytest.mark.full
def test_a_variable_that_changes_in_each_start_costs_one_restart(workspace):
    world = Warm(workspace, ranks=(1,))
    world.script.write_text(PROGRAM.replace("# before the optimizer", (
        "os.environ['TORCHDYNAMO_VERBOSE'] = str(int((FOLDER / 'starts-0').exists()))\n"
        "os.environ['TORCHINDUCTOR_CACHE_DIR'] = str(FOLDER / f'cache-{os.getpid()}')")))
    run = world.start()
    spares = world.warm(count=1)
    start = world.after_kill()
    assert start["is_verbose"] and not start["is_fork"]
    world.warm(spares, count=1)
    start = world.after_kill()
    assert start["is_verbose"] and start["is_fork"]
    assert world.output("a").count("starts again in a fresh interpreter") == 1
    world.finish(run)


@pytest.mark.full
def test_an_error_that_only_forks_have_ends_no_run(workspace):
    world = Warm(workspace, ranks=(1,))
    world.script.write_text(PROGRAM.replace("# before the optimizer",
                                            "assert not facts['is_fork']"))
    run = world.start()
    world.warm(count=1)
    assert not world.after_kill()["is_fork"]
    assert world.output("a").count("its last start has ended before a step") == 1
    world.finish(run)


@pytest.mark.full
def test_another_world_size_reaches_the_program(workspace):
    world = Warm(workspace, hub=True, sync={"between": {"wait": "1s"}})
    run = world.start()
    joins = [world.join(site) for site in "ab"]
    world.warm()
    assert world.after(joins[1].terminate)["size"] == 1
    joins[1].wait()
    start = world.after(lambda: joins.append(world.viaduct("join", "--dir", workspace / "join-b")))
    assert start["size"] == 2 and start["is_fork"]
    (workspace / "last").touch()
    world.ends(run)
    assert [joins[0].wait(), joins[2].wait()] == [0, 0] and not harness.below(workspace)


def test_another_process_holds_the_deleted_files_of_a_parent_and_nothing_else(tmp_path):
    source = """if True:
        import os, sys
        from viaduct.torchrun.parent import deleted_files
        kept, deleted = (os.open(name, os.O_CREAT | os.O_RDWR) for name in ("kept", "deleted"))
        os.set_inheritable(kept, True)
        os.unlink("deleted")
        deleted_files.hand_over()
        print(open(f"/proc/self/task/{os.getpid()}/children").read(), flush=True)
        sys.stdin.read()"""
    with subprocess.Popen([sys.executable, "-c", source], stdin=subprocess.PIPE, cwd=tmp_path,
                          stdout=subprocess.PIPE, env=harness.environment(
                              PYTHONPATH=str(harness.ROOT / "python"))) as parent:
        holder = int(parent.stdout.readline())
        held = {os.readlink(fd) for fd in Path(f"/proc/{holder}/fd").iterdir()}
        assert {each for each in held if str(tmp_path) in each} == {f"{tmp_path}/deleted (deleted)"}
    harness.wait_for(lambda: harness.has_exited(holder))
