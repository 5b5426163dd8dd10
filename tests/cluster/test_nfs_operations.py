"""What two clients of one export see, in each operation on which Viaduct relies.

The results are those of Linux's own NFS, on which test_guest_nfs.py runs this file. So the model
agrees with version 3 wherever a test makes no exception for it.
"""
import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import shutil
import stat
import struct
import time
from pathlib import Path

import pytest
from cluster import rig

NFS = os.environ.get("CLUSTER_NFS", "model")
TICK_S = 0.03           # the guest's clock, by which NFS 3 tells one version from the next
SERVER_CLOSES_S = 6     # the server keeps a file open for up to 4 s after its last use
PLACEHOLDER = stat.S_IFSOCK | 0o1600
IN_CLOSE_WRITE, IN_CREATE = 8, 256
libc = ctypes.CDLL(None, use_errno=True)


@pytest.fixture(scope="module")
def site():
    with rig.Cluster() as cluster:
        for node in cluster.nodes:      # waits until a new server grants opens and locks
            node.run("flock", node.name, "true")
        yield cluster


@pytest.fixture
def a(site, request):
    """A new folder, as the first node sees it."""
    folder = site.nodes[0].path(request.node.name)
    folder.mkdir()
    return folder


@pytest.fixture
def b(site, a):
    """The same folder on the second node."""
    os.listdir(site.nodes[1].path())
    return site.nodes[1].path(a.name)


@pytest.fixture
def server(site, a):
    return site.export / a.name


def tried(work, *arguments):
    try:
        return work(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]


def read(path):
    return tried(Path.read_text, path)


def write(path, text):
    time.sleep(TICK_S)
    path.write_text(text)


def replace(path, text):
    write(path.with_name("draft"), text)
    path.with_name("draft").replace(path)


def cache(path):
    """Twice, because a client asks once more after it has seen a change of the folder."""
    for _ in range(2):
        tried(os.lstat, path)
    time.sleep(TICK_S)


def refresh(folder):
    os.close(os.open(folder, os.O_DIRECTORY))


# ---- names ----
def test_a_new_name_is_found(a, b):
    cache(b / "other")
    write(a / "f", "new")
    assert read(b / "f") == "new"


def test_a_missing_name_stays_missing_until_its_folder_is_opened(a, b):
    cache(b / "f")
    write(a / "f", "new")
    assert read(b / "f") == "ENOENT"
    assert not (b / "f").exists()
    refresh(b)
    assert read(b / "f") == "new"


def test_neither_stat_nor_o_path_refreshes_a_folder(a, b):
    cache(b / "f")
    write(a / "f", "new")
    os.stat(b)
    os.close(os.open(b, os.O_PATH | os.O_DIRECTORY))
    assert read(b / "f") == "ENOENT"


def test_a_refresh_does_not_reach_into_a_subfolder(a, b):
    (a / "sub").mkdir()
    cache(b / "sub/f")
    write(a / "sub/f", "new")
    refresh(b)
    assert read(b / "sub/f") == "ENOENT"


def test_an_own_change_of_a_folder_shows_those_of_others(a, b):
    cache(b / "f")
    write(a / "f", "new")
    write(b / "own", "")
    assert read(b / "f") == "new"


def test_a_listing_is_new_and_an_open_one_is_not(a, b):
    assert os.listdir(b) == []
    folder = os.open(b, os.O_DIRECTORY)
    assert os.listdir(folder) == []
    write(a / "f", "")
    assert os.listdir(folder) == []
    os.close(folder)
    assert os.listdir(b) == ["f"]


def test_a_removed_file_keeps_its_attributes_until_it_is_opened(a, b):
    write(a / "f", "old")
    cache(b / "f")
    (a / "f").unlink()
    assert (b / "f").exists()
    assert read(b / "f") == "ENOENT"
    assert not (b / "f").exists()


def test_a_renamed_file_opens_under_its_old_name(a, b):
    write(a / "f", "old")
    cache(b / "f")
    (a / "f").rename(a / "g")
    assert read(b / "f") == "old"
    refresh(b)
    assert read(b / "f") == "ENOENT"


def test_a_renamed_folder_keeps_its_old_name(a, b):
    (a / "last").mkdir()
    write(a / "last/f", "old")
    cache(b / "last/f")
    (a / "last").rename(a / "before")
    (a / "last").mkdir()
    write(a / "last/f", "new")
    assert read(b / "last/f") == "old"
    refresh(b)
    assert read(b / "last/f") == "new"


def test_a_folder_that_was_made_again_is_found_again(a, b):
    (a / "last").mkdir()
    write(a / "last/f", "old")
    cache(b / "last/f")
    shutil.rmtree(a / "last")
    (a / "last").mkdir()
    write(a / "last/f", "new")
    assert read(b / "last/f") == "new"


EXCLUSIVE = {
    "mkdir": os.mkdir, "open": lambda path: path.touch(exist_ok=False),
    "mknod": lambda path: os.mknod(path, PLACEHOLDER), "symlink": lambda path: path.symlink_to("x"),
    "link": lambda path: os.link(path.with_name("source"), path)}


@pytest.mark.parametrize("how", EXCLUSIVE)
def test_the_server_refuses_a_name_that_is_cached_as_missing(a, b, how):
    write(b / "source", "")
    cache(b / "f")
    write(a / "f", "")
    assert tried(EXCLUSIVE[how], b / "f") == "EEXIST"


@pytest.mark.parametrize("how", EXCLUSIVE)
def test_the_server_grants_a_name_that_is_cached_as_taken(a, b, how):
    write(b / "source", "")
    write(a / "f", "")
    cache(b / "f")
    (a / "f").unlink()
    assert tried(EXCLUSIVE[how], b / "f") is None


# ---- placeholders ----
@pytest.mark.parametrize("is_linked", [False, True])
def test_a_placeholder_hides_its_file_until_the_folder_is_opened(a, b, is_linked):
    os.mknod(a / "f", PLACEHOLDER)
    if is_linked:
        os.link(a / "f", a / "link")
    cache(b / "f")
    assert (os.lstat(b / "f").st_mode, read(b / "f")) == (PLACEHOLDER, "ENXIO")
    replace(a / "f", "new")
    assert (os.lstat(b / "f").st_mode, read(b / "f")) == (PLACEHOLDER, "ENXIO")
    refresh(b)
    assert read(b / "f") == "new"


def test_a_socket_leads_only_to_its_own_node(a, b, site):
    listen = "import socket; s = socket.socket(1); s.bind('s'); s.listen(); print(); input()"
    a.chmod(0o777)
    with site.nodes[0].popen("python3", "-uc", listen, cwd=a.name, stdin=-1, stdout=-1) as server:
        server.stdout.readline()
        connect = "import socket; print(socket.socket(1).connect_ex('s'))"
        codes = [int(node.run("python3", "-c", connect, cwd=a.name).stdout) for node in site.nodes]
        server.communicate(b"\n")
    assert codes == [0, errno.ECONNREFUSED]


# ---- contents ----
def test_an_open_sees_what_was_closed_before(a, b):
    for text in "one", "two", "longer", "":
        write(a / "f", text)
        assert read(b / "f") == text


def test_an_open_sees_a_replacement(a, b):
    for text in "one", "two", "six":
        replace(a / "f", text)
        assert read(b / "f") == text
        cache(b / "f")


def test_a_hard_link_keeps_a_replaced_file_alive(a, b):
    write(a / "f", "old")
    os.link(a / "f", a / "link")
    cache(b / "f")
    replace(a / "f", "new")
    assert read(b / "f") == "old"
    (a / "link").unlink()
    if NFS == "4.2":        # the other node's state keeps it alive for a little longer
        time.sleep(SERVER_CLOSES_S)
    assert read(b / "f") == "new"


def test_a_descriptor_keeps_a_replaced_file_alive(a, b):
    write(a / "f", "old")
    cache(b / "f")
    with open(a / "f") as held:
        replace(a / "f", "new")
        assert (held.read(), read(b / "f")) == ("old", "old")
        refresh(b)
        assert read(b / "f") == "new"


def test_a_file_that_another_node_has_replaced_is_stale(a, b):
    write(a / "f", "old")
    with open(b / "f") as held:
        replace(a / "f", "new")
        if NFS != "model":
            time.sleep(SERVER_CLOSES_S)
        assert tried(held.read) == ("old" if NFS == "4.2" else "ESTALE")


@pytest.mark.parametrize("send", [lambda fd: os.close(os.dup(fd)), os.fsync, os.fstat],
                         ids=["close", "fsync", "stat"])
def test_a_write_stays_on_its_node_until_it_is_sent(a, server, send):
    with open(a / "f", "wb", buffering=0) as file:
        file.write(b"new")
        file.write(b"er")
        assert read(server / "f") == ""
        send(file.fileno())
        assert read(server / "f") == "newer"


def test_stat_and_an_open_descriptor_miss_growth_until_the_next_open(a, b):
    write(a / "f", "one")
    with open(b / "f") as held:
        assert held.read() == "one"
        write(a / "f", "one, two")
        is_told = NFS == "4.2"      # the server recalls a delegation
        assert os.stat(b / "f").st_size == (8 if is_told else 3)
        assert held.read() == (", two" if is_told else "")
        assert read(b / "f") == "one, two"
        assert held.read() == ("" if is_told else ", two")


def test_a_shared_mapping_reaches_the_server_at_msync(a, server):
    write(a / "f", "old")
    with open(a / "f", "r+b") as file, mmap.mmap(file.fileno(), 3) as mapped:
        mapped[:] = b"new"
        assert read(server / "f") == "old"
        mapped.flush()
        assert read(server / "f") == "new"


# ---- open files in the way ----
def test_an_open_file_gets_a_hidden_name_and_blocks_rmtree(a, site):
    (a / "sub").mkdir()
    write(a / "sub/f", "old")
    with open(a / "sub/f") as held:
        assert tried(shutil.rmtree, a / "sub") == "ENOTEMPTY"
        hidden, = (a / "sub").iterdir()
        assert hidden.name.startswith(".nfs")
        assert (tried(hidden.unlink), held.read()) == ("EBUSY", "old")
    site.wait_for(lambda: not os.listdir(a / "sub"))


def test_a_file_that_is_open_on_another_node_does_not_block_rmtree(a, b):
    (a / "sub").mkdir()
    write(a / "sub/f", "")
    with open(b / "sub/f"):
        shutil.rmtree(a / "sub")
    assert os.listdir(a) == []


def test_a_file_that_is_open_under_another_name_does_not_block_rmtree(a):
    (a / "sub").mkdir()
    write(a / "sub/f", "")
    os.link(a / "sub/f", a / "link")
    with open(a / "link"):
        shutil.rmtree(a / "sub")
    assert os.listdir(a) == ["link"]


# ---- what NFS lacks ----
@pytest.mark.parametrize("flag, target", [(1, "free"), (2, "taken")], ids=["noreplace", "exchange"])
def test_renameat2_has_no_flags(a, flag, target):
    write(a / "f", "")
    write(a / "taken", "")
    assert libc.renameat2(0, bytes(a / "f"), 0, bytes(a / target), flag) == -1
    assert ctypes.get_errno() == errno.EINVAL


def test_there_are_no_nameless_files(a):
    assert tried(os.open, a, os.O_TMPFILE | os.O_RDWR) == "ENOTSUP"


def test_there_is_no_lease_on_a_file_that_is_written_elsewhere(a, b):
    """FUSE cannot refuse a lease. The model grants one unless the own node writes."""
    write(a / "f", "")
    with open(a / "f", "a"), open(b / "f") as file:
        got = tried(fcntl.fcntl, file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    assert got == {"3": "EINVAL", "4.2": "EAGAIN", "model": 0}[NFS]


def test_inotify_reports_only_the_own_node(a, b):
    with open(libc.inotify_init1(os.O_NONBLOCK), "rb", buffering=0) as events:
        assert libc.inotify_add_watch(events.fileno(), bytes(b), IN_CLOSE_WRITE | IN_CREATE) > 0
        write(a / "far", "")
        assert (os.listdir(b), read(b / "far"), events.read(4096)) == (["far"], "", None)
        write(b / "near", "")
        assert [(mask, name.rstrip(b"\0")) for mask, name in struct.iter_unpack(
            "4xI8x16s", events.read(4096))] == [(IN_CREATE, b"near"), (IN_CLOSE_WRITE, b"near")]


# ---- locks ----
def lock_range(file, kind, start=0, length=0):
    """The lock belongs to the descriptor, because this process uses both nodes."""
    fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", kind, 0, start, length, 0))


def flock(file, how):
    return tried(fcntl.flock, file, how | fcntl.LOCK_NB)


def test_flock_excludes_other_nodes_until_the_close(a, b, site):
    write(a / "f", "")
    with open(b / "f", "r+") as second:
        with open(a / "f", "r+") as first:
            assert [flock(each, fcntl.LOCK_SH) for each in (first, second)] == [None, None]
            assert flock(second, fcntl.LOCK_UN) is None
            assert [flock(each, fcntl.LOCK_EX) for each in (first, second)] == [None, "EAGAIN"]
        site.wait_for(lambda: flock(second, fcntl.LOCK_EX) is None)


def test_locks_of_ranges_exclude_each_other_and_flock(a, b):
    write(a / "f", "")
    with open(a / "f", "r+") as first, open(b / "f", "r+") as second, open(b / "f", "r+") as third:
        lock_range(first, fcntl.F_WRLCK, 10, 10)
        assert tried(lock_range, second, fcntl.F_RDLCK, 19, 1) == "EAGAIN"
        assert flock(third, fcntl.LOCK_SH) == "EAGAIN"
        assert tried(lock_range, second, fcntl.F_WRLCK, 20, 1) is None


@pytest.mark.parametrize("mode, how", [("r", fcntl.LOCK_EX), ("w", fcntl.LOCK_SH)])
def test_flock_needs_a_descriptor_of_its_mode(a, mode, how):
    """The model has the stricter rule of version 4."""
    write(a / "f", "")
    with open(a / "f", mode) as file:
        assert flock(file, how) == (None if NFS == "3" else "EBADF")


def test_flock_of_a_folder_holds_on_one_node_only(a, b):
    with contextlib.ExitStack() as stack:
        folders = [os.open(folder, os.O_DIRECTORY) for folder in (a, b, a)]
        for folder in folders:
            stack.callback(os.close, folder)
        assert [flock(each, fcntl.LOCK_EX) for each in folders] == [None, None, "EAGAIN"]


def test_a_lock_hands_over_the_newest_data(a, b):
    write(a / "f", "old")
    with open(a / "f", "r+b", buffering=0) as first, open(b / "f", "r+b", buffering=0) as second:
        assert second.read() == b"old"
        time.sleep(TICK_S)
        lock_range(first, fcntl.F_WRLCK)
        first.write(b"new")
        lock_range(first, fcntl.F_UNLCK)
        lock_range(second, fcntl.F_RDLCK)
        assert os.pread(second.fileno(), 3, 0) == b"new"


def test_the_death_of_a_holder_wakes_a_waiter_on_another_node(a, b, site):
    a.chmod(0o777)
    holder = site.nodes[0].start("flock", "-F", "f", "sh", "-c", ":>held; exec sleep inf",
                                 cwd=a.name)
    site.wait_for((a / "held").exists)
    assert site.nodes[1].run("flock", "-w", "0.2", "f", "true", cwd=a.name, check=False).returncode
    waiter = site.nodes[1].start("flock", "f", "true", cwd=a.name)
    holder.kill()
    site.wait_for(lambda: waiter.poll() == 0)


# ---- attributes ----
def test_all_nodes_see_the_same_inode_links_mode_and_nanoseconds(a, b):
    write(a / "f", "")
    os.link(a / "f", a / "link")
    os.chmod(a / "f", 0o1640)
    os.utime(a / "f", ns=(10 ** 18 + 1, 10 ** 18 + 2))
    seen = os.stat(b / "f")
    assert (seen.st_ino, seen.st_nlink, seen.st_mode, seen.st_mtime_ns) == (
        os.stat(a / "link").st_ino, 2, stat.S_IFREG | 0o1640, 10 ** 18 + 2)


def test_a_time_that_is_set_before_the_close_lasts(a, server):
    with open(a / "f", "wb", buffering=0) as file:
        file.write(b"new")
        os.utime(file.fileno(), ns=(10 ** 18, 10 ** 18 + 7))
    assert os.stat(server / "f").st_mtime_ns == 10 ** 18 + 7


def test_the_server_checks_permissions(a, site):
    write(a / "f", "")
    (a / "f").chmod(0o600)
    for words in ("cat", "f"), ("touch", "g"), ("rm", "-f", "f"):
        assert "Permission denied" in site.nodes[0].run(*words, cwd=a.name, check=False).stderr


def test_the_attributes_of_a_file_expire_after_three_seconds(a, b, site):
    write(a / "f", "old")
    began_s = time.monotonic()
    cache(b / "f")
    write(a / "f", "newer")
    site.wait_for(lambda: os.stat(b / "f").st_size == 5)
    assert time.monotonic() - began_s > 2.9


@pytest.mark.full
def test_a_missing_name_expires_after_half_a_minute(a, b, site):
    began_s = time.monotonic()
    cache(b / "f")
    write(a / "f", "new")
    site.wait_for((b / "f").exists)
    assert time.monotonic() - began_s > 29
