"""`viaduct run --managed` with PyTorch. tests/cloud/test_hub_service.py has the rules."""
from pathlib import Path
from subprocess import Popen

import harness
import pytest
from cloud.service_rig import Kubernetes, Systemd
from cloud.test_hub_service import Service
from second_runs import Pruned
from takeover_runs import kill_all
from test_replacements import Rented, memory  # noqa: F401

pytestmark = pytest.mark.usefixtures("memory")
LINGERS = """
while (GATES / "hold").exists() and os.environ.get("VIADUCT_PHASE") != "export":
    time.sleep(0.02)
"""
UNCHANGED = """
import os, pathlib, sys, time, torch
torch.distributed.init_process_group("gloo")
gates, rank = pathlib.Path(sys.argv[1]), torch.distributed.get_rank()
first, w = torch.load("out/save.pt") if "--resume" in sys.argv else (0, torch.zeros(1))
optimizer = torch.optim.SGD([w], lr=1)
for step in range(first + 1, 16):
    w.grad = torch.tensor([-step * (rank + 1.0)])
    torch.distributed.all_reduce(w.grad)
    optimizer.step()
    if rank == 0 and step % 5 == 0:
        os.makedirs("out", exist_ok=True)
        torch.save((step, w), "out/save.pt")
    while (gates / f"hold-{step}").exists():
        (gates / f"at-{step}-{rank}-any").touch()
        time.sleep(0.1)
print("from", first, "to", w.item())
"""


def test_an_unchanged_program_outlives_a_reboot_and_a_power_cut(workspace: Path) -> None:
    (workspace / "train.py").write_text(UNCHANGED)
    world = Service(workspace, Systemd, [7, 12], worker={"program": str(workspace / "train.py")})
    hub, sites = world.serve(), [world.rent("a"), world.rent("b")]
    for step, kill in (7, Popen.terminate), (12, lambda _: kill_all(world.dir)):
        world.reaches(step)
        world.copied(step - 2)
        kill(hub)
        assert world.manager.repeats(world.code(hub))
        world.release(step)
        hub = world.serve()
    world.ends(hub)
    assert [*map(world.code, sites)] == [0, 0]
    assert all("from 10 to 360.0" in world.output(site) for site in "ab")


@pytest.mark.usefixtures("forked")
def test_an_own_loop_loses_no_step_in_a_reboot_a_power_cut_and_a_takeover(workspace: Path) -> None:
    job = Rented(workspace, holds=(3, 6, 9))
    words = Kubernetes().words(job.spec, job.dir)
    hub = job.start(*words)
    job.wait_for((job.dir / "state/coordinator.addr").exists)
    sites = job.rent("cluster-1"), job.rent("cloud-1")
    for step, kill in (3, Popen.terminate), (6, lambda _: kill_all(job.dir)):
        job.at(step, "cluster")
        job.at(step, "cloud")
        kill(hub)
        assert Kubernetes().repeats(hub.wait(job.patience_s))
        job.release(step)
        hub = job.start(*words)
    job.at(9, "cluster")
    job.at(9, "cloud")
    assert not harness.events(job.dir, "steps lost")
    job.lose_hub(hub)
    job.dir = workspace / "cloud-1/hub"
    take_over = "takeover", job.dir.parent, "--door", job.door, "--token"
    job.ends(job.start(*take_over, "cluster.token,job.yaml"), code=2)
    hub = job.start(*take_over, "cluster.token")
    job.release(9)
    for process in hub, *sites:
        job.ends(process)
    job.check_result()
    assert not job.notices("steps_lost")


@pytest.mark.usefixtures("forked")
def test_the_rules_hold_for_the_recovery_run(workspace: Path) -> None:
    job = Pruned.with_edge(workspace, {}, {"token": "reusable"}, ())
    words = Systemd().words(job.spec, job.dir)
    run = job.start(*words)
    job.wait_for(job.takes_joins)
    site = job.start("join", *job.way_in())
    job.held(2, run)
    run.terminate()
    job.ends(run, code=143)
    job.ends(job.start("stop", job.dir))
    job.ends(job.start(*words))
    assert harness.report(job.second)["status"] == "stopped"
    job.let_go()
    for process in job.start(*Systemd().words(job.spec, job.dir, 2)), site:
        job.ends(process)
    job.ends(job.start(*words))
    assert harness.report(job.second)["status"] == "completed"
    assert len(harness.events(job.second, "started")) == 2


@pytest.mark.usefixtures("forked")
@pytest.mark.parametrize("code", [143, 75])
def test_a_signal_after_the_training_leaves_the_recovery_to_the_next_start(
        workspace: Path, code: int) -> None:
    script = workspace / "lingers.py"
    script.write_text(Path(__file__).with_name("second_job.py").read_text() + LINGERS)
    job = Pruned(workspace, [{"name": "home", "ranks": 1, "threads": 1}],
                 worker={"program": str(script), "args": [str(workspace / "gates")]})
    words = Systemd().words(job.spec, job.dir)
    run = job.start(*words)
    job.wait_for(lambda: harness.report(job.dir).get("status") == "completed")
    if code == 143:
        run.terminate()
    else:       # the record of a signal that only the coordinator got
        (job.dir / "state/stop").write_text("signal 15\n")
    job.let_go()
    job.ends(run, code=code)
    assert Systemd().repeats(code) and not harness.report(job.second)
    job.ends(job.start(*words))
    job.check_recovered()
