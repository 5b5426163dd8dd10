"""checkpoint.folder behaves like a network disk while the program runs. No torch."""
import contextlib
import errno
import io
import json
import os
import random
import re
import shutil
import threading
import types
import zipfile
from concurrent.futures import ThreadPoolExecutor

import harness
import pytest
from torchrun import folder_drawn
from torchrun.folder_drawn import content
from torchrun.folder_sites import files_in

from viaduct.common import chunks
from viaduct.common.messages.mail import WorldLost
from viaduct.errors import ViaductError
from viaduct.torchrun.folder.contents import blocks, catalog, pacing, staging
from viaduct.torchrun.folder.files import cached, disk, entries, ledger, placing, stored
from viaduct.torchrun.folder.live import applying, arrivals, board, keeper, nodes, replica, tails

MIB = 1 << 20
SEED = int(os.environ.get("VIADUCT_TEST_SEED", 1))


def started(make, *arguments, **options):
    run = make(*arguments, **options)
    run.start()
    run.step()
    return run


def wait_for(condition):
    return harness.wait_for(condition, 60, 0.01)


def pooled(run, site):
    return list(run.folder.glob(f"run/ckpt/{site}/.new-pool/state-file-*"))


@pytest.fixture
def beside():
    pool = ThreadPoolExecutor()
    yield pool.submit
    pool.shutdown(wait=False)


@pytest.mark.parametrize("number", range(60 if harness.FULL else 6))
def test_each_ordered_read_equals_that_of_one_shared_disk(make, monkeypatch, tmp_path, number):
    rng, shared = random.Random(f"{SEED} {number}"), tmp_path / "shared"
    if number % 2:      # the changes also travel between the calls
        monkeypatch.setattr(keeper, "DELAY_S", 0)
        monkeypatch.setattr(keeper, "TICK_S", 0.01)
    if number % 3 == 1:     # as on NFS
        monkeypatch.setattr(placing, "_rename", lambda *_: False)
        monkeypatch.setattr(cached, "is_cached", lambda _: True)
    run = make((2, 1, 1), has_nodes=number % 3 == 1)

    def at(site, action):
        with run.taking(site, *action[1:] if action[0] in ("rename", "unlink") else ()):
            return folder_drawn.perform(run.roots[site], action,
                                        lambda *file: run.open(site, *file),
                                        lambda path: run.size(site, path))

    def work(length):
        for kind, site, *more in folder_drawn.draw(rng, shared, 3, length):
            print(kind, site, more[0])
            if kind == "call":
                try:
                    run.call([site], more)
                except WorldLost:
                    pytest.fail(f"the run has ended: {run.link.failures}")
            else:
                assert at(site, more[0]) == more[1], run.link.texts

    run.start()
    for save in range(2):
        if number % 3 == 2:
            run.watchers[-1].board.ask("bare", 0)
        run.step()
        work(120)
        run.write(rng.randrange(3), "save.pt", b"%d" % save)
        (shared / "save.pt").write_bytes(b"%d" % save)
        run.barrier()
        run.step()
        saved = files_in(shared)
        if rng.random() < 0.5:
            assert run.files() == saved
            run.await_copy(run.steps[0] - 1)
            run.stop_copying()
            work(rng.randrange(40))
        assert not run.link.failures and "folder_differs" not in run.link.notices
        assert run.start().step == save + 1
        found, root = run.files(), run.roots[0]
        for path in {*saved, *found}:     # logs keep their later lines
            if path.endswith(".pt") and not (root / path).is_symlink():
                assert found.get(path) == saved.get(path), path
        shutil.rmtree(shared)
        # A restart need not keep hard links. All copies come first, because one that got the
        # inode of a replaced file would count as its rename, and stay linked at other sites.
        linked = {path for path in found for each in run.roots
                  if (each / path).lstat().st_nlink > 1}
        for path, copy in [(path, shutil.copy2(root / path, tmp_path / f"copy-{index}"))
                           for index, path in enumerate(linked)]:
            copy.replace(root / path)
        run.barrier()
        shutil.copytree(run.roots[0], shared, symlinks=True)
    work(60)
    run.finish()
    assert run.files() == files_in(shared)
    assert not list(tmp_path.rglob(".viaduct-*"))


@pytest.mark.parametrize("size_bytes", [5, MIB])
@pytest.mark.parametrize("name", ["last", "renamed"])
def test_a_hard_link_that_gets_its_name_late_stays_a_link(make, size_bytes, name):
    run = started(make)
    run.write(0, "last/model.pt", b"old")
    run.barrier()
    run.write(0, "2.pt", content(1, size_bytes))
    shutil.rmtree(run.roots[0] / "last")
    os.link(run.roots[0] / "2.pt", run.roots[0] / "last")
    run.call([0], [])
    (run.roots[0] / "last").rename(run.roots[0] / name)
    run.barrier()
    run.write(1, "2.pt", b"new")
    run.barrier()
    assert run.files() == {"2.pt": b"new", name: b"new"}


@pytest.mark.parametrize("name", ["rows.jsonl", "best.pt"])
@pytest.mark.parametrize("link", ["a.jsonl", "a.pt"])
def test_a_call_carries_a_write_through_a_link_that_is_gone_again(make, name, link):
    run = started(make)
    run.write(0, name, b"old\n")
    run.barrier()
    os.link(run.roots[0] / name, run.roots[0] / link)
    run.write(0, link, b"new\n", "ab")
    (run.roots[0] / link).unlink()
    run.barrier()
    assert run.files() == {name: b"old\nnew\n"}


@pytest.mark.parametrize("link", ["a.jsonl", "a.pt"])
def test_a_link_that_is_made_while_a_log_arrives_has_its_lines(make, monkeypatch, link):
    run, place, data = started(make), arrivals.Arrivals.place, content(1, MIB)
    run.world.bulk_flows.clear()
    run.write(0, "rows.jsonl", data)
    run.barrier()
    run.write(0, "rows.jsonl", b"line\n", "ab")
    run.barrier()

    def link_and_place(own, arrival):
        with contextlib.suppress(FileExistsError):
            os.link(run.roots[1] / "rows.jsonl", run.roots[1] / link)
        place(own, arrival)

    monkeypatch.setattr(arrivals.Arrivals, "place", link_and_place)
    run.world.bulk_flows.set()
    run.read(1, "rows.jsonl")
    run.barrier()
    assert run.files() == dict.fromkeys(["rows.jsonl", link], data + b"line\n")
    assert all((root / link).samefile(root / "rows.jsonl") for root in run.roots)


def test_further_opens_of_a_linked_file_publish_nothing(make, monkeypatch):
    monkeypatch.setattr(keeper, "TICK_S", 3600)
    monkeypatch.setattr(keeper, "SCAN_S", 3600)
    run = started(make)
    run.write(0, "best.pt", b"old")
    os.link(run.roots[0] / "best.pt", run.roots[0] / "last.pt")
    run.barrier()
    before = run.watchers[0].board.clock()[0]
    for mode in "wb", "ab", "ab":
        run.write(0, "best.pt", b"new", mode)
    assert run.watchers[0].board.clock()[0] == before + 1


@pytest.mark.parametrize("is_cached", [False, True])
@pytest.mark.parametrize("is_scanned", [False, True])
def test_a_save_through_a_link_that_is_gone_again_travels_at_its_close(make, is_cached, is_scanned):
    run = started(make)
    run.write(0, "best.pt", b"old")
    run.barrier()
    os.link(run.roots[0] / "best.pt", link := run.roots[0] / "t.pt")
    with run.open(0, "t.pt", "wb") as file:
        if is_cached:       # NFS renames an open file instead
            link.rename(link.with_name(f".nfs{1:024x}"))
        else:
            link.unlink()
        file.write(b"half")
        if is_scanned:
            run.copies[0]._keeper._look_at_all()
        run.barrier()
        assert run.read(1, "best.pt") == b"old"
        file.write(b" and the rest")
    run.barrier()
    assert run.read(1, "best.pt") == b"half and the rest" and not run.link.notices


def test_a_save_stays_at_its_site_if_its_writer_loses_its_name_during_a_look(make, monkeypatch):
    run, hints = started(make), nodes.Nodes.hints
    run.write(0, "best.pt", b"old")
    run.barrier()
    os.link(run.roots[0] / "best.pt", link := run.roots[0] / "t.pt")

    def report_and_unlink(*arguments):
        if "t.pt" in (found := hints(*arguments)):
            link.unlink(missing_ok=True)
        return found

    with run.open(0, "t.pt", "wb") as file:
        monkeypatch.setattr(nodes.Nodes, "hints", report_and_unlink)
        for _ in range(2):
            file.write(b"part")
            run.copies[0]._keeper.look()
            run.barrier()
            assert run.read(1, "best.pt") == b"old" and not link.exists()
    run.barrier()
    assert run.read(1, "best.pt") == b"partpart"


@pytest.mark.parametrize("name", ["model.pt", "step-1/model.pt"])
def test_a_link_and_an_unlink_publish_an_open_file_like_a_rename(make, monkeypatch, name):
    monkeypatch.setattr(keeper, "TICK_S", 3600)     # a look in between makes it wait for a close
    run = started(make)
    run.write(0, "notes.txt", b"")
    run.barrier()
    with run.open(0, "t.tmp", "wb") as file:
        file.write(b"whole")
        (run.roots[0] / name).parent.mkdir(exist_ok=True)
        os.link(run.roots[0] / "t.tmp", run.roots[0] / name)
        (run.roots[0] / "t.tmp").unlink()
        run.barrier()
        assert run.read(1, name) == b"whole"


def touched_elsewhere(make, has_arrived):
    """Returns a run in which rows.jsonl has another time at site 1 than at site 0."""
    run = started(make)
    run.world.bulk_flows.clear()
    run.write(0, "rows.jsonl", content(1, MIB))
    run.barrier()
    os.utime(run.roots[1] / "rows.jsonl", (1e9, 1e9))       # a log keeps its time at other sites
    run.barrier()
    if has_arrived:
        run.world.bulk_flows.set()
        run.read(1, "rows.jsonl")
        run.barrier()
    return run


@pytest.mark.parametrize("has_arrived", [False, True])
@pytest.mark.parametrize("gone", ["a.jsonl", "best.pt", "rows.jsonl"])
def test_a_name_stays_deleted_after_a_hard_link_has_changed_the_time(make, has_arrived, gone):
    run = touched_elsewhere(make, has_arrived)
    for name in "a.jsonl", "best.pt":
        os.link(run.roots[0] / "rows.jsonl", run.roots[0] / name)
    run.call([0], [1])
    (run.roots[0] / gone).unlink()
    run.call([0], [1])
    run.world.bulk_flows.set()
    run.barrier()
    kept = {"a.jsonl", "best.pt", "rows.jsonl"} - {gone}
    assert run.files() == dict.fromkeys(kept, content(1, MIB))


@pytest.mark.parametrize("data", [b"", b"line\n", b"line\n" * MIB], ids=len)
@pytest.mark.parametrize("linker", [0, 1])
def test_the_names_of_a_log_stay_deleted_after_an_append_of_nothing(make, data, linker):
    run = started(make)
    run.world.bulk_flows.clear()
    run.write(0, "rows.jsonl", data, "wb" if data else "ab")
    run.barrier()
    with run.open(0, "rows.jsonl", "ab"):
        os.utime(run.roots[0] / "rows.jsonl", (1e9, 1e9))
        run.barrier()
    run.barrier()
    os.link(run.roots[linker] / "rows.jsonl", run.roots[linker] / "best.pt")
    run.call([linker], [1 - linker])
    run.call([1 - linker], [])
    for name in "rows.jsonl", "best.pt":
        (run.roots[linker] / name).unlink()
    run.world.bulk_flows.set()
    run.barrier()
    run.barrier()
    assert run.files() == {}


def test_the_names_of_a_log_stay_deleted_after_a_rewrite_under_its_writer(make):
    run = started(make)
    run.write(0, "rows.jsonl", b"", "ab")
    with run.open(0, "rows.jsonl", "ab") as file:
        file.write(b"old\n")
        run.barrier()
        run.write(1, "rows.jsonl", b"new\n")
        run.barrier()
    run.barrier()
    os.link(run.roots[1] / "rows.jsonl", run.roots[1] / "best.pt")
    run.call([1], [0])
    run.call([0], [])
    for name in "rows.jsonl", "best.pt":
        (run.roots[1] / name).unlink()
    run.barrier()
    run.barrier()
    assert run.files() == {}


@pytest.mark.parametrize("kept", [["rows.jsonl", "a.jsonl"], ["a.jsonl", "b.jsonl"], ["a.jsonl"],
                                  ["b.jsonl"]], ids=" ".join)
def test_each_link_of_a_log_gets_the_lines_that_were_waiting(make, kept):
    run = started(make)
    run.world.bulk_flows.clear()
    run.write(0, "save/large.pt", content(1, MIB))
    run.write(0, "save/rows.jsonl", b"line\n", "ab")
    run.call([0], [1], looks=False)
    save = run.roots[0] / "save"
    for name in "a.jsonl", "b.jsonl":
        os.link(save / "rows.jsonl", save / name)
        run.call([0], [1], looks=False)
    for name in sorted({"rows.jsonl", "a.jsonl", "b.jsonl"} - set(kept)):
        (save / name).unlink()
    run.call([0], [1], looks=False)
    run.call([0], [1])
    assert [run.read(1, f"save/{name}") for name in kept] == [b"line\n"] * len(kept)


def test_lines_of_a_log_bring_back_no_link_whose_deletion_waits(make):
    run = started(make)
    run.write(0, "best.pt", b"old\n")
    os.link(run.roots[0] / "best.pt", run.roots[0] / "rows.jsonl")
    run.barrier()
    run.world.bulk_flows.clear()
    run.write(0, "large.pt", content(1, MIB))
    (run.roots[0] / "best.pt").unlink()
    run.call([0], [1], looks=False)
    run.write(0, "rows.jsonl", b"new\n", "ab")
    run.call([0], [1], looks=False)
    run.call([1], [])
    run.world.bulk_flows.set()
    run.barrier()
    run.barrier()
    assert run.files() == {"large.pt": content(1, MIB), "rows.jsonl": b"old\nnew\n"}


def test_lines_of_a_log_do_not_reach_a_link_that_is_being_replaced(make):
    run = started(make)
    run.write(0, "best.pt", b"old\n")
    os.link(run.roots[0] / "best.pt", run.roots[0] / "rows.jsonl")
    run.barrier()
    (run.roots[0] / "best.pt").unlink()
    with run.open(0, "best.pt", "wb") as file:
        file.write(b"bet")
        run.write(0, "rows.jsonl", b"new\n", "ab")
        run.barrier()
        run.barrier()
        assert run.read(1, "best.pt") == b"old\n"
        file.write(b"ter")
    run.barrier()
    assert run.files() == {"best.pt": b"better", "rows.jsonl": b"old\nnew\n"}


def test_a_log_that_is_renamed_during_a_look_keeps_its_content(make, monkeypatch):
    run, lend, data = started(make), staging.Stager.lend, b"line\n" * 100_000

    def rename_and_lend(stager, path, *arguments, **options):
        if path.name == "rows.jsonl":
            path.rename(path.with_name("moved"))
        return lend(stager, path, *arguments, **options)

    monkeypatch.setattr(staging.Stager, "lend", rename_and_lend)
    run.write(0, "rows.jsonl", data)
    run.call([0], [])
    run.call([0], [1])
    assert run.read(1, "moved") == data
    run.barrier()
    assert run.files() == {"moved": data}


@pytest.mark.parametrize("is_early", [False, True])
def test_a_call_carries_a_log_that_is_replaced_during_its_look(make, monkeypatch, is_early):
    run, lend = started(make), staging.Stager.lend
    run.write(0, "rows.jsonl", b"old\n")
    run.barrier()
    for version in "first", "second":
        (run.folder / version).write_text(f"{version}\n" * 100_000)

    def replace(path):
        with contextlib.suppress(FileNotFoundError):
            (run.folder / "second").replace(path)

    def lend_and_replace(stager, path, *arguments, **options):
        if is_early:
            replace(path)
        entry = lend(stager, path, *arguments, **options)
        replace(path)
        return entry

    monkeypatch.setattr(staging.Stager, "lend", lend_and_replace)
    (run.folder / "first").replace(run.roots[0] / "rows.jsonl")
    run.call([0], [1])
    assert run.read(1, "rows.jsonl") == b"second\n" * 100_000


def test_no_line_is_lost_while_a_former_name_of_a_log_is_written_anew(make):
    run = started(make)
    run.write(0, "data.h5", b"old\n")
    os.link(run.roots[0] / "data.h5", run.roots[0] / "train.log")
    run.barrier()
    (run.roots[0] / "data.h5").unlink()
    with run.open(0, "data.h5", "wb"), run.open(0, "train.log", "ab") as log:
        log.write(b"start\n")
        run.barrier()
        run.barrier()
        log.write(b"a\n")
        run.write(1, "train.log", b"b\n", "ab")
        run.barrier()
    run.barrier()
    for site in 0, 1:
        assert sorted(run.read(site, "train.log").split()) == [b"a", b"b", b"old", b"start"]


@pytest.mark.parametrize("link", ["all.log", "best.pt", "deleted at site 0"])
@pytest.mark.parametrize("take_turns", [False, True])
def test_sites_that_append_to_a_linked_log_take_turns_or_get_a_stop(make, link, take_turns):
    run = started(make)
    run.write(0, "rows.jsonl", b"old\n")
    os.link(run.roots[0] / "rows.jsonl", run.roots[0] / link)
    run.barrier()
    (run.roots[0] / "deleted at site 0").unlink(missing_ok=True)
    for site in 0, 1:
        run.write(site, "rows.jsonl", b"%d\n" % site * (site + 1), "ab")
        if take_turns:
            run.barrier()
    with contextlib.suppress(WorldLost):
        run.barrier()
    if take_turns:
        assert run.files()["rows.jsonl"] == b"old\n0\n1\n1\n"
        assert not run.link.notices and not run.link.failures
    elif link == "best.pt":     # a save that both sites have changed
        assert "have different files best.pt" in str(wait_for(lambda: run.link.failures))
    else:
        assert "a hard link of it" in run.link.notices["folder_conflict"]


@pytest.mark.parametrize("mode", ["ab", "wb", "touch", "replace"])
def test_equal_lines_of_two_sites_in_a_linked_log_stop_the_run_if_they_are_appended(
        make, monkeypatch, mode):
    monkeypatch.setattr(keeper, "TICK_S", 3600)
    run = started(make)
    run.write(0, "rows.jsonl", b"old\n", "ab")
    os.link(run.roots[0] / "rows.jsonl", run.roots[0] / "kept.jsonl")
    run.barrier()
    run.write(0, "rows.jsonl", b"more\n", "ab")
    run.barrier()
    for site in 0, 1:
        if mode == "touch":
            os.utime(run.roots[site] / "rows.jsonl")
        elif mode == "replace":
            run.write(site, f"{site}.jsonl", b"equal\n", "ab")
            os.link(run.roots[site] / f"{site}.jsonl", link := run.roots[site] / f"{site}.tmp")
            link.replace(run.roots[site] / "rows.jsonl")
        else:
            run.write(site, "rows.jsonl", b"equal\n", mode)
    run.barrier()
    assert sorted(run.link.notices) == ["folder_conflict", "folder_differs"] * (mode == "ab")


@pytest.mark.parametrize("size_bytes", [4, MIB])
def test_a_log_with_one_writer_gets_no_stop_when_another_site_links_it(make, size_bytes):
    run = started(make)
    run.world.bulk_flows.clear()
    run.write(1, "train.log", data := b"old\n" * (size_bytes // 4))
    run.barrier()
    os.link(run.roots[0] / "train.log", run.roots[0] / "kept.log")
    for _ in range(3):
        run.write(1, "train.log", b"new\n", "ab")
        run.barrier()
    run.world.bulk_flows.set()
    assert run.files() == dict.fromkeys(["train.log", "kept.log"], data + b"new\n" * 3)
    assert not run.link.notices


@pytest.mark.parametrize("link", ["kept.jsonl", "z.jsonl"])
def test_sites_that_keep_a_linked_log_open_may_take_turns(make, link):
    run = started(make)
    run.write(0, "rows.jsonl", b"", "ab")
    os.link(run.roots[0] / "rows.jsonl", run.roots[0] / link)
    run.barrier()
    with run.open(0, "rows.jsonl", "ab") as one, run.open(1, "rows.jsonl", "ab") as other:
        run.barrier()
        for number, log in enumerate([one, other] * 2):
            log.write(b"%d\n" % number)
            run.barrier()
    assert run.files() == dict.fromkeys(["rows.jsonl", link], b"0\n1\n2\n3\n")
    assert not run.link.notices


def test_a_site_that_holds_a_large_linked_log_open_does_not_send_it_back(make):
    run = large_log(make, "lines")
    os.link(run.roots[0] / "rows.jsonl", run.roots[0] / "kept.jsonl")
    with run.open(1, "rows.jsonl", "ab"):
        run.barrier()
        for _ in range(3):
            run.write(0, "rows.jsonl", b"more\n", "ab")
            run.barrier()
    data = b"line\n" * 200_000 + b"more\n" * 3
    wait_for(lambda: run.barrier() or run.size(1, "rows.jsonl") == len(data))
    assert run.files() == dict.fromkeys(["rows.jsonl", "kept.jsonl"], data)
    assert "folder_conflict" not in run.link.notices


def test_a_new_link_has_the_lines_of_a_log_that_another_site_has_rotated(make):
    run = started(make)
    run.write(1, "rows.jsonl", b"old\n", "ab")
    run.barrier()
    os.link(run.roots[0] / "rows.jsonl", run.roots[0] / "kept.jsonl")
    run.write(1, "rows.jsonl", b"new\n", "ab")
    run.step(1)
    (run.roots[1] / "rows.jsonl").rename(run.roots[1] / "1.jsonl")
    run.barrier()
    run.barrier()
    assert run.files() == dict.fromkeys(["1.jsonl", "kept.jsonl"], b"old\nnew\n")


@pytest.mark.parametrize("files", [{}, {"rows.jsonl": b"new\n"}], ids=len)
def test_the_writer_of_a_log_goes_on_in_its_link_if_another_site_takes_its_name(make, files):
    run = started(make)
    run.write(0, "rows.jsonl", b"old\n", "ab")
    with run.open(0, "rows.jsonl", "ab") as log:
        run.barrier()
        os.link(run.roots[1] / "rows.jsonl", run.roots[1] / "kept.jsonl")
        run.barrier()
        (run.roots[1] / "rows.jsonl").unlink()
        for name, data in files.items():
            run.write(1, name, data)
        run.barrier()
        log.write(b"more\n")
        run.barrier()
        assert run.files() == {"kept.jsonl": b"old\nmore\n", **files}
    assert not run.link.notices


def test_a_site_that_holds_a_large_log_open_does_not_send_it_back(make, monkeypatch):
    run, publish, senders = started(make), replica.Replica.publish, []
    run.write(0, "train.log", b"old\n")
    run.barrier()

    def note_and_publish(own, batch, lent):
        senders.extend(batch.site for put in batch.puts if put.path == "train.log")
        publish(own, batch, lent)

    monkeypatch.setattr(replica.Replica, "publish", note_and_publish)
    with run.open(1, "train.log", "r+b"):
        run.barrier()
        run.write(0, "train.log", b"line\n" * 60_000)
        run.barrier()
        wait_for(lambda: run.barrier() or run.size(1, "train.log") == 300_000)
        run.barrier()
    assert senders == [0]


def test_an_edit_in_the_middle_of_a_large_log_reaches_the_other_site(make):
    run = started(make)
    run.write(0, "rows.jsonl", b"line\n" * 200_000)
    run.barrier()
    with run.open(0, "rows.jsonl", "r+b") as file:
        file.seek(500_000)
        file.write(b"edit")
        run.barrier()
    run.barrier()
    assert run.files() == {"rows.jsonl": b"line\n" * 100_000 + b"edit\n" + b"line\n" * 99_999}


def large_log(make, origin):
    """Returns a run in which both sites have 200,000 lines in rows.jsonl."""
    run, half = started(make), b"line\n" * 100_000
    if origin == "whole":
        run.write(0, "rows.jsonl", half * 2)
    else:
        run.world.bulk_flows.clear()
        run.write(1, "rows.jsonl", half, "ab" if origin == "lines" else "wb")
        run.barrier()
        run.write(1, "rows.jsonl", half, "ab")
    run.barrier()
    run.world.bulk_flows.set()
    assert run.files() == {"rows.jsonl": half * 2}
    run.barrier()
    return run


@pytest.mark.parametrize("origin", ["whole", "lines", "both"])
@pytest.mark.parametrize("offset", [300_000, 700_000])
@pytest.mark.parametrize("way", ["open", "closed", "rewritten", "then appended"])
def test_an_edit_of_a_large_log_that_also_grows_reaches_the_other_site(make, origin, offset, way):
    run, data = large_log(make, origin), bytearray(b"line\n" * 200_000 + b"more\n")
    data[offset:offset + 4] = b"edit"
    with run.open(0, "rows.jsonl", "wb" if way == "rewritten" else "r+b") as file:
        file.write(data[:-5] if way == "then appended" else data)
        if way == "open":
            run.barrier()
    if way == "then appended":
        run.write(0, "rows.jsonl", data[-5:], "ab")
    run.barrier()
    assert run.files() == {"rows.jsonl": data}
    assert not run.link.notices


@pytest.mark.parametrize("other", ["keeps it open", "opens it later"])
@pytest.mark.parametrize("calls", [0, 1])
def test_an_edit_of_a_large_log_is_sent_although_another_process_appends(make, other, calls):
    run = large_log(make, "lines")
    with contextlib.ExitStack() as files:
        if other == "keeps it open":
            files.enter_context(run.open(0, "rows.jsonl", "ab")).write(b"more\n")
            run.barrier()
        with run.open(0, "rows.jsonl", "r+b") as file:
            if other == "opens it later":
                run.write(0, "rows.jsonl", b"more\n", "ab")
            for _ in range(calls):
                run.barrier()
            os.pwrite(file.fileno(), b"edit", 500_000)
        run.barrier()
        assert run.files() == {
            "rows.jsonl": b"line\n" * 100_000 + b"edit\n" + b"line\n" * 99_999 + b"more\n"}


def test_an_edit_of_a_large_log_is_sent_between_two_appends_of_another_process(make):
    run = large_log(make, "lines")
    with run.open(0, "rows.jsonl", "r+b") as file:
        for _ in range(2):
            run.write(0, "rows.jsonl", b"more\n", "ab")
            run.barrier()
        os.pwrite(file.fileno(), b"edit", 500_000)
    run.write(0, "rows.jsonl", b"more\n", "ab")
    run.barrier()
    assert run.files() == {
        "rows.jsonl": b"line\n" * 100_000 + b"edit\n" + b"line\n" * 99_999 + b"more\n" * 3}


def test_an_idle_holder_of_an_edited_log_undoes_no_rewrite_of_another_site(make):
    run = large_log(make, "lines")
    with run.open(0, "rows.jsonl", "ab"):
        run.write(0, "rows.jsonl", b"edit", "r+b")
        run.barrier()
        run.write(1, "rows.jsonl", b"more\n", "ab")
        run.barrier()
        run.write(1, "rows.jsonl", b"new\n")
        run.barrier()
    run.barrier()
    assert run.files() == {"rows.jsonl": b"new\n"} and not run.link.notices


@pytest.mark.parametrize("origin", ["whole", "lines", "both"])
def test_a_large_log_without_an_edit_goes_on_as_lines(make, monkeypatch, origin):
    run, publish, puts = large_log(make, origin), replica.Replica.publish, []
    monkeypatch.setattr(replica.Replica, "publish", lambda own, batch, lent: (
        puts.extend(batch.puts), publish(own, batch, lent)))
    for site in 0, 1, 0:
        with run.open(site, "rows.jsonl", "r+b") as file:
            file.seek(0, os.SEEK_END)
            file.write(b"more\n")
            run.barrier()
        run.write(site, "rows.jsonl", b"more\n", "ab")
        run.barrier()
    assert run.files() == {"rows.jsonl": b"line\n" * 200_000 + b"more\n" * 6}
    assert not puts


@pytest.mark.parametrize("mode", ["ab", "r+b"])
def test_the_lines_of_a_large_log_cost_no_read_of_its_older_ones(make, monkeypatch, mode):
    run, crc_of, sizes = large_log(make, "lines"), tails.crc_of, []
    with run.open(0, "rows.jsonl", mode), run.open(1, "rows.jsonl", "ab") as log:
        for number in range(5):
            log.write(b"more\n")
            run.barrier()
            if number == 1:
                monkeypatch.setattr(tails, "crc_of", lambda path, begin, end, crc=0: (
                    sizes.append(end - begin) or crc_of(path, begin, end, crc)))
        assert sizes == [5] * 3


@pytest.mark.parametrize("change", ["mode", "bytes"])
def test_a_change_is_sent_that_comes_while_a_hard_link_changes_the_time(make, monkeypatch, change):
    run, set_time = touched_elsewhere(make, has_arrived=True), placing.set_time
    unseen = run.folder / "unseen"      # inotify reports nothing that goes through this name
    os.link(run.roots[1] / "rows.jsonl", unseen)

    def set_time_and_change(path, mtime_ns):
        set_time(path, mtime_ns)
        if unseen.exists() and path.samefile(unseen):
            unseen.chmod(0o600) if change == "mode" else unseen.write_bytes(content(2, MIB))
            unseen.unlink()

    monkeypatch.setattr(placing, "set_time", set_time_and_change)
    os.link(run.roots[0] / "rows.jsonl", run.roots[0] / "best.pt")
    run.call([0], [])
    run.step()      # else two sites would save one file in one step, which is an error
    run.barrier()
    run.barrier()
    assert not unseen.exists()
    assert run.files()["best.pt"] == content(1 if change == "mode" else 2, MIB)
    assert len({(root / "best.pt").stat().st_mode for root in run.roots}) == 1


@pytest.mark.parametrize("obstacle", ["a name in use", "a refused time"])
def test_a_touch_from_another_site_is_not_sent_back(make, monkeypatch, obstacle):
    run = started(make)
    run.world.bulk_flows.clear()
    run.write(0, "b.pt", b"old")
    run.write(1, "a.pt", content(1, MIB))
    run.barrier()
    items = run.copies[1]._supply.catalog._items
    wait_for(lambda: not any(item.loan for item in list(items.values())))   # else it keeps its time
    with monkeypatch.context() as patch:
        if obstacle == "a name in use":
            patch.setattr(applying.Applier, "_is_in_use", lambda _, path, *__: path == "b.pt")
        else:
            patch.setattr(placing, "set_time", lambda *_: None)
        (run.roots[0] / "b.pt").unlink()
        os.link(run.roots[0] / "a.pt", run.roots[0] / "b.pt")
        run.call([0], [1])
        os.utime(run.roots[0] / "a.pt", (1e9, 1e9))
        run.call([0], [1])
    run.write(0, "c.pt", b"")
    run.call([0], [1])
    (run.roots[0] / "a.pt").unlink()
    run.world.bulk_flows.set()
    run.barrier()
    assert run.files() == {"b.pt": content(1, MIB), "c.pt": b""}


def test_a_folder_may_become_a_link_that_leads_in_a_circle(make):
    run = started(make)
    run.write(0, "last/train.log", b"line\n")
    run.barrier()
    shutil.rmtree(run.roots[0] / "last")
    (run.roots[0] / "last").symlink_to("last")
    run.barrier()
    assert not run.link.failures and os.readlink(run.roots[1] / "last") == "last"


def test_a_late_name_gets_no_copy_of_a_file_in_mid_write(make, monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.EPERM, "as on a mounted bucket")

    def copy_during_a_write(source, target):
        if source == run.roots[1] / "2.pt":
            source.write_bytes(b"half")
        return copy(source, target)

    link, copy = os.link, shutil.copyfile
    monkeypatch.setattr(os, "link", refuse)
    run = started(make)
    run.write(0, "last/model.pt", b"old")
    run.barrier()
    shutil.rmtree(run.roots[0] / "last")
    run.write(0, "2.pt", b"whole")
    link(run.roots[0] / "2.pt", run.roots[0] / "last")
    monkeypatch.setattr(shutil, "copyfile", copy_during_a_write)
    run.step(1)     # two saves of one step would end the run
    run.call([0], [1])
    assert files_in(run.roots[1]) == {"2.pt": b"half", "last": b"whole"}


def test_without_a_call_a_change_arrives_by_itself(make, monkeypatch):
    monkeypatch.setattr(keeper, "DELAY_S", 0)
    run = started(make)
    run.write(0, "save/model.pt", content(1, MIB))
    with run.open(0, "train.log", "wb") as log:
        for line in b"first\n", b"second\n":
            log.write(line)
            wait_for(lambda: files_in(run.roots[1]) == files_in(run.roots[0]))
    shutil.rmtree(run.roots[1] / "save")
    wait_for(lambda: os.listdir(run.roots[0]) == ["train.log"])
    assert not run.link.notices and not run.link.waits


def test_a_file_that_no_node_has_seen_is_found(make, monkeypatch):
    monkeypatch.setattr("viaduct.torchrun.folder.live.changes.Changes._note", lambda *_: None)
    monkeypatch.setattr(keeper, "SCAN_S", 0.01)
    run = started(make)
    run.write(1, "orders/STOP", b"from a login node")
    wait_for(lambda: run.barrier() or files_in(run.roots[0]) == files_in(run.roots[1]))


def test_without_a_change_a_call_and_a_step_ask_nobody(make, monkeypatch):
    monkeypatch.setattr(keeper, "TICK_S", 3600)
    monkeypatch.setattr(keeper, "SCAN_S", 3600)
    run = started(make)
    run.write(0, "ckpt.pt", b"saved")
    run.barrier(), run.step(), run.await_copy(1), run.barrier()
    monkeypatch.delattr(board.Board, "ask")
    run.barrier(), run.step()
    assert run.files() == {"ckpt.pt": b"saved"}


@pytest.mark.parametrize("then", ["nothing", "unlink", "rename", "overwrite"])
def test_only_a_reader_waits_and_it_gets_the_file_that_it_has_opened(make, beside, then):
    run, data = started(make), content(1, 2 * MIB)
    here, there = (root / "best.pt" for root in run.roots)
    run.write(0, "best.pt", b"old")
    run.barrier()
    run.world.bulk_flows.clear()
    run.write(0, "best.pt", data)
    run.barrier()
    assert run.size(1, "best.pt") == len(data)
    assert there.stat().st_mtime_ns == here.stat().st_mtime_ns
    with pytest.raises(OSError, match="No such device"):    # a reader without the library
        there.read_bytes()
    first = run.watchers[0].board
    assert first.words[board.EXPECTS_FILES]
    reader = beside(run.read, 1, "best.pt")
    wait_for(lambda: run.link.waits and first.words[board.IS_EXCUSED] and pooled(run, "a"))
    assert run.link.waits[0] == "best.pt (0 % of 2.1 MB)"
    {"nothing": bool, "unlink": here.unlink, "rename": lambda: here.rename(f"{here}.old"),
     "overwrite": lambda: here.write_bytes(content(2, MIB))}[then]()
    run.barrier()
    run.world.bulk_flows.set()
    assert reader.result(60) == data
    assert run.files() == files_in(run.roots[0])
    wait_for(lambda: not run.link.waits[-1] and not first.words[board.IS_EXCUSED])
    assert not run.link.notices


def test_without_the_library_a_call_waits_for_whole_files(make):
    run = started(make)
    run.watchers[1].board.ask("bare", 0)
    run.write(0, "best.pt", content(1, 2 * MIB))
    run.barrier()
    assert (run.roots[1] / "best.pt").read_bytes() == content(1, 2 * MIB)
    assert "site b, a call waits" in run.link.notices["folder_waits"]


def test_a_program_that_saves_faster_than_the_link_still_gets_copies(make, monkeypatch):
    run = started(make)
    run.world.bulk_flows.clear()
    for step in range(1, 9):
        run.write(0, "last.pt", content(step, 2 * MIB))
        run.barrier()
        run.step()
        wait_for(lambda: run.link.steps)    # the writer's own site has the first copy
        monkeypatch.setattr(catalog, "GRACE_S", 0)
    wait_for(lambda: len(pooled(run, "a")) == 2)
    run.world.bulk_flows.set()
    for step in 1, 8:
        run.await_copy(step)
        copy = run.copy(step, "b")
        assert b"".join(copy.read(copy.entries["last.pt"].content)) == content(step, 2 * MIB)
    assert run.files() == {"last.pt": content(8, 2 * MIB)}
    assert run.world.sent_bytes[0] < 2.2 * 2 * MIB


def test_a_save_that_is_renamed_at_once_arrives_without_hard_links(make, monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.EPERM, "as on a mounted bucket")

    may_read, read = threading.Event(), disk.read
    monkeypatch.setattr(os, "link", refuse)
    monkeypatch.setattr(cached, "is_cached", lambda _: True)
    monkeypatch.setattr(disk, "read", lambda *given: may_read.wait() and read(*given))
    run = started(make)
    run.write(0, "tmp/model.pt", content(1, MIB))
    run.call([0], [])
    (run.roots[0] / "tmp").rename(run.roots[0] / "save")
    run.call([0], [])
    may_read.set()
    run.barrier()
    assert files_in(run.roots[1]) == {"save/model.pt": content(1, MIB)}
    run.step()
    assert "save/model.pt" in run.await_copy(1).entries
    assert "no hard links" in run.link.notices["folder_waits"]


def test_a_deletion_cancels_a_transfer(make):
    run = started(make)
    run.world.bulk_flows.clear()
    run.write(0, "scratch.bin", content(1, 8 * MIB))
    run.barrier()
    wait_for(lambda: run.copies[1]._supply.transfer._taken_bytes)
    (run.roots[0] / "scratch.bin").unlink()
    run.barrier()
    run.world.bulk_flows.set()
    wait_for(lambda: not run.copies[1]._supply.transfer._taken_bytes)
    assert run.world.sent_bytes[0] < MIB and not os.listdir(run.roots[1])


def test_a_transfer_continues_after_a_kill_although_the_save_was_overwritten(make, monkeypatch):
    monkeypatch.setattr(staging, "PIECE_BYTES_MIN", MIB)
    monkeypatch.setattr(chunks, "WINDOW_BYTES_MAX", chunks.WINDOW_BYTES_MIN)
    run = started(make)
    monkeypatch.setattr(pacing, "must_yield", lambda *_: run.starts == 1 and any(
        len(pooled(run, site)) > 13 for site in "ab"))
    run.world.bulk_flows.clear()    # until each pool has its own 8 pieces, which the brake counts
    saved = {f"{site}{kind}.pt": content(site, size_bytes) for site in (0, 1)
             for kind, size_bytes in (("large", 8 * MIB), ("small", 99))}
    for path, data in saved.items():
        run.write(int(path[0]), path, data)
    run.step()
    wait_for(lambda: all(len(pooled(run, site)) == 8 for site in "ab"))
    run.world.bulk_flows.set()
    wait_for(lambda: pacing.must_yield() and all(
        list(run.folder.glob(f"run/ckpt/{site}/.new-pool/state-pack-*")) for site in "ab"))
    run.kill()
    lacking = 32 - len(pooled(run, "a")) - len(pooled(run, "b"))
    for path in saved:
        run.write(int(path[0]), path, b"half")
    assert lacking < 11 and not run.link.steps
    assert run.start().step == 1 and run.files() == saved
    assert sum(run.world.sent_bytes.values()) < (lacking + 0.5) * MIB


@pytest.mark.parametrize(("count", "size_bytes"), [(1, 2 * MIB), (10, 200_000)])
def test_a_save_costs_only_its_new_bytes(make, monkeypatch, count, size_bytes):
    run, read, sizes, blobs = started(make), disk.read, [], {}
    monkeypatch.setattr(disk, "read", lambda *arguments: (
        sizes.append(len(chunk)) or chunk for chunk in read(*arguments)))
    for step in range(1, 6):
        for part in range(count):
            run.write(0, f"{step}/{part}.pt", content(f"{step} {part}", size_bytes))
        run.barrier()
        run.step()
        for path in run.await_copy(step).files.values():
            blobs[path.name, path.stat().st_ino] = path.stat().st_size
        assert len(run.files()) == step * count
        for cost_bytes in run.world.sent_bytes[0], sum(sizes), sum(blobs.values()):
            assert cost_bytes < 1.1 * step * count * size_bytes
    assert not {path.stat().st_ino for path in run.folder.glob("run/ckpt/*/step-*/*")} & {
        path.stat().st_ino for path in run.folder.glob("*/out/*/*")}
    assert run.start().step == 5 and not run.link.notices     # pruning has left it whole


def archive(head_bytes, *members):
    """A file as torch.save writes it: a description, and then each tensor."""
    with zipfile.ZipFile(data := io.BytesIO(), "w") as made:
        for at, member in enumerate([bytes(head_bytes), *members]):
            made.writestr(f"{head_bytes}/{at}", member)
    return data.getvalue()


@pytest.mark.parametrize("piece_bytes", [2 * MIB, 32 * MIB])
def test_a_tensor_crosses_once_wherever_it_lies_in_its_file(make, monkeypatch, piece_bytes):
    monkeypatch.setattr(staging, "PIECE_BYTES_MIN", piece_bytes)
    run, frozen = started(make), [content(at, size) for at, size in enumerate((3 * MIB, 99_000))]
    for step in 1, 2, 3:
        saved = archive(step * 77, frozen[0], content(f"head {step}", 9_000), frozen[1])
        run.write(0, "last.pt", saved)
        run.barrier()
        run.step()
        run.await_copy(step)
        assert run.files() == {"last.pt": saved}
    assert run.world.sent_bytes[0] < 3 * MIB + 99_000 + 3 * 70_000
    (run.roots[1] / "last.pt").write_bytes(b"half")
    assert run.start().step == 3 and run.files() == {"last.pt": saved}


def test_blocks_that_only_seem_equal_cost_another_try_and_no_byte_of_a_save(make, monkeypatch):
    monkeypatch.setattr(blocks, "zlib", types.SimpleNamespace(crc32=lambda *_: 1))
    run = started(make)
    for step in 1, 2:
        run.write(0, "last.pt", saved := archive(9, content(step, 2 * MIB)))
        run.barrier()
        run.step()
        run.await_copy(step)
        assert run.files() == {"last.pt": saved}
    assert run.world.sent_bytes[0] > 5 * MIB and not run.link.notices


def test_a_tensor_that_both_sites_write_does_not_cross(make, monkeypatch):
    monkeypatch.setattr(pacing, "SHARE", -1)
    run, stage, is_free = started(make), staging.Stager._stage, threading.Event()
    monkeypatch.setattr(staging.Stager, "_stage", lambda stager, *given: (
        stager._site == 0 or is_free.wait()) and stage(stager, *given))
    saved = {f"{site}.pt": archive(site, content("both", 8 * MIB)) for site in (1, 0)}
    for path, data in saved.items():
        run.write(int(path[0]), path, data)
        run.barrier()
    wait_for(lambda: run.copies[1]._supply.transfer._taken_bytes)
    is_free.set()
    run.step()
    run.await_copy(1)
    assert run.files() == saved and sum(run.world.sent_bytes.values()) < 100_000


def test_a_damaged_content_is_in_no_later_copy(make):
    run = started(make, (1,))
    for step in 1, 2:
        run.write(0, f"{step}.pt", content(step, MIB))
        run.step()
        blobs = run.await_copy(step).folder.glob("state-file-*")
        if step == 1:
            next(blobs).write_bytes(b"damaged")
    assert run.start().step == 2 and not run.link.notices


def test_sites_that_write_parts_of_one_large_file_are_refused(make):
    run = started(make)
    run.write(0, "table.npy", bytes(MIB))
    run.barrier()
    for site in 1, 0:
        run.write(site, "table.npy", b"%d" % site, "r+b")
    with contextlib.suppress(WorldLost):    # the hashes may be known before the call ends
        run.barrier()
    (run.roots[0] / "table.npy").unlink()
    assert "different files table.npy" in wait_for(lambda: run.link.failures)[0]


@pytest.mark.parametrize("is_equal", [False, True])
def test_a_late_site_does_not_replace_the_shard_of_an_early_one(make, monkeypatch, is_equal):
    monkeypatch.setattr(keeper, "DELAY_S", 0)
    run = started(make)
    run.write(0, "shard0.pt", content(1, MIB))
    wait_for((run.roots[1] / "shard0.pt").is_file)
    run.write(1, "shard0.pt", content(int(is_equal), MIB))
    with contextlib.suppress(*[WorldLost] * (not is_equal)):    # the verdict may precede its end
        run.step()
    if is_equal:
        assert "shard0.pt" in run.await_copy(1).entries and not run.link.notices
    else:
        assert "different files shard0.pt" in wait_for(lambda: run.link.failures)[0]


def test_no_line_is_lost_while_all_sites_append(make, monkeypatch):
    monkeypatch.setattr(keeper, "DELAY_S", 0)
    monkeypatch.setattr(keeper, "TICK_S", 0.001)
    run = started(make, (1, 1, 1))

    def append(site):
        run.roots[site].mkdir(exist_ok=True)
        with run.open(site, "open.log", "ab") as log:
            for number in range(200):
                log.write(b"%d\n" % number)
                run.write(site, "answers.txt", b"%d\n" % number, "ab")
                threading.Event().wait(0.002)

    with ThreadPoolExecutor() as pool:
        list(pool.map(append, range(3)))
    run.barrier()
    for site in range(3):
        for name in "open.log", "answers.txt":
            assert sorted(map(int, run.read(site, name).split())) == sorted([*range(200)] * 3)
    run.finish()
    assert len(run.files()) == 2 and list(run.link.notices) == ["folder_unused"]


@pytest.mark.parametrize("site", "ab")
def test_a_full_disk_is_named_and_loses_no_save(make, monkeypatch, site):
    run, write_file = started(make), stored.write_file

    def write_unless_full(path, chunks):
        if f"/ckpt/{site}/" in str(path):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write_file(path, chunks)

    has_stepped = threading.Event()
    with monkeypatch.context() as full:
        full.setattr(stored, "write_file", lambda *given: has_stepped.wait() and
                     write_unless_full(*given))
        run.write(0, "ckpt.pt", content(1, 2 * MIB))
        run.step()
        has_stepped.set()
        message = (f"site {site} has no room for a copy of checkpoint.folder in the run "
                   f"directory, {run.folder}/run: No space left")
        assert wait_for(lambda: run.link.failures)[0].startswith(message)
        with pytest.raises(ViaductError, match=re.escape(message)):
            run.start()
        run.kill()
    assert run.start().step == 1 and run.files() == {"ckpt.pt": content(1, 2 * MIB)}


def test_too_many_files_are_refused(make, monkeypatch):
    monkeypatch.setattr(entries, "ENTRIES_MAX", 20)
    run = started(make, (1,))
    for number in range(25):
        run.write(0, f"data/{number}", b"")
    assert "more than 20 files" in wait_for(lambda: run.link.failures)[0]
    run.kill()
    monkeypatch.delattr(disk, "look")
    with pytest.raises(ViaductError, match="more than 20 files"):
        run.start()


def test_the_paths_of_other_sites_lead_to_the_folder_or_get_a_notice(make):
    run = started(make)
    assert run.copies[1].environment[board.PATHS].split() == list(map(str, run.roots[::-1]))
    assert not run.link.notices
    run.roots[1] = run.roots[0] / "inner"
    run.start()
    assert run.copies[1].environment[board.PATHS] == str(run.roots[1])
    assert "leads out of the folder" in run.link.notices["folder_paths"]


def test_a_program_on_one_disk_gets_the_library_too(make):
    run = make(disks="aa")
    run.start()
    assert [each.environment[board.PATHS] for each in run.copies] == list(map(str, run.roots))


@pytest.mark.parametrize(("rate", "delay_s"), [(2.5e6, 0.2), (25e6, 0.001), (125e6, 0.1)])
def test_the_window_fills_a_link_with_a_short_queue(rate, delay_s):
    window, asked, now_s, free_s, sent_bytes = chunks.Window(), [], 0, 0, 0
    while now_s < 30:
        while size := window.next_chunk(sum(each[0] for each in asked), 1 << 40):
            free_s = max(free_s, now_s) + size / rate
            asked.append((size, now_s, free_s + delay_s))
        size, asked_s, now_s = asked.pop(0)
        window.arrived(size, now_s - asked_s, False)
        sent_bytes += size
    assert sent_bytes > 0.93 * 30 * rate and now_s - asked_s < 2 * delay_s + 0.05


def test_files_yield_to_gradients_unless_a_reader_waits(make, monkeypatch):
    asked, must_yield = [], pacing.must_yield
    monkeypatch.setattr(pacing, "must_yield",
                        lambda busy, _: asked.append(1) or must_yield(busy, 1))
    run = started(make)
    run.watchers[1].board.words[board.RECEIVES] = 1
    run.write(0, "ckpt.pt", content(1, MIB))
    run.barrier()
    wait_for(lambda: len(asked) > 20)
    assert run.world.sent_bytes[0] < chunks.CHUNK_BYTES_MIN
    assert run.read(1, "ckpt.pt") == content(1, MIB)
    assert not must_yield(True, 0) and not must_yield(False, 1)


def test_fuzzed_batches_are_refused_or_stay_inside():
    put = ledger.Put("d/f", entries.Entry("file", 1, content="a" * 64), [17], "d/e", True)
    batch = ledger.Batch(1, [0, 2], [put], [ledger.Growth("g", 1, 0, True, 5, b"line")], {"d": 7},
                         [b"x"])
    (value, data), rng, accepted = ledger.encode(batch), random.Random(SEED), 0
    assert ledger.decode(json.loads(json.dumps(value)), data, 2) == batch
    odd = ["../f", "/f", "d/../../f", "", "\0", "socket", "h", 3, -1, 1 << 70, 1.5, None, [], {},
           {"..": 1}, {"d": "x"}]
    for _ in range(6000):       # about one in 25 is accepted
        changed = row = json.loads(json.dumps([value, [["a" * 64, 5]]]))
        while isinstance(row[at := rng.randrange(len(row))], list) and rng.random() < 0.9:
            row = row[at]
        row[at] = rng.choice(odd)
        try:
            found, pieces = ledger.decode(changed[0], data, 2), catalog.decode_pieces(changed[1])
        except entries.Malformed:
            continue
        accepted += 1
        ledger.Ledger({}, 2).apply(found)
        assert all(len(each.sha256) == 64 and each.size_bytes >= 0 for each in pieces)
        for path in [*found.times, *(each.path for each in [*found.puts, *found.growths]),
                     *(each.source for each in found.puts)]:
            assert ".." not in path and not path.startswith("/")
    assert 100 < accepted < 3000
