"""A program in namespaces of its own, as a container has them. It has no torch.

tests/long/test_containers.py has Apptainer, real images and PyTorch.
"""
import os
import re
import signal
import subprocess
import sys
import threading
import time

import harness
import pytest
from torchrun.runs import World
from torchrun.test_life import Living
from torchrun.test_stops import SAVE, handler, holding, resumes_after, stop

from viaduct.torchrun import processes
from viaduct.torchrun.entry import needs, preload
from viaduct.torchrun.folder.live import writers
from viaduct.torchrun.parent.program import Program

OWN_PIDS = "unshare --map-root-user --mount --pid --fork --mount-proc"
# As the first process of Apptainer's container, it passes SIGTERM on, and ends with its child.
# After SIGCONT, its exit code may name that signal.
INIT = """python3 -I -c '
import os, signal, subprocess, sys
child = subprocess.Popen(sys.argv[1:], start_new_session={})
signal.signal(15, lambda *_: child.terminate())
signal.signal(18, lambda *_: os._exit(146))
sys.exit(child.wait())'"""
# The parent knows PyTorch by the name of its library, and the hook by that of its module.
TORCH = """import ctypes, os
ctypes.CDLL(os.path.join(os.path.dirname(__file__), "libtorch.so"))
"""
STEPS_ONCE = """import os, sys, time
if "viaduct.torchrun.channel" in sys.modules and os.path.isdir(os.environ["VIADUCT_PARENT"]):
    sys.modules["viaduct.torchrun.channel"].stepped()
import torch
time.sleep(300)
"""


@pytest.mark.parametrize("is_last", [True, pytest.param(False, marks=pytest.mark.full)])
def test_a_stop_reaches_the_rank_once_and_keeps_its_save(workspace, is_last):
    """In the second case, the rank also has a session of its own."""
    container = f"""{OWN_PIDS} {INIT.format(not is_last)} sh -c '"$@"; touch inner' sh "$@" """
    script = f"exec {container}" if is_last else f"{container}; touch outer"
    code = handler("print('saves')", "time.sleep(0.5)", SAVE, "os._exit(0)")
    counts = "signal.set_wakeup_fd(os.open('signals', os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK))"
    world, run, ranks = holding(workspace, f"{code}; {counts}", script=script)
    assert ranks[0][0] == ranks[1][0] < 10
    assert stop(world, run)["checkpoint"]["step"] == 8 and not world.notices()
    for site in map(world.site, "ab"):
        assert (site / "signals").read_bytes() == bytes([signal.SIGTERM])
        assert not {"inner", "outer"} & set(os.listdir(site))
    resumes_after(world, 8)


def test_a_wrapper_reads_the_output_of_a_rank_that_saves(workspace):
    wrapper = "python3 -I -c 'import subprocess, sys; subprocess.check_output(sys.argv[1:])'"
    world, run, _ = holding(workspace, handler("print('.' * 300_000)", SAVE, "sys.exit(0)"),
                            script=f'{wrapper} {OWN_PIDS} "$@"; touch outer')
    assert stop(world, run)["checkpoint"]["step"] == 8 and not world.notices()
    assert not list(workspace.glob("sites/*/outer"))


@pytest.mark.parametrize("code, step", [(1, 5), (0, 8)])
def test_the_exit_code_decides_in_an_image_that_cannot_load_the_library(workspace, code, step):
    world = Living(workspace, [8], ranks=(1,), script=f'exec {OWN_PIDS} "$@"')
    world.order(8, 0, "from viaduct import library; library._loaded = None; "
                "os.environ['VIADUCT_LIBRARY'] = '/dev/null'; "
                + handler(SAVE, f"sys.exit({code})"))
    run = world.start()
    world.at(8, 0, size=1)
    assert stop(world, run)["checkpoint"]["step"] == step
    assert len(world.notices("save_not_counted")) == code


def test_a_script_in_a_container_hides_no_death_and_its_own_limit_is_none(workspace):
    world = Living(workspace, script=f"""timeout 1h {OWN_PIDS} sh -c '"$@"; true' sh "$@" """)
    world.order(8, 1, """from viaduct.torchrun.saving import exits, words
exits.begin()
assert abs(words.own()[words.LIMIT_END_S] - time.clock_gettime(time.CLOCK_BOOTTIME) - 3400) <= 200
if START == '0': os.kill(os.getpid(), 9)""")
    (restart,) = world.completed()["restarts"]
    assert "code 137" in restart["cause"]
    world.check()


@pytest.mark.full
def test_an_open_file_is_seen_through_a_second_mount_of_the_folder(workspace):
    alias = workspace / "alias"
    alias.mkdir()
    script = f"""exec unshare -rm sh -c 'mount -B . $0 && cd $0 && exec "$@"' {alias} "$@" """
    world, run, _ = holding(
        workspace, "file = RANK or SAVE.open('w'); " + handler("os._exit(0)"), script=script)
    assert stop(world, run)["checkpoint"]["step"] == 5
    resumes_after(world, 5)


def test_a_writer_is_found_through_a_second_mount_of_the_folder(tmp_path):
    for name in "out", "alias":
        (tmp_path / name).mkdir()
    script = "mount -B out alias && exec 3>alias/save && echo && read -r _"
    with subprocess.Popen(["unshare", "-rm", "sh", "-c", script], cwd=tmp_path,
                          stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        writer.stdout.readline()
        assert writers.open_files(tmp_path / "out", ["save"]) == {
            "save": f"/proc/{writer.pid}/fd/3"}


def test_a_process_that_has_the_ranks_number_is_neither_signalled_nor_awaited(tmp_path):
    code = "import signal; signal.signal(10, lambda *_: exit(1)); print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE,
                          stdout=subprocess.PIPE) as other:
        other.stdout.readline()
        name = processes.name_of(other.pid)
        earlier = name - (1 << 22)
        assert (processes.pid_of(name), processes.number_in(earlier)) == (other.pid, other.pid)
        program = Program(str(tmp_path / "scratch"), lambda: earlier)
        assert program.run(["sh", "-c", "kill $$"], os.environ) == -signal.SIGTERM
        assert not program.warn(signal.SIGUSR1) and program.has_hidden_end(earlier)
        program.end(0)
        other.communicate(b"\n")
    assert other.returncode == 0


def test_a_kill_leaves_no_helper_of_a_container(tmp_path):
    program, told = Program(str(tmp_path / "scratch")), tmp_path / "pid"
    os.mkfifo(told)
    script = f"trap '' TERM; setsid sh -c 'echo $$ >{told}; exec sleep 600' & wait"
    threading.Thread(target=program.run, args=[["unshare", "-rm", "sh", "-c", script],
                                               os.environ]).start()
    helper = processes.name_of(int(told.read_text()))
    program.end(0)
    deadline_s = time.monotonic() + harness.TIMEOUT_S
    while processes.pid_of(helper):
        assert time.monotonic() < deadline_s
        time.sleep(0.05)


def refusal(workspace, before, program=STEPS_ONCE, ranks=1):
    """The message of a run whose container runs these shell commands first."""
    (workspace / "tmp").mkdir()
    (workspace / "empty").mkdir()
    (workspace / "torch.py").write_text(TORCH)
    (workspace / "libtorch.so").write_bytes(preload.library().read_bytes())
    (workspace / "train.py").write_text(program)
    script = f"export W={workspace}; {before} {sys.executable} {workspace}/train.py"
    world = World(workspace, "unshare", "-rm", "sh", "-c", script, ranks=(ranks,), saves="out",
                  resume_args=[])
    said = world.failed(TMPDIR=str(workspace / "tmp"))
    assert not harness.report(world.dir)["restarts"]
    return said


@pytest.mark.parametrize("before, what, options", [
    ("mount -t tmpfs - $PWD; cd $PWD;", "checkpoint.folder and the working folder",
     "--bind {work} --pwd {work}"),
    ("exec env -i", "Viaduct's variables", f"--env-file {needs.VARIABLES_FILE}"),
    *(pytest.param(*each, marks=pytest.mark.full) for each in [
        ("mkdir out; mount --bind -o ro out out;", "checkpoint.folder", "--bind {work}"),
        ("mount -t tmpfs - $W/empty; cd $W/empty;", "the working folder",
         "--bind {work} --pwd {work}"),
        ("mount -t tmpfs - $W/run;", "the run directory", "--bind {top}"),
        ("mount -t tmpfs - $TMPDIR;", "TMPDIR", "--bind {top}/tmp"),
        (f"mount -t tmpfs - {needs.PACKAGE};", "Viaduct's code", f"--bind {needs.PACKAGE.parent}"),
        ("PYTHONPATH=/image", "Viaduct's variables", f"--env-file {needs.VARIABLES_FILE}"),
        ("unset VIADUCT_RUN;", "Viaduct's variables", f"--env-file {needs.VARIABLES_FILE}")])],
    ids=["folder", "clean", "read-only", "pwd", "run", "tmp", "package", "path", "variable"])
def test_the_first_start_ends_with_the_option_to_add(workspace, before, what, options):
    options = options.format(top=workspace, work=workspace / "work")
    assert f"container lacks {what}. With Apptainer, add `{options}`" in refusal(workspace, before)


@pytest.mark.full
@pytest.mark.parametrize("call", ["claim", "attach"])
def test_a_process_group_needs_the_folder_too(workspace, call):
    """With several sites, a group begins with the first call, and with one site with the second."""
    program = f"from viaduct.torchrun.entry import start; start.{call}()"
    assert "container lacks checkpoint.folder" in refusal(
        workspace, "mkdir out; mount -t tmpfs - out;", program)


def test_a_container_that_fails_before_any_hook_gets_all_options(workspace):
    said = refusal(workspace, "sleep 2; exec env -i", "exit('no such file')")
    assert re.search(r"no Python has reached Viaduct.*--bind .* --pwd .* --env-file ", said)


@pytest.mark.full
def test_a_failure_in_another_working_folder_gets_a_hint(workspace):
    said = refusal(workspace, "cd /;", "open('data')")
    assert re.search(r"perhaps because .* the working folder.* --pwd .*FileNotFoundError", said)


@pytest.mark.full
def test_ranks_whose_python_runs_out_of_sight_get_a_notice(workspace):
    world = World(workspace, "true")
    world.completed()
    assert "None of its processes has loaded Viaduct's hook" in world.notices("no_process_group")[0]


@pytest.mark.full
def test_ranks_need_the_network_of_their_node(workspace):
    said = refusal(workspace, "exec unshare --net", ranks=2)
    assert "lacks the node's network. With Apptainer, leave out `--net`" in said


@pytest.mark.full
def test_a_tool_in_a_bare_container_is_no_fault(workspace):
    tool = "unshare -rm sh -c 'mount -t tmpfs - out; sleep 1; python3 -c pass; env -i true'"
    early = '[ $TORCHELASTIC_RESTART_COUNT = 0 ] && set -- python3 -c "exit(6)"'
    world = Living(workspace, script=f'{tool}; {early}; exec "$@"')
    assert len(world.completed()["restarts"]) == 1
    world.check()


def test_a_sandbox_that_python_starts_does_not_explain_its_error(workspace):
    early = "import subprocess; subprocess.run('unshare -rm sleep 1'.split()); exit(6)"
    world = Living(workspace, ranks=(1,), script=(
        f'[ $TORCHELASTIC_RESTART_COUNT = 0 ] && set -- python3 -c "{early}"; exec "$@"'))
    assert len(world.completed()["restarts"]) == 1


def test_helpers_in_sandboxes_use_torch_before_during_and_after_the_training(workspace):
    """They lack the run directory, or the parent's folder. None needs much of PyTorch."""
    (workspace / "helper.py").write_text("""import os, sys, types
from viaduct import imports
from viaduct.torchrun.entry import start
for callback in imports._FINDER.waiting.get("torch", ()):
    if callback is start._install:
        assert os.access(os.environ["VIADUCT_PARENT"], os.W_OK)     # it maps files there
    else:
        callback(types.ModuleType("torch"))
open(sys.argv[1], "w")
""")

    def helper(hidden, name, how="-t tmpfs -"):
        return (f"""unshare -rm sh -c 'mount {how} ${hidden} && """
                f"""exec python3 {workspace}/helper.py {name}'""")

    world = Living(workspace, ranks=(1,), script=(
        f'{helper("VIADUCT_RUN", "before")} && "$@" && {helper("VIADUCT_RUN", "after")}'))
    world.order(8, 0, f"os.system({helper('VIADUCT_PARENT', 'during')!r})")
    read_only = helper("VIADUCT_PARENT", "read-only", "-B -o ro $VIADUCT_PARENT")
    world.order(9, 0, f"os.system({read_only!r})")
    assert not world.completed()["restarts"] and not world.notices()
    assert {"before", "during", "read-only", "after"} <= set(os.listdir(world.site("a")))


@pytest.mark.parametrize("size", ["12k", "4k", "8k"])
def test_a_full_tmpdir_is_named_at_the_first_start(workspace, size):
    world, small = Living(workspace, ranks=(1,)), workspace / "small"
    small.mkdir()
    mount = "unshare", "-rm", "sh", "-c", f'mount -t tmpfs -o size={size} - $0 && exec "$@"', small
    said = world.failed(before=mount, TMPDIR=str(small))
    assert re.search(f"cannot write into {small} on .*: No space left on device. Make room", said)
    assert not harness.report(world.dir)["restarts"]


def test_a_remedy_names_each_mount_once():
    lacks = [needs.Lack("a", needs.BIND, path) for path in ("/data/my run", "/a/b", "/a", "/a")]
    assert needs.refusal([*lacks, needs.NO_NETWORK]) == (
        "the program's container lacks a and the node's network. With Apptainer, add "
        "`--bind '/a,/data/my run'` and leave out `--net`")


def test_the_preloaded_library_needs_no_recent_glibc():
    headers = subprocess.check_output(["objdump", "-p", preload.library()], text=True)
    assert max(map(int, re.findall(r"GLIBC_2\.(\d+)", headers))) <= 17
    assert re.search(r"NEEDED +libdl\.so\.2", headers)
