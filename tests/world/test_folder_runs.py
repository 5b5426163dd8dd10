"""checkpoint.folder through `viaduct run`. tests/long/test_folder_losses.py has more faults."""
from folder_runs import Saving


def test_a_kill_inside_a_save(workspace):
    world = Saving(workspace, "wait-13", "kill-15", script="saves.py")
    process = world.start()
    world.await_copies(10)
    (world.gates / "wait-13").unlink()
    world.ends(process)
    world.check_end()
    assert world.beginnings() == [0, 10]
    (torn,) = world.site("b").glob("out.set-aside/*/rank1.pt")
    assert torn.stat().st_size == 1000
