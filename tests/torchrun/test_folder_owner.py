"""The folder belongs to the user: deletions, additions, other runs, and `--from`."""
import json
import os
import shutil
import threading

import harness
import pytest
from torchrun.folder_sites import files_in
from torchrun.test_folder_rules import saved
from torchrun.test_life import STEPS, Living

from viaduct.errors import ViaductError
from viaduct.torchrun.folder.files import entries, stored
from viaduct.torchrun.folder.saves import resume
from viaduct.torchrun.folder.start import going_back

ARGS = ["OUT/save-*"]


def three_saves(make, **more):
    run = make(resume_args=ARGS, **more)
    run.extras["momentum"] = lambda: [b"%d" % run.steps[0]]
    run.start()
    for step in 2, 4, 6:
        saved(run, step, {f"save-{step}/{name}": b"%d" % step for name in ("a.pt", "b.pt")})
        run.await_copy(step)
    run.barrier()
    return run


def saves_in(run):
    return sorted({int(data) for data in run.files().values()})


@pytest.mark.parametrize("sites", [[0, 1], [1]])
def test_deleted_saves_stay_deleted_and_keep_their_copies(make, sites):
    run = three_saves(make)
    run.stop()
    for site in sites:
        shutil.rmtree(run.roots[site] / "save-6")
    for _ in range(2):
        restored = run.start()
        assert restored.step == 4 and restored.args == [restored.path] and saves_in(run) == [2, 4]
        assert ("save-6" in run.link.notices.get("folder_deleted", "")) == (run.starts == 2)
    assert "save-6/a.pt" in run.copy(6).entries and bool(run.aside(0)) == (sites == [1])
    assert b"".join((copy := run.copy(4)).read(copy.extras["momentum"])) == b"4"
    saved(run, 5, {"save-5/a.pt": b"5"})
    run.await_copy(5)
    assert run.start().step == 5


@pytest.mark.parametrize("while_running", [False, True])
def test_an_old_save_that_made_room_stays_deleted(make, while_running):
    run = three_saves(make)
    if not while_running:
        run.stop()
    shutil.rmtree(run.roots[1] / "save-2")
    if while_running:
        run.barrier()
        run.step()
        run.await_polls()
    for _ in range(2):
        assert run.start().step == 6 and saves_in(run) == [4, 6]
        assert set(run.link.notices) <= {"folder_set_aside"}
    assert "save-2/a.pt" in run.copy(6).entries


@pytest.mark.parametrize("lost", ["save-6/a.pt", "save-4/b.pt", "."])
def test_damage_and_an_empty_folder_are_restored_and_named(make, lost):
    run = three_saves(make)
    run.stop()
    (shutil.rmtree if lost == "." else os.unlink)(run.roots[0] / lost)
    assert run.start().step == 6 and len(run.files()) == 6
    assert lost == "." or lost in run.link.notices["folder_restored"]


@pytest.mark.parametrize("is_killed", [False, True])
def test_what_the_program_deletes_in_an_unfinished_save_comes_back(make, is_killed):
    run = three_saves(make)
    shutil.rmtree(run.roots[0] / "save-6")
    run.barrier()
    if not is_killed:
        run.stop()
    run.generation = 2
    assert run.start().step == 6 and saves_in(run) == [2, 4, 6]
    assert ("save-6" in run.link.notices.get("folder_restored", "")) == is_killed


def test_another_disk_with_older_saves_is_no_deletion(make):
    run = three_saves(make)
    run.stop()
    other = run.roots[0].rename(run.folder / "before")
    shutil.copytree(other / "save-2", run.roots[0] / "save-2")
    assert run.start().step == 6 and "save-6, save-4" in run.link.notices["folder_restored"]


def test_a_final_model_does_not_bring_a_deleted_save_back(make):
    run = three_saves(make)
    saved(run, 8, {"save-8/a.pt": b"8", "final.pt": b"8"})
    run.await_copy(8)
    run.barrier()
    run.stop()
    shutil.rmtree(run.roots[0] / "save-8")
    assert run.start().step == 6 and "final.pt" in run.files() and "save-8/a.pt" not in run.files()


def test_an_untouched_folder_gets_no_notice(make):
    run = three_saves(make)
    run.stop()
    assert run.start().step == 6 and not run.link.notices


def test_a_new_file_in_an_old_save(make):
    run = three_saves(make)
    saved(run, 9, {"save-2/converted.bin": b"large" * 9})
    harness.wait_for(lambda: run.link.steps.count(6) == 4, 60, 0.01)
    assert run.start()[:2] == (6, [f"{run.roots[0]}/save-6"])


@pytest.mark.parametrize(("files", "newest"), [
    ({"a/w.pt": (9, 50), "a/words.model": (1, 5), "b/w.pt": (8, 50), "b/words.model": (2, 5)}, "a"),
    ({"a/w.pt": (1, 50), "a/w.onnx": (9, 50), "b/w.pt": (2, 50), "b/w.onnx": (8, 50)}, "b"),
    ({"a/1.pt": (1, 50), "b/2.pt": (2, 50)}, "b")], ids=["in turn", "converted", "other names"])
def test_the_newest_save(tmp_path, files, newest):
    listing = {path: entries.Entry(entries.FILE, size_bytes, step=step)
               for path, (step, size_bytes) in files.items()}
    assert resume.expand([f"{tmp_path}/*"], tmp_path, listing) == [f"{tmp_path}/{newest}"]


@pytest.mark.parametrize(("given", "step"), [("2", 2), ("OUT/save-2", 2), ("OUT/save-8", 8),
                                             ("OUT/save-6", 6), ("OUT/save-4", 4)])
def test_from_reaches_a_save_without_a_copy_of_its_own(make, given, step):
    run = three_saves(make)
    run.step()
    run.write(0, "save-8/a.pt", b"8")
    run.barrier()
    run.stop()
    shutil.rmtree(run.roots[0] / "save-4")
    (run.roots[0] / "save-6/b.pt").unlink()
    run.write(0, "save-9/a.pt", b"9")       # no start has seen this one
    os.utime(run.roots[0] / "save-9/a.pt", (2e9, 2e9))
    found = going_back.find(run.folder / "run", run.roots[0],
                            given.replace("OUT", str(run.roots[0])))
    going_back.write(found, run.roots[0], 1, draft := run.folder / "run/ckpt/a/.new-from")
    stored.Copy(draft).unpack(unpacked := run.folder / "unpacked")
    assert max(map(int, files_in(unpacked).values())) == stored.Copy(draft).label["step"] == step
    assert max(os.listdir(unpacked)) == f"save-{step}"
    assert len(os.listdir(unpacked / f"save-{step}")) == 1 + (step < 8)


def test_from_refuses_a_save_whose_part_has_not_arrived(make):
    run = three_saves(make)
    for site in 0, 1:
        run.write(site, f"save-8/{site}.pt", b"8")
    run.call([1], [])
    harness.wait_for(lambda: run.copies[0]._live[1].waiting(), 60, 0.01)
    run.stop()
    with pytest.raises(ViaductError, match="save-8/1.pt has not arrived"):
        going_back.find(run.folder / "run", run.roots[0], f"{run.roots[0]}/save-8")


@pytest.mark.parametrize("marker", ["", "b-*.pt"])
def test_a_save_in_the_background_stays_whole(make, marker):
    def job():
        run.write(0, "a-8.pt", b"8")
        between.wait(), between.wait()
        run.write(0, "b-8.pt", b"8")

    run, between = make(marker=marker), threading.Barrier(2)
    run.start()
    saved(run, 2, {"a-2.pt": b"2", "b-2.pt": b"2"})
    run.step(times=5)
    background = run.watchers[0].background
    (thread := threading.Thread(target=background.run, args=(background.begin("job"), job))).start()
    between.wait()
    run.step(times=2)
    run.await_polls()
    between.wait()
    thread.join()
    run.step()
    run.await_copy(8)
    run.barrier()
    run.stop()
    with pytest.raises(ViaductError, match="they hold: 8, 2"):
        going_back.find(run.folder / "run", run.roots[0], "10")
    (run.roots[0] / "b-8.pt").unlink()
    assert run.start().step == 8 and "b-8.pt" in run.link.notices["folder_restored"]


@pytest.mark.parametrize("disks", ["ab", "aa"])
def test_a_log_that_each_start_begins_anew_stays(make, disks):
    run = make(disks=disks, logs=["debug.log"])
    run.start()
    saved(run, 2, {"a.pt": b"2", "debug.log": b"the long first start\n"})
    run.await_copy(2)
    run.start()
    run.write(0, "debug.log", b"second\n")
    run.barrier()
    run.start()
    assert run.files()["debug.log"] == b"second\n" and not run.link.notices


def saves_with_a_sampler(make, has_own_copy):
    run = make(resume_args=ARGS)
    run.start()
    for step in 2, 4, 6:
        saved(run, step, {f"save-{step}/a.pt": b"%d" % step, "sampler.pt": b"%d" % step * 999})
        run.await_copy(step)
    run.barrier()
    run.stop()
    for site in "ab"[has_own_copy:]:    # one site's copy is enough
        shutil.rmtree(run.copy(4, site).folder)
    return run


@pytest.mark.parametrize("has_own_copy", [True, False])
def test_a_deletion_takes_back_the_files_that_each_save_replaces(make, has_own_copy):
    run = saves_with_a_sampler(make, has_own_copy)
    shutil.rmtree(run.roots[0] / "save-6")
    assert run.start().step == 4
    assert run.files()["sampler.pt"] == (b"4" if has_own_copy else b"6") * 999
    assert ("sampler.pt" in run.link.notices.get("state_of_other_step", "")) != has_own_copy


@pytest.mark.parametrize("has_own_copy", [True, False])
def test_from_takes_back_the_files_that_each_save_replaces(make, has_own_copy):
    run = saves_with_a_sampler(make, has_own_copy)
    found = going_back.find(run.folder / "run", run.roots[0], f"{run.roots[0]}/save-4")
    going_back.write(found, run.roots[0], 1, draft := run.folder / "run/ckpt/a/.new-from")
    (copy := stored.Copy(draft)).unpack(unpacked := run.folder / "unpacked")
    assert files_in(unpacked).get("sampler.pt") == (b"4" * 999 if has_own_copy else None)
    assert copy.label.get("unsure") == (None if has_own_copy else "sampler.pt")


@pytest.mark.parametrize("step", [2, 5])
def test_state_that_is_written_between_saves_is_named(make, step):
    run = make(resume_args=ARGS, state=["used.jsonl"])
    run.start()
    saved(run, 2, {"save-2/a.pt": b"2", "used.jsonl": b"2\n"})
    run.await_copy(2)
    if step > 2:
        saved(run, step, {"used.jsonl": b"2\n5\n"})
        harness.wait_for(lambda: run.link.steps.count(2) == 4, 60, 0.01)
    run.start()
    assert ("used.jsonl" in run.link.notices.get("state_of_other_step", "")) == (step > 2)


# ---- whole runs ----
NUMBERED = ("RANK or (Path(f'out/save-{step}').mkdir(exist_ok=True), "
            "Path(f'out/save-{step}/state.json').write_text(json.dumps([step, total])))")


def test_a_run_goes_back_to_any_save_and_names_it(workspace):
    world = Living(workspace, [18], ranks=[2], resume_args=["--resume", "out/save-*"],
                   checkpoint={"keep": 1})
    spec = json.loads(world.spec.read_text())
    spec["worker"]["folder"] = str(world.site("a"))
    world.spec.write_text(json.dumps(spec))
    for step in 5, 10, 15:
        world.order(step, 0, NUMBERED)
    run = world.start()
    world.at(18, 0)
    world.copied(15, sites=1)
    run.terminate()
    world.ends(run, 143, "stopped")
    assert world.start("--resume", "--from", "7").wait() and "15, 10, 5" in world.terminal()
    world.release(18)
    assert world.completed("--resume", "--from", "5")["steps"] == STEPS
    assert "rank 1 of 2 after step 5" in world.output("a", 1)
    assert "from out/save-5, its save of step 5" in world.notices("restarted")[-1]
    world.check(2, "a")


@pytest.mark.parametrize("is_allowed", [False, True])
def test_each_node_removes_the_same_save(workspace, is_allowed):
    """Release 0.3.0 gave each site a folder of its own, as torchrun does without a shared disk."""
    world = Living(workspace, checkpoint={"missing_ok": is_allowed})
    removes = ("import shutil; shutil.rmtree('out/old'); os.remove('out/a.pt'); "
               "assert Path('out/b.pt').replace('out/c.pt').name == 'c.pt'")
    waits = "while os.path.lexists('out/old') or not os.path.isfile('out/c.pt'): time.sleep(0.02)\n"
    world.order(1, 0, "Path('out/old').mkdir(parents=True)\n"
                      "for name in 'a', 'b', 'old/a': Path(f'out/{name}.pt').write_text('1')")
    world.order(2, 1, "while not all(os.path.isfile(f'out/{name}.pt') for name in "
                      "('a', 'b', 'old/a')): time.sleep(0.02)")
    world.order(3, 0, removes)
    world.order(4, 1, waits + removes + """
import pickle
assert pickle.loads(pickle.dumps(os.remove)) is type("A", (), {"rm": os.remove})().rm
for wrong in lambda: os.remove("outside"), lambda: os.replace("out/never.pt", "out/c.pt"):
    try: wrong(); sys.exit(1)
    except FileNotFoundError: pass""")
    if is_allowed:
        world.completed()
        assert not world.notices("restarted")
    else:
        assert "set `checkpoint: {missing_ok: true}`" in world.failed()
