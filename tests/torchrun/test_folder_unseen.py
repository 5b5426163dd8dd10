"""A program cannot see Viaduct's work on its folder. tests/cluster has the same on NFS."""
import contextlib
import errno
import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
import pytest
from torchrun.folder_drawn import content
from torchrun.folder_sites import files_in

from viaduct.errors import ViaductError
from viaduct.torchrun.folder.contents import staging
from viaduct.torchrun.folder.files import cached, disk, placing
from viaduct.torchrun.folder.live import arrivals, keeper

MIB = 1 << 20


def wait_for(condition):
    return harness.wait_for(condition, 60, 0.01)


def started(make):
    run = make()
    run.start()
    run.step()
    return run


def descriptors_below(folder):
    found = []
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            found.append(os.readlink(link))
    return [target for target in found if target.startswith(f"{folder}/")]


@pytest.fixture(params=[False, True], ids=["local", "cached"])
def is_cached(request, monkeypatch):
    monkeypatch.setattr(cached, "is_cached", lambda _: request.param)
    monkeypatch.setattr(keeper, "TICK_S", 0.02)
    return request.param


@pytest.fixture
def may_stage(monkeypatch):
    """No large file is read before this event."""
    event, stage = threading.Event(), staging.Stager._stage
    monkeypatch.setattr(staging.Stager, "_stage", lambda *given: event.wait() and stage(*given))
    yield event
    event.set()


def test_a_save_has_one_name_and_keeps_its_ctime_at_both_sites(make, is_cached, may_stage):
    run, data = started(make), content(1, 2 * MIB)
    run.write(0, "model.pt", data)
    written = (run.roots[0] / "model.pt").stat()
    run.barrier()
    assert (run.roots[0] / "model.pt").stat().st_nlink == 1
    wait_for(lambda: bool(descriptors_below(run.roots[0])) != is_cached)
    may_stage.set()
    with run.open(1, "model.pt") as file:
        arrived = os.fstat(file.fileno())
        assert os.readlink(f"/proc/self/fd/{file.fileno()}") == str(run.roots[1] / "model.pt")
    run.step()
    run.await_copy(1)
    wait_for(lambda: not descriptors_below(run.roots[0]))
    run.finish()
    for root, before in zip(run.roots, (written, arrived)):
        assert (before.st_nlink, before.st_ctime_ns) == (1, (root / "model.pt").stat().st_ctime_ns)


@pytest.mark.parametrize("renaming_site", [0, 1])
def test_a_save_that_is_renamed_before_it_is_read_keeps_its_step(make, is_cached, may_stage,
                                                                 renaming_site):
    run, data = started(make), content(1, MIB)
    run.write(0, "tmp/model.pt", data)
    run.barrier()
    (run.roots[renaming_site] / "tmp").rename(run.roots[renaming_site] / "save")
    run.barrier()
    run.step(times=3)
    may_stage.set()
    assert run.await_copy(1).entries["save/model.pt"].step == 1
    assert run.files() == {"save/model.pt": data}


def test_a_save_that_is_replaced_before_it_is_read_gives_way_to_the_next(make, is_cached,
                                                                         may_stage):
    run = started(make)
    for number in 1, 2:
        run.write(0, "new.tmp", content(number, MIB))
        (run.roots[0] / "new.tmp").replace(run.roots[0] / "last.pt")
        run.barrier()
        run.step()
    may_stage.set()
    copy = run.await_copy(2)
    assert b"".join(copy.read(copy.entries["last.pt"].content)) == content(2, MIB)
    assert run.files() == {"last.pt": content(2, MIB)}
    assert not run.link.notices


def test_more_files_than_descriptors(make, monkeypatch, may_stage):
    monkeypatch.setattr(cached, "is_cached", lambda _: False)
    monkeypatch.setattr(staging.resource, "getrlimit", lambda _: (2 * staging.DESCRIPTORS_SHARE, 0))
    run, files = started(make), {f"{number}.pt": content(number, MIB) for number in range(5)}
    for name, data in files.items():
        run.write(0, f"tmp/{name}", data)
    run.barrier()
    wait_for(lambda: len(descriptors_below(run.roots[0])) == 2)
    (run.roots[0] / "tmp").rename(run.roots[0] / "save")
    run.barrier()
    may_stage.set()
    assert run.files() == {f"save/{name}": data for name, data in files.items()}


def test_a_large_log_does_not_get_the_bytes_of_a_file_with_its_inode(make, monkeypatch, may_stage):
    monkeypatch.setattr(cached, "is_cached", lambda _: True)
    run, other = started(make), content(1, MIB)
    run.write(0, "out.jsonl", b"line\n" * (MIB // 5))
    run.barrier()
    with ThreadPoolExecutor() as pool:
        reader = pool.submit(run.read, 1, "out.jsonl")
        wait_for(lambda: run.link.waits)
        (run.roots[0] / "out.jsonl").rename(run.roots[0] / "model.pt")      # ext4 reuses a number
        run.write(0, "model.pt", other)
        run.barrier()
        may_stage.set()
        assert isinstance(reader.exception(60), FileNotFoundError)
    assert run.files() == {"model.pt": other}


def test_a_tool_waits_for_the_version_that_follows_a_lost_one(make, monkeypatch, may_stage):
    monkeypatch.setattr(cached, "is_cached", lambda _: True)
    run = started(make)
    run.write(0, "last.pt", content(1, MIB))
    run.barrier()
    with ThreadPoolExecutor() as pool:
        begun = pool.submit(run.copies[1]._keeper._begin_tool, names_folder=True)
        wait_for(lambda: run.link.waits)
        with run.open(0, "last.pt", "wb") as file:
            may_stage.set()
            arrival, = run.copies[1]._keeper.parts.arrivals.needed()
            wait_for(lambda: run.copies[1]._supply.catalog.is_lost(arrival.entry.key))
            file.write(content(2, MIB))
        run.barrier()
        begun.result(60)
    assert files_in(run.roots[1]) == {"last.pt": content(2, MIB)}


def test_a_long_read_takes_no_bytes_of_another_file(tmp_path, monkeypatch):
    monkeypatch.setattr(disk, "OPEN_BYTES", 4)
    (tmp_path / "a.log").write_bytes(b"old line")
    chunks = disk.read(tmp_path / "a.log", disk.Entry(disk.LOG), 0, 8)
    assert next(chunks) == b"old " and not descriptors_below(tmp_path)
    (tmp_path / "new").write_bytes(b"new text")
    (tmp_path / "new").replace(tmp_path / "a.log")
    with pytest.raises(disk.Moved):
        next(chunks)


def test_a_release_waits_for_the_reads_that_have_begun(make):
    run, order = started(make), []
    with ThreadPoolExecutor() as pool:
        with cached.access():
            released = pool.submit(lambda: order.append(run.watchers[0].board.ask("release", 1)))
            run.barrier()
            run.write(0, "small", b"1")
            run.barrier()
            order.append("read")
        released.result(60)
    assert order == ["read", []]


def test_an_arrival_leaves_a_placeholder_alone_while_the_program_replaces_it(make, monkeypatch):
    monkeypatch.setattr(arrivals, "OPEN_S", 600)
    run, tried, place = started(make), threading.Event(), arrivals.Arrivals.place
    monkeypatch.setattr(arrivals.Arrivals, "place", lambda *given: place(*given) or tried.set())
    run.world.bulk_flows.clear()
    run.write(0, "best.pt", content(1, MIB))
    run.barrier()
    there = run.roots[1] / "best.pt"
    run.watchers[1].board.ask("spare", inode := there.stat().st_ino)
    run.world.bulk_flows.set()
    assert tried.wait(60) and there.is_socket()
    run.watchers[1].board.ask("release", inode)
    assert run.read(1, "best.pt") == content(1, MIB)


def test_an_arrival_never_takes_the_name_of_the_file_that_has_replaced_it(make, monkeypatch):
    run, place, rename = started(make), arrivals.Arrivals.place, placing._rename
    there, tried, shown = run.roots[1] / "best.pt", threading.Event(), set()

    def place_late(*given):
        if not tried.is_set():
            run.write(1, "best.pt", b"own")     # after the keeper's look
        place(*given)
        tried.set()

    def rename_and_read(source, target, how):
        is_done = rename(source, target, how)
        if target == there:
            shown.add(there.read_bytes())
        return is_done

    run.world.bulk_flows.clear()
    run.write(0, "best.pt", content(1, MIB))
    run.barrier()
    monkeypatch.setattr(arrivals.Arrivals, "place", place_late)
    monkeypatch.setattr(placing, "_rename", rename_and_read)
    run.world.bulk_flows.set()
    assert tried.wait(60)
    run.barrier()
    assert shown <= {b"own"} and run.files() == {"best.pt": b"own"}


def test_no_placeholder_exists_while_a_tool_without_the_library_runs(make):
    run, first, second = started(make), content(1, MIB), content(2, MIB)
    run.world.bulk_flows.clear()
    run.write(0, "first.pt", first)
    run.barrier()
    with contextlib.chdir(run.nodes[1]), socket.socket(socket.AF_UNIX) as tool:
        tool.connect("socket")
        tool.sendall(b"tool 0\n")
        wait_for(lambda: run.link.waits)
        run.world.bulk_flows.set()
        assert tool.recv(1) == b"\n" and files_in(run.roots[1]) == {"first.pt": first}
        run.write(0, "second.pt", second)
        run.barrier()
        assert files_in(run.roots[1]) == {"first.pt": first, "second.pt": second}
    wait_for(lambda: not run.copies[1]._keeper.parts.bare_tools)
    run.world.bulk_flows.clear()
    run.write(0, "third.pt", content(3, MIB))
    run.barrier()
    assert (run.roots[1] / "third.pt").is_socket() and not run.link.notices


@pytest.mark.parametrize(("disks", "bucket", "verdict"), [
    ("ab", "b", "refused"), ("ab", "a", "notice"), ("aa", "a", "nothing"), ("ab", "c", "nothing")])
@pytest.mark.parametrize("renames_files", [False, True])
def test_a_folder_without_renames_is_named_at_the_start(make, monkeypatch, tmp_path, disks, bucket,
                                                        verdict, renames_files):
    rename = Path.rename

    def as_on_a_bucket(source, target):
        if source.is_relative_to(tmp_path / bucket) and (source.is_dir() or not renames_files):
            raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
        return rename(source, target)

    monkeypatch.setattr(placing.Path, "rename", as_on_a_bucket)
    run = make(disks=disks)
    if verdict == "refused":
        with pytest.raises(ViaductError, match=r"site b, .*cannot receive.*checkpoint\.to"):
            run.start()
    else:
        run.start()
        assert ["cannot receive" in text for text in run.link.texts] == [True] * (
            verdict == "notice")
    assert not list(tmp_path.rglob(".viaduct-probe-*"))
