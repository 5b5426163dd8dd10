"""What only one disk can order gives the right result or a stop. Programs have the library."""
import contextlib
import os
import shutil
import subprocess
import sys
import textwrap

import harness
import pytest
from torchrun.folder_drawn import content
from torchrun.test_folder_live import MIB, started

from viaduct.torchrun.entry import preload
from viaduct.torchrun.folder.live import board, keeper

STOP = "folder_conflict"
PRELUDE = """
import fcntl, mmap, os, sys
def read(path, default=""):
    return open(path).read() if os.path.exists(path) else default
def write(path, text, mode="w"):
    with open(path, mode) as file:
        file.write(str(text))
SITE = sys.argv[1]
"""
LOCKS = {
    "flock": "lock = open('a.lock', 'w'); fcntl.flock(lock, fcntl.LOCK_EX)",
    "lockf": "lock = open('a.lock', 'w'); fcntl.lockf(lock, fcntl.LOCK_EX)",
    "soft": "lock = open('a.lock', 'x'); import atexit; atexit.register(os.unlink, 'a.lock')"}


def spawn(run, site, code, python=(sys.executable, "-S")):
    env = {**os.environ, board.VARIABLE: run.nodes[site], board.PATHS: str(run.roots[site])}
    run.roots[site].mkdir(exist_ok=True)
    command = [*python, "-c", PRELUDE + textwrap.dedent(code), str(site)] if python else [
        "sh", "-c", code]
    return subprocess.Popen(command, cwd=run.roots[site], env={**env, **preload.variables(env)},
                            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)


def at(run, sites, code, **options):
    for site in sites:
        with spawn(run, site, code, **options) as process:
            assert process.wait(120) == 0


@contextlib.contextmanager
def holder(run, site, opens, reads):
    """Gives a function that returns what a process reads from a file that it keeps open."""
    def ask():
        print(file=process.stdin)
        return process.stdout.readline().strip()

    with spawn(run, site, f"{opens}\nfor _ in sys.stdin: print({reads}, flush=True)") as process:
        ask()
        yield ask


@pytest.mark.parametrize("lock", LOCKS)
@pytest.mark.parametrize("is_new", [False, True])
def test_an_update_under_a_lock_at_two_sites_stops_the_run(make, lock, is_new):
    run = started(make)
    if not is_new:      # both sites then write the same
        run.write(0, "results.json", b"0")
        run.barrier()
    change = "SITE" if is_new else "int(read('results.json')) + 1"
    at(run, (0, 1), f"{LOCKS[lock]}; write('tmp' + SITE, {change})\n"
                    "os.replace('tmp' + SITE, 'results.json')")
    run.barrier()
    assert "results.json in checkpoint.folder under one lock" in run.link.notices[STOP]
    if is_new:
        assert (run.read(0, "results.json"), run.aside(1)) == (b"0", {"results.json": b"1"})


def test_a_lock_on_the_file_itself_counts_although_a_later_update_hides_the_loss(make, monkeypatch):
    run = started(make)
    run.stop_copying()      # a copy would deliver the first of the two changes
    run.write(0, "count", b"0")
    run.barrier()
    count = """
        with open("count", "r+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            number = int(file.read()) + 1
            file.seek(0), file.write(str(number))"""
    for site in 0, 1:       # with turns, the lock is needless
        at(run, [site], count)
        run.barrier()
        run.step()
    assert run.files() == {"count": b"2"} and not run.link.notices
    at(run, (0, 1), count)
    monkeypatch.setattr(keeper, "DELAY_S", 0)
    harness.wait_for(lambda: STOP in run.link.notices, 60, 0.01)


def test_two_sites_that_win_one_claim_stop_the_run(make):
    run = started(make)
    at(run, (0, 1), "os.makedirs('claims', exist_ok=True); open('claims/7', 'x').close()")
    run.barrier()
    assert "both created claims/7" in run.link.notices[STOP]


@pytest.mark.parametrize("code", [
    *(f"{lock}; os.path.exists('table.arrow') or write('table.arrow', 'data')"
      for lock in LOCKS.values()),
    f"{LOCKS['flock']}; write('all.jsonl', SITE + '\\n', 'a')",
    f"{LOCKS['flock']}; fcntl.flock(lock, fcntl.LOCK_UN); write('config.yaml', SITE)",
    f"{LOCKS['flock']}; lock.close(); write('config.yaml', SITE)",
    "import tempfile; fd, name = tempfile.mkstemp(dir='.'); os.write(fd, SITE.encode()); "
    "os.replace(name, 'config.yaml')",
    "open('claim' + SITE, 'x').close(); os.makedirs('a/b', exist_ok=True)",
    "os.system('touch ../empty; cp ../empty .')",
    "os.makedirs('.hydra', exist_ok=True); write('.hydra/hydra.yaml', os.getcwd()); "
    "write('train.log', SITE + '\\n', 'a'); read('.hydra/hydra.yaml')"])
def test_what_programs_do_at_each_rank_stops_nothing(make, code):
    run = make()
    for _ in range(2):
        run.start()
        at(run, (0, 1), code.replace("'x')", "'x' * (not read('done')) or 'w')"))
        run.barrier()
        at(run, (0, 1), "[read(name) for name in ('.hydra/hydra.yaml', 'config.yaml')]")
        assert set(run.link.notices) <= {"folder_set_aside"} and not run.link.failures
        run.step()
        run.write(0, "done", b"saved")
        run.step()


LIBRARIES = {
    "filelock": """
        import filelock
        for kind, path in (filelock.FileLock, "cache/a.bin"), (filelock.SoftFileLock, "b.bin"):
            with kind(path + ".lock"):
                os.path.exists(path) or write(path, "data")""",
    "datasets": """
        os.environ.update(HF_HOME="cache", HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
        import datasets
        rows = datasets.load_dataset("text", data_files="../../rows.txt")["train"]
        assert rows.map(lambda row: {"size": len(row["text"])})["size"][1] == 2"""}


@pytest.mark.full
@pytest.mark.parametrize("library", LIBRARIES)
def test_a_library_at_each_rank_stops_nothing(make, frameworks, library):
    run = make()
    (run.folder / "rows.txt").write_text("a\nbc\n")
    for _ in range(2):
        run.start()
        at(run, (0, 1), LIBRARIES[library], python=[sys.executable])
        run.barrier()
        run.step()
        run.write(0, "model.pt", b"saved")
        run.step()
        run.await_copy(run.steps[0] - 1)
        assert set(run.link.notices) <= {"folder_set_aside"}


def test_a_reader_that_keeps_a_small_file_open_sees_its_changes(make):
    run = started(make)
    at(run, [0], "write('orders', 'first order')")
    run.barrier()
    with holder(run, 1, "file = open('orders')", "os.pread(file.fileno(), 99, 0).decode()") as ask:
        for code, text in (("write('orders', 'second')", "second"),
                           ("write('orders', 'S', 'r+')", "Second"),
                           ("write('new', 'other'); os.replace('new', 'orders')", "Second")):
            at(run, [0], code)
            run.barrier()
            assert ask() == text
    run.barrier()
    assert run.files() == {"orders": b"other"} and not run.link.notices


@pytest.mark.parametrize(("opens", "mode", "stops"), [
    ("file = open('table.npy', 'rb')", "r+", True),
    ("file = open('table.npy', 'r+b')", "r+", True),
    ("file = open('table.npy'); table = mmap.mmap(file.fileno(), 0, prot=1)", "r+", True),
    ("file = open('table.npy', 'rb')", "w", False), ("read", "r+", False)])
def test_a_change_inside_a_large_file_that_another_site_holds_stops_the_run(make, opens, mode,
                                                                            stops):
    run = started(make)
    run.write(0, "table.npy", content(1, MIB))
    run.barrier()
    run.read(1, "table.npy")
    with holder(run, 1, opens, "1"):
        at(run, [0], f"write('table.npy', 'x' * {MIB // 2}, {mode!r})")
        run.barrier()
    assert ("table.npy" in run.link.notices.get(STOP, "")) == stops


def test_a_file_that_two_sites_have_written_stops_its_reader(make):
    run = started(make)
    at(run, (0, 1), "write('results.json', read('results.json') + SITE); write('own' + SITE, 1)")
    run.barrier()
    at(run, [1], "read('own0')")
    assert list(run.link.notices) == ["folder_differs"]
    assert run.aside(1) == {"results.json": b"1"}
    with spawn(run, 0, "read('results.json')") as reader:
        harness.wait_for(lambda: "results.json" in run.link.notices.get("file_in_doubt", ""), 60)
        reader.kill()


def test_an_absolute_link_is_absolute_at_each_site(make):
    run = started(make)
    run.write(0, "save/model.pt", b"saved")
    targets = {"save/last": "{}/save/model.pt", "top": "{}", "near": "save", "out": "/nowhere"}
    for name, target in targets.items():
        (run.roots[0] / name).symlink_to(target.format(run.roots[0]))
    run.barrier()
    run.step()
    run.await_copy(1)
    for _ in range(2):
        for root in run.roots:
            assert {name: os.readlink(root / name) for name in targets} == {
                name: target.format(root) for name, target in targets.items()}
        run.kill()
        shutil.rmtree(run.roots[1])
        run.start()
    assert not run.aside(0)


@pytest.mark.parametrize("size_bytes", [5, MIB])
def test_hard_links_stay_one_file_through_restarts(make, size_bytes):
    run, data = started(make), content(1, size_bytes)
    run.write(0, "last.pt", data)
    os.link(run.roots[0] / "last.pt", run.roots[0] / "best.pt")
    shutil.copy2(run.roots[0] / "last.pt", run.roots[0] / "first.pt")
    for step in 1, 2:
        run.write(0, "model.pt", b"%d" % step)
        run.step()
        run.await_copy(step)
        run.kill()
        for root in run.roots:
            shutil.rmtree(root)
        run.start()
        run.step()
    run.write(1, "last.pt", b"new")
    run.barrier()
    assert run.files() == {"last.pt": b"new", "best.pt": b"new", "first.pt": data, "model.pt": b"2"}


@pytest.mark.parametrize("lost", [None, 0, 1])
@pytest.mark.parametrize("later", [b"", b"2\n"])
@pytest.mark.parametrize("name", ["rows.jsonl", "out.tfevents.1"])
def test_a_log_keeps_its_hard_link_through_a_restart(make, name, later, lost):
    run, link, copy = started(make), f"link-{name}", f"copy-{name}"
    run.write(0, name, b"1\n", "ab")
    os.link(run.roots[0] / name, run.roots[0] / link)
    shutil.copy2(run.roots[0] / name, run.roots[0] / copy)
    run.barrier()
    run.write(0, "model.pt", b"1")
    run.step()
    run.await_copy(1)
    run.stop_copying()
    run.write(0, name, later, "ab")
    run.barrier()
    run.kill()
    if lost is not None:
        shutil.rmtree(run.roots[lost])
    run.start()
    lines = b"1\n" + later * ("tfevents" in name)      # only the logs of tools keep later lines
    for site in 1, 0:
        run.write(site, name, b"3\n", "ab")
        run.barrier()
        lines += b"3\n"
        assert run.files() == {name: lines, link: lines, copy: b"1\n", "model.pt": b"1"}
    assert not run.link.failures


@pytest.mark.parametrize("ranks", [(1,), (1, 1)])
@pytest.mark.parametrize("name", ["rows.jsonl", "out.tfevents.1"])
def test_a_copy_has_the_hard_link_of_a_large_log(make, ranks, name):
    run, link = started(make, ranks), f"link-{name}"
    run.write(0, name, b"line\n" * 600_000, "ab")
    os.link(run.roots[0] / name, run.roots[0] / link)
    run.barrier()
    run.write(0, "model.pt", b"1")
    run.step()
    run.await_copy(1)
    run.kill()
    for root in run.roots:
        shutil.rmtree(root)
    run.start()
    run.write(0, name, b"more\n", "ab")
    run.barrier()
    assert run.files()[link] == b"line\n" * 600_000 + b"more\n"


@pytest.mark.parametrize("suffix", ["pt", "jsonl"])
def test_a_restart_does_not_join_files_that_were_linked_after_the_save(make, suffix):
    run, last, best = started(make), f"last.{suffix}", f"best.{suffix}"
    run.write(0, last, b"1\n")
    shutil.copy2(run.roots[0] / last, run.roots[0] / best)
    run.write(0, "model.pt", b"1")
    run.step()
    run.await_copy(1)
    run.stop_copying()
    run.write(0, last, b"2\n")
    (run.roots[0] / best).unlink()
    os.link(run.roots[0] / last, run.roots[0] / best)
    run.barrier()
    run.start()
    run.write(0, last, b"3\n")
    run.barrier()
    assert run.files() == {last: b"3\n", best: b"1\n", "model.pt": b"1"}


def test_a_new_run_has_the_hard_links_of_the_first_site(make):
    run, data = make(), content(1, 2 * MIB)
    run.write(0, "last.pt", data)
    os.link(run.roots[0] / "last.pt", run.roots[0] / "best.pt")
    run.start()
    run.write(1, "last.pt", b"new")
    run.barrier()
    assert run.files() == {"last.pt": b"new", "best.pt": b"new"}


def test_a_log_whose_version_at_the_save_is_lost_stops_its_reader(make):
    run = make((1,))
    run.start()
    run.stop_copying()
    for step in range(1, 5):
        run.step()
        run.write(0, "used.csv", b"%d\n" % step)
        run.write(0, "lines.csv", b"%d\n" % step, "ab")
        if step == 2:
            run.write(0, "model.pt", b"saved")
    assert run.start().step == 2
    at(run, [0], "assert read('lines.csv') == '1\\n2\\n'")
    assert "file_in_doubt" not in run.link.notices
    with spawn(run, 0, "read('used.csv')") as reader:
        harness.wait_for(lambda: "used.csv" in run.link.notices.get("file_in_doubt", ""), 60)
        reader.kill()


@pytest.mark.parametrize("every", [1, 2])
def test_a_list_that_is_rewritten_between_the_saves_goes_back_to_its_save(make, every):
    run = make()
    run.start()
    for step in range(1, 13):
        run.step()
        if step == 7:
            run.await_copy(6)
        if step % every == 0:
            run.write(0, "used.json", b"[%d]" % step)
        if step == 6:
            run.write(0, "model.pt", b"saved")
    assert run.start().step == 6 and run.files() == {"model.pt": b"saved", "used.json": b"[6]"}


def test_a_pointer_that_follows_each_save_is_a_part_of_it(make):
    run = make()
    run.start()
    for step in range(1, 10):
        run.step()
        if step % 3:
            run.write(0, f"{step}.pt" if step % 3 == 1 else "pointer.json", b"%d" % step)
    assert run.start() and run.files()["pointer.json"] == b"8"


def test_a_program_that_counts_anew_does_not_replace_the_copy_that_it_has_not_used(make):
    run = make(resume_args=["OUT/save-*"], keep=1)
    run.start()
    run.step(times=5)
    run.write(0, "best.pt", b"trained")
    run.step()
    run.await_copy(5)
    assert not run.start()
    run.copies[0]._keep_unused("the program trains from the beginning")
    run.step()
    run.write(0, "best.pt", b"new")
    run.step()
    run.await_copy(6)
    for copy in (run.copy(5, site) for site in "ab"):
        assert b"".join(copy.read(copy.entries["best.pt"].content)) == b"trained"
