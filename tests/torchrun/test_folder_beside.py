"""What shares the folder with the training: a job beside it, another run, and many old files."""
import hashlib
import os
import random
import shutil
import subprocess
import sys

import harness
import pytest
from torchrun.folder_sites import files_in, prepare
from torchrun.test_life import Living

from viaduct.errors import ViaductError
from viaduct.torchrun.export.copy_file import CopyFile, Decrypter
from viaduct.torchrun.folder.copying import settled
from viaduct.torchrun.folder.exchange import neighbours
from viaduct.torchrun.folder.exchange.wires import Wires
from viaduct.torchrun.folder.files import entries, stored
from viaduct.torchrun.folder.program import writes

LARGE = os.urandom(1 << 20)


def wait_for(is_done):
    harness.wait_for(is_done, 60, 0.01)


def save(run, files):
    """Writes as the program does, of which the preloaded library makes records."""
    step = run.steps[0]
    for path, data in files.items():
        writes.note(os.path.dirname(run.nodes[0]), path)
        run.write(0, path, data)
    run.step()
    return step


def started(make, **more):
    run = make(**more)
    run.start()
    run.step()
    return run


def names_in(root):
    return sorted(str(path.relative_to(root)) for path in root.rglob("*"))


def with_first_save(make):
    run = started(make)
    save(run, {"old/model.pt": b"1", "latest": b"old"})
    run.barrier()
    run.await_copy(1)
    run.world.bulk_flows.clear()
    return run, names_in(run.roots[1])


# ---- a job beside the training ----
@pytest.mark.parametrize("has_calls_inside", [False, True])
@pytest.mark.parametrize("folder", ["new", "draft"])
def test_a_job_sees_no_name_before_the_files_that_precede_it(make, folder, has_calls_inside):
    run, before = with_first_save(make)
    for path, data in (f"{folder}/model.pt", LARGE), (f"{folder}/DONE", b""), ("latest", b"new"):
        if path == "latest":
            (run.roots[0] / folder).rename(run.roots[0] / "new")
        run.write(0, path, data)
        if has_calls_inside or path == "latest":
            run.call([0], [1], looks=False)     # it returns, although nothing can travel
            assert names_in(run.roots[1]) == before
    assert (run.roots[1] / "latest").read_bytes() == b"old"
    run.world.bulk_flows.set()
    wait_for(lambda: (run.roots[1] / "latest").read_bytes() == b"new")
    assert files_in(run.roots[1]) == files_in(run.roots[0])


def test_a_first_save_shows_only_the_empty_folder_meanwhile(make):
    run = started(make)
    run.world.bulk_flows.clear()
    for path, data in ("model.pt", LARGE), ("DONE", b""):
        run.write(0, path, data)
    run.call([0], [1], looks=False)
    assert os.listdir(run.roots[1]) == []
    run.world.bulk_flows.set()
    assert run.finish() and files_in(run.roots[1]) == {"model.pt": LARGE, "DONE": b""}


def test_a_marker_waits_for_a_placeholder_that_a_rank_has_asked_for(make):
    run, before = with_first_save(make)
    run.write(0, "model.pt", LARGE)
    run.barrier()
    run.write(0, "DONE", b"")
    run.call([0], [1], looks=False)
    assert names_in(run.roots[1]) == sorted([*before, "model.pt"])
    run.world.bulk_flows.set()
    wait_for((run.roots[1] / "DONE").exists)
    assert (run.roots[1] / "model.pt").read_bytes() == LARGE


def test_a_log_goes_on_meanwhile_and_any_other_look_shows_all_names(make):
    run, before = with_first_save(make)
    run.write(0, "model.pt", LARGE)
    for line in b"1\n", b"2\n":
        run.write(0, "train.log", line, "ab")
        run.call([0], [1], looks=False)
    assert (log := run.roots[1] / "train.log").read_bytes() == b"1\n2\n"
    for path, more in (log, ["train.log"]), (log.parent, ["train.log", "model.pt"]):
        run.watchers[1].board.ask("touch", path.stat().st_ino)
        assert names_in(run.roots[1]) == sorted(before + more)


@pytest.mark.parametrize("new_names", [["old/train.log"], ["train.log.1", "train.log.2"]])
def test_a_log_that_is_renamed_meanwhile_keeps_its_lines(make, new_names):
    run, _ = with_first_save(make)
    run.write(0, "model.pt", LARGE)
    for line in b"1\n", b"2\n":
        run.write(0, "train.log", line, "ab")
        run.call([0], [1], looks=False)
    for old, new in zip(["train.log", *new_names], new_names):
        (run.roots[0] / old).rename(run.roots[0] / new)
        run.call([0], [1], looks=False)
    run.barrier()
    assert run.read(1, new_names[-1]) == b"1\n2\n"


@pytest.mark.parametrize("head", [b"", b"step,loss\n"])
def test_a_log_that_is_rotated_meanwhile_stays_apart_from_its_successor(make, head):
    run, _ = with_first_save(make)
    for path, data in ("train.log", head), ("model.pt", LARGE):
        run.write(0, path, data)
        run.call([0], [1], looks=False)
    run.write(0, "train.log", b"1\n", "ab")
    (run.roots[0] / "train.log").rename(run.roots[0] / "train.log.1")
    for data, mode in (head, "wb"), (b"2\n", "ab"):
        run.write(0, "train.log", data, mode)
        run.call([0], [1], looks=False)
    run.barrier()
    run.barrier()
    for site in 0, 1:
        assert run.read(site, "train.log.1") == head + b"1\n"
        assert run.read(site, "train.log") == head + b"2\n"


def test_the_rename_of_a_log_shows_no_marker_before_its_save(make):
    run, before = with_first_save(make)
    for path, data in (("train.log", b"1\n"), ("train.log", b"2\n"), ("new/model.pt", LARGE),
                       ("new/DONE", b"")):
        run.write(0, path, data, "ab" if path == "train.log" else "wb")
        run.call([0], [1], looks=False)
    (run.roots[0] / "train.log").rename(run.roots[0] / "train.log.1")
    run.call([0], [1], looks=False)
    assert names_in(run.roots[1]) == sorted([*before, "train.log.1"])
    assert (run.roots[1] / "train.log.1").read_bytes() == b"1\n2\n"


def assert_ends_as_at_the_writer(run):
    wanted = files_in(run.roots[0])
    run.world.bulk_flows.set()
    assert run.finish() and not run.link.failures
    assert [files_in(each) for each in run.roots] == [wanted] * 2


def test_a_renamed_log_keeps_its_lines_if_another_log_takes_its_name(make):
    run, _ = with_first_save(make)
    for path, data, mode in (("a.log", b"1\n", "ab"), ("a.log", b"2\n", "ab"),
                             ("c.log", b"head\n", "wb"), ("model.pt", LARGE, "wb")):
        run.write(0, path, data, mode)
        run.call([0], [1], looks=False)
    for old, new in ("a.log", "b.log"), ("c.log", "a.log"):
        (run.roots[0] / old).rename(run.roots[0] / new)
    for line in b"", b"3\n", b"4\n":
        run.write(0, "b.log", line, "ab")
        run.call([0], [1], looks=False)
    assert_ends_as_at_the_writer(run)


@pytest.mark.parametrize("is_removed", [False, True])
def test_no_change_waits_for_a_placeholder_that_is_outdated(make, is_removed):
    run, _ = with_first_save(make)
    run.write(0, "model.pt", LARGE)
    run.barrier()
    run.write(0, "other.pt" if is_removed else "model.pt", LARGE[::-1])
    if is_removed:
        (run.roots[0] / "model.pt").unlink()
    run.write(0, "DONE", b"")
    run.call([0], [1], looks=False)
    run.world.bulk_flows.set()
    wait_for((run.roots[1] / "DONE").exists)
    assert_ends_as_at_the_writer(run)


@pytest.mark.parametrize("draw", range(30 if harness.FULL else 3))
@pytest.mark.parametrize("suffix", ["log", "pt"])
def test_any_changes_during_transfers_reach_both_sites(make, seed, suffix, draw):
    run, _ = with_first_save(make)
    root, dice = run.roots[0], random.Random(seed * 100 + draw)
    for number in range(40):
        large = bytes([number]) + LARGE[:300_000]
        if number % 8 == 4:
            run.write(0, f"{number}.pt", large)
            run.call([0], [1], looks=False)
        old, new = (f"{stem}.{suffix}" for stem in dice.sample(["a", "b", "old/c", "d/e"], 2))
        change = dice.choices(["write", "empty", "rename", "swap", "remove"], [7, 4, 6, 2, 1])[0]
        if change == "write":
            run.write(0, old, *((b"%d\n" % number, "ab") if suffix == "log" else (large,)))
        elif change == "empty" or not (root / old).exists():
            run.write(0, old, b"")
        elif change == "remove":
            (root / old).unlink()
        elif change == "swap" and (root / new).exists():
            for source, target in (old, "draft"), (new, old), ("draft", new):
                (root / source).rename(root / target)
        else:
            (root / new).parent.mkdir(exist_ok=True)
            (root / old).rename(root / new)
        if dice.random() < 0.6:
            run.call([0], [1], looks=dice.random() < 0.1)
    assert_ends_as_at_the_writer(run)


@pytest.mark.parametrize("site", [0, 1])
def test_what_a_job_writes_is_no_save_and_outlasts_a_restart(make, site):
    run, _ = with_first_save(make)
    run.world.bulk_flows.set()
    wait_for(lambda: run.copies[site]._keeper._authors._sees_saves)
    theirs = {"old/scores.pkl": b"1", "eval/predictions.npy": b"2"}
    for path, data in theirs.items():
        run.write(site, path, data)
    run.step(times=3)
    run.await_polls()
    with run.open(site, "eval/open.bin", "wb") as still_open:
        still_open.write(b"\0")
        assert run.await_copy(save(run, {"new/model.pt": b"5"})).entries["old/scores.pkl"].step == 0
    theirs.update({"old/scores.pkl": b"later", "more/scores.pkl": b"3", "eval/open.bin": b"\0"})
    for path, data in theirs.items():
        run.write(site, path, data)
    run.barrier()
    run.step(times=3)
    for _ in range(2):
        assert run.start().step == 5 and theirs.items() <= run.files().items()
        assert not run.aside(site)


def test_a_save_through_ssh_counts_although_the_program_writes_other_state(make):
    run = started(make, resume_args=["OUT/save-*"])
    run.await_copy(save(run, {"vocabulary.pt": b"1"}))
    run.write(0, "save-2/model.pt", b"2")
    run.step()
    run.await_copy(2)


def test_a_program_whose_writes_leave_no_record_still_saves(make):
    run = started(make)
    for step in 1, 2:
        run.write(0, f"{step}.pt", b"1")
        run.step()
        run.await_copy(step)


# ---- another run ----
@pytest.fixture
def enter(tmp_path, monkeypatch):
    """Lets what follows happen in the run of that name, and returns the folder around that run."""
    def enter(name):
        if not (tmp_path / name).exists():
            prepare(tmp_path / name)
            (tmp_path / name / "run/state/job").write_text(f"{name * 16}\n")
        monkeypatch.setenv("VIADUCT_RUN", str(tmp_path / name / "run"))
        return tmp_path / name
    return enter


@pytest.mark.parametrize(("first", "second"), [("out", "out"), ("out", "out/b"), ("out/a", "out")])
@pytest.mark.parametrize("exists", [False, True])
def test_a_second_live_run_is_refused(enter, monkeypatch, tmp_path, first, second, exists):
    def hold(name, folder, site="a"):
        enter(name)
        neighbours.Sign(tmp_path / folder, site).hold(wires)

    monkeypatch.setattr(neighbours, "BEAT_S", 0.02)
    if exists:
        (tmp_path / first).mkdir(parents=True)
    wires = Wires(None, 0, print)
    try:
        hold("a", first)
        hold("a", first, "b")
        hold("c", "other")
        with pytest.raises(ViaductError, match=f"another run, {tmp_path}/a/run, is using it"):
            hold("b", second)
        hold("a", first)        # as after a kill
        assert len(list(tmp_path.rglob(".viaduct-run-*"))) == 3
    finally:
        wires.ended.set()


def test_a_resume_moves_no_file_of_a_run_that_has_had_the_folder_since(make, enter, monkeypatch):
    def runs(name):
        made[name].folder = enter(name)
        made[name].start()
        made[name].step()
        return made[name]

    monkeypatch.setattr(neighbours, "PATIENCE_S", 0.3)
    made = {name: make((1,), disks=["shared"]) for name in "ab"}
    first = runs("a")
    first.await_copy(save(first, {"a.pt": b"a"}))
    first.kill()
    second = runs("b")
    save(second, {"b.pt": b"b"})
    second.finish()
    for _ in range(2):
        with pytest.raises(ViaductError, match="has used it since"):
            runs("a")
    assert files_in(root := first.roots[0]) == {"a.pt": b"a", "b.pt": b"b"}
    root.rename(root.with_name("of-b"))
    assert runs("a").files() == {"a.pt": b"a"}


def test_a_run_fails_with_the_name_of_the_other_and_the_program_sees_no_sign(workspace):
    for name in "ab":
        (workspace / name).mkdir()
    first, second = (Living(workspace / name, [8], ranks=[1], saves=workspace / "out")
                     for name in "ab")
    first.order(2, 0, f"assert not list(Path('{workspace}').glob('.viaduct-*'))")
    run = first.start()
    first.at(8, 0, 1)
    assert list(workspace.glob(".viaduct-run-*"))
    assert f"another run, {first.dir}, is using it" in second.failed()
    first.release(8)
    assert not first.ends(run)["restarts"] and not list(workspace.glob(".viaduct-*"))


# ---- many old files ----
def unpacked(copy, tmp_path):
    shutil.rmtree(target := tmp_path / "unpacked", ignore_errors=True)
    copy.unpack(target)
    return files_in(target)


def encrypt(run_dir, key):
    """Writes the record of lib/base/security/crypt_keys.c."""
    subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
    digest = hashlib.sha256(key.read_bytes().split()[-1]).digest()
    number = int.from_bytes(digest[:8], sys.byteorder) | 1 << 63
    (run_dir / "state/encryption").write_text(f"viaduct-encryption-1 {number:016x}\n{key}\n")


@pytest.fixture
def with_old_files(make, monkeypatch, request, tmp_path):
    if getattr(request, "param", "") == "encrypted":
        encrypt(tmp_path / "run", tmp_path / "key")
    monkeypatch.setattr(settled, "FILES_MIN", 4)
    monkeypatch.setattr(settled, "FILES_MAX", 8)
    run = started(make, resume_args=["OUT/save-*"])
    run.await_copy(save(run, {**{f"old/{number // 5}/{number}": b"%d" % number
                                 for number in range(30)}, "old/large": LARGE}))
    for _ in range(3):
        run.await_copy(save(run, {f"save-{run.steps[0]}/{name}.pt": b"%d" % run.steps[0]
                                  for name in "abcd"}))
    return run


def test_a_copy_lists_only_the_new_files_itself_and_has_all(with_old_files, tmp_path):
    run, root = with_old_files, with_old_files.roots[0]
    changes = (lambda: None, lambda: run.write(0, "old/0/1", b"changed"),
               lambda: run.write(0, "old/2/new.log", b"line\n"), (root / "old/1/5").unlink,
               lambda: (root / "old/3").rename(root / "moved"), lambda: shutil.rmtree(root / "old"))
    for change in changes:
        change()
        run.await_copy(step := save(run, {f"save-{run.steps[0]}/a.pt": b"new"}))
        for copy in (run.copy(step, site) for site in "ab"):
            assert unpacked(copy, tmp_path) == files_in(root)
            assert change is not changes[0] or not any("old" in path for path in copy.recent)
    run.kill()
    wanted = files_in(root)
    for each in run.roots:
        shutil.rmtree(each)
    assert run.start().step == step and run.files() == wanted


@pytest.mark.parametrize("with_old_files", ["encrypted"], indirect=True)
def test_an_encrypted_copy_with_parts_serves_an_export_and_a_restart(with_old_files):
    run, copy = with_old_files, with_old_files.copy(4)
    assert "old/large" not in copy.recent and "save-2/a.pt" not in copy.recent
    assert {path.suffix for path in copy.folder.glob("state-*")} == {".age"}
    for path, data in ("old/large", LARGE), ("save-2/a.pt", b"2"):
        assert CopyFile(copy, copy.entries[path].content, Decrypter()).readall() == data
    run.kill()
    wanted = files_in(run.roots[0])
    for each in *run.roots, run.folder / "run/ckpt/b":
        shutil.rmtree(each)
    assert run.start().step == 4 and run.files() == wanted


def test_an_addition_to_a_save_that_was_set_apart_makes_no_new_save(with_old_files):
    run = with_old_files
    save(run, {"save-2/converted.bin": b"large" * 9})
    wait_for(lambda: run.link.steps.count(4) == 4)
    assert run.start().args == [f"{run.roots[0]}/save-4"]


def test_a_damaged_part_is_refused_and_is_in_no_later_copy(with_old_files, tmp_path):
    run, copy = with_old_files, with_old_files.copy(4)
    index = stored.decode_index(entries.loads((copy.folder / stored.INDEX).read_bytes()))
    (copy.folder / (stored.LARGE + index.parts[0])).write_bytes(b"[{}, {}, {}]")
    with pytest.raises(ViaductError, match="damaged"):
        run.copy(4)
    later = run.await_copy(save(run, {"save-5/a.pt": b"5"}))
    assert unpacked(later, tmp_path) == files_in(run.roots[0])
