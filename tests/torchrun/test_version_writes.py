"""A file of the version that the program itself writes is the program's, and no edit."""
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from unittest.mock import Mock

import harness
import pytest
from torchrun.runs import World
from torchrun.test_versions import _image

from viaduct.torchrun.entry import preload
from viaduct.torchrun.entry.command import HOOK
from viaduct.torchrun.equal.digests import TEXT
from viaduct.torchrun.folder.live import writers
from viaduct.torchrun.parent.open_marks import LOOK_S, OpenMarks
from viaduct.torchrun.version import pinned, reading, written

OLD, NEW = "NAME = 'old'", "NAME = 'anew'"
NOTICE = "as the run's version has it"


class Site:
    """Starts ranks without PyTorch and without parents. They print their notices."""

    def __init__(self, folder, *names):
        self.folder, self.ranks = folder, 0
        self.write({"train.py": "", "hand.py": OLD, "new.txt": NEW, **dict.fromkeys(names, OLD)})
        self.take_version(1, *names)
        (folder / "sitecustomize.py").write_text(
            "import viaduct.torchrun.version.reading as r\nr.install()")

    def write(self, files):
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def take_version(self, number, *names):
        files = {name: (self.folder / name).read_text() for name in ("train.py", "hand.py", *names)}
        code = {name: files.pop(name) for name in list(files) if name.endswith(".py")}
        (state := self.folder / f"run/state/versions/{number}/state").mkdir(parents=True)
        (state / "script").write_bytes(_image("viaduct-script-1", 0, code))
        (state / "configuration").write_bytes(_image("viaduct-configuration-1", 1, files))
        self.write({"run/state/version": f"{number} 0\n"})

    def let_time_pass(self):
        for path in (self.folder / "run/state/versions").rglob("*"):
            os.utime(path, (path.stat().st_mtime - 60,) * 2)

    def rank(self, is_preloaded=False, program="train.py"):
        """Returns the pins, and what runs code in that rank."""
        self.ranks += 1
        (private := self.folder / f"rank-{self.ranks}").mkdir()
        pins = pinned.pin("run", ["train.py"], None, str(private))
        path = os.pathsep.join([str(self.folder), os.path.normpath(f"{HOOK}/../../../..")])
        env = {**os.environ, **pinned.command([program], pins, str(private))[1],
               "PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": "1"}
        env.update(preload.variables(env) if is_preloaded else {})
        self.open_marks = OpenMarks(pins.own, env[reading.VARIABLE] + written.OPENED)

        def run(code):
            done = subprocess.run([sys.executable, "-c", code], env=env, text=True, check=False,
                                  capture_output=True)
            assert done.returncode == 0, done.stderr
            return done.stdout.split(), done.stderr
        return pins, run


@pytest.fixture(autouse=True)
def _inside(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


IN_PYTHON = {
    "text": "pathlib.Path('text').with_suffix('.py').write_text(new)",
    "copied": "shutil.copy2('new.txt', 'copied.py')",
    "renamed": "os.replace(shutil.copy('new.txt', 'draft'), 'renamed.py')",
    "linked": "os.remove('linked.py'); os.link('new.txt', 'linked.py')",
    "pack.age": "os.mkdir('made'); shutil.copy('new.txt', 'made/age.py');"
                "os.rename('pack', 'aside'); os.rename('made', 'pack')",
}
IN_TOOLS = {
    "shell": "os.system('cat new.txt >shell.py')",
    "moved": "os.system('cp new.txt draft && mv draft moved.py')",
    "sed": "os.system('sed -i s/old/anew/ sed.py')",
}
NATIVE = {
    "native": "c = ctypes.CDLL(None); c.write(c.creat(b'native.py', 0), new.encode(), len(new))",
    "behind": "os.mkfifo('done'); subprocess.Popen('cp new.txt behind.py; echo >done', shell=True);"
              "open('done').read()"}


@pytest.mark.parametrize("is_preloaded", [True, False])
def test_each_rank_and_start_imports_what_the_program_has_written(tmp_path, is_preloaded):
    ways = {**IN_PYTHON, **IN_TOOLS, **(NATIVE if is_preloaded else {})}
    site = Site(tmp_path, *(f"{name.replace('.', '/')}.py" for name in ways), "gone.py",
                "a.yaml", "progress.json")
    (pins, first), (_, second) = site.rank(is_preloaded), site.rank(is_preloaded)
    reads = (f"import importlib.util, {', '.join(ways)}\n"
             f"print({', '.join(f'{name}.NAME' for name in ways)}, open('a.yaml').read(),"
             "importlib.util.find_spec('gone'))")
    right = ["anew"] * len(ways) + ["own", "None"], ""
    assert first("\n".join([
        f"import ctypes, os, pathlib, shutil, subprocess; new = {NEW!r}", *ways.values(),
        "os.remove('gone.py')",
        "for name in 'a.yaml', 'progress.json': pathlib.Path(name).write_text('own')",
        reads])) == right
    assert second(reads) == right
    pins, restarted = site.rank(is_preloaded)
    assert not pins.edited
    assert restarted(reads) == right
    site.write({"hand.py": NEW})
    printed, said = restarted("import hand; print(hand.NAME)")
    assert printed == ["old"] and f"reads hand.py {NOTICE}" in said


def test_reading_and_failed_calls_leave_an_edit_out(tmp_path):
    site = Site(tmp_path, "pack/age.py")
    _, run = site.rank(is_preloaded=True)
    site.write({"hand.py": NEW, "pack/age.py": NEW})
    assert run("import os; os.system('cp hand.py copy.py; ln hand.py link.py; rm pack; rm -d pack;"
               "mv pack/age.py none/age.py; echo >pack/other.py')\n"
               "import hand, pack.age; print(hand.NAME, pack.age.NAME)")[0] == ["old", "old"]


CLEAN = "['env', '-i', 'cp', 'new.txt', 'hand.py']"


@pytest.mark.parametrize("code", [
    f"os.system(' '.join({CLEAN}))", f"subprocess.run({CLEAN})",
    f"child = subprocess.Popen({CLEAN})\nwhile child.poll() is None: time.sleep(0.01)"])
def test_any_tool_writes_for_the_program(tmp_path, code):
    site = Site(tmp_path)
    (_, first), (_, second) = site.rank(), site.rank()
    for run, before in (first, code), (second, ""):
        assert run(f"import os, subprocess, time\n{before}\nimport hand; print(hand.NAME)") == (
            ["anew"], "")


def test_a_shell_script_writes_before_and_between_its_pythons(tmp_path):
    site = Site(tmp_path, "later.py")
    _, run = site.rank(program="run.sh")
    for name in "hand", "later":
        site.write({f"{name}.py": NEW})
        assert run(f"import {name}; print({name}.NAME)") == (["anew"], "")


@pytest.mark.parametrize("end", ["", "channel.steps = lambda: 1; child.wait()"])
def test_an_edit_beside_a_service_gets_a_notice(tmp_path, end):
    _, run = Site(tmp_path).rank()
    printed, said = run(
        "import ctypes, subprocess; from viaduct.torchrun import channel\n"
        f"child = subprocess.Popen('true'); ctypes.CDLL(None).system(b'cp new.txt hand.py')\n{end}"
        "\nimport hand; print(hand.NAME)")
    assert printed == ["old"] and f"reads hand.py {NOTICE}" in said and reading.SWITCH in said


@pytest.mark.parametrize("is_preloaded", [True, False])
def test_a_mark_does_not_cover_a_later_edit(tmp_path, is_preloaded):
    site = Site(tmp_path, "a.yaml")
    _, run = site.rank(is_preloaded)
    run(f"open('a.yaml', 'r+').close(); open('hand.py', 'w').write({OLD!r})")
    site.let_time_pass()
    site.write({"a.yaml": "mistyped", "hand.py": NEW})
    site.take_version(2, "a.yaml")
    site.write({"run/state/version": "1 0\n"})
    assert site.rank(is_preloaded)[1]("import hand; print(hand.NAME, open('a.yaml').read())"
                                      )[0] == ["old", *OLD.split()]


SLOW_S = written.GRACE_S + 0.1


@pytest.mark.parametrize(("is_preloaded", "code"), [
    (False, f"with open('hand.py', 'w') as file: time.sleep({SLOW_S}); file.write({NEW!r})"),
    (True, "os.mkfifo('done');"
           f"os.system('((sleep {SLOW_S}; cat new.txt) >hand.py; echo >done) &');"
           "open('done').read()")], ids=["Python", "background"])
def test_a_mark_lasts_while_its_file_is_open(tmp_path, is_preloaded, code):
    site = Site(tmp_path)
    pins, run = site.rank(is_preloaded)
    with ThreadPoolExecutor() as pool:
        rank = pool.submit(run, f"import os, time\n{code}\nimport hand; print(hand.NAME)")
        while wait([rank], LOOK_S).not_done:
            site.open_marks.look()
    assert rank.result() == (["anew"], "")
    site.open_marks.look()
    site.let_time_pass()
    site.open_marks.look()
    assert not pins.own.has(str(tmp_path / "hand.py"))


def test_two_paths_with_one_inode_are_both_renewed(tmp_path):
    site = Site(tmp_path)
    _, run = site.rank(is_preloaded=True)
    os.link("hand.py", "twin.py")       # as when a new file gets the inode of a deleted one
    run("import os; os.system(': >hand.py; : >twin.py')")
    assert sorted(site.open_marks._take_new()) == [f"{tmp_path}/hand.py", f"{tmp_path}/twin.py"]


def test_one_search_serves_all_files_on_a_disk_without_leases(tmp_path, monkeypatch):
    paths = [tmp_path / name for name in ("a/x.py", "b/x.py", "b/y.py", "z.py")]
    (links := tmp_path / "links").mkdir()
    for number, path in enumerate(paths):
        path.parent.mkdir(exist_ok=True)
        path.touch()
        (links / str(number)).symlink_to(path)
    monkeypatch.setattr(writers, "_may_be_open", lambda *_: True)
    monkeypatch.setattr(writers, "open_files", search := Mock(wraps=writers.open_files))
    open_marks = OpenMarks(marks := Mock(), str(links))
    with paths[1].open("w"), paths[3].open("w"):
        for _ in range(3):
            open_marks.look()
    assert search.call_count == 1
    assert {call.args[0] for call in marks.touch.call_args_list} == {str(paths[1]), str(paths[3])}


RESOLVES = """#include <stdio.h>
#include <stdlib.h>
int main(void) { return fputs("NAME = 'anew'", fopen(realpath("hand.py", NULL), "w")) < 0; }"""


@pytest.mark.parametrize("compiler", ["gcc -fsanitize=address", "musl-gcc"])
def test_the_library_enters_a_child_with_another_runtime(tmp_path, compiler):
    if not shutil.which(compiler.split()[0]):
        pytest.skip(f"{compiler} is not installed")
    subprocess.run([*compiler.split(), "-xc", "-", "-o", "tool"], input=RESOLVES, text=True,
                   check=True)
    _, run = Site(tmp_path).rank(is_preloaded=True)
    assert run("import os; os.environ['ASAN_OPTIONS'] = 'detect_leaks=0'\n"
               "assert not os.spawnv(os.P_WAIT, 'tool', ['tool'])\n"
               "import hand; print(hand.NAME)") == (["anew"], "")


def test_a_child_may_have_its_own_defaults_for_the_sanitizer(tmp_path, monkeypatch):
    source = RESOLVES + 'const char *__asan_default_options(void) { return "exitcode=9"; }'
    subprocess.run(["gcc", "-fsanitize=address", "-xc", "-", "-o", "tool"], input=source,
                   text=True, check=True)
    monkeypatch.setenv("ASAN_OPTIONS", "detect_leaks=0")
    _, run = Site(tmp_path).rank(is_preloaded=True)
    (options,), _ = run("import os; assert not os.system('./tool && echo $ASAN_OPTIONS')")
    assert options.endswith(":detect_leaks=0")


def test_a_hardened_build_needs_no_function_that_musl_lacks(tmp_path):
    built = tmp_path / preload.NAME
    subprocess.run(["make", "-s", "-C", harness.ROOT, f"PRELOAD={built}", built,
                    "CPPFLAGS=-D_FORTIFY_SOURCE=2", "CFLAGS=-Wp,-D_FORTIFY_SOURCE=2"], check=True)
    needed = subprocess.check_output(["nm", "-Duj", built], text=True).split()
    assert needed and not [name for name in needed if name.split("@")[0].endswith("_chk")]


def test_a_write_counts_for_a_version_that_was_taken_before_it(tmp_path):
    site = Site(tmp_path, "once.py")
    _, run = site.rank()
    run("open('once.py', 'w').write('1'); open('state.yaml', 'w').write('1')")
    site.let_time_pass()
    site.take_version(2, "once.py", "state.yaml")
    run("open('state.yaml', 'w').write('2')")       # the program trains on until its next save
    site.write({"once.py": "by hand"})
    assert list(site.rank()[0].edited) == [str(tmp_path / "once.py")]


def test_the_programs_write_replaces_an_edit_that_an_apply_has_tried(tmp_path):
    site = Site(tmp_path, "a.yaml")
    site.write({"a.yaml": "mistyped"})
    site.take_version(2, "a.yaml")
    site.write({"run/state/version": "1 0\n"})
    printed, _ = site.rank()[1]("print(open('a.yaml').read()); open('a.yaml', 'w').write('own');"
                                "print(open('a.yaml').read())")
    assert printed == [*OLD.split(), "own"]


@pytest.mark.parametrize("is_preloaded", [True, False])
def test_only_files_that_a_version_can_hold_leave_a_mark(tmp_path, is_preloaded):
    names = [f"a{suffix}" for suffix in TEXT]
    others = ["a.pt", "py", "data/a.json"]
    (tmp_path / "data").mkdir()
    pins, run = Site(tmp_path).rank(is_preloaded)
    run(f"for name in {names + others}: open(name, 'w').close()")
    assert [name for name in names + others if pins.own.has(str(tmp_path / name))] == names
    shutil.rmtree(pins.own.folder)
    assert run("open('a.py', 'w').close()") == ([], "")
    assert not written.Marks().has(str(tmp_path / "a.py"))


GENERATES = """import os, pathlib, subprocess, sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
here, start = pathlib.Path(__file__).parent, os.environ["TORCHELASTIC_RESTART_COUNT"]
if str(dist.get_rank()) in sys.argv[1] and start == "0":
    (here / "gen").with_suffix(".py").write_text("NAME = 'anew'")
    subprocess.run("sed -i s/old/anew/ tool.* a.yaml", shell=True, cwd=here, check=True)
dist.barrier()
import gen, tool
print("start", start, gen.NAME, tool.NAME, (here / "a.yaml").read_text(), flush=True)
dist.barrier()
if dist.get_rank() == 0 and start == "0" and "dies" in sys.argv:
    os.kill(os.getpid(), 9)
torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1).step()
dist.barrier()
"""


def generator(folder):
    (code := folder / "code").mkdir()
    for name, text in {"train.py": GENERATES, "gen.py": OLD, "tool.py": OLD,
                       "a.yaml": "old"}.items():
        (code / name).write_text(text)
    return code / "train.py"


@pytest.mark.full
def test_a_run_without_saves_generates_for_two_sites_with_one_disk(workspace):
    world = World(workspace, generator(workspace), "0")
    world.completed()
    assert all("start 0 anew anew anew" in world.output(site) for site in "ab")
    assert not world.notices(reading.NOTICE) + world.notices("files_differ")


@pytest.mark.full
def test_a_run_without_saves_sees_native_code_and_a_slow_background_process(workspace):
    script = generator(workspace)
    script.write_text(f"""import ctypes, os, torch.distributed as dist
dist.init_process_group("gloo")
os.chdir(os.path.dirname(__file__))
if dist.get_rank() == 0:
    c, text = ctypes.CDLL(None), {NEW.encode()!r}
    c.write(c.creat(b"gen.py", 0), text, len(text))
    os.mkfifo("done")
    os.system("((sleep {SLOW_S}; cat gen.py) >tool.py; echo >done) &")
    open("done").read()
dist.barrier()
import gen, tool
print("has", gen.NAME, tool.NAME, flush=True)
""")
    world = World(workspace, script)
    world.completed()
    assert all("has anew anew" in world.output(site) for site in "ab")
    assert not world.notices(reading.NOTICE)


@pytest.mark.full
def test_a_restart_keeps_what_each_site_has_generated(workspace):
    local = {"name": "a", "via": "local", "ranks": 2, "threads": 1,
             "door": f"127.0.0.1:{harness.free_ports(1)[0]}"}
    world = World(workspace, generator(workspace), "0,2", "dies", saves="out", resume_args=(),
                  coordinator={"door": "a"},
                  sites=[local, {"name": "b", "via": "join", "ranks": 1, "threads": 1}])
    for process in world.start(), world.join("b"):
        world.ends(process)
    for rank in ("a", 0), ("a", 1), ("b", 0):
        assert all(f"start {start} anew anew anew" in world.output(*rank) for start in "01")
    assert not world.notices("script_outdated")
    assert not world.notices(reading.NOTICE) + world.notices("files_differ")


@pytest.mark.full
def test_an_edit_during_a_tool_that_reaches_one_site_stops_the_run(workspace):
    local = {"name": "a", "via": "local", "ranks": 1, "threads": 1,
             "door": f"127.0.0.1:{harness.free_ports(1)[0]}"}
    script = generator(workspace)
    script.write_text(GENERATES + "import time; time.sleep(2); dist.barrier()\n")
    world = World(workspace, script, "0", coordinator={"door": "a"},
                  sites=[local, {"name": "b", "via": "join", "ranks": 1, "threads": 1}])
    for process in world.start(), world.join("b"):
        world.wait_for(lambda process=process: process.poll() is not None)
    assert harness.report(world.dir)["status"] == "failed"
    assert ".py differs between site a and site b" in str(world.notices("files_differ"))
