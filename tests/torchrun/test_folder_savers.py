"""Saves beside the training, doubtful files, and saves that no step has followed. No torch."""
import concurrent.futures
import contextlib
import multiprocessing
import os
import random
import shutil
import subprocess
import sys
import threading

import harness
import pytest

from viaduct.errors import ViaductError
from viaduct.torchrun.folder.copying import copier
from viaduct.torchrun.folder.exchange.journal import Count
from viaduct.torchrun.folder.files import entries, stored
from viaduct.torchrun.folder.live import board, timeline
from viaduct.torchrun.folder.program import jobs, writes
from viaduct.torchrun.folder.saves import doubtful, savers
from viaduct.torchrun.folder.start import going_back

BEGINS = []     # the Background of the rank that begins jobs now
SAVERS = []
FIRST = {"model.pt": b"2", "optimizer.pt": b"2"}


@pytest.fixture(scope="module", autouse=True)
def hooks():
    owners = ((threading.Thread, "start"), (concurrent.futures.ThreadPoolExecutor, "submit"),
              (multiprocessing.process.BaseProcess, "start"), (subprocess.Popen, "__init__"))
    with pytest.MonkeyPatch.context() as patch:
        for owner, name in owners:
            patch.setattr(owner, name, getattr(owner, name))
        jobs.install(lambda: next(iter(BEGINS), None))
        yield


@pytest.fixture(autouse=True)
def ends_savers():
    yield
    while SAVERS:
        SAVERS.pop().end()


@contextlib.contextmanager
def at(run, rank=0):
    BEGINS.append(run.watchers[rank].background)
    try:
        yield
    finally:
        BEGINS.clear()


def saved(run, step, files, site=0):
    run.step(times=step - run.steps[0])
    for path, data in files.items():
        run.write(site, path, data)
    run.step()


def is_doubted(run, path, site=0):
    """Asks as the preloaded library does. The spec accepts the stop, so the call returns."""
    run.link.notices.pop("file_in_doubt", None)
    run.read(site, path)
    run.watchers[run.places[0].ranks_of(site)[0]].board.ask(
        "read", (run.roots[site] / path).stat().st_ino)
    return path in run.link.notices.get("file_in_doubt", "")


class Saver:
    """Writes one file for each order, and ends at None."""

    def __init__(self, run, begin, site=0):
        self._orders, self._done = multiprocessing.SimpleQueue(), multiprocessing.Semaphore(0)
        self._root, self._parent = run.roots[site], run.parents[site]
        self._root.mkdir(exist_ok=True)
        SAVERS.append(self)
        with at(run, site):
            self._join = begin(self._work)

    def _work(self):
        while order := self._orders.get():
            if order == "fail":
                raise OSError("the disk is full")
            writes.note(self._parent, order[0])
            (self._root / order[0]).write_bytes(order[1])
            self._done.release()

    def write(self, path, data):
        self._orders.put((path, data))
        assert self._done.acquire(timeout=60)

    def end(self, order=None):
        self._orders.put(order)
        self._join()


def in_thread(job):
    (thread := threading.Thread(target=job, daemon=True)).start()
    return thread.join


def in_pool(job):
    return concurrent.futures.ThreadPoolExecutor(1).submit(job).exception


def in_process(job):
    (process := multiprocessing.get_context("fork").Process(target=job, daemon=True)).start()
    return process.join


BEGINNINGS = in_thread, in_pool, in_process


@pytest.mark.parametrize("begin", BEGINNINGS)
@pytest.mark.parametrize("ends", [False, True])
def test_a_save_counts_when_its_job_has_ended(make, begin, ends):
    run = make()
    run.start()
    saved(run, 2, FIRST)
    run.await_copy(2)
    run.step()
    saver = Saver(run, begin)
    for path in list(FIRST)[:1 + ends]:
        run.step(times=2)
        saver.write(path, b"4")
        run.step(times=2)
        run.await_polls()
    if ends:
        saver.end()
        run.step()
    step = 4 if ends else 2     # at which the job has begun
    assert run.start().step == step and set(run.files().values()) == {b"%d" % step}
    assert not any(is_doubted(run, path) for path in FIRST)


@pytest.mark.parametrize("begin", BEGINNINGS)
@pytest.mark.parametrize("first", ["another rank's job", "the thread that trains"])
def test_a_job_that_has_not_opened_a_file_is_awaited(make, begin, first):
    run = make()
    run.start()
    run.step(times=2)
    if first == "the thread that trains":   # the copy remembers the function
        (saver := Saver(run, begin)).write("model.pt", b"2")
        saver.end()
    else:
        run.write(0, "model.pt", b"2")
    saved(run, 2, {"shard.pt": b"2"}, 1)
    run.await_copy(2)
    run.start()
    run.step(times=2)
    Saver(run, begin)
    if first == "the thread that trains":
        run.write(1, "shard.pt", b"4")
    else:
        (saver := Saver(run, begin, 1)).write("shard.pt", b"4")
        saver.end()
    run.step(times=3)
    run.await_polls()
    assert run.start().step == 2 and set(run.files().values()) == {b"2"}


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("begin", BEGINNINGS)
def test_the_files_of_a_failed_job_are_doubtful(make, begin):
    run = make()
    run.start()
    saved(run, 2, FIRST)
    (saver := Saver(run, begin)).write("model.pt", b"half")
    saver.end("fail")
    run.step()
    run.start()
    assert is_doubted(run, "model.pt") and not is_doubted(run, "optimizer.pt")


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("rest", ["the thread that trains", "another rank's job", "a later job",
                                  "nobody", "the next save"])
def test_a_job_that_fails_before_it_writes_puts_the_rest_of_its_save_in_doubt(make, rest):
    run = make()
    run.start()
    run.step(times=2)
    (saver := Saver(run, in_thread)).write("optimizer.pt", b"2")
    saver.end()
    saved(run, 2, {"model.pt": b"2"})
    run.await_copy(2)
    run.step()
    Saver(run, in_thread).end("fail")
    if rest.endswith("job"):
        (saver := Saver(run, in_thread, int("rank" in rest))).write("model.pt", b"4")
        saver.end()
    elif rest != "nobody":
        saved(run, 4 + (rest == "the next save"), {"model.pt": b"4"})
    run.step()
    run.start()
    assert is_doubted(run, "model.pt") == (rest not in ("nobody", "the next save"))


@pytest.mark.parametrize("begin", [in_thread, in_process])
@pytest.mark.parametrize("is_late", [False, True])
def test_the_files_of_a_writer_that_lives_on_are_doubtful(make, begin, is_late):
    run = make()
    run.start()
    run.step(times=is_late)
    saver = Saver(run, begin)
    saved(run, 2, {"own.pt": b"2"})
    for path in "shard-0.pt", "shard-1.pt", "train.log", "plot.png":
        saver.write(path, b"2")
    run.step(times=1 + savers.AWAITED_STEPS_MIN * is_late)
    run.await_copy(3)
    assert "marker" in run.link.notices["save_in_background"]
    for _ in range(2):      # a later copy keeps the doubt
        run.start()
        assert {path for path in run.files() if is_doubted(run, path, 1)} == {
            "shard-0.pt", "shard-1.pt"}
        saved(run, run.steps[0] + 1, {"own.pt": b"later"})
        run.await_copy(run.steps[0] - 1)
    (run.roots[0] / "shard-0.pt").rename(run.roots[0] / "shard-2.pt")
    run.write(0, "shard-1.pt", b"by the thread that trains")
    assert not is_doubted(run, "shard-1.pt")
    is_doubted(run, "shard-2.pt")
    assert "shard-0.pt, but its writer" in run.link.notices["file_in_doubt"]


@pytest.mark.parametrize("proof", ["marker", ".metadata", "renamed folder", "end", "overwritten"])
def test_a_later_proof_makes_the_files_sure(make, proof):
    run = make(marker="save/done" * (proof == "marker"))
    run.start()
    saver, folder = Saver(run, in_thread), "draft" if proof == "renamed folder" else "save"
    (run.roots[0] / folder).mkdir()
    run.step(times=2)
    saver.write(f"{folder}/model.pt", b"2")
    run.step(times=2)
    run.await_polls()
    {"marker": lambda: saver.write("save/done", b""),
     ".metadata": lambda: saver.write("save/.metadata", b""),
     "renamed folder": lambda: (run.roots[0] / folder).rename(run.roots[0] / "save"),
     "overwritten": lambda: run.write(0, "save/model.pt", b"4"), "end": saver.end}[proof]()
    run.step()
    assert run.start() and not any(is_doubted(run, path) for path in run.files())


@pytest.mark.parametrize("begin", BEGINNINGS)
@pytest.mark.parametrize("is_live", [False, True], ids=["after the kill", "during the training"])
def test_logs_go_back_to_the_beginning_of_a_saving_job(make, begin, is_live):
    run = make()
    run.start()
    if not is_live:
        run.stop_copying()
    for step in range(1, 7):
        run.step()
        run.write(1, "used.jsonl", b"%d\n" % step, "ab")
        if step == 2:
            saver = Saver(run, begin)
        elif step == 4:
            saver.write("model.pt", b"2")
            saver.write("history.csv", b"a part of the save\n")
            saver.end()
    if is_live:
        run.await_copy(2)
    assert run.start().step == 2 and run.files() == {
        "model.pt": b"2", "history.csv": b"a part of the save\n", "used.jsonl": b"1\n2\n"}
    assert not any(is_doubted(run, path) for path in run.files())
    assert run.aside(1)["used.jsonl"].endswith(b"6\n")


def test_a_save_into_the_folder_of_an_earlier_job_keeps_its_logs(make):
    def save():
        run.write(0, "draft/model.pt", b"2")
        writes.note(run.parents[0], "last")
        (run.roots[0] / "draft").rename(run.roots[0] / "last")

    run = make()
    run.start()
    for step in range(1, 8):
        run.step()
        run.write(0, "used.jsonl", b"%d" % step, "ab")
        if step == 2:
            with at(run):
                in_thread(save)()
        elif step == 6:
            run.write(0, "last/model.pt", b"6")
    assert run.start().step == 6 and run.files() == {"last/model.pt": b"6", "used.jsonl": b"123456"}


def test_logs_are_doubtful_if_nothing_shows_when_a_save_has_begun(make):
    run = make(marker="done", logs=["curve.csv"])
    run.start()
    saver = Saver(run, in_thread)
    run.step(times=2)
    for path in "used.jsonl", "curve.csv", "train.log":
        run.write(0, path, b"2\n", "ab")
    for path in "model.pt", "done":
        saver.write(path, b"1")
    run.step()
    run.start()
    assert [path for path in run.files() if is_doubted(run, path, 1)] == ["used.jsonl"]


@pytest.mark.parametrize("mode", ["ab", "wb"])
@pytest.mark.parametrize("is_polled", [True, False])
def test_a_long_saving_job_gets_its_logs_or_doubts_them(make, monkeypatch, is_polled, mode):
    monkeypatch.setattr(timeline, "RECENT", 2)
    run = make((1,))
    run.start()
    if not is_polled:
        run.stop_copying()
    for step in range(1, 12):
        run.step()
        run.write(0, "used.jsonl", b"%d\n" % step, mode)
        if step == 2:
            saver = Saver(run, in_thread)
        elif step == 3 and is_polled:
            run.await_polls()
    changes = run.copies[0]._keeper._timeline._changes
    harness.wait_for(lambda: len(changes["used.jsonl"]) < 8, 60, 0.01)
    saver.write("model.pt", b"2")
    saver.end()
    run.step()
    if is_polled:
        run.await_copy(2)
    assert run.start().step == 2 and is_doubted(run, "used.jsonl") != is_polled
    assert run.files()["used.jsonl"].endswith(b"2\n" if is_polled else b"11\n")


@pytest.mark.parametrize("last_file", ["done", "DONE"])
def test_a_marker_that_a_queue_never_writes_is_named(make, last_file):
    run = make(marker="done")
    run.start()
    saver = Saver(run, in_thread)
    for number in range(4):
        (run.roots[0] / str(number)).mkdir()
        for name in "shard-0.pt", "shard-1.pt", last_file:
            run.step()
            run.await_polls()
            saver.write(f"{number}/{name}", b"1")
    told = run.link.notices.get("folder_not_copied", "")
    assert ("checkpoint.marker" in told) == (last_file != "done")


@pytest.mark.parametrize("order", ["save, then list", "list, then save"])
@pytest.mark.parametrize("resume", ["read, append", "append", "read, step, append",
                                    "append, read, look"])
def test_a_list_that_leads_each_step_stops_a_resume_that_reads_it(make, order, resume):
    run = make(stops=["file_in_doubt"])
    run.start()
    run.step(times=2)
    paths = ["model.pt", "used.jsonl"][::1 if order.startswith("save") else -1]
    for time_s, path in enumerate(paths, 1):
        run.write(0, path, b"2\n", "ab")
        os.utime(run.roots[0] / path, (time_s, time_s))
    run.step()
    run.start()
    for action in resume.split(", "):
        {"read": lambda: is_doubted(run, "used.jsonl", 1), "step": run.step,
         "look": run.copies[1]._keeper.look,
         "append": lambda: run.write(1, "used.jsonl", b"3\n", "ab")}[action]()
    saved(run, 4, {"model.pt": b"4"})
    stops = (order, resume) == ("save, then list", "read, append")
    assert ("file_in_doubt" in run.link.notices) == stops
    assert run.start().step == (2 if stops else 4)


def with_late_log(make):
    run = make(stops=["file_in_doubt"])
    run.start()
    run.step(times=2)
    for path in "model.pt", "metrics.csv":
        run.write(0, path, b"2\n", "ab")
    run.step()
    run.start()
    return run


def test_a_resume_with_no_step_left_may_read_and_extend_its_log(make):
    run = with_late_log(make)
    is_doubted(run, "metrics.csv")
    run.write(0, "metrics.csv", b"test\n", "ab")
    run.finish()
    assert "file_in_doubt" not in run.link.notices
    assert run.files()["metrics.csv"] == b"2\ntest\n"


def test_a_logger_that_could_read_its_file_stops_no_resume(make):
    run = with_late_log(make)
    run._ask(0, "append", (run.roots[0] / "metrics.csv").stat().st_ino)
    run.write(0, "metrics.csv", b"resumed\n", "a+b")
    saved(run, 4, {"model.pt": b"4"})
    assert "file_in_doubt" not in run.link.notices
    assert run.start().step == 4


def test_only_a_path_vouches_for_a_doubtful_save(make, tmp_path):
    run = make((1,))
    run.start()
    saver = Saver(run, in_thread)
    for path in "a.pt", "b.pt":
        run.step()
        saver.write(path, b"1")
        run.write(0, "used.jsonl", b"1\n", "ab")
        run.step()
        run.await_copy(run.steps[0] - 1)
    with pytest.raises(ViaductError, match="give its path"):
        going_back.find(tmp_path / "run", run.roots[0], "1")
    found = going_back.find(tmp_path / "run", run.roots[0], str(run.roots[0] / "b.pt"))
    run.stop()
    going_back.write(found, run.roots[0], 1, tmp_path / "chosen")
    shutil.rmtree(target := tmp_path / "run/ckpt/a/step-00000003")
    (tmp_path / "chosen").rename(target)
    run.start()
    assert not is_doubted(run, "b.pt") and is_doubted(run, "used.jsonl")
    run.step()
    assert not is_doubted(run, "used.jsonl")


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_save_from_the_folder_doubts_the_later_lines_there(make, tmp_path, is_edited):
    run = make((1,))
    run.start()
    run.step(times=2)
    run.write(0, "used.jsonl", b"2\n", "ab")
    saved(run, 2, {"save-2/model.pt": b"2"})
    run.await_copy(2)
    run.write(0, "used.jsonl", b"3\n", "ab")
    run.step()
    run.stop()
    if is_edited:
        (run.roots[0] / "save-2/notes.md").write_bytes(b"the best so far")
    found = going_back.find(tmp_path / "run", run.roots[0], str(run.roots[0] / "save-2"))
    going_back.write(found, run.roots[0], 1, tmp_path / "chosen")
    copy = stored.Copy(tmp_path / "chosen")
    assert copy.label["savers"] == found.source.label["savers"]
    assert copy.label["has_later_logs"] == (copy.entries["used.jsonl"].size_bytes > 2) == is_edited


def test_a_reader_of_the_records_knows_when_it_has_missed_some(tmp_path, monkeypatch):
    monkeypatch.setattr(writes, "RENEWED_BYTES", 1)
    owner, other = writes.Reader(tmp_path), writes.Reader(tmp_path, False)
    for paths, found in ("a", "a"), ("b", "b"), ("cd", ".c"):
        for path in paths:
            writes.note(tmp_path, path)
            assert [each.path for each in owner.take()] == [path]
        assert "".join(each.path for each in other.take()) == found


@pytest.mark.parametrize("is_seen", [True, False])
def test_a_shell_script_is_one_job(make, is_seen):
    run = make()
    run.start()
    saved(run, 2, FIRST)
    run.await_copy(2)
    code = ("import sys; from viaduct.torchrun.folder.program import writes; "
            "writes.note(sys.argv[1], 'model.pt'); open(sys.argv[2], 'w').write('3')")
    with at(run) if is_seen else contextlib.nullcontext():
        child = subprocess.Popen(
            ["sh", "-c", '"$@"; echo; read line', "sh", sys.executable, "-c", code, run.parents[0],
             run.roots[0] / "model.pt"], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            cwd=harness.ROOT / "python")
    child.stdout.readline()
    run.step(times=3)
    run.await_polls()
    assert run.copies[0].step == 2 if is_seen else doubtful.EXTRA in run.await_copy(3).extras
    run.link.steps.clear()
    child.communicate(b"\n")
    run.step()
    assert not run.await_copy(3).extras


@pytest.mark.parametrize("begin", BEGINNINGS)
def test_jobs_that_write_no_state_hold_up_no_copy(make, begin):
    run = make()
    run.start()
    run.step(times=2)
    logger = Saver(run, begin)
    for path in "events.out.tfevents.1", "metrics.json", "plot.png":
        logger.write(path, b"1")
    saved(run, 2, FIRST)
    assert not run.await_copy(2).extras and not run.link.notices


def test_the_workers_of_a_loader_hold_up_no_copy(make):
    def as_worker(job):
        def loop():
            job()
        loop.__module__ = "torch.utils.data._utils.worker"
        return in_process(loop)

    run = make()
    run.start()
    run.step(times=2)
    Saver(run, as_worker).write("cache.npy", b"1")
    saved(run, 2, FIRST)
    run.await_copy(2)


def test_a_signal_inside_a_step_makes_no_cut_of_half_a_save(make):
    def handler():
        run.watchers[0].before_end()
        raise SystemExit

    run = make()
    run.start()
    run.step(times=2)
    run.write(0, "shard-0.pt", b"2")
    saved(run, 2, {"shard-1.pt": b"2"}, 1)
    run.await_copy(2)
    run.step()
    for site in 0, 1:
        run.write(site, f"shard-{site}.pt", b"4")
    run.step(1)
    with pytest.raises(SystemExit):
        run.watchers[0].before_step(4, on_save=handler)
    run.start()
    assert set(run.files().values()) == {b"2"}


def test_a_stop_lets_no_reader_go_on(make):
    run = make(stops=["file_in_doubt"])
    run.start()
    saver = Saver(run, in_thread)
    run.step(times=2)
    saver.write("model.pt", b"2")
    run.step()
    run.start()
    (reader := threading.Thread(target=is_doubted, args=(run, "model.pt"), daemon=True)).start()
    assert "its path" in harness.wait_for(lambda: run.link.notices.get("file_in_doubt"), 60, 0.01)
    run.await_polls()
    assert reader.is_alive()


# ---- saves that no step has followed ----
SAVE = {"save-2/model.pt": b"m" * 100, "save-2/rng-0.pt": b"r", "save-2/rng-1.pt": b"r"}
NEXT = {path.replace("save-2", "save-5"): data.upper() for path, data in SAVE.items()}


def rests(run, files, ranks=(0, 1)):
    """Saves after step 5, and lets these ranks outlive that."""
    run.step(times=5 - run.steps[0])
    for path, data in files.items():
        run.write(int("rng-1" in path), path, data)
    run.barrier()
    batches = [copies._keeper.position()[0] for copies in run.copies]
    for rank in ranks:
        words = run.watchers[rank].board.words
        harness.wait_for(lambda: words[board.STATE] == 2 * batches[rank], 60, 0.01)  # noqa: B023
        for _ in range(2):
            run.watchers[rank].rests.look()


@pytest.mark.parametrize(("files", "step"), [
    (NEXT, 5), ({**NEXT, "metrics.json": b"{}", "eval.log": b"1"}, 5),
    (dict(list(NEXT.items())[:2]), 2), ({**NEXT, "save-5/model.pt": b"M" * 90}, 2),
    ({**NEXT, "best/model.pt": b"M"}, 2)])
@pytest.mark.parametrize("is_live", [False, True], ids=["after the kill", "during the rest"])
def test_a_save_like_the_one_before_needs_no_step(make, monkeypatch, files, step, is_live):
    monkeypatch.setattr(copier, "REST_POLLS", 0 if is_live else 10 ** 9)
    run = make()
    run.start()
    saved(run, 2, SAVE)
    run.await_copy(2)
    rests(run, files)
    run.await_polls()
    assert run.copies[1].step == (step if is_live else 2)
    assert run.start().step == step
    assert ("save-5/model.pt" in run.files()) == (step == 5)


@pytest.mark.parametrize("lacks", ["an earlier save", "a living rank", "own state", "new files",
                                   "the last byte"])
def test_what_a_save_without_a_step_needs(make, monkeypatch, lacks):
    monkeypatch.setattr(copier, "REST_POLLS", 0)
    run = make()
    run.extras.update({"momentum": lambda: [b"1"]} if lacks == "own state" else {})
    run.start()
    if lacks != "an earlier save":
        saved(run, 2, SAVE)
        run.await_copy(2)
    if lacks == "new files":
        run.step(times=2)
        (run.roots[0] / "save-2").rename(run.roots[0] / "save-3")
    if lacks == "the last byte":
        try:
            raise OSError("the disk is full")
        except OSError:     # the program cleans up for a while
            rests(run, {**NEXT, "save-5/model.pt": b"M" * 99})
    else:
        rests(run, {} if lacks == "new files" else NEXT, [0] + [1] * (lacks != "a living rank"))
    run.await_polls()
    restored = run.start()
    assert (restored.step if restored else 0) == (0 if lacks == "an earlier save" else 2)
    assert "resume with `--from` and its path" in run.link.notices["folder_set_aside"]


def test_the_next_step_completes_an_early_copy(make, monkeypatch):
    monkeypatch.setattr(copier, "REST_POLLS", 0)
    run = make()
    run.start()
    saved(run, 2, SAVE)
    run.await_copy(2)
    rests(run, NEXT)
    assert run.await_copy(5).label["is_early"]
    run.link.steps.clear()
    run.write(0, "done.jsonl", b"5\n", "ab")
    run.step()
    assert "done.jsonl" in run.await_copy(5).entries and not run.copy(5).label["is_early"]


@pytest.mark.parametrize("restarts", [False, True])
def test_an_early_copy_is_not_taken_for_the_last_one_without_nan(make, monkeypatch, restarts):
    monkeypatch.setattr(copier, "REST_POLLS", 0)
    run = make(keep=1)
    run.start()
    saved(run, 2, SAVE)
    run.await_copy(2)
    rests(run, NEXT)
    run.await_copy(5)
    if restarts:
        run.start()
    run.link.steps.clear()
    run.journals[0].set_checks(0, [(5, True)], 0)
    saved(run, step := 5 + restarts, {"save-6/model.pt": b"nan"} if restarts else {})
    label = run.await_copy(step).label
    assert (label["nan_step"], label["finite_step"]) == (5, 2)
    assert [path.parent.name for path in run.folder.glob("run/ckpt/a/*/kept")] == ["step-00000002"]


def test_fuzzed_doubts_and_counters_are_refused_or_sound(seed):
    dice = random.Random(seed)
    for _ in range(2000):
        data = bytearray(doubtful.encode({"a/b.pt": "half"}))
        data[dice.randrange(len(data))] = dice.choice(b'./"1[\xff')
        with contextlib.suppress(entries.Malformed):
            assert all(map(entries.is_path, doubtful.decode(bytes(data))))
        count = Count.decode(dice.randbytes(dice.randrange(400)))
        assert len(count.running) <= savers.FUNCTIONS_MAX
