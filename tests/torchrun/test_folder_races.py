"""Sites and nodes use one path side by side, or keep it open, and nothing is lost. No torch."""
import contextlib
import ctypes
import errno
import mmap
import os
import stat

import pytest
from torchrun.folder_sites import files_in

from viaduct.torchrun.folder.files import disk, placing
from viaduct.torchrun.folder.live import applying, changes, keeper

MIB = 1 << 20


@pytest.fixture
def start(make, monkeypatch):
    """Only the test's own calls and steps cause a look."""
    monkeypatch.setattr(keeper, "TICK_S", 3600)
    monkeypatch.setattr(keeper, "SCAN_S", 3600)

    def started(*arguments, **options):
        run = make(*arguments, **options)
        run.write(0, "base.pt", b"")
        run.start()
        run.step()
        return run
    return started


def test_a_file_that_is_closed_between_two_reports_of_its_node(start, monkeypatch):
    run, report = start((2, 1), has_nodes=True), changes.Changes.take
    (run.roots[0] / "save").mkdir()
    file = run.open(0, "save/shard.pt", "wb")
    file.write(b"shard")
    monkeypatch.setattr(changes.Changes, "take", lambda self, folders, *paths: (
        folders and file.close()) or report(self, folders, *paths))
    run.barrier()
    assert run.read(1, "save/shard.pt") == b"shard"


@pytest.mark.parametrize("both_write", [False, True])
def test_a_late_site_that_opens_a_log_for_writing_erases_no_line(start, both_write):
    run = start()
    with run.open(0, "train.log", "wb") as first:
        first.write(b"1\n")
        run.barrier()
        with run.open(1, "train.log", "wb") as second:
            for line in b"2\n", b"3\n", b"4\n":
                second.write(b"b\n" * both_write)
                run.barrier()
                first.write(line)
                run.barrier()
    run.barrier()
    assert both_write or run.files()["train.log"] == b"1\n2\n3\n4\n"
    run.finish()
    assert run.files()["train.log"] == b"1\n2\n3\n4\n"
    assert run.aside(1) == ({"train.log": b"b\nb\nb\n"} if both_write else {})


def test_a_rank_goes_on_appending_to_a_log_that_another_site_has_begun_again(start):
    run = start()
    with run.open(1, "rows.jsonl", "ab") as log:
        log.write(b"old\n")
        run.barrier()
        run.write(0, "rows.jsonl", b"header\n")
        run.barrier()
        log.write(b"new\n")
        run.barrier()
    assert run.files()["rows.jsonl"] == b"header\nnew\n" and not run.link.notices


def test_all_sites_append_to_a_large_text(start):
    run, text = start(), b"line\n" * 60_000
    run.write(0, "answers.txt", text)
    run.barrier()
    for site in 1, 0:
        run.write(site, "answers.txt", b"more\n", "ab")
    run.barrier()
    assert run.files()["answers.txt"] == text + b"more\nmore\n"


@pytest.mark.parametrize("must_wait", [False, True])
def test_a_log_keeps_its_lines_under_a_new_name(start, monkeypatch, must_wait):
    run, put, refusals = start(), placing.put, []
    monkeypatch.setattr(placing, "put", lambda *given: refusals.pop() if refusals else put(*given))
    run.write(0, "new.csv", b"1\n2\n", "ab")
    with run.open(1, "table.csv", "ab"):
        run.barrier()
        (run.roots[0] / "new.csv").rename(run.roots[0] / "table.csv")
        refusals += [False] * must_wait
        run.barrier()
    assert run.files() == {"base.pt": b"", "table.csv": b"1\n2\n"}


def test_a_copy_has_the_shard_that_the_renaming_site_had_not_seen(start):
    run = start()
    for site in 0, 1:
        run.write(site, f"tmp/{site}.pt", b"shard")
    run.call([0, 1], [])
    (run.roots[0] / "tmp").rename(run.roots[0] / "save")
    run.step()
    whole = {".", "base.pt", "save", "save/0.pt", "save/1.pt"}
    assert set(run.await_copy(1).entries) == whole
    run.barrier(), run.barrier(), run.step()
    assert set(run.files()) == whole - {".", "save"} and run.start().step == 1


def test_a_file_that_is_opened_again_after_its_close(start):
    run = start()
    for data in b"old", b"new":
        run.write(0, "table.npy", data)
        with run.open(0, "table.npy", "r+b"):
            run.barrier()
            assert run.read(1, "table.npy") == data


@pytest.mark.parametrize("size_bytes", [512, 1 << 20])
@pytest.mark.parametrize("renamed", ["data/order.tmp", "tmp"])
def test_a_file_that_gets_its_name_while_it_is_mapped(start, renamed, size_bytes):
    run, final = start(), "data/order.npy"
    first, target = ("tmp/order.npy", "data") if renamed == "tmp" else (renamed, final)
    (run.roots[0] / first).parent.mkdir(parents=True)
    with run.open(0, first, "w+b") as file:
        file.truncate(size_bytes)
        mapped = mmap.mmap(file.fileno(), size_bytes)
    with mapped:
        mapped[:] = b"1" * size_bytes
        run.barrier()
        assert not (run.roots[1] / first).exists()
        (run.roots[0] / renamed).rename(run.roots[0] / target)
        run.barrier()
        assert run.read(1, final) == b"1" * size_bytes
        mapped[:] = b"2" * size_bytes   # the pages are dirty, so the file keeps its time
    run.barrier()
    assert run.read(1, final) == b"2" * size_bytes


def test_a_save_on_another_node_has_the_extra_state_of_its_step(start, monkeypatch):
    run, note = start((2,), has_nodes=True), changes.Changes._note
    first = run.copies[0]._keeper._nodes.own._changes
    monkeypatch.setattr(changes.Changes, "_note",
                        lambda self, *event: self is first or note(self, *event))
    run.extras["outer"] = lambda: [b"%d" % min(run.steps)]
    run.write(0, "rank1.pt", b"saved")
    run.copies[0]._keeper._nodes.own.written_again()
    run.step(times=2)
    copy = run.await_copy(1)
    assert list(copy.read(copy.extras["outer"])) == [b"1"]


def test_a_rename_reads_only_its_own_folder_and_leaves_nothing_beside_the_root(start, monkeypatch):
    run, children, read = start(), disk.children, set()
    run.write(0, "tmp/model.pt", bytes(1 << 20))
    run.barrier()
    monkeypatch.setattr(disk, "children", lambda root, path: read.add(path) or children(root, path))
    (run.roots[0] / "tmp").rename(run.roots[0] / "save")
    run.barrier()
    assert read == {"tmp", "save"} and run.files() == files_in(run.roots[0])
    assert [[name[:len(".viaduct-run")] for name in sorted(os.listdir(root.parent))]
            for root in run.roots] == [[".viaduct-run", "out"]] * 2


def test_a_rotated_log_keeps_its_lines_at_a_site_that_has_it_open(start):
    run = start()
    with run.open(1, "train.log", "ab") as log:
        log.write(b"old\n")
        run.barrier()
        (run.roots[0] / "train.log").rename(run.roots[0] / "train.log.1")
        run.write(0, "train.log", b"new\n", "ab")
        run.barrier()
    assert run.files() == {"base.pt": b"", "train.log.1": b"old\n", "train.log": b"new\n"}


def test_a_write_through_a_mapping_arrives_after_its_close(start):
    run = start()
    run.write(0, "table.npy", bytes(1 << 20))
    with run.open(0, "table.npy", "r+b") as file, mmap.mmap(file.fileno(), 0) as table:
        table[0] = 1
        run.barrier()
        assert run.read(1, "table.npy")[0] == 1
        table[0] = 2
    run.barrier()
    assert run.read(1, "table.npy")[0] == 2


def copied(run, path):
    """Makes a step, and returns the file of its copy."""
    run.step()
    copy = run.await_copy(run.steps[0] - 1)
    return b"".join(copy.read(copy.entries[path].content))


def once_before(monkeypatch, owner, name, action):
    function = getattr(owner, name)

    def preceded(*arguments):
        monkeypatch.setattr(owner, name, function)
        action()
        return function(*arguments)
    monkeypatch.setattr(owner, name, preceded)


@contextlib.contextmanager
def mapped_without_descriptor(path):
    """Maps a file as torch.from_file does. Python's own mmap keeps a descriptor."""
    libc, size = ctypes.CDLL(None), ctypes.c_size_t(MIB)
    libc.mmap.restype = ctypes.c_void_p
    with open(path, "a+b") as file:
        if not file.tell():
            file.truncate(MIB)
        address = libc.mmap(None, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED,
                            file.fileno(), ctypes.c_long(0))
    yield (ctypes.c_ubyte * MIB).from_address(address)
    libc.munmap(ctypes.c_void_p(address), size)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_the_close_of_an_unchanged_file_undoes_nothing(start, is_replaced):
    run = start()
    run.write(0, "table.npy", bytes(MIB))
    with run.open(0, "table.npy", "r+b"):
        run.barrier()
        (run.roots[1] / "table.npy").unlink()
        if is_replaced:
            run.write(1, "table.npy", b"new")
    run.barrier()
    assert run.files().get("table.npy") == (b"new" if is_replaced else None)


@pytest.mark.parametrize("exists", [False, True])
def test_a_mapping_without_a_descriptor_keeps_its_file_open(start, exists):
    run = start()
    if exists:
        run.write(0, "table.npy", bytes(MIB))
    with mapped_without_descriptor(run.roots[0] / "table.npy") as table:
        table[0] = 1
        run.barrier()
        assert run.read(1, "table.npy")[0] == 1 if exists else (
            not (run.roots[1] / "table.npy").exists())
        table[0] = 2
    run.barrier()
    assert run.read(1, "table.npy")[0] == copied(run, "table.npy")[0] == 2


def test_an_open_file_that_is_older_than_its_watch_arrives_after_its_close(start):
    run = start()
    with run.copies[0]._keeper._nodes.own._lock:
        run.write(0, "data/table.npy", b"first")
        file = run.open(0, "data/table.npy", "r+b")
    with file:
        run.barrier()
        assert not os.listdir(run.roots[1] / "data")    # nothing shows that it is whole
    run.barrier()
    assert run.read(1, "data/table.npy") == b"first"


def test_a_rename_carries_the_writes_through_a_mapping(start):
    run = start()
    run.write(0, "draft.npy", bytes(MIB))
    with run.open(0, "draft.npy", "r+b") as file, mmap.mmap(file.fileno(), 0) as table:
        table[0] = 1
        run.barrier()
        assert run.read(1, "draft.npy")[0] == 1
        table[0] = 2
        (run.roots[0] / "draft.npy").rename(run.roots[0] / "table.npy")
        run.barrier()
        assert run.read(1, "table.npy")[0] == 2


@pytest.mark.parametrize(("source", "target", "final"), [
    ("tmp/last.pt", "base.pt", "base.pt"), ("tmp", "save", "save/last.pt")])
def test_a_writer_goes_on_after_the_rename_of_its_file(start, source, target, final):
    run = start()
    (run.roots[0] / "tmp").mkdir()
    run.barrier()
    with run.open(0, "tmp/last.pt", "wb") as file:
        file.write(b"1")
        (run.roots[0] / source).rename(run.roots[0] / target)
        for whole in b"12", b"123":
            file.write(whole[-1:])
            run.barrier()
            assert run.read(1, final) == whole
    (run.roots[0] / final).rename(run.roots[0] / "next.pt")
    with run.open(0, "next.pt", "wb") as file:
        file.write(b"half")
        run.barrier()
        assert b"half" not in files_in(run.roots[1]).values()


@pytest.mark.parametrize("give_name", [os.rename, os.link])
def test_a_grown_log_becomes_state_before_it_has_arrived(start, monkeypatch, give_name):
    run, text = start(), b"line\n" * 60_000
    run.world.bulk_flows.clear()
    for data, mode in (text, "wb"), (b"more\n", "ab"):
        run.write(0, "rows.jsonl", data, mode)
        run.barrier()
    give_name(run.roots[1] / "rows.jsonl", run.roots[1] / "state.jsonl")
    once_before(monkeypatch, keeper, "Look", run.world.bulk_flows.set)
    run.call([1], [])
    assert copied(run, "state.jsonl") == text + b"more\n"
    run.barrier(), run.barrier()
    assert run.files()["state.jsonl"] == text + b"more\n" and not run.link.failures


@pytest.mark.parametrize("is_in_look", [False, True])
def test_no_hard_link_shows_half_a_file(start, monkeypatch, is_in_look):
    run = start()
    os.link(run.roots[0] / "base.pt", run.roots[0] / "last.pt")
    run.barrier()
    run.write(0, "base.pt", b"first")
    os.link(run.roots[0] / "base.pt", run.roots[0] / "best.pt")
    with contextlib.ExitStack() as writer:
        def begin():
            # Without the library's request, because this may be the keeper's own thread.
            file = writer.enter_context(open(run.roots[0] / "last.pt", "wb", buffering=0))
            file.write(b"sec")
            writer.callback(file.write, b"ond")
        once_before(monkeypatch, *(keeper, "Look") if is_in_look else (run, "call"), begin)
        run.barrier()
        assert set(files_in(run.roots[1]).values()) == {b""}
    run.barrier()
    assert run.files() == dict.fromkeys(["base.pt", "last.pt", "best.pt"], b"second")


def test_hard_links_stay_one_file_when_a_name_becomes_a_log(start):
    run = start()
    run.write(0, "lines", b"1\n", "ab")
    run.barrier()
    os.link((run.roots[0] / "lines").rename(run.roots[0] / "text"), run.roots[0] / "train.log")
    run.barrier()
    assert (run.roots[1] / "text").samefile(run.roots[1] / "train.log")


@pytest.mark.parametrize(("source", "target", "final", "late"), [
    ("d/rows.jsonl", "d/rows1.jsonl", "d/rows1.jsonl", "line"),
    ("d/rows.jsonl", "d/rows.jsonl.1", "d/rows.jsonl.1", "rotation"),
    ("d", "e", "e/rows.jsonl", "")])
def test_lines_follow_a_log_that_another_site_rotates(start, monkeypatch, source, target, final,
                                                      late):
    def rotate():
        (run.roots[0] / source).rename(run.roots[0] / target)
        run.write(0, "d/rows.jsonl", b"new\n", "ab")

    run = start((1, 1, 1))
    for site in 1, 2:
        run.write(site, "d/rows.jsonl", b"old\n", "ab")
    run.barrier()
    with run.open(2, "d/rows.jsonl", "ab") as log:
        first, second = rotate, lambda: log.write(b"during\n")
        if late == "rotation":
            first, second = second, first
        first()
        # What is late happens between a site's look and its applying the other's batch.
        once_before(monkeypatch, *(applying.Applier, "apply") if late else (run, "call"), second)
        run.call([0, 2], [0, 2])
        run.barrier()
        log.write(b"after\n")
        if final.endswith(".1"):    # no table by its name, so its lines go with the next tick
            run.copies[2]._keeper.look()
        run.barrier()
        assert run.files() == {"base.pt": b"", "d/rows.jsonl": b"new\n",
                               final: b"old\nold\nduring\nafter\n"}
    assert not run.link.notices


def test_a_path_changes_its_kind_while_it_is_read(tmp_path, monkeypatch):
    (path := tmp_path / "last").symlink_to("save")
    once_before(monkeypatch, os, "readlink", lambda: path.unlink() or path.touch())
    assert (entry := disk.look(tmp_path, "last")).has_bytes
    path.unlink()
    os.mknod(path, stat.S_IFSOCK | 0o600)
    with pytest.raises(disk.Changed):
        list(disk.read(path, entry))


def test_a_stale_handle_of_nfs_is_never_taken_for_a_deletion(tmp_path, monkeypatch):
    def stale(*_):
        raise OSError(errno.ESTALE, "Stale file handle")

    (tmp_path / "file").touch()
    entry, answers = disk.look(tmp_path, "file"), [os.fstat, stale, stale]
    with monkeypatch.context() as patched:
        patched.setattr(os, "fstat", lambda fd: answers.pop()(fd))
        patched.setattr(os, "scandir", stale)
        with pytest.raises(disk.Changed):
            list(disk.read(tmp_path / "file", entry))
        assert disk.look(tmp_path, "file", True) == entry
        with pytest.raises(OSError, match="Stale"):
            disk.scan(tmp_path)
