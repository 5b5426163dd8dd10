"""Resumes of an unchanged program that fail, or whose sites have an earlier version of it."""
import harness
from torchrun.runs import World

PROGRAM = """import os, sys
steps = int(sys.argv[1])
import torch, torch.distributed as dist
dist.init_process_group("gloo")
optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), 0.1)
os.makedirs("out", exist_ok=True)
first = int(open("out/step").read()) if os.path.exists("out/step") else 0
print("begins at", first)
for step in range(first, steps):
    optimizer.step()
if dist.get_rank() == 0:
    open("out/step", "w").write(str(steps))
"""


def test_a_resume_whose_program_fails_is_undone(workspace, forked):
    (workspace / "train.py").write_text(PROGRAM)
    world = World(workspace, workspace / "train.py", 2, ranks=(1,), saves="out", resume_args=[])
    world.completed()
    before = world.completed("--resume", "worker.args=['4']")
    assert "as this attempt" not in world.terminal()
    for words in (), ("--from", "2"):
        assert world.ends(world.start("--resume", *words, "worker.args=[x]"), 3) == before
    assert "as this attempt has left it, with the earlier step" in world.terminal()
    assert world.completed("--resume", "worker.args=['5']")["steps"] == 5
    assert "begins at 4" in world.output("a")


def test_an_edit_that_is_not_applied_blames_no_site(workspace, forked):
    script, gate = workspace / "code/train.py", workspace / "go"
    script.parent.mkdir()
    script.write_text(f"{PROGRAM}import time\nopen('{workspace}/waits', 'w').close()\n"
                      f"while not os.path.exists('{gate}'): time.sleep(0.1)\n")
    world = World(workspace, script, 2, ranks=(1,), hub=True, saves="out", resume_args=[])
    run, site = world.start(), world.join("a")
    world.wait_for((workspace / "waits").exists)
    script.write_text(PROGRAM)
    gate.touch()
    world.ends(run)
    world.ends(site)
    assert "script_outdated" not in str(harness.report(world.dir)["notices"])
