"""A link that pauses restarts no rank. tests/long/test_long_pauses.py has pauses of minutes."""
import contextlib
import os
import signal
import subprocess
import time

import harness
import pytest
from torchrun.pauses import Tunnel
from torchrun.test_life import Living

from viaduct.torchrun.parent.life import ANSWER_S

SILENT = "has been waiting for site b"


@pytest.fixture
def tunnel():
    with Tunnel(*harness.free_ports(2)) as made:
        yield made


def at_step_8(workspace, tunnel, *words, holds=(8,)):
    world = Living(workspace, holds, **tunnel.spec)
    run, join = world.start(*words), world.join("b")
    world.at(8, 0)
    world.copied(5)
    return world, run, join


def test_a_link_that_holds_bytes_and_then_loses_all_connections(workspace, tunnel):
    world, run, join = at_step_8(workspace, tunnel)
    tunnel.hold()
    world.release(8)
    world.wait_for(lambda: SILENT in world.terminal())
    assert "waiting for b" in harness.viaduct("status", world.dir).stdout
    tunnel.cut()
    time.sleep(6)       # a rank of a site that answers has 5 s after a reset
    tunnel.mend()
    assert not world.ends(run)["restarts"] and join.wait() == 0, world.story()
    world.check()
    assert "start 1" not in world.output("a") and not world.notices()
    assert "has not reached" not in world.terminal()


def test_a_site_dials_again_before_its_old_connections_have_ended(workspace, tunnel):
    world, run, join = at_step_8(workspace, tunnel)
    tunnel.cut_near_legs()
    world.release(8)
    assert not world.ends(run)["restarts"] and join.wait() == 0, world.story()
    world.check()


@pytest.mark.full
def test_a_stop_ends_the_run_during_a_pause_and_the_site_follows_the_resume(workspace, tunnel):
    world, run, join = at_step_8(workspace, tunnel)
    tunnel.hold()
    world.release(8)
    world.wait_for(lambda: SILENT in world.terminal())
    assert world.viaduct("stop", world.dir).wait() == 0, world.story()
    world.ends(run, 0, "stopped")
    tunnel.cut()
    run = world.start("--resume")
    tunnel.mend()
    world.ends(run)
    assert join.wait() == 0 and "start 1: rank 1 of 2 after step 5" in world.output("b")
    world.check()


@pytest.mark.full
def test_a_new_machine_takes_the_place_and_the_old_one_is_refused(workspace, tunnel):
    world, run, old = at_step_8(workspace, tunnel, holds=(8, 13))
    frozen = [old.pid, *world.pids_of("b")]
    for pid in frozen:
        os.kill(pid, signal.SIGSTOP)
    world.wait_for(lambda: SILENT in world.terminal())
    new = world.viaduct("join", "--token", world.dir / "state/tokens/b.token", "--dir",
                        workspace / "new-b")
    world.at(8, 1)
    for pid in frozen:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    world.gone(*frozen[1:])
    world.release(8)
    world.at(13, 1)
    world.release(13)
    world.ends(run)
    assert new.wait() == 0 and "start 2" not in world.output("a"), world.story()
    world.check()


@pytest.mark.full
def test_a_copy_of_the_folder_ends_the_ranks_of_a_machine_without_connections(workspace, tunnel):
    world, run, old = at_step_8(workspace, tunnel)
    frozen = [old.pid, *world.pids_of("b")]
    for pid in frozen:
        os.kill(pid, signal.SIGSTOP)
    tunnel.cut()
    tunnel.mend()
    world.wait_for(lambda: SILENT in world.terminal())
    subprocess.run(["cp", "-a", workspace / "join-b", workspace / "copy"], check=True)
    (workspace / "copy/state/agent-b.children").unlink()    # as in an image made before the start
    new = world.viaduct("join", "--dir", workspace / "copy")
    world.at(8, 1)
    for pid in frozen:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    world.gone(*frozen[1:])
    world.release(8)
    restarts = world.ends(run)["restarts"]
    assert "its machine has left" in str(restarts) and new.wait() == 0, restarts
    assert "another site has started again" not in world.terminal(), world.story()
    world.check()


@pytest.mark.full
def test_a_join_after_a_stop_and_a_resume_ends_no_ranks(workspace):
    world = Living(workspace, [8], hub=True)
    run, joins = world.start(), [world.join(name) for name in "ab"]
    world.at(8, 0)
    world.copied(5)
    assert world.viaduct("stop", world.dir).wait() == 0, world.story()
    world.ends(run, 0, "stopped")
    assert not any(each.wait() for each in joins), world.story()
    world.release(8)
    run = world.start("--resume")
    joins = [world.viaduct("join", "--dir", workspace / f"join-{name}") for name in "ab"]
    assert not world.ends(run)["restarts"], world.story()
    assert not any(each.wait() for each in joins) and "has left" not in world.terminal()
    world.check()


@pytest.mark.full
def test_a_site_whose_processes_were_killed_restarts_when_it_joins_again(workspace, tunnel):
    world, run, join = at_step_8(workspace, tunnel)
    harness.kill_together({join.pid, *world.pids_of("b")})
    world.wait_for(lambda: SILENT in world.terminal())
    world.release(8)
    join = world.join("b")
    assert all(" b/" in each["who"] for each in world.ends(run)["restarts"]), world.story()
    assert join.wait() == 0 and "start 1: rank 0 of 2 after step 5" in world.output("a")
    world.check()


@pytest.mark.full
def test_the_others_continue_after_a_finite_wait(workspace, tunnel):
    world, run, join = at_step_8(workspace, tunnel, "sync.between.wait=3s", holds=(8, 18))
    tunnel.hold()
    world.at(8, 1, size=1)
    tunnel.mend()
    world.wait_for(lambda: world.notices("site_waits"))
    world.release(8)
    world.at(18, 2)
    world.release(18)
    world.ends(run)
    assert join.wait() == 0 and "start 1: rank 0 of 1 after step 5" in world.output("a")


@pytest.mark.full
def test_the_key_for_silence_sets_a_deadline(workspace, tunnel):
    world, run, join = at_step_8(workspace, tunnel, "coordinator.silence_seconds=10")
    tunnel.hold()
    world.wait_for(lambda: "no heartbeat in time" in world.terminal())
    tunnel.mend()
    world.at(8, 1)
    world.release(8)
    assert world.ends(run)["restarts"] and join.wait() == 0
    world.check()


@pytest.mark.full
def test_an_error_during_a_pause_restarts_although_it_follows_a_save(workspace, tunnel):
    world, run, join = at_step_8(workspace, tunnel, holds=(8, 9))
    world.order(9, 0, "START == '0' and [SAVE.write_text('['), (GATES / 'saved').touch(), "
                      f"time.sleep({ANSWER_S}), sys.exit('timed out')]")
    world.release(8)
    world.wait_for((world.gates / "saved").exists)
    tunnel.hold()
    world.wait_for(lambda: "died after step" in world.terminal())
    tunnel.mend()
    world.release(9)
    (restart,) = world.ends(run)["restarts"]
    assert "timed out" in restart["cause"] and join.wait() == 0
    world.check()
