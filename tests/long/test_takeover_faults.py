"""Takeovers with a site that was left behind, an old hub that returns, rivals, kills and stops."""
import shutil
import signal
import sys

import harness
import pytest
from loop import overlap_runs, own_runs

sys.path.append(str(harness.ROOT / "tests/loop"))
from takeover_runs import Lost, begin, kill_all

pytestmark = pytest.mark.usefixtures("forked")


@pytest.fixture(autouse=True)
def without_spare(monkeypatch):
    monkeypatch.setenv("VIADUCT_SPARE", "off")


def first_step(job):
    return harness.json_lines(job.dir / "metrics.jsonl")[0]["step"]


def test_a_site_that_was_left_behind_takes_over_and_waits_for_the_other(workspace):
    job = Lost(workspace, holds=(3, 8))
    run, cluster, cloud = begin(job, 3)
    job.ends(job.start("drain", job.dir, "--site", "cloud"))
    job.ends(cloud)
    job.release(3)
    job.at(8, "cluster")
    job.lose_hub(run)

    hub = job.take_over("cloud", "--alone")     # it has lost the step of its mirror with its seals
    assert "site cluster" in job.wait_for(lambda: job.notices("site_needed"))[0]
    job.release(8)
    job.ends(job.join("cluster"))
    job.ends(hub)
    job.ends(cluster)
    job.check_result()
    assert first_step(job) >= 7


def test_an_old_hub_that_trains_before_the_new_one_replaces_no_later_steps(workspace):
    """It runs on the host of the sites, and must leave their seals alone."""
    job = Lost(workspace, holds=(10,), checkpoint={"every": 6, "keep": 1})
    run, cluster, cloud = begin(job, 10)
    job.wait_for(lambda: len(list(workspace.glob("c*/ckpt/*/step-00000006"))) == 2)
    old_dir, lost_seals = job.dir, job.seals("cluster")
    job.lose_hub(run, keep_as=workspace / "kept")
    interrupt(cluster)
    for path in lost_seals:
        path.unlink(missing_ok=True)
    wait_and_stop(job, "cloud")
    job.ends(cloud)

    new_dir, job.dir = job.dir, old_dir
    (workspace / "kept").rename(old_dir)
    (job.gates / "hold-8").touch()
    run = job.run("--resume", "sync.between.wait=1s")
    cluster = job.join("cluster")
    job.gives_up("cloud")
    job.at(8, "cluster")
    harness.viaduct("stop", job.dir)
    job.ends(run)
    job.ends(cluster)
    assert job.seals("cloud")

    job.dir = new_dir
    job.release(8)
    job.release(10)
    hub = start_again(job, "takeover", workspace / "cloud")
    job.ends(job.join("cluster"))
    job.ends(hub)
    job.check_result()
    assert first_step(job) >= 9
    assert not job.notices("steps_lost")


def test_lost_steps_are_named_that_only_another_site_has_heard_of(workspace):
    job = Lost(workspace, holds=(3, 10), checkpoint={"every": 6})
    run, cluster, cloud = begin(job, 3)
    interrupt(cloud)
    job.release(3)
    job.at(10, "cluster")
    job.wait_for(lambda: (workspace / "cluster/ckpt/cluster/step-00000006").exists())
    job.wait_for(lambda: (job.mirror("cluster") or 0) > 6)      # the mirror may be behind
    seals = job.seals()
    job.lose_hub(run)
    interrupt(cluster)
    for path in seals:      # as a reboot
        path.unlink(missing_ok=True)
    job.release(10)
    heard = job.mirror("cluster")

    hub = job.take_over("cloud")
    job.wait_for(lambda: job.follows("cloud"))
    job.ends(job.join("cluster"))
    job.ends(hub)
    job.check_result()
    assert f"had committed step {heard}," in "".join(job.notices("steps_lost"))


def test_a_site_that_trained_is_lost_and_returns_on_another_machine(workspace):
    job = Lost(workspace, holds=(4, 8, 11), names=["cloud"], hub={"name": "home", "ranks": 1},
               coordinator={"door": "home"})
    run, cloud = job.run(), job.join("cloud")
    job.at(4, "cloud")
    for path in job.seals("home") if job.at(4, "home") else ():
        path.unlink()
    job.lose_hub(run)
    cloud.send_signal(signal.SIGINT)
    cloud.wait()
    job.release(4)

    hub = job.take_over("cloud")
    job.at(8, "cloud")
    home = job.join("home")
    job.wait_for(lambda: len(harness.events(job.dir, "site joined")) == 1)
    job.enters("home")
    job.release(8)
    job.at(11, "home")
    job.release(11)
    job.ends(hub)
    job.ends(home)
    job.check_result()
    assert first_step(job) >= 3


def test_rivals_a_stop_a_broken_change_and_a_second_takeover(workspace):
    job = Lost(workspace, holds=(4, 8))
    run, cluster, cloud = begin(job, 4)
    job.lose_hub(run)
    rival = job.take_over("cluster")
    job.wait_for(lambda: job.is_accepted("cluster"))
    job.release(4)
    rival.send_signal(signal.SIGINT)        # nothing is saved, so the seals must stay
    job.ends(rival, code=130)
    job.ends(cluster)
    assert job.seals("cluster")
    lower = job.dir / "state/tokens/cloud.token"

    hub = job.take_over("cloud")
    job.wait_for(lambda: job.follows("cloud"))
    refused = job.start("join", "--token", lower, "--dir", workspace / "cloud")
    job.ends(refused, code=6)
    assert job.follows("cloud")
    obstacle = workspace / "cluster/state/coordinator.addr"
    obstacle.unlink()
    obstacle.mkdir()
    assert job.join("cluster").wait() != 0      # half-way, and its token is used
    obstacle.rmdir()
    cluster = job.join("cluster")
    job.at(8, "cluster")
    job.at(8, "cloud")

    hub.kill()
    hub.wait()
    kill_all(job.dir)
    shutil.rmtree(job.dir)
    hub = job.take_over("cluster", into="third")
    job.wait_for(lambda: job.follows("cluster"))
    job.release(8)
    job.ends(job.join("cloud"))
    for process in (hub, cluster, cloud):
        job.ends(process)
    job.check_result()
    assert first_step(job) >= 7
    assert not job.notices("global_batch_changed")


def test_a_site_with_two_nodes_changes_over_while_it_runs(workspace):
    job = Lost(workspace, holds=(5,), names=["cloud"])
    run = job.run("sites.1.ranks=2", "sites.1.nodes=2")
    nodes = [job.join("cloud", "--node", node) for node in (0, 1)]
    job.at(5, "cloud")
    job.lose_hub(run)
    hub = job.take_over("cloud")
    job.wait_for(lambda: job.follows("cloud"))
    job.release(5)
    for process in (hub, *nodes):
        job.ends(process)
    job.check_result()
    assert first_step(job) >= 4


def interrupt(*processes):
    for process in processes:
        process.send_signal(signal.SIGINT)
    for process in processes:
        process.wait()


def leader_of(folder):
    return int((folder / "state/takeover").read_text().split()[0])


def test_a_site_with_a_new_folder_joins_again_and_takes_over(workspace):
    job = Lost(workspace, holds=(4, 8))
    run, cluster, cloud = begin(job, 4)
    job.lose_hub(run)
    interrupt(cluster)
    shutil.rmtree(workspace / "cluster")
    hub = job.take_over("cloud")
    job.wait_for(lambda: job.follows("cloud"))
    job.release(4)
    cluster = job.join("cluster")
    job.at(8, "cluster")
    job.at(8, "cloud")

    interrupt(cluster)
    (workspace / "cluster/state/agent-cluster.accepted").unlink()
    cluster = job.join("cluster")       # its token is used
    job.wait_for(lambda: cluster.poll() is not None or job.is_accepted("cluster"))
    assert cluster.poll() is None, job.story()

    earlier = leader_of(job.dir)
    job.lose_hub(hub)
    hub = job.take_over("cluster")
    job.wait_for(lambda: job.follows("cluster"))
    assert leader_of(job.dir) > earlier
    job.release(8)
    job.ends(job.join("cloud"))
    for process in (hub, cluster, cloud):
        job.ends(process)
    job.check_result()

    other = workspace / "other.token"
    run_id = (job.dir / "state/job").read_text().strip()
    other.write_text((job.dir / "state/tokens/cloud.token").read_text().replace(run_id, "0" * 16))
    (workspace / "cloud/state/completed").unlink()      # else it is that of a recovery run
    refused = harness.viaduct("join", "--token", other, "--dir", workspace / "cloud")
    assert (refused.returncode, "belongs to another run" in refused.stderr) == (6, True)


def wait_and_stop(job, site):
    """Takes over, and stops the hub while it waits for the other site."""
    hub = job.take_over(site)
    job.wait_for(lambda: job.is_accepted(site))
    hub.send_signal(signal.SIGINT)
    job.ends(hub, code=130)


def start_again(job, *words):
    process = job.start(*words)
    job.wait_for(lambda: len(harness.events(job.dir, "started")) == 2)
    return process


def test_lost_steps_are_named_also_after_a_stop_during_the_wait(workspace):
    job = Lost(workspace, holds=(6,))
    run, cluster, cloud = begin(job, 6)
    job.wait_for(lambda: (job.mirror("cloud") or 0) >= 3)
    job.lose_hub(run, keep_as=workspace / "kept")
    interrupt(cluster, cloud)
    job.dir = workspace / "kept"
    run_id = (job.dir / "state/job").read_text().strip()
    assert f"rm /dev/shm/viaduct-{run_id}-cloud-seal-*" in job.output.read_text()
    for path in job.seals():        # as a reboot
        path.unlink()
    job.release(6)

    wait_and_stop(job, "cloud")
    hub = start_again(job, "takeover", workspace / "cloud")
    job.ends(job.join("cluster"))
    job.ends(hub)
    job.check_result()
    assert "the earlier coordinator had committed step" in "".join(job.notices("steps_lost"))


def test_a_change_over_does_not_pass_for_a_changed_spec(workspace):
    job = Lost(workspace, holds=(4,))
    run, cluster, cloud = begin(job, 4)
    job.lose_hub(run)
    interrupt(cluster)
    wait_and_stop(job, "cloud")
    job.ends(cloud)
    job.release(4)

    hub = start_again(job, "run", job.dir / "spec.yaml", "--resume", "--dir", job.dir,
                      f"worker.args=[{job.gates}, 10]")
    job.ends(job.join("cluster"), code=3)
    assert "`viaduct token` makes another" in job.output.read_text()
    assert harness.viaduct("token", job.dir, "--site", "cluster").returncode == 0
    for process in (job.join("cluster"), job.join("cloud"), hub):
        job.ends(process)
    job.check_result(10)
    assert first_step(job) >= 3


def test_a_takeover_while_a_change_of_local_steps_is_in_flight(workspace):
    between = {"mode": "local", "every": 4, "growth": 0, "overlap": 2, "wait": "forever",
               "outer": {"lr": 1, "momentum": 0}}
    job = Lost(workspace, holds=(9,), names="ab", export=None, sync={"between": between},
               worker={"program": str(own_runs.HERE / "overlap_rows.py"),
                       "args": [str(workspace / "gates"), "map", "none:-1"]})
    run, a, b = job.run(), job.join("a"), job.join("b")
    job.at(9, "a")
    job.at(9, "b")
    job.lose_hub(run)
    hub = job.take_over("a")
    job.wait_for(lambda: job.follows("a"))
    job.release(9)
    job.ends(job.join("b"))
    for process in (hub, a, b):
        job.ends(process)
    marks = overlap_runs.marks_of_rows(job.gates, harness.report(job.dir))
    assert marks[:, :30].any(dim=0).all()       # both sites gave to each step
    assert first_step(job) >= 4
    assert not job.notices("steps_lost")
