"""Which saves count, and what barriers and restarts leave in checkpoint.folder. No torch."""
import json
import os
import random
import shutil
import subprocess
import threading
import time
import tracemalloc

import harness
import pytest
from torchrun import fake
from torchrun.folder_sites import files_in

from viaduct.common.messages.mail import WorldLost
from viaduct.common.messages.place import Place, Site
from viaduct.errors import ViaductError
from viaduct.torchrun import channel
from viaduct.torchrun.folder import attach
from viaduct.torchrun.folder.copying import copier
from viaduct.torchrun.folder.files import disk, entries, stored
from viaduct.torchrun.folder.live import changes
from viaduct.torchrun.folder.program import missing
from viaduct.torchrun.folder.saves import resume
from viaduct.torchrun.folder.start import restoring

LARGE = random.Random(1).randbytes(3 << 20)


def saved_once(run):
    run.start()
    run.step(times=2)
    files = {f"rank{place.rank}.pt": b"old%d" % place.rank for place in run.places}
    for place, name in zip(run.places, files):
        run.write(place.site, name, files[name])
    run.step()
    run.await_copy(2)
    return files


def lose(run, site):
    run.kill()
    for path in f"{site}/out", f"run/ckpt/{site}", f"run/state/folder/{site}":
        shutil.rmtree(run.folder / path)


@pytest.mark.parametrize(("ranks", "disks"), [((2, 1), "ab"), ((1, 1), "aa"), ((2,), "a"),
                                              ((1, 1, 1), "abb")])
def test_a_save_counts_when_all_ranks_have_gone_on(make, ranks, disks):
    run = make(ranks, disks)
    old = saved_once(run)
    assert not run.link.notices
    run.write(0, "rank0.pt", b"new0")
    run.barrier()
    run.step(0, times=3)    # as with local steps
    assert run.start().step == 2
    assert run.files() == old
    assert run.aside(0) == {"rank0.pt": b"new0"}
    assert "rank0.pt" in run.link.notices["folder_set_aside"]


@pytest.mark.parametrize("seed", range(4))
def test_no_order_of_ranks_and_kills_mixes_two_saves(make, seed):
    rng, run = random.Random(seed), make((2, 1), ["ab", "aa"][seed % 2])

    def program(place):
        while True:
            while run.steps[place.rank] > min(run.steps) + 1:
                yield
            run.watchers[place.rank]._journal.hold = str    # one thread cannot wait for itself
            yield run.step(place.rank)
            if (step := run.steps[place.rank]) % 4 == 0:
                yield run.write(place.site, f"{place.rank}.pt", b"step ")
                yield run.write(place.site, f"{place.rank}.pt", b"%d" % step, "ab")

    found = []
    for _ in range(5):
        if run.start():
            assert len(run.files()) == 3
            (data,) = set(run.files().values())
            found.append(int(data.split()[1]))
        else:
            assert not found and not run.files()
        programs = list(map(program, run.places))
        for _ in range(rng.randrange(40, 120)):
            next(rng.choice(programs))
            if rng.random() < 0.15:
                run.await_polls()
    assert found and found == sorted(found)


def test_a_finished_save_that_had_no_copy_yet_is_not_lost(make):
    run = make(resume_args=["--from=OUT/checkpoint-*", "{OUT/checkpoint-*}"])
    run.start()
    run.stop_copying()
    for step in 5, 10, 15:
        run.step(times=5)
        run.write(0, f"checkpoint-{step}/model.bin", b"%d" % step)
        run.write(1, f"checkpoint-{step}/rng.pth", b"r%d" % step)
        run.write(0, "train.log", b"line\n", "ab")
    assert run.start()[:2] == (10, [f"--from={run.roots[0]}/checkpoint-10", "10"])
    assert sorted(os.listdir(run.roots[1])) == ["checkpoint-10", "checkpoint-5", "train.log"]
    assert (run.files()["train.log"], run.aside(0)["train.log"]) == (b"line\n" * 2, b"line\n" * 3)
    assert run.aside(1) == {"checkpoint-15/rng.pth": b"r15"}
    assert "folder_no_match" not in run.link.notices
    run.resume_args = ["OUT/step_*"]
    assert run.start() is None and "step_*" in run.link.notices["folder_no_match"]


@pytest.mark.parametrize("times", [1, 1 << 18])
@pytest.mark.parametrize(("first", "second"), [
    (b"saved", None), (None, b"saved"), (b"saved", b"saved"), (b"saved", b"other"),
    (b"saved", b"longer")])
def test_a_new_run_begins_with_the_folder_of_rank_0(make, first, second, times):
    run = make()
    for root, data in zip(run.roots, (first, second)):
        if data:
            root.mkdir(0o700)
            (root / "last").mkdir()
            (root / "last/old.pt").write_bytes(data * times)
    run.start()
    assert run.files() == ({"last/old.pt": first * times} if first else {})
    is_left_over = second not in (None, first)
    assert list(run.link.notices) == ["folder_set_aside"] * is_left_over
    if is_left_over:
        assert run.aside(1) == {"last/old.pt": second * times}
        home = run.roots[1].with_name("out.set-aside")
        assert {path.stat().st_mode & 0o777 for path in (home, *home.iterdir())} == {0o700}


def test_a_log_that_is_being_written_is_no_leftover(make):
    run = make()
    (run.roots[1] / "logs").mkdir(parents=True)
    (run.roots[1] / "logs/old.log").write_bytes(b"trial\n")
    with open(run.roots[1] / "logs/job.log", "ab", buffering=0) as output:
        output.write(b"job\n")
        run.start()
    assert run.files() == {"logs/job.log": b"job\n"}
    assert run.aside(1) == {"logs/old.log": b"trial\n"}


@pytest.mark.parametrize("last", [(), (0,), (1,), (0, 1)])
@pytest.mark.parametrize("ahead", [0, 1])
def test_ranks_that_count_different_steps(make, ahead, last):
    run = make()
    run.start()
    run.stop_copying()
    for save in 1, 2, 3:
        run.step(calls=10 * save)
        run.step(ahead, calls=10 * save + 1)    # the other's input has ended
        run.step(ahead, times=5, calls=10 * save + 1)   # an optimizer that only this rank has
        for site in 0, 1:
            run.write(site, f"{save}/{site}.pt", b"saved")
    for rank in last:
        run.step(rank, calls=40)
    run.start()
    saves = "123" if len(last) == 2 else "12"
    assert set(run.files()) == {f"{save}/{site}.pt" for save in saves for site in (0, 1)}


def test_a_file_that_was_only_passed_on_is_in_no_copy(make):
    run = make()
    old = saved_once(run)
    run.write(0, "shard.pt", b"for the other site")
    run.barrier()
    (run.roots[0] / "shard.pt").unlink()
    run.step()
    assert run.start().step == 2 and run.files() == old


def test_files_that_change_between_the_saves_do_not_date_them(make):
    run = make((1,))
    run.start()
    run.stop_copying()
    run.write(0, "output", b"a long header\n" * 1000)
    for step in range(1, 7):
        run.step()
        run.write(0, "output", b"loss\n", "ab")
        if step == 3:
            run.write(0, "ckpt.pt", b"saved")
        if step >= 3:
            run.write(0, "progress.json", b"%d" % step)
    run.step()
    assert run.start().step == 3


@pytest.mark.parametrize("name", ["metrics.json", "progress.json"])
def test_a_report_of_each_step_costs_no_save(make, name):
    run = make((2, 1))
    run.start()
    run.stop_copying()
    for step in range(1, 9):
        run.step()
        run.write(0, name, b"[%d]" % step)
        if step == 5:
            run.write(1, "ckpt.pt", b"saved")
            run.write(0, "ckpt0.pt", b"saved")
    assert run.start().step == 5 and run.files()[name] == b"[8]"
    run.write(0, name, b"[9999")
    assert run.start().step == 5 and run.files()[name] == b"[8]"


@pytest.mark.parametrize("is_copied", [False, True])
@pytest.mark.parametrize(("ranks", "disks"), [((2,), "a"), ((1, 1), "ab"), ((1, 1), "aa")])
def test_a_restart_takes_each_list_back_to_its_save(make, ranks, disks, is_copied):
    run, last = make(ranks, disks), len(ranks) - 1
    run.start()
    if not is_copied:
        run.stop_copying()
    run.write(0, "large.jsonl", b"header\n" * 200_000)
    with run.open(0, "open.csv", "wb") as table:
        for step in range(1, 8):
            run.step(1)
            run.write(last, "early.jsonl", b"%d\n" % step, "ab")    # rank 0 is still before it
            run.step(0)
            if step == 3:
                run.write(0, "ckpt.pt", b"saved")
            for name in "done", "large.jsonl", "events.out.tfevents.1":
                run.write(0, name, b"%d\n" % step, "ab")
            table.write(b"%d\n" % step)
            if step == 5:
                run.write(0, "late.jsonl", b"5\n", "ab")
                run.write(0, "late.png", b"picture")
    if is_copied:
        run.await_copy(3)
    saved, whole = b"1\n2\n3\n", b"1\n2\n3\n4\n5\n6\n7\n"
    for _ in range(2):
        assert run.start().step == 3
        assert run.files() == {
            "ckpt.pt": b"saved", "early.jsonl": saved, "done": saved, "open.csv": saved,
            "large.jsonl": b"header\n" * 200_000 + saved, "events.out.tfevents.1": whole}
        assert run.aside(0)["done"] == run.aside(last)["early.jsonl"] == whole


def test_a_copy_leaves_out_the_later_lines_of_a_site_that_is_ahead(make):
    run = make()
    run.start()
    run.step()
    run.write(0, "all.jsonl", b"a1\n", "ab")
    run.barrier()
    run.step(1, times=2)
    run.write(1, "all.jsonl", b"b3\n", "ab")
    run.barrier()
    run.step(0)
    run.write(0, "all.jsonl", b"a2\n", "ab")
    run.write(0, "ckpt.pt", b"saved")
    run.barrier()
    run.step(0)
    run.start()
    assert run.files()["all.jsonl"] == b"a1\na2\n"


def test_a_late_copy_has_the_version_of_a_rewritten_log_at_its_save(make, monkeypatch):
    monkeypatch.setattr("viaduct.torchrun.folder.live.timeline.RECENT", 2)
    run, may_copy, poll = make((1,)), threading.Event(), copier.Copier.poll
    monkeypatch.setattr(copier.Copier, "poll", lambda self: may_copy.wait() and poll(self))
    run.start()
    for step in range(1, 12):
        run.step()
        run.write(0, "history.csv", b"%d\n" % step)
        if step == 3:
            run.write(0, "ckpt.pt", b"saved")
    harness.wait_for(lambda: len(run.journals[0].rows("timeline")) < 6, 60, 0.01)
    may_copy.set()
    run.await_copy(3)
    run.start()
    assert run.files()["history.csv"] == b"3\n"


def test_a_save_of_text_alone_stays_a_save_after_a_restart(make):
    run = make((1,))
    for steps in [2], [4, 6, 8]:
        run.start()
        for step in steps:
            run.step(times=step - run.steps[0])
            run.write(0, "weights.json", b"%d" % step)
            run.step()
    assert run.start().step == 8 and run.files() == {"weights.json": b"8"}


def test_progress_may_be_all_that_a_program_saves(make):
    run = make((1,))
    run.start()
    for step in range(1, 5):
        run.write(0, "progress.json", b"[%d]" % step)
        run.step()
    assert run.start().step == 3 and run.files() == {"progress.json": b"[4]"}


def test_a_restart_sees_no_half_of_a_rewritten_log(make):
    run = make((1,))
    run.start()
    whole = {"log.json": b"[1, 2]", "history.csv": b"a\n1\n", "ckpt.pt": b"saved"}
    run.step()
    for path, data in whole.items():
        run.write(0, path, data)
    run.step()
    run.await_copy(1)
    run.write(0, "log.json", b"[1, 2, 3, ")
    run.write(0, "history.csv", b"a,b\n1,\n2")
    run.start()
    assert run.files() == whole


def test_the_lines_that_all_sites_append_are_joined(make):
    run = make((1, 1, 1))
    run.start()
    for turn in b"x", b"y":
        for site in 2, 1, 0:
            if not (run.roots[site] / "table.csv").exists():
                run.write(site, "table.csv", b"header\n")
            for name in "table.csv", "answers.jsonl", "train.log":
                run.write(site, name, b"%s%d\n" % (turn, site), "ab")
        run.barrier()
    lines = b"x0\nx1\nx2\ny0\ny1\ny2\n"
    for site in range(3):   # no call orders the lines of one turn
        rows = run.read(site, "answers.jsonl").splitlines(True)
        assert b"".join([*sorted(rows[:3]), *sorted(rows[3:])]) == lines
    run.finish()
    assert run.files() == {"table.csv": b"header\n" + lines, "answers.jsonl": lines,
                           "train.log": lines}
    assert not run.link.notices


def test_nodes_that_do_not_share_the_folder_are_refused(make):
    run = make((2,))
    place = Place(1, (Site("a", 0, 2, 2),), 0, "", 0)

    def check(roots):
        fake.World(2).run(lambda own, mail: restoring.check_nodes(
            roots[own.rank], place._replace(rank=own.rank), mail))
    check(run.roots * 2)
    with pytest.raises(ViaductError, match=r"rank 1 .* does not see the checkpoint\.folder"):
        check([run.roots[0], run.folder / "out"])
    assert not list(run.folder.rglob(".viaduct-*"))


def test_a_lost_site_gets_everything_and_nothing_crosses_twice(make):
    run = make()
    run.extras["outer"] = lambda: [b"momentum of %d" % min(run.steps)]
    run.start()
    run.step()
    files = {f"many/{i}.pt": b"%d" % i for i in range(300)}
    files.update({"/".join(["n" * 255] * 6): b"", os.fsdecode(b"\xff \n"): b"x", "last.pt": LARGE})
    for path, data in files.items():
        run.write(0, path, data)
    run.step()
    run.await_copy(1)
    os.link(run.roots[0] / "last.pt", run.roots[0] / "best.pt")
    (run.roots[0] / "latest").symlink_to(run.roots[0] / "best.pt")
    run.step(times=3)
    run.await_copy(2)
    assert len(LARGE) < run.world.sent_bytes[0] < 2 * len(LARGE)
    mtime_ns = (run.roots[0] / "last.pt").stat().st_mtime_ns
    lose(run, "a")
    assert run.start().step == 2
    assert run.files() == {**files, "best.pt": LARGE, "latest": LARGE}
    assert all(os.readlink(root / "latest") == f"{root}/best.pt" for root in run.roots)
    assert (run.roots[0] / "last.pt").stat().st_mtime_ns == mtime_ns
    copy = run.copy(2)
    assert b"".join(copy.read(copy.extras["outer"])) == b"momentum of 2"
    assert not run.link.notices


def test_files_of_the_user_are_delivered_and_survive(make):
    run = make()
    run.write(0, "ckpt.pt", b"pretrained")
    run.write(0, "notes/vocabulary", b"words")
    before = {"ckpt.pt": b"pretrained", "notes/vocabulary": b"words"}
    assert run.start() is None and run.files() == before
    run.step()
    run.write(0, "ckpt.pt", b"ha")
    assert run.start() is None and run.files() == before
    assert run.aside(0) == {"ckpt.pt": b"ha"}


def test_a_resume_keeps_a_mended_program_in_the_working_folder(make, monkeypatch):
    run = make()
    run.write(0, "main.py", b"wrong")
    monkeypatch.chdir(run.roots[0])
    saved_once(run)
    run.write(0, "main.py", b"mended")
    assert run.start().step == 2 and run.files()["main.py"] == b"mended"


def test_logs_neither_resume_nor_hold_up_a_copy(make):
    run = make()
    run.start()
    run.write(0, "meta.pkl", b"before the first step")
    with open(run.roots[0] / "open.txt", "w") as kept_open:
        for _ in range(4):
            run.step()
            print("loss", file=kept_open, flush=True)
            for name in "tb/events.out.tfevents.1", "curve", "metrics.csv":
                run.write(0, name, b"1\n", "ab")
            run.write(0, "sample.png", b"picture")
        run.step()
        assert run.start() is None
        assert "curve" not in run.files()       # it might keep the program from starting afresh
        (aside,) = run.roots[0].parent.glob("*.set-aside/*/curve")
        assert aside.read_bytes() == b"1\n" * 4
        run.step(times=7)
        run.write(0, "ckpt.pt", b"saved")
        run.step()
        assert run.await_copy(7).entries["open.txt"].kind == entries.LOG


@pytest.mark.parametrize("saves", [False, True])
def test_a_save_behind_a_link_out_of_the_folder_gets_a_notice(make, tmp_path_factory, saves):
    run, outside = make(), tmp_path_factory.mktemp("outside")
    (outside / "base.pt").touch()
    os.utime(outside / "base.pt", (0, 0))
    saved_once(run)
    (run.roots[0] / "latest.pt").symlink_to("rank0.pt")
    (run.roots[0] / "scratch").symlink_to(outside)
    (outside / ("model.pt" if saves else "debug.log")).touch()
    run.stop_copying()
    if saves:
        assert "scratch/model.pt at site" in run.link.notices["folder_incomplete"]
    else:
        assert not run.link.notices


def test_an_open_file_holds_up_the_copy_with_a_notice(make, monkeypatch):
    run = make()
    old = saved_once(run)
    run.stop_copying()
    for _ in range(2):
        run.copies[0]._running[0]._check_starved()
    assert not run.link.notices
    run.start()
    run.step()
    with open(run.roots[0] / "rank0.pt", "wb", buffering=0) as file:
        file.write(b"half")
        run.step(times=4)
        monkeypatch.setattr(copier, "STARVED_S", 0)
        harness.wait_for(lambda: run.link.notices, 60, 0.01)
        assert "rank0.pt is open" in run.link.notices["folder_not_copied"]
    run.start()
    assert run.files() == old


def test_a_distributed_checkpoint_needs_its_metadata(make):
    run = make()
    old = saved_once(run)
    run.write(1, "dcp/__1_0.distcp", b"shard")
    run.step(times=2)
    run.start()
    assert run.files() == old


def test_a_program_that_overwrites_faster_than_the_copy_is_held(make, monkeypatch):
    run, read = make((1,)), disk.read
    monkeypatch.setattr(disk, "read", lambda *arguments: time.sleep(0.2) or read(*arguments))
    run.start()

    def trained():
        run.step()
        run.write(0, "ckpt.pt", b"%d" % run.steps[0])
        return run.link.steps
    harness.wait_for(trained, 60, 0.005)
    step = run.start().step
    assert run.files() == {"ckpt.pt": b"%d" % step}


@pytest.mark.parametrize("is_blind", [False, True])
def test_without_inotify(make, monkeypatch, is_blind):
    if is_blind:
        monkeypatch.setattr(changes.Changes, "_add",
                            lambda self, *_: setattr(self, "is_blind", True) or -1)
    run = make()
    run.start()
    run.step(times=3)
    run.write(1, "ckpt.pt", b"saved")
    run.barrier()
    assert run.files() == {"ckpt.pt": b"saved"}
    run.step()
    assert "ckpt.pt" in run.await_copy(3).entries
    assert list(run.link.notices) == ["folder_unwatched"] * is_blind


def test_a_rank_hears_of_a_save_on_another_node(make, monkeypatch):
    """As on NFS, the first node sees only its own new folder, and the second only its own file."""
    run, note = make((2, 1), has_nodes=True), changes.Changes._note
    run.start()
    first, last = (run.copies[rank]._keeper._nodes.own._changes for rank in (0, 2))
    monkeypatch.setattr(changes.Changes, "_note", lambda self, *event: (
        self is last or (self is first) != event[-1].endswith(".pt")) and note(self, *event))
    run.step(times=3)
    (run.roots[0] / "save").mkdir(parents=True)
    run.barrier()
    run.write(0, "save/rank1.pt", b"saved")
    run.watchers[2].board.reach(run.watchers[0].board.clock())
    assert run.files() == {"save/rank1.pt": b"saved"}
    run.write(0, "save/more.pt", b"saved")
    run.step(1, 0, 2)
    assert "save/more.pt" in run.await_copy(3).entries


def test_barriers_deliver_files_renames_and_deletions(make):
    run = make((1, 1, 1))
    run.start()
    (run.roots[0] / "tmp").mkdir(parents=True)
    run.barrier()
    (run.roots[1] / "tmp/shard.pt").write_bytes(LARGE)
    run.barrier(0, 1)
    assert run.read(0, "tmp/shard.pt") == LARGE
    (run.roots[0] / "tmp").rename(run.roots[0] / "done")
    run.barrier()
    assert run.files() == {"done/shard.pt": LARGE} and os.listdir(run.roots[2]) == ["done"]
    assert sum(run.world.sent_bytes.values()) < 2.1 * len(LARGE)
    shutil.rmtree(run.roots[2] / "done")
    run.write(2, "done", b"now a file")
    for site in range(3):
        run.write(site, "turns.jsonl", b"%d" % site, "ab")
        run.barrier()
    assert run.files() == {"done": b"now a file", "turns.jsonl": b"012"}
    shutil.rmtree(run.roots[1])
    run.barrier()
    assert not any(root.exists() for root in run.roots)


def test_a_folder_takes_the_files_of_other_sites_along(make):
    run = make()
    run.start()
    for name in "deleted", "renamed":
        run.step()
        for site in 0, 1:
            run.write(site, f"{name}/{site}.pt", name.encode())
    run.step()
    shutil.rmtree(run.roots[0] / "deleted")
    (run.roots[0] / "renamed").rename(run.roots[0] / "best")
    run.step()
    run.write(1, "final.pt", b"end")
    assert run.finish() == 4
    assert run.files() == {"best/0.pt": b"renamed", "best/1.pt": b"renamed", "final.pt": b"end"}
    run.copy(4, "b").unpack(run.folder / "unpacked")
    assert files_in(run.folder / "unpacked") == run.files()
    assert not run.link.notices


def test_only_different_state_is_a_conflict(make):
    run = make()
    run.start()
    run.step()
    for site in 0, 1:
        run.write(site, "ckpt.pt", b"equal")
        for name in "train.log", "metrics.csv", "hparams.yaml", "1.jsonl", "2.jsonl":
            run.write(site, name, b"%d" % site)
    run.barrier()
    assert {text.split()[5] for text in run.link.texts if "several sites write" in text} == {
        "1.jsonl", "hparams.yaml", "metrics.csv"}
    run.finish()
    assert set(run.files().values()) == {b"equal", b"0"}
    assert run.aside(1) == dict.fromkeys(
        ["train.log", "metrics.csv", "hparams.yaml", "1.jsonl", "2.jsonl"], b"1")
    run.start()
    run.step()
    for site in 0, 1:
        run.write(site, "ckpt.pt", b"%d" % site)
    with pytest.raises(WorldLost):
        run.barrier()
    for _ in "a call", "a copy":
        (failure, *_) = harness.wait_for(lambda: run.link.failures, 60, 0.01)
        assert "sites a and b have different files ckpt.pt" in failure
        assert run.start().step == 1 and run.files()["ckpt.pt"] == b"equal"
        run.step()
        for site in 0, 1:
            run.write(site, "ckpt.pt", b"%d" % site)
        run.step()


def test_a_damaged_copy_is_replaced_or_named(make):
    run = make()
    old = saved_once(run)

    def damage(site):
        for path in run.copy(2, site).folder.glob("state-pack-*"):
            path.write_bytes(path.read_bytes().upper())
    damage("a")
    assert run.start().step == 2 and run.files() == old
    assert "pack-" in run.link.notices["checkpoint_damaged"]
    damage("a"), damage("b")
    for _ in range(2):
        with pytest.raises(ViaductError, match="no site has a checkpoint that can be read"):
            run.start()
    assert run.files() == old


def test_a_folder_that_holds_the_run_directory_is_refused(make):
    run = make((1,))
    run.roots = [run.folder]
    with pytest.raises(ViaductError, match="holds the run directory"):
        run.start()


def test_a_file_is_never_in_memory(make, monkeypatch):
    monkeypatch.setattr("viaduct.common.chunks.WINDOW_BYTES_MAX", 1 << 20)
    run = make()
    run.start()
    run.write(0, "large.pt", b"")
    os.truncate(run.roots[0] / "large.pt", 48 << 20)
    tracemalloc.start()
    run.finish()
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak_bytes < 24 << 20 and (run.roots[1] / "large.pt").stat().st_size == 48 << 20


def test_several_calls_of_optimizers_make_one_step():
    class Optimizer:
        param_groups = ({"params": []},)

    steps, outer, inner, first = attach.Steps(), Optimizer(), Optimizer(), channel.steps()
    for _ in range(3):
        steps.before(outer)
        for parameter in "ab":      # as DeepSpeed does
            inner.param_groups = [{"params": [parameter]}]
            steps.before(inner)
            steps.after(inner)
        steps.after(outer)
    assert channel.steps() == first + 3


def test_a_copy_can_be_unpacked_but_not_merged(make, monkeypatch):
    run = make()
    files = saved_once(run)
    run.kill()
    monkeypatch.delenv("VIADUCT_RUN")
    advice = harness.viaduct("ckpt", "show", run.copy(2).folder).stdout.split("files: viaduct ")[1]
    assert harness.viaduct(*advice.split()[:3], run.folder / "advised").returncode == 0
    assert files_in(run.folder / "advised") == files
    result = subprocess.run([harness.PROGRAM, "ckpt", "merge", run.copy(2).folder,
                             run.copy(2, "b").folder, "--out", run.folder / "merged"],
                            capture_output=True, text=True, check=False)
    assert result.returncode and "checkpoint.folder" in result.stderr


def test_other_arguments_stay(tmp_path):
    arguments = ["--targets=.*proj", "data/*.bin", '{"a": "*"}', "--resume"]
    assert resume.expand(arguments, tmp_path, {}) == arguments


def test_paths_in_exceptions(tmp_path):
    path = str(tmp_path / "out")
    for error in (FileNotFoundError(2, "gone", path), OSError(f"Can't load the model of '{path}'."),
                  RuntimeError(f"Parent directory {path} does not exist.")):
        assert missing.named_paths(error)[0] == path
    assert not missing.named_paths(ValueError(f"{path} has the wrong shape"))
    assert not missing.named_paths(RuntimeError("out of memory, and no free block was found"))
    assert not missing.named_paths(RuntimeError("the output of a kernel was not found"))


def test_fuzzed_indices_are_refused_or_stay_inside(make, monkeypatch):
    monkeypatch.setattr("viaduct.torchrun.folder.contents.staging.PIECE_BYTES_MIN", 1 << 20)
    run = make((1,))
    run.write(0, "d/f", LARGE)
    (run.roots[0] / "l").symlink_to("..")
    run.start()
    text = (run.copy(0).folder / stored.INDEX).read_bytes()
    rng, accepted = random.Random(1), 0
    odd = ["../f", "/f", "l/f", "d/../../f", "d//f", "", ".", "\0", "\ud800", "n" * 256, "link",
           "gone", "d/g", -1, 1 << 70, 1.5, None, True, [], {}]
    for _ in range(4000):
        value = json.loads(text)
        table = rng.choice([value[0], *value[2:]])
        key = rng.choice(sorted(table))
        if rng.random() < 0.5:
            table[str(rng.choice(odd))] = table.pop(key)
        else:
            table[key][rng.randrange(len(table[key]))] = rng.choice(odd)
        data = bytearray(json.dumps(value).encode())
        if rng.random() < 0.3:
            data[rng.randrange(len(data))] = rng.randrange(256)
        try:
            index = stored.decode_index(entries.loads(data))
        except entries.Malformed:
            continue
        accepted += 1
        for path in entries.present(index.entries).keys() - {"."}:
            assert (run.roots[0] / path).parent.resolve().is_relative_to(run.roots[0])
        assert not any("/" in location.blob for location in index.locations.values())
    assert 100 < accepted < 2000


def test_a_restart_sets_nothing_aside_that_the_program_has_replaced(make):
    run = make()
    run.start()
    run.step(times=2)
    for path in "ckpt.pt", "step-2/model.pt", "edited.pt":
        run.write(0, path, b"old")
    run.step()
    run.await_copy(2)
    run.start()     # now the other site has them too
    run.step(times=2)
    shutil.rmtree(run.roots[0] / "step-2")
    run.write(0, "ckpt.pt", b"newer")
    run.step()
    run.await_copy(4)
    run.kill()
    run.write(1, "edited.pt", b"by the user")
    assert run.start().step == 4
    assert run.files() == {"ckpt.pt": b"newer", "edited.pt": b"old"}
    assert (run.aside(0), run.aside(1)) == ({}, {"edited.pt": b"by the user"})
    assert not list(run.folder.glob("*/out*/**/step-2"))


@pytest.mark.parametrize("reads", [False, True])
def test_a_scan_of_a_shared_disk_is_no_resume(make, reads):
    run = make(disks="aa")
    saved_once(run)
    run.start()
    run.step(1)
    if reads:
        (run.roots[0] / "rank0.pt").read_bytes()
    run.copies[0].handlers["first_step"]()
    assert ("not_resumed" in run.link.notices) != reads


def test_a_restart_deletes_nothing_behind_a_link(make):
    run = make()
    run.start()
    run.step(times=2)
    run.write(0, "step-2/model.pt", b"old")
    run.barrier()
    run.step(times=2)
    run.await_copy(2)
    archive = (run.roots[0] / "step-2").rename(run.folder / "archive")
    (run.roots[0] / "step-2").symlink_to(archive)
    run.write(0, "step-4/model.pt", b"new")
    run.step(times=2)
    run.await_copy(4)
    run.start()
    assert files_in(archive) == {"model.pt": b"old"}


def test_a_restart_keeps_the_last_save_of_a_rank_with_fewer_steps(make):
    run = make()
    run.start()
    for epoch in 1, 2, 3:
        run.step(times=2, calls=2 * epoch)
        run.step(0, times=3, calls=2 * epoch + 1)
        run.await_polls()
        for site in 0, 1:
            run.write(site, f"epoch{epoch}/rank{site}.pt", b"%d %d" % (epoch, site))
        run.barrier()
    run.start()
    assert {"epoch3/rank0.pt", "epoch3/rank1.pt"} <= run.aside(1).keys()


def test_rows_that_each_site_writes_in_its_own_order_are_not_doubled(make):
    run = make()
    run.start()
    run.write(0, "train.jsonl", b"1\n2\n3\n")
    run.write(1, "train.jsonl", b"3\n1\n2\n")
    run.barrier()
    assert [len(files_in(root)["train.jsonl"]) for root in run.roots] == [6, 6]
    assert "write train.jsonl" in run.link.notices["folder_differs"]


def test_a_site_whose_part_of_a_save_looks_like_a_report_goes_back_too(make):
    run = make()
    run.start()
    for save in 1, 2, 3:
        run.step(times=2)
        run.write(0, "model.pt", b"%d" % save)
        run.write(1, "samples_seen.json", b"%d0" % save)
        if save == 3:
            run.stop_copying()
        run.step(times=2)
        if save < 3:
            run.await_copy(4 * save - 2)
    run.write(1, "samples_seen.json", b"40")
    run.start()
    assert run.files() == {"model.pt": b"2", "samples_seen.json": b"20"}
