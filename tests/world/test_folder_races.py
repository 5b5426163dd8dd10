"""Sites and nodes use one path side by side, or keep it open, and nothing is lost. No torch."""
import errno
import mmap
import os

import pytest
from world.folder_sites import files_in

from viaduct.world.folder import disk, placing
from viaduct.world.folder.live import changes, keeper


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
    monkeypatch.setattr(changes.Changes, "take", lambda self, folders, asked: (
        folders and file.close()) or report(self, folders, asked))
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
    assert [os.listdir(root.parent) for root in run.roots] == [["out"], ["out"]]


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
