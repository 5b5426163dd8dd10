"""The preloaded library shows a placeholder as its file, and maps the other sites' paths."""
import os
import platform
import random
import shutil
import signal
import socket
import struct
import subprocess
import tarfile

import pytest
from loop import forks
from torchrun.preload_site import CONTENT, MTIME_S, SLOTS, Site

from viaduct.torchrun.entry import preload
from viaduct.torchrun.folder.live import board

STAT_VERSION = int(platform.machine() == "x86_64")


@pytest.fixture
def site(tmp_path):
    made = Site(tmp_path.resolve())
    yield made
    made.close()


def test_the_readers_of_frameworks_wait_also_in_a_fork_of_the_tests(site):
    readers = [
        ("pt", "torch.load(path)['w'].sum()"), ("pt", "torch.load(path, mmap=True)['w'].sum()"),
        ("pt", "len(torch._C.PyTorchFileReader(path).get_record('data/0')) / 4"),
        ("safetensors", "load_file(path)['w'].sum()"), ("h5", "h5py.File(path)['w'][:].sum()"),
        ("npy", "numpy.load(path, mmap_mode='r').sum()"), ("raw", "numpy.fromfile(path).sum()"),
        ("raw", "torch.from_file(path, size=4, dtype=torch.double).sum()"),
        ("raw", "pyarrow.memory_map(path).size() / 8"),
        ("db", "sqlite3.connect(path).execute('select * from w').fetchone()[0]")]
    imports = "import h5py, numpy, sqlite3, torch; from safetensors.torch import *"
    with forks.python() as python:
        site.python(f"""
            {imports}
            torch.save(dict(w=torch.ones(4)), "w.pt")
            save_file(dict(w=torch.ones(4)), "w.safetensors")
            numpy.save("w.npy", numpy.ones(4))
            numpy.ones(4).tofile("w.raw")
            sqlite3.connect("w.db").execute("create table w as select 4")
            with h5py.File("w.h5", "w") as file:
                file["w"] = numpy.ones(4)""", [python])
        for number, (kind, _) in enumerate(readers):
            site.announce(str(number), (site.work / f"w.{kind}").read_bytes())
        site.python(f"""
            {imports}; import pyarrow
            assert hasattr(libc, "viaduct_folder_preloaded")
            os.environ.clear()
            for number, (_, reader) in enumerate({readers}):
                path = f"out/{{number}}"
                assert eval(reader) == 4, reader""", [python])
    assert site.waits == len(readers)


@pytest.mark.parametrize("bits", ["", "64"])
def test_each_form_of_open_waits_and_keeps_errno(site, bits):
    for name in "abcdefghi":
        site.announce(name)
    (site.work / "link").symlink_to("out/g")
    site.python(f"""
        at, stream = os.open("out", os.O_PATH), pointer("fopen", b"/dev/null", b"r")
        ctypes.set_errno(77)
        for fd in (libc.open{bits}(b"out/a", 0), libc.openat{bits}(at, b"b", os.O_RDWR),
                   libc.__open{bits}_2(b"out/../out/c", 0), libc.__openat{bits}_2(at, b"d", 0),
                   libc.fileno(pointer("fopen{bits}", b"out/e", b"r+")),
                   libc.fileno(pointer("freopen{bits}", b"out/f", b"r", stream)),
                   os.open("link", 0), os.open(own + "/h", os.O_RDWR | os.O_APPEND | os.O_CREAT)):
            assert read(fd) == CONTENT
        assert libc.truncate{bits}(b"out/i", ctypes.c_long(3)) == 0 and read("out/i") == b"wei"
        assert ctypes.get_errno() == 77""")
    assert site.waits == 9


@pytest.mark.parametrize("command", [
    "cp -a out copy", "mkdir copy && tar -cf t -C out . && tar -xf t -C copy", "mv out copy",
    "install -D out/d/save copy/d/save", "mkdir -p copy/d && cat out/*/* >copy/d/save",
    "cp -al out copy", "python3 -Sc 'import shutil; shutil.copytree(\"out\", \"copy\")'"])
def test_tools_copy_the_content(site, command):
    site.announce("d/save")
    site.run("sh", "-c", command)
    assert (site.work / "copy/d/save").read_bytes() == CONTENT


def test_tar_sees_a_directory_only_after_the_end_of_an_arrival(site, monkeypatch):
    def end_arrival(verb, inode):
        os.utime(site.folder / "d", (MTIME_S, MTIME_S))
        return b"\n"

    site.arrive(site.announce("d/save"))
    monkeypatch.setattr(site, "answer", end_arrival)
    site.run("tar", "-cf", "t", "out/d")
    with tarfile.open(site.work / "t") as packed:
        assert packed.getmember("out/d").mtime == MTIME_S


@pytest.mark.parametrize("mode", [0o1660, 0o660])
def test_listings_and_stat_show_the_final_file_without_waiting(site, mode):
    site.announce()
    (site.folder / "save").chmod(mode)
    (site.folder / ".viaduct-incoming-1").touch()
    (site.work / "link").symlink_to("out/save")
    site.python(f"""
        import glob, pathlib
        assert os.listdir("out") == ["save"] and glob.glob("out/*") == ["out/save"]
        assert list(os.walk("out")) == [("out", [], ["save"])]
        entry, = os.scandir("out")
        assert entry.is_file() and os.path.exists("out/save") and os.path.islink("link")
        for s in (entry.stat(), pathlib.Path("link").stat(), os.lstat("out/save"),
                  os.stat("save", dir_fd=os.open("out", 0))):
            assert (s.st_mode, s.st_size, s.st_blocks, s.st_mtime) == (0o100660, 800, 2, {MTIME_S})
        out, path, v = (ctypes.c_long * 32)(), b"out/save", {STAT_VERSION}
        for bits in ("", "64"):
            for name, *given in (("stat", path), ("lstat", path), ("fstatat", CWD, path),
                                 ("__xstat", v, path), ("__lxstat", v, path),
                                 ("__fxstatat", v, CWD, path)):
                assert libc[name + bits](*given, out, 0) == 0 and out[6] == 800, name
            assert libc["scandir" + bits](b"out", out, None, None) == 3
        assert libc.fstatat(os.open(path, os.O_PATH), b"", out, 0x1000) == 0 and out[6] == 0
        assert libc.statx(0, None, 0, 0, None) == -1    # as Rust probes it
        assert error_of(open, path, "x") == "EEXIST"
        """)
    assert site.run("find", "out", "-type", "f", "-printf", "%p %s") == "out/save 800"
    _, line = site.run("ls", "-lA", "out").splitlines()
    assert line.startswith("-rw-rw----") and " 800 " in line
    assert site.waits == 0


def test_ctime_is_mtime_only_in_the_folder(site):
    site.announce("d/coming")
    (site.work / "link").symlink_to("out")
    (site.folder / "away").symlink_to("../outer")
    for name in "out/save", "out/d", "outer", "save":
        (site.work / name).touch()
        os.utime(site.work / name, (MTIME_S, MTIME_S))
    site.python(f"""
        for path in ".", "out":
            os.utime(path, ({MTIME_S}, {MTIME_S}))
        for _ in range(2):      # the library remembers directories outside
            for path in "save", "outer", own + "er", "out/..", "out/", "out/../save":
                assert os.path.getctime(path) > {MTIME_S}, path
            os.stat("out/away")
            for path in "out/save", "out/d/", "out/d/coming", "link/save", own + "/save":
                assert os.path.getctime(path) == os.lstat(path).st_ctime == {MTIME_S}, path
        assert os.stat("save", dir_fd=os.open("out", 0)).st_ctime == {MTIME_S}
        os.chdir("out")
        assert os.path.getctime("save") == {MTIME_S}""")
    assert int(site.run("stat", "-c", "%Z", "out/save")) == MTIME_S and site.waits == 0
    site.run("tar", "-cf", "t", "out")      # it compares the ctime before and after a read


@pytest.mark.parametrize("lacks", ["LD_PRELOAD", "VIADUCT_FOLDER"])
def test_a_reader_without_the_library_gets_an_error(site, lacks):
    site.announce()
    site.python("assert error_of(read, 'out/save') == 'ENXIO'", **{lacks: ""})
    assert not site.requests


@pytest.mark.parametrize("call", [
    "os.open('link', os.O_WRONLY | os.O_TRUNC)", "libc.creat(b'out/save', 0o600)",
    "libc.fileno(pointer('fopen', b'link', b'wb'))",
    "libc.fileno(pointer('freopen', b'link', b'w', pointer('fopen', b'/dev/null', b'r')))"])
def test_overwriting_does_not_wait(site, call):
    site.announce()
    (site.work / "link").symlink_to("out/save")
    site.python(f"os.write({call}, b'new')")
    save, = site.folder.iterdir()
    assert (save.read_bytes(), save.stat().st_mode, site.waits) == (b"new", 0o100660, 0)
    assert (site.work / "link").is_symlink()


@pytest.mark.parametrize("call", [
    "open('out/save', 'w')", "os.rename('out/whole', 'out/save')", "os.unlink('out/save')",
    "os.rename('out/save', 'out/best')"])
def test_only_the_change_of_a_placeholder_is_announced_on_a_local_disk(site, call):
    inode = site.announce()
    for name in "whole", "old":
        (site.folder / name).write_bytes(b"mine")
    site.python(f"os.unlink('out/old'); {call}")
    assert site.takings == [("spare", inode), ("release", inode)]


@pytest.mark.parametrize(("path", "mode", "requests"), [
    ("out/link", "a", ["names"]), ("out/link", "r", []), ("out/single", "a", []),
    ("outside", "a", [])])
def test_only_a_write_of_a_linked_file_in_the_folder_asks_for_a_look(site, path, mode, requests):
    (site.work / "outside").touch()
    os.link(site.work / "outside", site.folder / "link")
    site.python(f"open('{path}', '{mode}')")
    assert site.requests == requests


def test_overwriting_keeps_hard_links_and_so_waits(site):
    site.announce()
    for name in "kept", "best":
        os.link(site.folder / "save", site.work / name)
    site.python("os.write(os.open('out/save', os.O_WRONLY | os.O_TRUNC), b'new')")
    assert ((site.folder / "save").read_bytes(), site.waits) == (b"new", 1)


def test_real_sockets_and_other_errors_stay_as_they_are(site):
    code = """
        os.mknod(path, stat.S_IFSOCK | 0o600)
        assert error_of(open, path) == error_of(open, path, "w") == "ENXIO"
        assert error_of(os.truncate, path, 0) == "EINVAL" and stat.S_ISSOCK(os.stat(path).st_mode)
        os.rename(path, "moved")
        os.mkfifo(path)
        assert error_of(os.open, path, os.O_WRONLY | os.O_NONBLOCK) == "ENXIO"
        """
    site.python(code.replace("path", "'outside'"))
    assert not site.requests
    site.python(code.replace("path", "'out/inside'"))


@pytest.mark.parametrize("check", [
    "read('out/save') == CONTENT", "os.stat('out/save').st_size == 800",
    "open('out/save', 'w+').read() == ''"])
def test_a_file_may_arrive_just_before_the_request(site, check):
    site.announce()
    site.answer = lambda _, inode: site.arrive(inode) or b"-\n"
    site.python(f"assert {check}")


@pytest.mark.parametrize(("mode", "kept", "wanted"), [
    ("rb", "kept", b"old"), ("r+b", "kept", b"new"), ("rb", "gone", b"new")])
def test_only_a_reader_gets_the_content_of_a_replaced_name(site, mode, kept, wanted):
    site.announce(content=b"new")
    (site.work / "kept").write_bytes(b"old")
    site.answer = lambda _, inode: site.arrive(inode) or bytes(site.work / kept) + b"\n"
    site.python(f"assert open('out/save', {mode!r}).read() == {wanted}")


def test_a_cached_placeholder_gets_more_tries(site):
    site.announce()
    early = [b"-\n", b"\n", b"\n"]
    site.answer = lambda *request: early.pop() if early else Site.answer(site, *request)
    site.python("assert read('out/save') == CONTENT")
    assert site.waits == 4


def test_drawn_answers_and_a_lost_server_give_an_error(site, seed):
    site.announce()
    draw = random.Random(seed)
    answers = [b"", b"12", b"-1\n", b"9" * 19 + b"\n", b"\0\n", b"/" * 9000 + b"\n"] + [
        b"1" * draw.randrange(30) + b"x" + draw.randbytes(draw.choice([0, 9, 5000])) + b"\n"
        for _ in range(100)]
    site.answer = lambda *_: answers[(len(site.requests) - 1) // 4]
    code = f"""
        for _ in range({len(answers)}):
            for call, *more in ([read], [os.stat], [open, "w"], [os.rename, "moved"]):
                assert error_of(call, "out/save", *more) == "EIO"
        """
    site.python(code)
    assert len(site.requests) == 4 * len(answers)
    site.close()
    site.python(code)


@pytest.mark.parametrize(("handler", "call", "hangs_up", "arrives"), [
    ("sys.exit()", "read('out/save')", True, False), ("0", "read('out/save')", True, True),
    ("0", "read(libc.fileno(pointer('fopen', b'out/save', b're')))", False, True)])
def test_a_signal_ends_a_wait_only_if_its_handler_raises(site, handler, call, hangs_up, arrives):
    def answer(*request):
        del site.answer
        pid, = struct.unpack("i", site.connection.getsockopt(socket.SOL_SOCKET,
                                                             socket.SO_PEERCRED, 4))
        site.connection.settimeout(0.02)
        for _ in range(5000 if hangs_up else 5):
            os.kill(pid, signal.SIGWINCH)
            try:
                return site.connection.recv(1)
            except TimeoutError:
                continue
        return site.answer(*request)
    site.announce()
    site.answer = answer
    site.python(f"""
        import signal
        signal.signal(signal.SIGWINCH, lambda *_: {handler})
        assert {call} == CONTENT""")
    assert (site.folder / "save").is_file() == arrives


@pytest.mark.parametrize(("call", "waits"), [
    ("os.rename('out/d/a', 'outer')", 1), ("os.link('out/d/a', 'away/a')", 1),
    ("os.rename('out/d/', 'away/d/')", 2), ("os.rename('out', 'old')", 3),
    ("os.rename('d', 'd', src_dir_fd=os.open('out', 0), dst_dir_fd=os.open('away', 0))", 2),
    ("os.rename('out/c', 'out/exit/c')", 1), ("libc.renameat2(CWD, b'away', CWD, b'out/d', 2)", 2),
    ("os.symlink('out/c', 'l') or libc.linkat(CWD, b'l', CWD, b'hard', 0x400)", 1),
    ("os.rename('out/d', 'out/f')", 0), ("os.link('out/c', 'out/d/c')", 0),
    ("os.rename('out/c', 'entrance/f')", 0), ("os.rename('entrance', 'door')", 0),
    ("error_of(os.rename, 'out/c', 'no/c') != 'ENOENT'", 0)])
def test_only_files_that_leave_the_folder_are_awaited(site, call, waits):
    for name in ("d/a", "d/e/b", "c"):
        site.announce(name)
    (site.work / "away").mkdir()
    (site.folder / "exit").symlink_to("../away")
    (site.work / "entrance").symlink_to("out")
    site.python(f"assert not ({call})")
    assert site.waits == waits


def test_the_table_tells_whether_the_last_writer_appends(site):
    site.python(f"""
        table = os.open(os.environ["VIADUCT_FOLDER"] + "/appends", os.O_RDWR)
        inode = os.fstat(os.open("out/log", os.O_CREAT)).st_ino
        offset = inode % {SLOTS} * 8
        for opens in (open, lambda path, mode: pointer("fopen", path, mode.encode())):
            for mode, held in (("a", inode), ("r", inode), ("w", 0), ("a+", inode), ("r+", 0)):
                opens(b"out/log", mode)
                assert os.pread(table, 8, offset) == held.to_bytes(8, sys.byteorder), mode
        open("/dev/null", "a")
        assert not any(os.pread(table, 8 * {SLOTS}, 0))
        os.pwrite(table, b"neighbor", offset)
        open("out/log", "w")
        assert os.pread(table, 8, offset) == b"neighbor"
        """)


def test_the_table_tells_of_each_writer_that_does_not_append(site):
    (site.home / "appends").write_bytes(bytes(16 * SLOTS + 8 * board.EDIT_SLOTS))
    site.python(f"""
        table = os.open(os.environ["VIADUCT_FOLDER"] + "/appends", os.O_RDWR)
        inode = os.fstat(os.open("out/log", os.O_CREAT)).st_ino
        offset = 16 * {SLOTS} + inode % {board.EDIT_SLOTS} * 8
        for mode in "a", "r", "w", "a+", "r+", "r+":
            before = os.pread(table, 8, offset)
            open("out/log", mode)
            assert (os.pread(table, 8, offset) != before) == (mode in ("w", "r+")), mode
        """)


def test_threads_with_small_stacks_and_forks_wait_together(site):
    for number in range(30):
        site.announce(str(number))
    site.others = ["/proc/none/out"]
    site.python("""
        import subprocess, threading
        from concurrent.futures import ThreadPoolExecutor
        def check(number):
            path = f"{others[0]}/{number // 4}"
            if number % 12 == 0:
                return subprocess.check_output(["cat", path], cwd=others[0]) == CONTENT
            return os.stat(path).st_size == 800 and read(path) == CONTENT
        threading.stack_size(max(32768, os.sysconf("SC_THREAD_STACK_MIN")))
        child = os.fork()
        assert all(ThreadPoolExecutor(8).map(check, range(120)))
        assert not child or os.waitpid(child, 0)[1] == 0""")
    assert not site.pending


@pytest.mark.parametrize("other", ["/proc/none/job/saves", "new/job/saves", "link/job/saves"])
def test_the_path_of_another_site_leads_to_the_own_folder(site, other):
    (site.work / "link").symlink_to("out")
    site.folder, site.others = site.work / "not/yet/made", [site.work / other]
    site.python("""
        import shutil, tempfile
        from pathlib import Path
        there, here = Path(others[0]), Path(own)
        for make in (os.makedirs, lambda path: path.mkdir(parents=True)):
            shutil.rmtree("not", ignore_errors=True)
            make(there / "a/b")
            assert (here / "a/b").is_dir()
        os.makedirs(there, exist_ok=True)
        (there.resolve(strict=True) / "a/file").write_bytes(CONTENT)
        os.chmod(there / "a/file", 0o640)
        os.utime(there / "a/file", (5, 5))
        shutil.copy2(there / "a/file", there / "copy")
        shutil.move(there / "copy", there.resolve() / "moved")
        os.link(there / "moved", there / "hard")
        os.symlink(there / "hard", there / "last")
        assert os.readlink(there / "last") == f"{own}/hard" and read(here / "last") == CONTENT
        assert os.stat(here / "last").st_mtime == 5 and os.access(there / "last", os.R_OK)
        assert ctypes.string_at(pointer("realpath", bytes(there), None)) == bytes(here)
        assert shutil.disk_usage(there).total == shutil.disk_usage(here).total
        with tempfile.TemporaryDirectory(dir=there), tempfile.NamedTemporaryFile(dir=there):
            assert len(os.listdir(here)) == 6
        for name, suffix in (("mkstemp", ""), ("mkstemps", ".pt"), ("mkdtemp", "")):
            pattern = ctypes.create_string_buffer(bytes(there / f"XXXXXX{suffix}"))
            libc[name](pattern, len(suffix))
            assert pattern.value.startswith(bytes(there)) and libc.remove(pattern) == 0
        assert error_of(os.stat, f"{there}2") == "ENOENT"
        assert error_of(os.stat, f"{there}{'/a' * 2047}") == "ENAMETOOLONG"
        shutil.rmtree(there / "a")
        os.chdir(there)
        assert os.getcwd() == own""")
    assert sorted(os.listdir(site.folder)) == ["hard", "last", "moved"]
    assert not site.others[0].exists()


def test_drawn_paths_are_rewritten_if_their_normal_form_is_in_the_folder(site, seed):
    site.others = ["/a/ab", "/ab/a/a"]
    site.python(f"""
        import random
        draw, rewritten = random.Random({seed}), 0
        for _ in range(2000):
            path = "/./" + "/".join(draw.choices(["a", "a", "ab", "", ".", ".."], k=7))
            os.symlink(path, "link")
            found, normal = os.readlink("link"), os.path.normpath(path)
            os.unlink("link")
            for other in others:
                if (normal + "/").startswith(other + "/"):
                    found, path = os.path.normpath(found), own + normal[len(other):]
                    rewritten += 1
            assert found == path
        assert rewritten > 100""")


@pytest.mark.parametrize("order", ["{other}:{ours}", "{ours}:{other}"])
def test_another_preloaded_library_still_gets_its_calls(site, order):
    subprocess.run(["gcc", "-shared", "-fPIC", "-D_GNU_SOURCE", "-xc", "-", "-o", "other.so"],
                   cwd=site.work, check=True, text=True, input="""
        #include <dlfcn.h>
        int calls, early, open(const char *, int);
        __attribute__((constructor)) static void start(void) { early = open("out/early", 0); }
        int open64(const char *path, int flags, int mode) {
            calls++;
            return ((int (*)(const char *, int, ...))dlsym(RTLD_NEXT, "open64"))(path, flags, mode);
        }""")
    site.announce()
    site.announce("early")
    shutil.copy(preload.library(), site.work / "ours.so")
    site.python("""
        calls, early = (ctypes.c_int.in_dll(libc, name) for name in ("calls", "early"))
        calls.value = 0
        assert read(early.value) == read("out/save") == CONTENT and calls.value
        """, LD_PRELOAD=order.format(other="./other.so", ours="./ours.so"))


@pytest.mark.parametrize("prefix", ["plain", "a space", "a:colon"])
def test_the_library_follows_those_of_the_user_from_any_path(site, monkeypatch, prefix):
    (site.work / prefix).mkdir()
    installed = shutil.copy(preload.library(), site.work / prefix / preload.NAME)
    monkeypatch.setattr(preload, "library", lambda: installed)
    monkeypatch.setenv("LD_PRELOAD", "libm.so.6")
    assert preload.variables(os.environ) == {}
    for _ in range(2):      # as after a restart
        site.announce()
        assert site.run("sh", "-c", "cat out/save; echo $LD_PRELOAD").startswith(
            f"{CONTENT.decode()}libm.so.6:/")


@pytest.mark.parametrize("has_doubts", [0, 1])
def test_a_reader_asks_only_while_a_file_is_doubtful(site, has_doubts):
    (site.home / "words").write_bytes(bytes([has_doubts]) + bytes(7))
    site.python("""
        for path in "out/save", "elsewhere":
            open(path, "w+").close()
            open(path, "a").close()
            read(path)
            open(path, "r+").close()
            pointer("fopen", path.encode(), b"r")
            open(path, "a+").close()""")
    assert site.requests == ["read", "read", "read", "append"] * has_doubts


def test_a_folder_beside_the_path_of_another_site_can_be_made(site):
    site.others = [site.work / "far/run/ckpt"]
    site.python("""
        from pathlib import Path
        Path(others[0]).with_name("logs").mkdir(parents=True)""")
    assert (site.work / "far/run/logs").is_dir()
