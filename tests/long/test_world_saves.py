"""The frameworks' saves in the background, with hidden folders, a kill and a resume."""
import json

import harness
import pytest
from torchrun.runs import World

PROGRAM = harness.ROOT / "tests/torchrun/scripts/saves_in_process.py"


@pytest.mark.parametrize("hub", [False, True], ids=["own_port", "hub_two_nodes_prefix_store"])
def test_saves_in_a_process(workspace, hub):
    world = World(workspace, PROGRAM, workspace / "*/ckpt/*/step-*[0-9]", saves="out",
                  ranks=(1, 2) if hub else (2, 1), resume_args=["out/s-*"], hub=hub,
                  worker={"env": {"DCP_USE_PREFIX_STORE": str(int(hub))}})
    world.patience_s *= 3       # it imports PyTorch twelve times
    if hub:
        spec = json.loads(world.spec.read_text())
        spec["sites"][2]["nodes"] = 2
        world.spec.write_text(json.dumps(spec))
    run = world.start()
    joined = [world.join("a"), *(world.join("b", "--node", node) for node in "01")] if hub else []
    assert len(world.ends(run)["restarts"]) == 1
    assert not any(each.wait(60) for each in joined)
    assert "its save of step 1;" in world.notices("restarted")[0]
    for site in "ab":
        assert "loads out/s-1 [1, 2, 3]" in world.output(site)
        assert "loads out/s-3 [3, 6, 9]" in world.output(site)


@pytest.mark.parametrize(("saver", "resumed"), [
    ("lightning", "out/*.ckpt"), ("dcp", "out/step-*"), ("torch_checkpointing", "out/step-*")])
def test_a_framework_restarts_by_itself_at_the_step_of_its_save(workspace, saver, resumed):
    world = World(workspace, PROGRAM.with_name("saves_beside.py"), saver, workspace / "run/ckpt",
                  saves="out", resume_args=[resumed])
    world.patience_s *= 2
    assert len(world.completed()["restarts"]) == 1
    assert "loads step 3" in world.output("b") and not world.notices("save_in_background")
    assert "its save of step 3;" in world.notices("restarted")[0]
