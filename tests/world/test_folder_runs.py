"""checkpoint.folder through `viaduct run`. tests/long/test_folder_losses.py has more faults."""
from pathlib import Path

from folder_runs import Saving
from world.runs import World


def test_a_kill_inside_a_save(workspace, forked):
    world = Saving(workspace, "wait-13", "kill-15", script="saves.py")
    process = world.start()
    world.await_copies(10)
    (world.gates / "wait-13").unlink()
    world.ends(process)
    world.check_end()
    assert world.beginnings() == [0, 10]
    (torn,) = world.site("b").glob("out.set-aside/*/rank1.pt")
    assert torn.stat().st_size == 1000


def test_a_lone_program_without_group_and_optimizer(workspace, forked):
    world = World(workspace, Path(__file__).parent / "scripts/saves_by_hand.py", ranks=[1],
                  saves="out", resume_args=["--resume"])
    assert world.completed()["steps"] == 10
    assert world.output("a").endswith("from 5 to -10.0\n")
    (notice,) = world.notices()
    assert "save of step 5; it repeats 2 steps" in notice


def test_a_wrong_folder(workspace, forked):
    code = """import torch
weight = torch.ones(1, requires_grad=True)
optimizer = torch.optim.SGD([weight])
for name in "first.pt", "last.pt":
    weight.sum().backward()
    optimizer.step()
    torch.save(weight, name)"""
    world = World(workspace, "python3", "-c", code, ranks=[1], saves="out", resume_args=[])
    world.completed()
    early, late = world.notices("folder_unused")
    assert "last.pt, but checkpoint.folder" in early and "has saved no state" in late
