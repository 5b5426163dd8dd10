"""Real loggers and real hangs, through `viaduct run`."""
import json
import os
from pathlib import Path

import harness
import pytest
from torchrun.runs import World

SCRIPTS = Path(__file__).parents[1] / "torchrun/scripts"


def logged(workspace, library):
    world = World(workspace, SCRIPTS / "sight_logs.py", library, ranks=[1])
    report = world.completed(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
    last = harness.json_lines(world.dir / "metrics.jsonl")[-1]
    assert (last["step"], last["loss"]) == (6, 2.5) and not world.notices()
    return report, last["values"]


@pytest.mark.parametrize("library", ["trainer", "lightning", "no_logger"])
def test_a_framework(workspace, library):
    report, values = logged(workspace, library)
    assert report["planned_steps"] == 6
    assert {name: value for name, value in values.items() if "loss" in name} == {"eval_loss": 2.5}


def test_tensorboard(workspace):
    assert logged(workspace, "tensorboard")[1] == {"Loss_val/Loss": 9, "top_1": 0.5}


@pytest.mark.parametrize(("how", "ranks", "late", "site", "index"), [
    ("gil", [1, 2], 2, "b", 1), ("recv", [2, 1], 2, "b", 0), ("start", [1, 1], 0, "a", 0),
    ("one_site", [2], 1, "a", 1)])
def test_an_awaited_rank_is_named_and_is_no_fault(workspace, how, ranks, late, site, index):
    def awaited():
        status = json.loads(harness.viaduct("status", world.dir, "--json").stdout)
        return [each["awaited_rank"] for each in status["sites"] if "awaited_rank" in each]
    os.mkfifo(gate := workspace / "gate")
    world = World(workspace, SCRIPTS / "sight_hangs.py", gate, late, how, ranks=ranks)
    run = world.start()
    world.wait_for(lambda: "in stand_still" in world.output(site, index))
    world.wait_for(lambda: awaited() == [late])
    assert f"waiting for rank {late} (site {site})" in harness.viaduct("status", world.dir).stdout
    assert f"rank {late} is awaited" in harness.viaduct("top", world.dir, "--once").stdout
    os.close(os.open(gate, os.O_WRONLY | os.O_NONBLOCK))    # fails unless the rank still waits
    assert not world.ends(run)["restarts"] and not world.notices()
    assert "stand_still" not in world.terminal()
