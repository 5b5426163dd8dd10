"""A copy of the folder is called verified only if nothing speaks against it. No torch."""
import json

import harness
import pytest
from world.runs import World

PROGRAM = """import pathlib, sys
from viaduct.world import channel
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
