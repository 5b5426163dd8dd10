"""checkpoint.folder through `viaduct run`. tests/long/test_folder_losses.py has more faults."""
from pathlib import Path

from folder_runs import Saving
from torchrun.runs import World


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


LOOP = """import glob, json, os, queue, sys, threading, time, torch
weight = torch.ones(1, requires_grad=True)
optimizer, shards = torch.optim.SGD([weight]), queue.Queue()
def save(path, step):
    torch.save(step, path)
def serve():
    while True:
        save(*shards.get())
        shards.task_done()
def hand_over(path, step):
    shards.put((path, step))
    shards.join()
threading.Thread(target=serve, daemon=True).start()
os.makedirs("out", exist_ok=True)
done = [torch.load(path) for path in sorted(glob.glob("out/*.pt"))]
print("reads", done, flush=True)
for step in range(max(done, default=0) + 1, 7):
    weight.sum().backward()
    optimizer.step()
    for shard in "01" * (step % 2 == 0):
        globals()[sys.argv[1]](f"out/{shard}.pt", step)
    while step == 3 and not glob.glob(f"{sys.argv[3]}/ckpt/a/step-*2"):
        time.sleep(0.05)
    if step == int(sys.argv[2]) and not done:
        (journal,) = glob.glob(f"{sys.argv[3]}/state/folder/a/start-*")
        while True:
            time.sleep(0.05)
            if os.path.exists(f"{journal}/rest-0") and json.load(open(f"{journal}/rest-0")) == [
                    step - 1, len(open(f"{journal}/batches").readlines()) - 1] and (
                    open(f"{journal}/batches").read().count('["1.pt", ["file"') >= step // 2):
                os.kill(os.getpid(), 9)
"""


def _dies_in_rest(workspace, saver, step):
    """The program is killed when it has noted its rest after that step."""
    return World(workspace, "python3", "-c", LOOP, saver, str(step), workspace / "run",
                 ranks=[1], saves="out", resume_args=[])


def test_a_kill_in_an_evaluation_loses_no_save(workspace, forked):
    world = _dies_in_rest(workspace, "save", 4)
    assert world.completed()["steps"] == 6
    assert world.output("a").count("reads") == 2 and "reads [4, 4]" in world.output("a")


def test_a_save_behind_a_queue_needs_the_users_word(workspace, forked):
    world = _dies_in_rest(workspace, "hand_over", 3)
    assert "resume with `--from` and its path" in world.failed()
    assert world.output("a").count("reads") == 1 and world.notices("save_in_background")
    assert world.completed("--resume", "--from", workspace / "work/out/1.pt")["steps"] == 6
    assert "reads [2, 2]" in world.output("a")
