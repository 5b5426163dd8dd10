"""How the ranks of `parallel: torchrun` start, die and end. The program has no torch."""
import contextlib
import json
import os
import random
import shutil
import signal
import time
from pathlib import Path

import harness
import pytest
from torchrun.runs import World

from viaduct.torchrun.parent.leader import IDLE_S

STEPS = 20
OPEN_MPI = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
            "OMPI_MCA_rmaps_base_oversubscribe": "1", "OMPI_MCA_oob_tcp_if_include": "lo"}
LEAVES_A_CHILD = ("import subprocess; (GATES / f'child-{START}').write_text("
                  "str(subprocess.Popen(['/bin/sleep', '600'], env={}).pid))")


class Living(World):
    def __init__(self, folder, holds=(), script="", **more):
        """script: a line of shell, in which "$@" is the program."""
        self.gates = folder / "gates"
        self.gates.mkdir()
        for step in holds:
            (self.gates / f"hold-{step}").touch()
        shell = ("bash", "-c", script, "bash", "python3", "-u") if script else ()
        super().__init__(folder, *shell, Path(__file__).with_name("living.py"), self.gates,
                         **{"saves": "out", "resume_args": ["--resume"], **more})

    def at(self, step, start, size=2):
        """Waits until all ranks hold there. Returns the pids of each program and its parent."""
        paths = [self.gates / f"at-{step}-{rank}-{start}" for rank in range(size)]
        self.wait_for(lambda: all(path.exists() and path.read_text() for path in paths))
        return [tuple(map(int, path.read_text().split())) for path in paths]

    def copied(self, step, sites=2):
        def newest():
            copy = harness.report(self.dir).get("checkpoint") or {}
            return copy.get("step"), len(copy.get("verified_sites", ()))
        self.wait_for(lambda: newest() == (step, sites))

    def order(self, step, rank, code):
        (self.gates / f"do-{step}-{rank}").write_text(code)

    def release(self, step):
        (self.gates / f"hold-{step}").unlink()

    def pid(self, role, site=None):
        return next(pid for pid, words in harness.processes(self.dir, role)
                    if site is None or site in words)

    def pids_of(self, site):
        """Its agent, servers, parents and programs."""
        found = []
        for pid in harness.below(self.folder):
            with contextlib.suppress(OSError):
                words = b"".join(Path(f"/proc/{pid}/{name}").read_bytes()
                                 for name in ("cmdline", "environ")).decode(errors="replace")
                if f"--site\0{site}\0" in words or f"VIADUCT_SITE={site}\0" in words:
                    found.append(pid)
        return found

    def gone(self, *pids):
        self.wait_for(lambda: all(map(harness.has_exited, pids)))

    def lose(self, site, join):
        """A joined site with its disk."""
        harness.kill_together({join.pid, *self.pids_of(site)})
        join.wait()
        harness.kill_all(self.folder / f"join-{site}")
        shutil.rmtree(self.folder / f"join-{site}")
        shutil.rmtree(self.site(site) / "out", ignore_errors=True)

    def check(self, size=2, sites="ab"):
        total = sum(range(STEPS + 1)) * sum(range(size + 1))
        for site in sites:
            assert json.loads((self.site(site) / "out/save.json").read_text()) == [STEPS, total]
        assert harness.report(self.dir)["steps"] == STEPS


def test_unequal_sites_outlive_the_coordinator_and_show_no_false_figure(workspace):
    world = Living(workspace, [7], saves=None, resume_args=None, sites=[
        {"name": "a", "ranks": 2, "ps_shards": 3}, {"name": "b", "ranks": 1}])
    world.order(STEPS, 1, "time.sleep(1.5)")
    run = world.start()
    world.at(7, 0, 3)
    world.wait_for(lambda: harness.step_of(world.dir) == 7)
    status = json.loads(harness.viaduct("status", world.dir, "--json").stdout)
    assert [status[key] for key in ("step", "loss", "lr", "epoch")] == [7, None, None, None]
    assert "step 7" in harness.viaduct("top", world.dir, "--once").stdout
    harness.kill_together([world.pid("coordinator"), world.pid("agent", "b")])
    world.wait_for(lambda: harness.report(world.dir)["restarts"])
    world.release(7)
    report = world.ends(run)
    assert world.output("b") == "start 0: rank 2 of 3 after step 0\ntotal 1260\n"
    assert world.output("a", 1).endswith("total 1260\n")
    assert (report["steps"], report["samples"], report["ledger"]) == (STEPS, None, None)
    assert report["final"]["train_loss"] is None and not world.notices()
    assert 3 <= report["wan"]["bytes_sent"] / (STEPS * 100_000) < 3.3
    line = harness.json_lines(world.dir / "metrics.jsonl")[-1]
    assert [line[key] for key in ("step", "epoch", "loss", "lr", "samples")] == [STEPS, *[None] * 4]
    assert "\n  ledger" not in world.terminal()
    logged = {each["message"] for each in harness.json_lines(world.dir / "log/worker-a-0.jsonl")}
    assert logged and "-" not in logged


def test_each_kind_of_death_restarts_all_ranks_and_leaves_no_orphan(workspace):
    world = Living(workspace, [3, 8, 13, 18])
    world.order(8, 0, LEAVES_A_CHILD)
    run = world.start()
    os.kill(world.at(3, 0)[1][0], signal.SIGKILL)
    world.at(3, 1)
    assert "terminated in start 0" in world.output("a")
    world.release(3)
    ranks = world.at(8, 1)
    world.copied(5)
    harness.kill_together([ranks[0][1], world.pid("agent", "a")])
    world.gone(*ranks[0], *ranks[1], int((world.gates / "child-1").read_text()))
    world.at(8, 2)
    world.release(8)
    world.at(13, 2)
    world.copied(10)
    os.kill(world.pid("ps", "b"), signal.SIGKILL)
    world.at(13, 3)
    world.release(13)
    world.at(18, 3)
    world.copied(15)
    harness.kill_together([world.pid("ps", "a"), world.pid("ps", "b")])
    world.at(18, 4)
    world.release(18)
    restarts = world.ends(run)["restarts"]
    world.check()
    assert (restarts[0]["who"], restarts[0]["lost_steps"]) == ("worker b/0", 3)
    assert restarts[0]["at_step"] == 3
    assert "signal 9" in restarts[0]["cause"] and restarts[0]["lost_seconds"] > 0
    assert all(each["seconds"] > 0 and "died_at" not in each
               for each in restarts if "worker" in each["who"])
    assert [each["who"] for each in restarts if "worker" in each["who"]] == ["worker b/0",
                                                                             "worker a/0"]
    page = (world.dir / "report.html").read_text()
    assert '"samples_counted":false' in page and '"lost_seconds":' in page
    times = harness.report(world.dir)["step_seconds"]
    assert times["compute"] > 0 and times["seals"] is None
    notices = world.notices("restarted")
    assert "from the beginning" in notices[0] and "save of step 15" in notices[3]
    assert all("repeats 3 steps" in text and text in world.terminal() for text in notices)


def test_a_program_that_always_fails_ends_the_run_with_the_first_cause(workspace):
    world = Living(workspace)
    world.order(7, 1, "post.close(); time.sleep(0.5); raise KeyError('the cause')")
    text = world.failed()
    restarts = harness.report(world.dir)["restarts"]
    assert {(each["who"], each["cause"]) for each in restarts} == {("worker b/0",
                                                                    "KeyError: 'the cause'")}
    of_viaduct = [line for line in world.terminal().splitlines() if line not in world.output("a")]
    assert "WorldLost" in world.output("a") and not any("WorldLost" in each for each in of_viaduct)
    assert "died twice in the same step, at site b" in text and "in pass_gates" in text
    assert world.output("b").count("rank 1 of 2") == 2


@pytest.mark.parametrize(("lacks", "key"), [("saves", "checkpoint.folder"),
                                            ("resume_args", "worker.resume_args")])
def test_a_program_that_cannot_resume_is_not_started_again(workspace, lacks, key):
    world = Living(workspace, ranks=[1], **{lacks: None, "resume_args": None})
    world.order(7, 0, "raise KeyError('the cause')")
    assert "in pass_gates" in world.failed()
    assert all(words in harness.report(world.dir)["error"] for words in ("the cause", key))
    world.failed("--resume")
    assert key in harness.report(world.dir)["error"]
    assert world.output("a").count("rank 0 of 1") == 1
    if lacks == "resume_args":
        world.order(7, 0, "")
        world.completed("--resume", "worker.resume_args=[--resume]")
        world.check(1, "a")


@pytest.mark.full
def test_a_step_timeout_blames_no_site(workspace):
    world = Living(workspace, coordinator={"step_timeout": "15s"})
    world.order(3, 0, "time.sleep(1.5)")    # so that the run sees more than one step
    world.order(8, 1, "START == '0' and time.sleep(600)")
    restart = world.completed()["restarts"][0]
    assert restart["who"] == "the program" and "step_timeout" in restart["cause"]


def test_a_refusal_ends_the_run_without_a_restart(workspace):
    world = Living(workspace)
    for rank in 0, 1:
        world.order(1, rank, "channel.notice('hint', 'said once')")
    world.order(2, 1, "channel.fail('this is refused')")
    assert "this is refused" in world.failed()
    assert not harness.report(world.dir)["restarts"] and world.notices() == ["said once"]


def test_a_stop_and_ctrl_c_end_the_programs_and_a_resume_goes_on(workspace):
    world = Living(workspace, [8, 13])
    run = world.start()
    for start, step in enumerate([8, 13]):
        ranks = world.at(step, start)
        if start:
            os.killpg(run.pid, signal.SIGINT)
        else:
            assert world.viaduct("stop", world.dir).wait() == 0
        assert not world.ends(run, 130 if start else 0, "stopped")["restarts"]
        assert all(map(harness.has_exited, (*ranks[0], *ranks[1])))
        assert f"terminated in start {start}" in world.output("b")
        world.release(step)
        run = world.start("--resume")
    world.ends(run)
    world.check()
    assert "save of step 10; it repeats 3 steps" in world.notices("restarted")[-1]


@pytest.mark.parametrize("token", ["single-use", "reusable"])
def test_a_hub_waits_for_all_sites_and_for_a_new_machine_of_the_first(workspace, token):
    world = Living(workspace, [8], hub=True)
    run, first = world.start(f"sites.1.token={token}"), world.join("a")
    world.wait_for(lambda: harness.events(world.dir, "view"))
    time.sleep(1)
    assert not world.output("a")
    second = world.join("b")
    ranks = world.at(8, 0)
    world.copied(5)
    world.lose("a", first)
    world.gone(*ranks[0])
    if token == "single-use":
        assert world.viaduct("token", world.dir, "--site", "a").wait() == 0, world.story()
    world.release(8)
    first = world.join("a")
    world.gone(ranks[1][0])     # not before, because only the link might have paused
    report = world.ends(run)
    assert (first.wait(), second.wait()) == (0, 0), world.story()
    world.check()
    assert "start 1: rank 0 of 2 after step 5" in world.output("a")
    assert all(" a/" in each["who"] for each in report["restarts"])
    assert report["checkpoint"]["path"] == f"ckpt/hub/step-{STEPS:08}"


def test_a_drained_site_hands_over_the_only_copy_while_coordinators_die(workspace):
    def send(pids, number):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def restart_coordinator():
        before = len(harness.events(world.dir, "restarted"))
        os.kill(world.pid("coordinator"), signal.SIGKILL)
        world.wait_for(lambda: len(harness.events(world.dir, "restarted")) > before)

    # With this grace, a rank from before the drain has to end by itself.
    world = Living(workspace, [8], hub=True, sync={"between": {"wait": "1s"}},
                   worker={"grace": "2h"})
    run, first, second = world.start(), world.join("a"), world.join("b")
    world.at(8, 0)
    world.copied(5)
    send(away := world.pids_of("a"), signal.SIGSTOP)
    world.lose("b", second)
    restart_coordinator()       # no link is left for the STOP
    for verb, site in ("drain", "a"), ("token", "b"):
        assert world.viaduct(verb, world.dir, "--site", site).wait() == 0, world.story()
    second = world.join("b")
    world.wait_for(lambda: world.notices("site_needed"))

    # Site a reaches a coordinator that cannot know yet what site b lacks.
    send(server := [world.pid("ps")], signal.SIGSTOP)
    restart_coordinator()
    log = workspace / "join-a/log/agent-a.jsonl"
    losses = log.read_text().count('"coordinator: ')
    send(away, signal.SIGCONT)
    world.wait_for(lambda: log.read_text().count('"coordinator: ') > losses + 1)
    works = len(harness.events(world.dir, "site works"))
    send(server, signal.SIGCONT)

    # The next one finds it in the middle of the handover.
    world.wait_for((world.dir / "state/visits/a.needed").exists)
    send(late := world.pids_of("b"), signal.SIGSTOP)
    world.wait_for(lambda: len(harness.events(world.dir, "site works")) > works)
    restart_coordinator()
    send(late, signal.SIGCONT)
    world.wait_for(lambda: first.poll() == 0)
    world.release(8)
    world.ends(run)
    assert second.wait() == 0 and "rank 0 of 1 after step 5" in world.output("b"), world.story()


def test_a_smaller_world_starts_after_a_drain_and_grows_at_the_next_save(workspace):
    world = Living(workspace, [8, 13, 18], hub=True, sync={"between": {"wait": "1h"}})
    run, first, second = world.start(), world.join("a"), world.join("b")
    world.at(8, 0)
    world.copied(5)
    assert world.viaduct("drain", world.dir, "--site", "a").wait() == 0
    assert first.wait() == 0, world.story()
    world.release(8)
    (alone,) = world.at(13, 1, size=1)
    world.copied(10, sites=1)
    time.sleep(4 * IDLE_S)      # a site enters at once at a copy that the leader has not yet seen
    first = world.join("a")
    world.wait_for(lambda: world.notices("site_waits"))
    assert not harness.has_exited(alone[0])
    world.release(13)
    world.at(18, 2)
    world.release(18)
    assert not world.ends(run)["restarts"]
    assert (first.wait(), second.wait()) == (0, 0), world.story()
    assert "start 2: rank 0 of 2 after step 15" in world.output("a")
    (notice,) = world.notices("smaller_world")
    assert "without site a: WORLD_SIZE is 1 instead of 2" in notice
    (notice,) = world.notices("other_world")
    assert "saved with WORLD_SIZE 1, and resumes with 2" in notice


@pytest.mark.full
def test_ranks_that_lose_a_peer_inside_ddp_are_not_blamed(workspace):
    world = World(workspace, Path(__file__).parent / "scripts/dies_once.py", ranks=[2, 1],
                  saves="out", resume_args=["--resume"])
    (restart,) = world.completed()["restarts"]
    assert (restart["who"], restart["cause"]) == ("worker a/1", "KeyError: 'the cause'")
    assert "finished from step 5" in world.output("b")


@pytest.mark.parametrize("by_user", [False, True])
def test_a_killed_program_starts_again_under_mpirun(workspace, by_user):
    world = Living(workspace, [8], sites=[{"name": "a", "via": "mpirun", "ranks": 2}])
    run = world.start(before=["mpirun", "-n", "2", "-x", "PATH"] * by_user, **OPEN_MPI)
    os.kill(world.at(8, 0)[1][0], signal.SIGKILL)
    world.at(8, 1)
    world.release(8)
    (restart,) = world.ends(run)["restarts"]
    assert restart["who"] == "worker a/1" and "signal 9" in restart["cause"]
    world.check(2, "a")


def test_a_site_takes_over_from_a_lost_hub(workspace):
    world = Living(workspace, [8], hub=True)
    run, joins = world.start(), [world.join("a"), world.join("b")]
    world.at(8, 0)
    world.copied(5)
    harness.kill_all(world.dir)
    run.wait()
    shutil.rmtree(world.dir)
    world.dir, door = workspace / "join-b/hub", f"127.0.0.1:{harness.free_ports(1)[0]}"
    run = world.viaduct("takeover", workspace / "join-b", "--door", door)
    joins.append(world.join("a"))
    world.at(8, 1)
    world.release(8)
    world.ends(run)
    world.check()
    assert "start 1: rank 0 of 2 after step 5" in world.output("a")
    assert [each.wait() for each in joins] == [0, 0, 0], world.story()


@pytest.mark.full
def test_a_rank_that_loses_its_peer_without_a_death_says_so_in_the_end(workspace):
    world = Living(workspace)
    world.order(8, 1, "START == '0' and sys.exit(0)")
    (restart,) = world.completed()["restarts"]
    assert "rank 1 (site b) has ended" in restart["cause"]
    world.check()


@pytest.mark.full
def test_a_permanent_site_that_stands_still_is_left_out_after_the_wait(workspace):
    world = Living(workspace, [8, 18], sync={"between": {"wait": "2s"}})
    run = world.start()
    world.at(8, 0)
    world.copied(5)
    frozen = world.pids_of("a")
    for pid in frozen:
        os.kill(pid, signal.SIGSTOP)
    world.at(8, 1, size=1)
    for pid in frozen:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    world.wait_for(lambda: world.notices("site_waits"))
    world.release(8)
    world.at(18, 2)
    world.release(18)
    assert all(" a/" in each["who"] for each in world.ends(run)["restarts"]), world.story()
    assert "start 1: rank 0 of 1 after step 5" in world.output("b")
    assert world.output("b").endswith("start 2: rank 1 of 2 after step 15\ntotal 420\n")


@pytest.mark.full
@pytest.mark.parametrize("turn", range(6))
def test_kills_at_any_moment_leave_the_result_as_it_is(workspace, seed, turn):
    # It holds at the end, because a parent that is killed after the last copy changes the code.
    world, dice = Living(workspace, [STEPS], ranks=[2, 1]), random.Random(100 * seed + turn)
    for step in range(STEPS):
        world.order(step, 0, "time.sleep(0.1)")
    run = world.start()
    world.wait_for(lambda: world.output("a"))
    for _ in range(3):
        time.sleep(dice.uniform(0, 2.5))
        pids = [pid for pid in harness.below(workspace) if pid != run.pid]
        with contextlib.suppress(ProcessLookupError, IndexError):
            os.kill(dice.choice(pids), signal.SIGKILL)
    world.release(STEPS)
    world.ends(run)
    world.check(3)
