"""The spec's rules for the folder. No program runs."""
import contextlib
import random
import subprocess

import harness
import pytest

from viaduct.errors import ViaductError
from viaduct.torchrun.folder.files import entries, names, rules
from viaduct.torchrun.folder.program import writes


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


@pytest.mark.parametrize("key", ["local", "logs"])
def test_a_rule_that_hides_the_saves_is_refused(make, key):
    with pytest.raises(ViaductError, match=f"checkpoint.{key}"):
        make(resume_args=["OUT/save-*.pt"], **{key: ["*.pt"]}).start()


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
