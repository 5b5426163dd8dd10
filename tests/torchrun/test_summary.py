"""A copy of the folder is called verified only if nothing speaks against it. No torch."""
import json
import re

import harness
import pytest
from torchrun.runs import World
from torchrun.test_life import Living

PROGRAM = """import pathlib, sys
from viaduct.torchrun import channel
pathlib.Path("out").mkdir(exist_ok=True)
pathlib.Path("out/model.pt").write_text("weights")
channel.stepped()
channel.notice(sys.argv[1], "a text")"""


@pytest.mark.parametrize(("saves", "notice", "doubt"), [
    ("out", "other", None),
    (None, "other", "it holds no save"),
    ("out", "folder_unused", "it may hold no save"),
    ("out", "folder_incomplete", "it lacks what a rank has saved")])
def test_what_is_said_of_the_last_copy(workspace, saves, notice, doubt):
    world = World(workspace, "python3", "-c", PROGRAM, notice, ranks=[1], saves=saves)
    checkpoint = world.completed()["checkpoint"]
    status = json.loads(harness.viaduct("status", world.dir, "--json").stdout)
    assert status["checkpoint"] == checkpoint
    for text in world.terminal(), harness.viaduct("status", world.dir).stdout:
        assert ("verified" in text) == (not doubt)
        assert (f"copied to a but {doubt}" if doubt else "verified at a") in " ".join(text.split())
    assert checkpoint["verified_sites"] == ([] if doubt else ["a"])
    assert checkpoint.get("copied_sites") == (["a"] if doubt else None)


def test_no_screen_has_a_ledger_or_shards_and_a_stop_keeps_its_promises(workspace):
    world = Living(workspace, [8])
    run = world.start()
    world.at(8, 0)
    world.copied(5)
    assert f"open {world.dir}/report.html" in world.terminal()

    def screens():
        commands = [("status", world.dir), ("top", world.dir, "--once"), ("logs", world.dir),
                    ("ckpt", "ls", world.dir), ("ckpt", "show", world.dir / "ckpt/a/step-00000005")]
        results = [harness.viaduct(*words) for words in commands]
        assert not any(each.returncode for each in results), results
        return "".join(each.stdout + each.stderr for each in results)
    seen = screens()
    assert "servers up" in seen

    (world.dir / "slurm").mkdir()
    (world.dir / "slurm/id").write_text("99\n")     # as `viaduct submit` leaves it
    stop = harness.viaduct("stop", world.dir)
    assert stop.returncode == 0 and "scancel 99" in stop.stderr, stop.stderr
    world.ends(run, status="stopped")
    status = json.loads(harness.viaduct("status", world.dir, "--json").stdout)
    assert (status["phase"], status["status"], status["slurm_job"]) == ("stopped", "stopped", 99)
    seen = (seen + screens() + world.terminal()).replace(str(workspace), "")
    assert not re.findall("(?i).*(?:ledger|shard).*", seen)
