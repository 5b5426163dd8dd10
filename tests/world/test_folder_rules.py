"""The spec's rules for the folder, and saves beside the training. No program runs."""
import concurrent.futures
import contextlib
import queue
import random
import subprocess
import sys
import threading

import harness
import pytest

from viaduct.errors import ViaductError
from viaduct.world import channel
from viaduct.world.folder.files import entries, names, rules
from viaduct.world.folder.program import background, writes
from viaduct.world.folder.saves import savers


@pytest.mark.parametrize(("pattern", "named", "others"), [
    ("*.txt", ["a.txt", "eval/b.txt", "c.txt/d"], ["a.txt2", "txt"]),
    ("eval/*.txt", ["eval/b.txt"], ["b.txt", "old/eval/b.txt", "eval/more/b.txt"]),
    ("cache/", ["cache", "cache/a", "run/cache/a"], ["cached"]),
    ("/cache", ["cache/a"], ["run/cache/a"]),
    ("a[12]", ["a1/b"], ["a3", "a[12]"])])
def test_a_pattern_reads_as_in_gitignore(pattern, named, others):
    assert [path for path in named + others if rules.matches(path, pattern)] == named


@pytest.mark.parametrize(("keys", "words"), [
    ("folder: out, logs: [out/a.txt]", "begins with checkpoint.folder"),
    ("folder: ./out/, marker: out/done", "begins with checkpoint.folder"),
    ("folder: out, local: [/home/me/out/a]", "looks absolute"),
    ("folder: /scratch/out/, marker: /scratch/out/done", "looks absolute"),
    ("folder: out, local: [/data/run/buf]", "looks absolute"),
    ("folder: /out, logs: [/out/a]", "looks absolute"),
    ("folder: out, state: ['~/a']", "looks absolute"),
    ("folder: /out, local: [/buf, /cache/, out/a, data/run/buf]", ""),
    ("folder: out, local: [./a]", "cannot have"),
    ("folder: out, local: ['../a']", "cannot have"), ("folder: out, state: ['**/a']", "cannot"),
    ("folder: out, state: ['']", "1 to 100 bytes"), ("marker: done", "names no folder"),
    ("folder: out, marker: .done, local: ['.*']", "matches checkpoint.marker"),
    ("folder: out, marker: 'step-*/done', local: [/step-*/]", "matches checkpoint.marker"),
    ("folder: out, marker: a/b/done, local: [b]", "matches checkpoint.marker"),
    ("folder: out, marker: done, local: [/done, a/done, done-*], logs: [done]", ""),
    ("folder: out, logs: ['*']", "matches the saves"),
    ("folder: ./saves, local: ['*.pt']", "matches --from=saves/a/*.pt"),
    ("folder: saves, logs: [/a]", "no save would count"),
    ("folder: saves, local: [best.pt, '/*.pt', b/*.pt, '*/*/*']", ""),
    ("folder: out, logs: [outs/a, /out/a], state: [a], local: [b/], marker: '*.done'", "")])
def test_a_pattern_that_cannot_match_is_refused(tmp_path, keys, words):
    (spec := tmp_path / "spec.yaml").write_text(
        "{viaduct: v1, name: a, parallel: torchrun, export: null, "
        "worker: {program: 'true', resume_args: ['--from=saves/a/*.pt']}, "
        f"sites: [{{name: a}}], checkpoint: {{{keys}}}}}")
    result = subprocess.run([harness.PROGRAM, "validate", spec], capture_output=True, text=True,
                            check=False)
    assert bool(result.returncode) == bool(words) and words in result.stderr, result.stderr


def saved(run, step, files, site=0):
    run.step(times=step - run.steps[0])
    for path, data in files.items():
        run.write(site, path, data)
    run.step()


@pytest.mark.parametrize("key", ["state", "logs"])
def test_a_restart_follows_the_kinds_of_the_spec(make, key):
    run = make(**{key: ["used.jsonl", "scores.pkl"]})
    run.start()
    saved(run, 2, {"model.pt": b"2", "used.jsonl": b"2\n", "scores.pkl": b"2\n"})
    run.await_copy(2)
    for path in "used.jsonl", "scores.pkl":
        run.write(0, path, b"3\n", "ab")
    run.start()
    lines = b"2\n" if key == "state" else b"2\n3\n"
    assert run.files() == {"model.pt": b"2", "used.jsonl": lines, "scores.pkl": lines}


@pytest.mark.parametrize("wrong", [{}, {"local": ["/data"]}, {"state": ["eval/used.jsonl"]}])
def test_a_pattern_that_has_matched_nothing_is_told_at_the_end(make, wrong):
    keys = {"local": ["buffer", "*.scratch"], "state": ["used.jsonl"], "logs": ["eval/*.pkl"]}
    run = make(**{key: patterns + wrong.get(key, []) for key, patterns in keys.items()})
    run.start()
    writes.note(run.nodes[0].rpartition("/")[0], "a.scratch")       # written, and deleted since
    saved(run, 2, {"model.pt": b"2", "used.jsonl": b"2\n"})
    run.await_copy(2)
    harness.wait_for(lambda: "a.scratch" in run.copies[0]._neighbours.own(), 60)
    (run.roots[1] / "buffer").write_bytes(b"only at this site, and by a tool that is not seen")
    run.write(0, "eval/last.pkl", b"after the last save")
    run.finish()
    assert [text.partition(",")[0] for text in run.link.texts] == [
        f"no file of checkpoint.folder has matched {patterns[0]} of checkpoint.{key}"
        for key, patterns in wrong.items()]


def test_a_later_rule_makes_state_of_a_file_that_was_a_log(make):
    run = make()
    run.start()
    saved(run, 2, {"model.pt": b"2", "used.jsonl": b"2\n"})
    run.await_copy(2)
    run.keys = {"state": ["*.jsonl"]}
    run.start()
    saved(run, 4, {"model.pt": b"4", "used.jsonl": b"4\n"})
    assert run.await_copy(4).entries["used.jsonl"].kind == entries.FILE


def test_local_files_stay_as_they_are_at_each_site(make):
    run = make(local=["*.memmap", "cache"])
    run.start()
    with contextlib.ExitStack() as files:
        for site in 0, 1:
            run.write(site, "cache/a/b.pt", b"%d" % site)
            files.enter_context(run.open(site, "replay.memmap", "wb")).write(b"%d" % site)
        saved(run, 2, {"model.pt": b"2"})
        run.barrier()
        assert set(run.await_copy(2).entries) == {".", "model.pt"}
    run.start()
    for site in 0, 1:
        assert run.read(site, "replay.memmap") == run.read(site, "cache/a/b.pt") == b"%d" % site
    assert not run.link.notices


def test_a_file_that_becomes_local_is_not_restored(make):
    run = make()
    run.start()
    saved(run, 2, {"model.pt": b"2", "cache/a.pt": b"old"})
    run.await_copy(2)
    run.keys = {"local": ["cache"]}
    run.write(0, "cache/a.pt", b"new")
    run.start()
    assert run.read(0, "cache/a.pt") == b"new"


@pytest.mark.parametrize(("later", "step"), [
    ({"model.pt": b"4"}, 2), ({"model.pt": b"4", "done.log": b""}, 4)])
def test_a_save_counts_only_with_its_marker(make, later, step):
    run = make(marker="done.log")
    run.start()
    saved(run, 2, {"model.pt": b"2", "done.log": b"!"})
    run.await_copy(2)
    saved(run, 4, later)
    run.step(times=3)
    assert run.start().step == step and run.files()["model.pt"] == b"%d" % step


@pytest.mark.parametrize(("keys", "is_open", "cause"), [
    ({}, True, 'replay_1.memmap is open or mapped for writing. If no resume needs that file, add '
               '`checkpoint: {local: ["replay_*.memmap"]}`'),
    ({"marker": "done"}, False, "no new file matches checkpoint.marker"), ({}, False, ""),
    ({"local": ["replay_*.memmap"]}, True, "")])
def test_the_second_save_without_a_copy_is_told(make, keys, is_open, cause):
    run, alarms = make(**keys), []
    run.start()
    run.copies[0].on_uncopied = alarms.append
    run.roots[1].mkdir()
    with run.open(1, "replay_1.memmap", "wb") if is_open else contextlib.nullcontext():
        for step in 2, 4:
            assert not run.link.notices
            saved(run, step, {f"{step}.pt": b"saved"})
            run.await_polls()
        assert cause in run.link.notices.get("folder_not_copied", "")
        assert [cause in each for each in alarms] == [True] * bool(cause)
    assert len(run.link.notices) == bool(cause)
    saved(run, 6, {"6.pt": b"saved", "done": b""})
    run.await_copy(6)
    run.await_polls()
    assert alarms[1:] == [""] * bool(cause)


@pytest.mark.parametrize("steps", [0, 1])
def test_settings_that_all_ranks_write_at_the_start_get_no_notice(make, steps):
    run = make()
    run.start()
    run.step(times=steps)
    for site in 0, 1:
        run.write(site, ".hydra/hydra.yaml", b"rank: %d" % site)
    run.barrier()
    assert len(run.files()) == 1 and list(run.link.notices) == ["folder_differs"] * steps


# ---- threads ----
def in_thread(job):
    threading.Thread(target=job, daemon=True).start()


def in_queue(job):
    def work():
        while True:
            jobs.get()()
    jobs = queue.Queue()
    in_thread(work)
    jobs.put(job)


def in_pool(job, pool=concurrent.futures.ThreadPoolExecutor(1)):     # noqa: B008
    pool.submit(job)


@pytest.mark.parametrize("begin", [in_thread, in_queue, in_pool])
@pytest.mark.parametrize("first", ["model.pt", ""], ids=["between files", "before its files"])
def test_a_job_is_a_save_whatever_its_name(make, seed, begin, first):
    def job():
        if first:
            run.write(0, first, b"4")
        paused.set()
        with gate:
            pass
        for path in "model.pt", "optimizer.pt":
            run.write(0, path, b"4")

    run, paused, gate = make(), threading.Event(), threading.Lock()
    gate.acquire()
    name = "".join(random.Random(seed).choices("abcdefgh_", k=9))
    job.__code__ = job.__code__.replace(co_name=name)
    run.start()
    saved(run, 2, {"model.pt": b"2", "optimizer.pt": b"2"})
    run.write(1, "shard.pt", b"4")
    begin(job)
    paused.wait()
    run.step(times=3)
    last = run.journals[0].spans()[-1].last
    gate.release()
    assert last == 2
    harness.wait_for(lambda: run.step() or run.copies[1].step > 2, 60, 0.02)
    run.start()
    assert set(run.files().values()) == {b"4"}


def test_a_thread_of_one_save_may_wait_for_its_data(make):
    def job():
        for path in "model.pt", "optimizer.pt":
            run.write(0, path, parts.get())
            written.put(path)

    def write(*data):
        for each in data:
            parts.put(each)
            written.get()

    run, parts, written = make(), queue.Queue(), queue.Queue()
    run.start()
    run.step()
    (thread := threading.Thread(target=job)).start()
    write(b"1")
    run.step()      # it sees the thread
    write(b"1")
    thread.join()
    run.step()
    in_thread(job)
    write(b"2")
    run.step(times=20)
    run.start()
    assert set(run.files().values()) == {b"1"}
    write(b"2")


@pytest.mark.parametrize("key", ["local", "logs"])
def test_a_rule_that_hides_the_saves_is_refused(make, key):
    with pytest.raises(ViaductError, match=f"checkpoint.{key}"):
        make(resume_args=["OUT/save-*.pt"], **{key: ["*.pt"]}).start()


def test_threads_that_write_no_state_hold_up_no_copy(make):
    def save_checkpoint():
        run.write(0, "train.log", b"line\n", "ab")
        with ends:
            pass

    run, ends = make(), threading.Lock()
    ends.acquire()
    run.start()
    in_thread(save_checkpoint)
    run.step()
    in_thread(lambda: threading.Event().wait(5))
    harness.wait_for(lambda: run.step() or run.journals[0].spans()[-1].last == run.steps[0] - 1,
                     60, 0.01)
    step = run.steps[0]
    saved(run, step, {"model.pt": b"saved"})
    ends.release()
    assert run.start().step == step


def looks(*events):
    """events: a path that writer 1 writes, or the seconds until the next look."""
    judge, now_s, found = savers.Savers(), 0.0, []
    judge.look({1: "loop"}, now_s, False)
    for event in events:
        if isinstance(event, str):
            judge.wrote(1, event, now_s)
        else:
            found.append(bool(judge.look({1: "loop"}, now_s := now_s + event, False)))
    return found


def test_a_loop_that_never_waits_for_work():
    assert looks(1, 3600) == [False, False]
    assert looks("a", 1, 50, "b", 50, 11, 1) == [True, True, True, False, False]
    assert looks("a", "b", 40, "a", "b", 40, "a", 1, "b", 1) == [True, True, True, False]
    assert looks("a", 40, "a", 40, "a", 1) == [True, True, False]
    assert looks("a", "a", 1, "a", 1, "b", 1) == [True] * 3


def test_a_job_may_be_a_function_of_python_itself():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        (thread := threading.Thread(target=child.wait)).start()
        harness.wait_for(lambda: background.job_of(sys._current_frames()[thread.ident])[0]
                         is subprocess.Popen.wait.__code__, 60, 0.01)


# ---- processes ----
@pytest.mark.parametrize("marker", ["", "optimizer.pt"])
def test_a_child_process_that_outlasts_a_step_is_told(make, monkeypatch, marker):
    run, notices = make(marker=marker), []
    monkeypatch.setattr(channel, "notice", lambda _, text: notices.append(text))
    run.start()
    saved(run, 2, {"model.pt": b"2", "optimizer.pt": b"2"})
    run.await_copy(2)
    code = ("import sys, time; from viaduct.world.folder.program import writes; "
            "writes.note(sys.argv[1], 'model.pt'); open(sys.argv[2], 'w').close(); "
            "print(flush=True); time.sleep(600)")
    with subprocess.Popen([sys.executable, "-c", code, run.parents[0], run.roots[0] / "model.pt"],
                          stdout=subprocess.PIPE, cwd=harness.ROOT / "python") as child:
        child.stdout.readline()
        run.step(times=3)
        child.kill()
    assert run.start().step == 2 and run.files()["model.pt"] == b"2"
    assert ["checkpoint: {marker:" in each for each in notices] == [True] * (not marker)


def test_records_outlast_the_renewal_of_their_file(tmp_path, monkeypatch):
    monkeypatch.setattr(writes, "RENEWED_BYTES", 100)
    with contextlib.closing(writes.Reader(tmp_path)) as reader:
        for number in range(50):
            writes.note(tmp_path, f"a b/{number}\n")
            assert [each.path for each in reader.take()] == [f"a b/{number}\n"]
    assert (tmp_path / writes.FILE).stat().st_size < 200


def test_fuzzed_records_and_rules_are_refused_or_sound(seed):
    dice = random.Random(seed)
    for _ in range(3000):
        record = bytearray(b"12 3 456 save/model.pt")
        for _ in range(dice.randint(1, 3)):
            record[dice.randrange(len(record))] = dice.choice(b" ./-09\xff\n")
        write = writes.decode(bytes(record))
        assert not write or (entries.is_path(write.path) and min(write[:3]) >= 0)
        row = [dice.choice([[], ["a"], [1], "b", None]) for _ in range(3)] + ["", "", False]
        with contextlib.suppress(ValueError):
            assert all(rules.any_matches("b", each) is False for each in rules.decode(row)[:3])
    assert names.given() == rules.Rules()


@pytest.mark.parametrize(("jobs", "parted"), [
    (["1/model.pt", "1/optimizer.pt"], ("1/model.pt", "1/optimizer.pt")),
    (["1/model.pt 1/optimizer.pt", "2/model.pt 2/optimizer.pt"], None),
    (["tmpab last.pt", "tmpcd last.pt best.pt", "tmpef last.pt"], None)])
@pytest.mark.parametrize("waits_in_queue", [True, False])
def test_a_save_that_a_pause_parts_is_named(jobs, parted, waits_in_queue):
    found = savers.Savers()
    for number, job in enumerate(jobs):
        for path in job.split():
            found.wrote(7, path, 1000 * number)
        assert not found.look({7: None if waits_in_queue else "sleeps"}, 1000 * number + 99, False)
    assert found.parted == parted
