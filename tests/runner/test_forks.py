"""The servers of loop/forks.py: programs share them, and a fork ends as an interpreter would."""
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import harness
import pytest
from loop import forks

ASKING = f"""#!/bin/sh
exec {sys.executable} {forks.__file__} {{modules}} -c '{{code}}'
"""


@pytest.fixture
def imports(tmp_path, monkeypatch):
    """The modules `one` and `two` note each of their imports in this file."""
    notes = tmp_path / "imports"
    for name in ("one", "two"):
        (tmp_path / f"{name}.py").write_text(
            "import os\nSEEN = os.environ.get('COLOUR')\n"
            f"with open('{notes}', 'a') as file: print('{name}', os.getpid(), file=file)\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("TEST_FORKS", "")
    return notes


def fork(socket, *words, **more):
    return subprocess.run([sys.executable, forks.PRELOADED, socket, *words], capture_output=True,
                          text=True, timeout=harness.TIMEOUT_S, check=False, **more)


def has_ended(pid):
    try:
        return not Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return True


def write_program(path, modules, code):
    path.write_text(ASKING.format(modules=modules, code=code))
    path.chmod(0o755)
    return path


def start_runner(folder, *programs):
    return subprocess.Popen([harness.ROOT / "tests/run.sh", *programs], env=harness.environment(
        TEST_JOBS="3", TEST_RESULTS=str(folder / "results")))


@pytest.mark.parametrize(("code", "status"), [
    ("pass", 0), ("assert False", 1), ("raise SystemExit(7)", 7), ("raise SystemExit('no')", 1),
    ("import os; os.kill(os.getpid(), 9)", -9)])
def test_a_fork_gives_its_exit_status(imports, code, status):
    with forks.server("one") as socket:
        assert fork(socket, "-c", code).returncode == status


def test_scripts_and_modules_get_their_arguments_and_streams(imports, tmp_path):
    (tmp_path / "echo.py").write_text("import sys; print(__name__, sys.argv[1:], input())")
    with forks.server("one") as socket:
        for words in (["echo.py"], ["-u", "echo.py"], ["-m", "echo"]):
            result = fork(socket, *words, "-c", cwd=tmp_path, input="in\n")
            assert result.stdout == "__main__ ['-c'] in\n", result.stderr


def test_a_fork_dies_with_its_stand_in_and_others_live_on(imports):
    code = "import os; print(os.getpid()); input()"
    with forks.server("one") as socket:
        first, second = (subprocess.Popen(
            [sys.executable, forks.PRELOADED, socket, "-c", code],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for _ in range(2))
        with first, second:
            pids = [int(each.stdout.readline()) for each in (first, second)]
            first.kill()
            harness.wait_for(lambda: has_ended(pids[0]))
            assert not has_ended(pids[1])
            second.communicate("\n", timeout=harness.TIMEOUT_S)
        assert second.returncode == 0


@pytest.mark.parametrize("modules", [["absent"], ["one", "absent"]])
def test_a_failed_import_is_told(imports, modules):
    with pytest.raises(AssertionError, match="No module named 'absent'"), forks.server(*modules):
        pass


def test_another_environment_has_another_server(imports, workspace, monkeypatch):
    monkeypatch.setenv("TEST_FORKS", f"{os.getpid()}:{workspace}")
    for colour in ("red", "blue", "red"):
        monkeypatch.setenv("COLOUR", colour)
        with forks.server("one") as socket:
            assert fork(socket, "-c", "import one; print(one.SEEN)").stdout == f"{colour}\n"
    assert len(imports.read_text().splitlines()) == 2


def test_programs_share_servers_that_end_with_the_runner(imports, tmp_path):
    code = ('import one, time; print("1..1")\nwhile time.process_time() < 0.4: pass\n'
            'print("not ok" if hasattr(one, "used") else "ok"); one.used = True')
    programs = [write_program(tmp_path / f"{number}.sh", modules, code)
                for number, modules in enumerate(["one,two", "one", "one,two"])]
    assert start_runner(tmp_path, *programs).wait(harness.TIMEOUT_S) == 0
    names, pids = zip(*map(str.split, imports.read_text().splitlines()), strict=True)
    assert names == ("one", "two")
    harness.wait_for(lambda: all(map(has_ended, pids)))
    results = map(json.loads, (tmp_path / "results").read_text().splitlines())
    assert [result["cpu_s"] >= 0.35 for result in results] == [True] * 3


def test_a_stopped_runner_ends_a_fork_and_its_children(imports, tmp_path):
    pids = tmp_path / "pids"
    code = f'import os; os.system("echo $$ $PPID >{pids}; exec sleep 600")'
    runner = start_runner(tmp_path, write_program(tmp_path / "waits.sh", "one", code))
    harness.wait_for(lambda: pids.exists() and pids.read_text())
    runner.send_signal(signal.SIGTERM)
    assert runner.wait(harness.TIMEOUT_S) == 130
    harness.wait_for(lambda: all(map(has_ended, pids.read_text().split())))
