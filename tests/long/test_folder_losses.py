"""checkpoint.folder with lost disks, a store, encryption and a hub."""
import os
import re
import shutil
import subprocess

import harness
from torchrun import runs
from torchrun.folder_runs import Saving
from torchrun.folder_sites import files_in

from viaduct.torchrun.folder.files import stored


def cut_power(world, process, gate=None):
    process.kill()
    harness.kill_all(world.dir)
    process.wait()
    (gate or world.gates / "wait-13").unlink()


def test_a_kill_in_the_first_save_and_the_loss_of_the_first_site(workspace):
    world = Saving(workspace, "kill-5", "wait-13", ranks=(2, 1))
    process = world.start()
    world.await_copies(10)
    cut_power(world, process)
    for path in world.site("a") / "out", world.dir / "ckpt/a", world.dir / "state/folder/a":
        shutil.rmtree(path)
    world.completed("--resume")
    world.check_end()
    assert world.beginnings() == [0, 0, 10]


def test_an_encrypted_copy_in_a_store_outlasts_all_disks(workspace, tools, monkeypatch):
    tools("store")
    monkeypatch.setenv("RCLONE_CONFIG", os.devnull)
    monkeypatch.setenv("RCLONE_CONFIG_DISK_TYPE", "local")
    keys = workspace / "old.key", workspace / "new.key"
    for key in keys:
        subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
    world = Saving(workspace, "wait-13", encryption={"key": str(keys[0])},
                   checkpoint={"to": [f"rclone://disk/{workspace}/store"]})
    process = world.start()
    world.wait_for(lambda: len(list(workspace.glob("store/*/*/step-00000010-*/verified"))) == 2)
    cut_power(world, process)
    for folder in workspace / "store", world.dir / "ckpt":
        assert not any(word in data for data in files_in(folder).values()
                       for word in (b"a secret", b"rank0.pt"))
    for path in world.dir, world.site("a") / "out", world.site("b") / "out":
        shutil.rmtree(path)
    world.completed("--resume")
    world.check_end()
    assert world.beginnings() == [10]
    last = world.dir / "ckpt/b/step-00000020"
    assert world.viaduct("rekey", world.dir, keys[1]).wait() == 6     # the store keeps the old key
    keys[0].unlink()
    for words in ("ckpt", "verify", last), ("ckpt", "show", last):
        assert world.viaduct(*words).wait() == 0, world.terminal()
    stored.Copy(last).unpack(workspace / "unpacked")
    assert files_in(workspace / "unpacked") == files_in(world.site("a") / "out")


def test_a_hub_gets_the_last_copy(workspace):
    world = Saving(workspace, hub=True)
    process = world.start()
    sites = [world.join(name) for name in "ab"]
    world.ends(process)
    assert [site.wait() for site in sites] == [0, 0]
    world.check_end()
    stored.Copy(world.dir / "ckpt/hub/step-00000020").unpack(workspace / "unpacked")
    assert files_in(workspace / "unpacked") == files_in(world.site("a") / "out")


def test_a_file_of_another_site_is_named(workspace):
    world = Saving(workspace, "read")
    (world.site("a") / "vocabulary.txt").touch()
    assert "needs vocabulary.txt, which only site a has" in world.failed()


def test_one_site_goes_back_and_begins_another_run(workspace):
    world = Saving(workspace, "wait-13", ranks=(1,), checkpoint={"keep": 5})
    process = world.start()
    world.await_copies(10)
    (world.gates / "wait-13").unlink()
    world.ends(process)
    copy = world.dir / "ckpt/a/step-00000010"
    world.completed("--resume", "--from", copy)
    assert world.beginnings() == [0, 10]
    (workspace / "other").mkdir()
    other = Saving(workspace / "other", ranks=(1,))
    other.completed("--from", copy)
    assert other.beginnings() == [10]
    other.check_end()


def test_compiled_steps_and_an_asynchronous_distributed_checkpoint(workspace):
    world = runs.World(workspace, harness.ROOT / "tests/torchrun/scripts/saves_async.py",
                       workspace / "run/ckpt", saves="out", resume_args=["out/step-*"])
    world.completed()
    assert "resumes from out/step-3 with [-3.0, -3.0]" in world.output("b")


def test_a_series_of_saves_with_uneven_inputs_and_the_loss_of_the_first_site(workspace):
    script, gates = harness.ROOT / "tests/torchrun/scripts/saves_series.py", workspace / "gates"
    gates.mkdir()
    oracle = runs.torchrun(workspace / "oracle", 2, script, gates)
    (gates / "wait-4").touch()
    world = runs.World(workspace, script, gates, saves="out", resume_args=["out/*/last"])
    process = world.start()
    world.wait_for(lambda: len(list(world.dir.glob("ckpt/*/step-00000024"))) == 2)
    cut_power(world, process, gates / "wait-4")
    for path in world.site("a") / "out", world.dir / "ckpt/a", world.dir / "state/folder/a":
        shutil.rmtree(path)
    world.completed("--resume")
    assert re.findall(r"begins at (\d+)", world.output("a")) == ["0", "3"]
    assert re.search(r"\[\[.*?\]\]", oracle)[0] in world.output("b")
    assert files_in(world.site("a") / "out") == files_in(world.site("b") / "out")
    older, newer = sorted((world.site("b") / "out").iterdir())
    for folder, epoch in (older, 3), (newer, 6):
        assert sorted(path.name for path in folder.glob("*checkpoint*")) == [
            f"checkpoint-{epoch - 1}", f"checkpoint-{epoch}"]
        assert len(os.listdir(folder / "last")) == 3
    assert len((newer / "train.log").read_text().splitlines()) == 6


def test_new_machines_without_a_copy_do_not_begin_again_in_silence(workspace):
    world = Saving(workspace, "wait-13", hub=True)
    process = world.start()
    sites = [world.join(name) for name in "ab"]
    world.wait_for(lambda: len(list(workspace.glob("join-*/ckpt/*/step-00000010"))) == 2)
    world.wait_for(lambda: harness.step_of(world.dir) == 13)
    harness.kill_together(harness.below(workspace))
    for each in process, *sites:
        each.wait()
    for directory in world.dir, *workspace.glob("join-*"):
        harness.kill_all(directory)
    (world.gates / "wait-13").unlink()
    for name in "ab":
        for path in workspace / f"join-{name}", world.site(name) / "out":
            shutil.rmtree(path)
    process = world.start("--resume")
    world.wait_for(lambda: (world.dir / "state/coordinator.addr").exists())
    for name in "ab":
        assert world.viaduct("token", world.dir, "--site", name).wait() == 0, world.story()
    sites = [world.join(name) for name in "ab"]
    world.ends(process)
    assert [site.wait() for site in sites] == [0, 0]
    assert world.beginnings() == [0]
    assert "from the beginning" in "".join(world.notices("restarted")), world.story()
