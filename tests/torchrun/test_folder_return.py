"""A site that returns with an empty disk starts with the newest save, and gets the others later."""
import hashlib
import json
import os
import random
import re
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import harness
import pytest
from torchrun import held_saves
from torchrun.folder_sites import files_in

from viaduct.errors import ViaductError
from viaduct.torchrun.entry import loading, preload
from viaduct.torchrun.folder.contents.catalog import Catalog
from viaduct.torchrun.folder.contents.pool import Pool
from viaduct.torchrun.folder.copies import Copies
from viaduct.torchrun.folder.copying import later, shelf
from viaduct.torchrun.folder.files import stored
from viaduct.torchrun.folder.files.entries import DIR, FILE, LOG, Entry
from viaduct.torchrun.folder.live import arrivals
from viaduct.torchrun.folder.start import going_back, returning

SIZE = 1_100_000
OLD = ["save-1/model.pt", "save-2/model.pt"]


def weights(step):
    return random.Random(step).randbytes(SIZE)


def save(run, site=0, **state):
    """Saves after the present step, and lets the next step make the copy."""
    step = run.steps[0]
    run.write(site, f"save-{step}/model.pt", weights(step))
    run.write(site, f"save-{step}/trainer_state.json", json.dumps({"step": step, **state}).encode())
    run.barrier()
    run.step()
    harness.wait_for(lambda: run.copies[0].step == step or run.link.failures, 60, 0.01)
    run.await_polls()


def lose_disk(run, site):
    name = "abc"[site]
    for path in run.roots[site], run.folder / "run/ckpt" / name, run.folder / (
            f"run/state/folder/{name}"):
        shutil.rmtree(path)


def sockets(run, site):
    return sorted(str(path.relative_to(run.roots[site])) for path in run.roots[site].rglob("*")
                  if path.is_socket())


def copies_of(run, name):
    return sorted(int(path.name[5:]) for path in run.folder.glob(f"run/ckpt/{name}/step-*"))


def whole(run, name, step):
    into = run.folder / f"unpacked-{name}-{step}"
    run.copy(step, name).unpack(into)
    return files_in(into)


@pytest.fixture
def flows(monkeypatch):
    event = threading.Event()
    monkeypatch.setattr(Catalog, "wanted", held_saves.holding(lambda: not event.is_set()))
    return event


@pytest.fixture
def saved(make, flows):
    """Makes a stopped run with the saves 1, 2 and 3."""
    def made(before=lambda run: None, **options):
        run = make(resume_args=["OUT/save-*"], **options)
        run.extras["momentum"] = lambda: [weights(-7)]
        run.start()
        before(run)
        run.step()
        for _ in range(3):
            save(run, best_model_checkpoint="out/save-1")
        run.stop()
        return run
    return made


@pytest.fixture
def run(saved):
    """Site b has returned with an empty disk."""
    run = saved()
    lose_disk(run, 1)
    assert run.start().step == 3
    return run


def test_the_start_fetches_only_the_newest_save(run, flows):
    backlogs = []
    run.copies[0].on_backlog = backlogs.append
    assert sockets(run, 1) == OLD and not sockets(run, 0)
    assert files_in(run.roots[1]) == {path: data for path, data in files_in(run.roots[0]).items()
                                      if path not in OLD}
    assert run.world.sent_bytes[0] < 2.1 * SIZE
    state = stored.Copy(run.journals[1].start.resumed)
    assert b"".join(state.read(state.extras["momentum"])) == weights(-7)
    assert run.size(1, OLD[0]) == SIZE
    for path in "save-1", "save-2", *OLD:
        assert len({(root / path).stat().st_mtime_ns for root in run.roots}) == 1
    assert not copies_of(run, "b") and run.link.steps == [3]
    assert "Another 2.2 MB of older files" in run.link.notices[returning.NOTICE]
    assert [run.copy(3).entries[path].content for path in OLD] == list(
        run.copies[1]._supply.catalog.deferred), "the best save is not the first"

    assert run.read(1, OLD[1]) == weights(2) and sockets(run, 1) == OLD[:1]
    harness.wait_for(lambda: backlogs[-1:] == [
        "site b has no copy until older saves arrive (50 % of 2.2 MB)"], 60, 0.01)
    flows.set()
    harness.wait_for(lambda: run.link.steps == [3, 3] and not sockets(run, 1) and not backlogs[-1],
                     60, 0.01)
    assert whole(run, "b", 3) == files_in(run.roots[0]) == files_in(run.roots[1])
    assert run.copy(3, "b").label == run.copy(3).label


def test_a_site_that_keeps_its_disk_gets_no_notice(saved):
    run = saved()
    run.start()
    assert not run.link.notices and not sockets(run, 1) and run.link.steps == [3, 3]


@pytest.mark.parametrize("writer", [0, pytest.param(1, marks=pytest.mark.full)])
def test_the_other_site_goes_on_making_copies(run, flows, writer):
    run.step()
    for _ in range(3):
        save(run, writer)
    assert (copies_of(run, "a"), copies_of(run, "b")) == ([5, 6], [])
    assert run.link.steps == [3, 4, 5, 6] and sockets(run, 1) == OLD
    flows.set()
    run.await_copy(6)
    assert whole(run, "b", 6) == whole(run, "a", 6) == run.files()


@pytest.mark.parametrize("site", [0, 1])
@pytest.mark.full
def test_the_program_changes_saves_that_have_not_arrived(run, site):
    run.step()
    (run.roots[site] / "save-1").rename(run.roots[site] / "best")
    run.write(site, OLD[1], b"smaller")
    save(run)
    assert sockets(run, 1) == ["best/model.pt"] and not copies_of(run, "b")
    assert whole(run, "a", 4)["best/model.pt"] == weights(1)
    shutil.rmtree(run.roots[site] / "best")
    save(run)
    assert copies_of(run, "b") == [5], "nothing is left to wait for"
    assert whole(run, "b", 5) == run.files() and run.files()[OLD[1]] == b"smaller"


@pytest.mark.parametrize("end", ["kill", "stop"])
@pytest.mark.full
def test_no_start_takes_a_missing_file_for_a_deleted_one(run, flows, end):
    run.step()
    save(run)
    assert run.read(1, OLD[1]) == weights(2)
    getattr(run, end)()
    assert run.start().step == 4
    assert sockets(run, 1) == OLD[:1] and run.link.notices.keys() == {returning.NOTICE}
    flows.set()
    run.await_copy(4)
    assert {path: data for path, data in run.files().items() if path.endswith(".pt")} == {
        f"save-{step}/model.pt": weights(step) for step in (1, 2, 3, 4)}


@pytest.mark.full
def test_a_save_that_a_kill_has_left_without_a_copy_counts(run, flows):
    run.stop_copying()
    run.step()
    run.write(0, "save-4/model.pt", weights(4))
    run.barrier()
    run.step()
    assert run.start().step == 4
    assert sockets(run, 1) == OLD and run.read(1, "save-4/model.pt") == weights(4)
    flows.set()
    assert run.await_copy(4) and whole(run, "b", 4) == run.files()


def test_the_end_of_the_run_waits_for_all_files(run, flows):
    run.step()
    with ThreadPoolExecutor(1) as pool:
        end = pool.submit(run.finish)
        harness.wait_for(lambda: run.copies[1]._keeper._is_last, 60, 0.01)
        assert not end.done() and not copies_of(run, "b")
        flows.set()
    assert whole(run, "b", end.result()) == files_in(run.roots[1]) == files_in(run.roots[0])
    assert not list(run.folder.glob("run/ckpt/b/.new-*"))


@pytest.mark.parametrize("leaving", [None, 0, 1])
@pytest.mark.full
def test_only_the_last_holder_that_leaves_waits_for_the_others(run, flows, leaving):
    run._all(lambda rank: run.copies[rank].copy_last(None, False))   # the drain may come after it
    waits, complete = threading.Event(), run.copies[1]._shelf.complete
    run.copies[1]._shelf.complete = lambda: (waits.set(), complete())
    with ThreadPoolExecutor(1) as pool:
        end = pool.submit(run._all, lambda rank: run.copies[rank].hand_over(rank == leaving))
        if leaving == 0:
            assert waits.wait(60)
            assert not end.done()
            flows.set()
        end.result()
    assert copies_of(run, "b") == [3] * (leaving == 0)
    assert run.link.steps.count(3) == 1 + (leaving == 0)
    assert ("lacks save-2/model.pt, save-1/model.pt" in run.link.texts[-1]) == (leaving != 0)


def test_the_loss_of_the_only_holder_fails_the_run(run):
    before = files_in(run.roots[1])
    run.kill()
    lose_disk(run, 0)
    with pytest.raises(ViaductError, match=r"no site holds a copy.*--from \S*/out/save-3`"):
        run.start()
    assert files_in(run.roots[1]) == before and not sockets(run, 1)
    with pytest.raises(ViaductError, match=r"save-1/model\.pt has not arrived"):
        going_back.find(run.folder / "run", run.roots[1], str(run.roots[1] / "save-1"))
    assert "save-3/model.pt" in going_back.find(run.folder / "run", run.roots[1],
                                                str(run.roots[1] / "save-3")).listing


@pytest.mark.full
def test_the_loss_of_the_only_holder_leads_to_an_older_whole_copy(saved, monkeypatch):
    run = saved()
    for path in "ckpt/b/step-00000003", "ckpt/b/.new-pool":
        shutil.rmtree(run.folder / "run" / path)
    run.start()     # with the copy of step 2, site b lacks only the newest save
    assert not sockets(run, 1) and copies_of(run, "b") == [2, 3]
    run.step()
    save(run)
    save(run)
    run.stop()
    shutil.copytree(run.folder / "run/ckpt/b/step-00000004", kept := run.folder / "kept")
    run.start()
    run.step()
    save(run)
    run.stop()
    lose_disk(run, 1)
    shutil.copytree(kept, run.folder / "run/ckpt/b/step-00000004")
    assert run.start().step == 6 and sockets(run, 1) == ["save-5/model.pt"]
    run.kill()
    lose_disk(run, 0)
    assert run.start().step == 4 and sockets(run, 0) == [*OLD, "save-3/model.pt"]
    assert run.files() == whole(run, "b", 4)
    assert re.search(r"site b has the save of step 6.*--from \S*/out/save-6`", run.link.texts[0])

    run.stop()
    aside, = (path for path in run.folder.glob("b/**/save-6") if path.is_dir())
    aside.rename(run.roots[1] / "save-6")
    ask_back(run, monkeypatch, "save-6")
    assert run.start().path.endswith("save-6") and run.read(0, "save-6/model.pt") == weights(6)
    assert not any("goes back" in text for text in run.link.texts)


def ask_back(run, monkeypatch, name):
    """As `--resume --from` with a hub. Each site looks into its own folder."""
    (run.folder / "run/state/asked-back").write_text(f"{run.generation} {name}")
    run.generation += 1
    find = going_back.find
    monkeypatch.setattr(going_back, "find",
                        lambda folder, root, given: find(folder, root, str(root / given)))


@pytest.mark.parametrize("has_hub", [True, False])
def test_after_from_no_site_lists_the_abandoned_copies(make, monkeypatch, has_hub):
    run = make()
    run.start()
    run.step()
    for step in 1, 2:
        run.write(0, f"save-{step}/model.pt", b"%d" % step)
        run.step()
        label = run.await_copy(step).label
    run.stop()
    if has_hub:
        ask_back(run, monkeypatch, "1")
    else:       # the coordinator has done this much at its own site
        (run.folder / "run/state/went-back").write_text(f"1 1 {label['round'] - 1} 1")
        (aside := run.folder / "run/ckpt/a/set-aside-1").mkdir()
        run.copy(2).folder.rename(aside / "step-00000002")
    for _ in range(2):
        assert run.start().step == 1
        for site in run.folder.glob("run/ckpt/*"):
            assert sorted(str(path.relative_to(site)) for path in site.rglob("step-*")) == [
                "set-aside-1/step-00000002", "step-00000001"]


@pytest.mark.parametrize("is_whole", [True, False])
@pytest.mark.full
def test_from_takes_an_incomplete_folder_last(saved, flows, monkeypatch, is_whole):
    run = saved()
    lose_disk(run, 0)
    run.start()
    run.kill()
    # Here all sites have one run directory, so site a would find the copies of site b.
    shutil.rmtree(run.folder / "run/ckpt/b") if is_whole else lose_disk(run, 1)
    ask_back(run, monkeypatch, "save-3")
    run.start()
    assert [path in run.files() for path in (*OLD, "save-3/model.pt")] == [is_whole, is_whole, True]
    told = run.link.notices.get(returning.NOTICE, "")
    assert [path in told for path in OLD] == [not is_whole] * 2


@pytest.mark.parametrize("is_copied", [True, False])
@pytest.mark.full
def test_from_refuses_a_renamed_save_that_has_not_arrived(run, is_copied):
    run.step()
    (run.roots[1] / "save-1").rename(run.roots[1] / "best")
    if is_copied:
        save(run)
    run.kill()
    lose_disk(run, 0)
    if is_copied:
        arrivals.remove_placeholders(run.roots[1])
    else:
        with pytest.raises(ViaductError, match="no site holds a copy"):
            run.start()
    with pytest.raises(ViaductError, match=r"best/model\.pt has not arrived"):
        going_back.find(run.folder / "run", run.roots[1], str(run.roots[1] / "best"))


@pytest.mark.full
def test_older_saves_arrive_although_the_link_is_never_idle(run, monkeypatch):
    monkeypatch.setattr(shelf, "OWED_COPIES", 1)
    run.step()
    save(run)
    assert sockets(run, 1) == OLD
    save(run)
    assert not copies_of(run, "b"), "one copy has waited for all older saves"
    save(run)
    run.await_copy(6)
    assert whole(run, "b", 6) == whole(run, "a", 6)


@pytest.mark.parametrize("visits", [False, True])
@pytest.mark.full
def test_without_a_hub_a_permanent_site_gets_all_files_first(saved, monkeypatch, visits):
    run = saved()
    lose_disk(run, 1)
    run.has_hub = False
    if visits:
        monkeypatch.setenv("VIADUCT_VISITING", "1")
    run.start()
    assert (sockets(run, 1), copies_of(run, "b")) == ((OLD, []) if visits else ([], [3]))


@pytest.mark.full
def test_a_file_that_nobody_can_fill_fails_the_run(run, flows):
    copy = run.copy(3)
    with open(copy.files[copy.locations[copy.entries[OLD[0]].content].blob], "r+b") as blob:
        blob.write(b"damage")
    flows.set()
    harness.wait_for(lambda: run.link.failures, 60, 0.01)
    assert "damaged on its way" in run.link.failures[0] and not copies_of(run, "b")
    assert not (run.roots[1] / OLD[0]).is_file()


@pytest.mark.full
def test_a_deleted_newest_save_leads_back_to_a_whole_one(saved):
    run = saved()
    lose_disk(run, 1)
    shutil.rmtree(run.roots[0] / "save-3")
    assert run.start().step == 2 and not sockets(run, 1)
    assert whole(run, "b", 2) == files_in(run.roots[0]) == files_in(run.roots[1])


@pytest.mark.parametrize("cause, words", [
    ("tool", "may start a process without"), ("rank", "may start a process without"),
    ("command", "cannot preload"), ("sockets", "no sockets")])
@pytest.mark.full
def test_a_program_that_might_not_wait_gets_all_files_first(saved, monkeypatch, cause, words):
    request = {"tool": ["begin_tool", 0], "rank": ["unloaded"]}.get(cause)

    def meet(run):
        if request:
            run.copies[0]._keeper._nodes.own._ask(request[0], request[1:])
            run.copies[0]._keeper._nodes.own._ask("end_tool" if request[1:] else "look", [])

    run, restore = saved(meet), Copies.restore
    if cause == "command":
        monkeypatch.setattr(Copies, "restore", lambda copies, *given: restore(
            copies, *given, copies._place.rank == 0))
    if cause == "sockets":
        monkeypatch.setattr(arrivals, "are_possible", lambda scratch: False)
    end = returning.Pause.end
    monkeypatch.setattr(returning.Pause, "end", lambda pause, _: end(pause, bool(pause._digests)))
    lose_disk(run, 1)
    run.start()
    assert files_in(run.roots[1]) == files_in(run.roots[0]) == whole(run, "b", 3)
    assert words in run.link.notices[returning.NOTICE]


@pytest.mark.full
def test_a_tool_that_comes_as_a_surprise_waits_for_all_files(run):
    run.copies[1]._keeper._nodes.own._ask("begin_tool", [0])
    assert files_in(run.roots[1]) == files_in(run.roots[0])


@pytest.mark.full
def test_several_nodes_and_sites_get_the_older_saves(saved, flows):
    run = saved(ranks=(2, 1, 1), has_nodes=True)
    lose_disk(run, 0)
    lose_disk(run, 2)
    run.start()
    assert sockets(run, 0) == sockets(run, 2) == OLD and run.read(0, OLD[0]) == weights(1)
    flows.set()
    run.await_copy(3)
    assert whole(run, "a", 3) == whole(run, "c", 3) == run.files()


@pytest.mark.parametrize("reads", [None, OLD[0], "save-3/model.pt"])
@pytest.mark.full
def test_an_arrival_is_no_sign_of_a_resume_but_its_reader_is(saved, flows, reads):
    run = saved()
    lose_disk(run, 0)
    run.start()
    flows.set()
    harness.wait_for(lambda: not sockets(run, 0), 60, 0.01)
    if reads:
        run.read(0, reads)
    run.copies[0].handlers["first_step"]()
    assert ("not_resumed" in run.link.notices) == (not reads)


def test_the_other_sites_keep_an_unread_copy_that_rank_0_still_owes(saved, flows):
    run = saved()
    lose_disk(run, 0)
    run.start()
    run.copies[0].handlers["first_step"](1 << 40)
    assert "step 3 is kept" in run.link.notices["restarted"] and copies_of(run, "a") == []
    for _ in range(3):
        save(run)
    assert 3 in copies_of(run, "b") and len(copies_of(run, "b")) == 3


def test_which_contents_come_later():
    def file(step, content, size_bytes=SIZE, kind=FILE):
        return Entry(kind, size_bytes, content=content, step=step)

    listing = {".": Entry(DIR), "a.pt": file(1, "a"), "b.pt": file(2, "b"), "base.pt": file(0, "0"),
               "best.pt": file(1, "best"), "small.pt": file(1, "small", 1000),
               "same.pt": file(1, "new"), "new.pt": file(3, "new"), "outer.pt": file(1, "outer"),
               "x.log": file(1, "log", kind=LOG), "grows": file(1, "grows")}
    assert later.contents(listing, {"m": "outer"}, {"grows"}) == ["best", "b", "a", "0"]
    assert later.contents(listing, {"m": "outer"}, {"grows"}, "a.pt")[:2] == ["a", "best"]
    assert not later.contents({"base.pt": file(0, "0")}, {})
    assert later.best_of(b'{"best_model_checkpoint": "/x/out/checkpoint-5",') == "checkpoint-5"
    assert later.best_of(b'{"best_model_checkpoint": null, "a": "b"}') == ""


def test_only_known_commands_count_as_preloaded(tmp_path, monkeypatch):
    def script(first_line):
        (path := tmp_path / "script").write_text(f"{first_line}\ntouch {tmp_path}/ran\n")
        path.chmod(0o755)
        return loading.loads_library(str(path), os.environ)

    assert loading.loads_library("train.py", os.environ)
    assert script("#!/bin/sh") and script("#!/usr/bin/env bash") and script(f"#!{sys.executable}")
    assert not script("#!/bin/true") and not script("#!") and not (tmp_path / "ran").exists()
    assert not loading.loads_library("no-such-command", os.environ)
    (broken := tmp_path / preload.NAME).write_text("no library")
    monkeypatch.setattr(preload, "library", lambda: broken)
    assert not loading.loads_library("train.py", os.environ)


@pytest.mark.parametrize("late", [0, 1])
def test_a_site_that_enters_late_sends_no_leftover_log(make, late):
    run = make()
    run.start()
    run.write(1 - late, "train.log", b"run\n", "ab")
    run.step(times=2)
    run.write(1 - late, "last.pt", b"saved")
    run.step()
    run.await_copy(2)
    run.kill()
    for path in run.roots[late], run.folder / "run/state/folder" / "ab"[late]:
        shutil.rmtree(path)
    leftovers = {"train.log": b"an earlier trial\n", "old.log": b"private\n"}
    run.roots[late].mkdir()
    for name, data in leftovers.items():
        (run.roots[late] / name).write_bytes(data)
    run.start()
    assert run.files() == {"train.log": b"run\n", "last.pt": b"saved"}
    assert run.aside(late) == leftovers


@pytest.mark.parametrize("awaited", [None, "by its hash", "as a piece of a file"])
def test_a_small_content_wakes_the_threads_only_if_one_may_await_it(tmp_path, monkeypatch, awaited):
    catalog, wakes = Catalog(Pool(tmp_path)), []
    piece = stored.Piece(hashlib.sha256(b"small").hexdigest(), 5)
    if awaited == "by its hash":
        catalog.item(piece.sha256)
    elif awaited:
        catalog.learn(7, [piece], 1)
    monkeypatch.setattr(catalog.changed, "notify_all", lambda: wakes.append(1))
    assert catalog.add([b"small"], 5) == piece and bool(wakes) == bool(awaited)
    assert list(catalog.read(piece.sha256)) == [b"small"]
    assert catalog.pool.hold_count(piece.sha256) == 1 + (awaited == "as a piece of a file")
