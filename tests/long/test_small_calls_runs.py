"""With local steps, the small calls of frameworks and of the spec stay inside the site."""
import json
import os
import re
import signal

import harness
import pytest
from loop import forks
from torchrun.rehearsals import verdict
from torchrun.test_gradients import LOCAL, line_of, world_of
from torchrun.test_small_calls import entries_of

RANKS = (2, 1)
OFFLINE = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "WANDB_MODE": "disabled"}


@pytest.fixture(scope="module")
def python(frameworks):
    with forks.python("trl.trainer.sft_trainer", "trl.trainer.dpo_trainer", "lightning") as path:
        yield None if forks.FULL else path


def world_with(folder, python, *kinds, ranks=RANKS, between=(), grace="10h", **more):
    """With such a grace, the parents halt no site that is ahead."""
    return world_of(folder, "frameworks.py", *kinds, ranks=ranks, forking=python,
                    between={**LOCAL, "every": 5, **dict(between)},
                    worker={"env": {**OFFLINE, "TEST_GATES": str(folder)}, "grace": grace}, **more)


def results(world, ranks=RANKS):
    """Runs the program, and returns what each rank has reported."""
    world.completed()
    return [dict(map(json.loads, re.findall(r"^RESULT (.*)", world.output(site, rank), re.M)))
            for site, count in zip("ab", ranks) for rank in range(count)]


def test_the_line_of_the_notice_keeps_the_calls_inside(workspace, python):
    world = world_of(workspace / "first", "small_calls.py", between=LOCAL, ranks=RANKS,
                     forking=python)
    world.completed()
    said = " ".join(world.notices())
    assert re.search(rf"all_reduce at {line_of('small_calls.py', 'dtype=dtype')} "
                     r"\(2 calls; \d+ ms\)", said), said
    assert re.search(rf"{line_of('small_calls.py', '# flag')} \(\d+ ms; small_calls.py:must_stop@",
                     said)
    assert re.search(r"broadcast at small_calls.py:\d+ \(\d+ ms; cannot stay inside\)", said)
    entries = entries_of(said)
    assert [each.partition("@")[0] for each in entries] == [
        *["small_calls.py:logged"] * 4, "small_calls.py:summed"]

    changed = "small_calls.py:must_stop@0123ab"     # as after an edit of that line
    world = world_of(workspace / "second", "small_calls.py", "kept", "split", ranks=RANKS,
                     between={**LOCAL, "keep_inside": [*entries, changed]}, forking=python)
    world.completed()
    assert world.notices("local-steps/inside")
    said = " ".join(world.notices())
    assert "must_stop@" in said and "all_gather" not in said and "barrier" not in said


def test_the_flag_and_the_metrics_change_no_bit(workspace, python):
    kinds = "sft", "dpo", "lightning"
    kept, crossing = (results(world_with(workspace / name, python, *kinds,
                                         between={"keep_global": words}))
                      for name, words in [("kept", ["tokens"]),
                                          ("crossing", ["tokens", "metrics", "sigterm"])])
    assert [kept[0][kind]["calls"] for kind in kinds] == [1, 0, 0]
    assert [crossing[0][kind]["calls"] for kind in kinds] == [9, 30, 1]
    for kind in kinds:
        assert len({each[kind]["weights"] for each in kept + crossing}) == 1
    for kind in "sft", "dpo":
        logs, wanted = kept[0][kind]["logs"], crossing[0][kind]["logs"]
        # A callback has stopped all ranks at a number of tokens.
        assert all(each[kind]["logs"] == logs for each in kept) and logs[-1]["step"] < 16
        assert [row for row in logs if "eval_loss" in row]
        for row, right in zip(logs, wanted, strict=True):
            assert row.pop("eval_num_tokens", 0) == pytest.approx(right.pop("eval_num_tokens", 0),
                                                                  abs=8)
            # A mean of ratios is not quite the ratio of sums, and unequal sites round counts.
            assert row == (right if "eval_loss" in row else pytest.approx(right, 0.01, 0.02))


def test_each_site_counts_its_tokens_and_another_version_crosses(workspace, python):
    world = world_with(workspace, python, "upgraded", "trainer", "sft", "dpo")
    found = results(world)
    assert [found[0][kind]["calls"] for kind in ("trainer", "sft", "dpo")] == [0, 0, 30]
    for kind in "trainer", "sft":
        for step, ((a0, at_a0), (a1, at_a1), (b, at_b)) in enumerate(
                zip(*(each[kind]["counts"] for each in found))):
            assert at_a0 == at_a1
            if step:    # each training votes in its first step
                assert abs(at_a0 - 1.5 * (a0 + a1)) <= 0.5 and at_b == 3 * b
            else:
                assert at_a0 == at_b == a0 + a1 + b
    assert world.notices("local-steps/tokens")
    assert re.search(r"trl/trainer/dpo_trainer.py:[\d,]+ \(30 calls",
                     world.notices("local-steps/calls")[0])


def test_all_ranks_of_lightning_stop_in_the_same_step(workspace, python):
    world = world_with(workspace, python, "early", "max_time")
    found = results(world)
    for kind in "early", "max_time":
        assert len({(each[kind]["steps"], each[kind]["weights"]) for each in found}) == 1
    assert found[0]["early"]["calls"] == 0
    (notice,) = world.notices()
    assert "cannot stay inside" in notice and "keep_inside" not in notice


def gated(folder, python, kind, ranks=RANKS, **more):
    world = world_with(folder, python, kind, ranks=ranks, between={"every": 40}, **more)
    run = world.start()
    world.wait_for(lambda: len(list(folder.glob(f"{kind}-?"))) == sum(ranks))
    return world, run


def stop(world, run):
    assert harness.viaduct("stop", world.dir).returncode == 0, world.story()
    world.wait_for(lambda: run.poll() is not None)
    report = harness.report(world.dir)
    assert (report["status"], report["restarts"]) == ("stopped", []), world.story()


def steps_of_saves(world, ranks):
    return [re.findall(r"saves after step (\d+)", world.output(site, rank))
            for site, count in zip("ab", ranks) for rank in range(count)]


@pytest.mark.parametrize(("kind", "ranks", "folder", "step", "save"), [
    ("handler", (1, 1), "out", 10, "checkpoint-10/model.safetensors"),
    ("thread", (1, 1), "out", 10, "checkpoint-10/model.safetensors"),
    ("finally", RANKS, None, 9, "end.ckpt"), ("finally", (1, 1), "out", 9, "end.ckpt"),
    ("in_handler", (1, 1), "out", 9, "end.ckpt")],
    ids=["late handler", "thread", "finally", "finally with a folder", "in the handler"])
def test_a_stop_reaches_all_handlers_at_one_step(workspace, python, kind, ranks, folder, step,
                                                 save):
    """Site a is in step 9, and site b in step 4. So no call has crossed in each step."""
    world, run = gated(workspace, python, kind, ranks, **{"saves": folder} if folder else {})
    stop(world, run)
    assert steps_of_saves(world, ranks) == [[str(step)]] * sum(ranks), world.story()
    for site in "ab" if folder else "a":
        assert (world.site(site) / "out" / save).exists(), world.story()
    assert not [each for kind in ("save_not_counted", "not_saved", "local-steps/calls")
                for each in world.notices(kind)]


@pytest.mark.parametrize(("number", "ranks"), [(signal.SIGUSR1, (0, 1)), (signal.SIGTERM, (1,))],
                         ids=["SIGUSR1 to all", "SIGTERM to one"])
def test_so_does_a_signal_from_outside(workspace, python, number, ranks):
    world, run = gated(workspace, python, "handler", (1, 1), saves="out")
    for rank in ranks:
        os.kill(int((workspace / f"pid-{rank}").read_text()), number)
    world.wait_for(lambda: run.poll() is not None)
    assert steps_of_saves(world, (1, 1)) == [["10"], ["10"]], world.story()
    assert (world.site("b") / "out/checkpoint-10/model.safetensors").exists(), world.story()


def test_a_save_at_another_signal_finds_the_sites_in_one_step(workspace, python):
    world = world_with(workspace, python, "alarm", ranks=(1, 1), between={"every": 40})
    world.completed()
    assert steps_of_saves(world, (1, 1)) == [["8"], ["8"]], world.story()
    assert "the program handles SIGALRM" in world.notices("local-steps/calls")[0]
    assert not world.notices("local-steps/signal")


@pytest.mark.parametrize("is_listed", [False, True])
def test_an_event_loop_needs_the_flag_and_a_late_handler_gets_a_notice(workspace, python,
                                                                       is_listed):
    entry = "lightning/pytorch/loops/training_epoch_loop.py:_broadcast_sigterm_tensor"
    kinds = "event_loop", "late_alarm"
    world = world_with(workspace, python, *kinds, ranks=(1, 1),
                       between={"keep_inside": [entry]} if is_listed else {})
    for found in results(world, (1, 1)):
        assert [found[kind]["calls"] for kind in kinds] == [int(not is_listed), 0]
    assert (entry in str(world.notices("local-steps/calls"))) != is_listed
    assert ("handles SIGALRM" in str(world.notices("local-steps/signal"))) != is_listed


def test_a_slow_site_stays_near_enough_for_a_stop(workspace, python):
    """Without a halt, site a would be 60 s ahead."""
    world = world_with(workspace, python, "slow", ranks=(1, 1), between={"every": 70}, grace="60s")
    run = world.start()
    world.wait_for((workspace / "step-1-8").exists)
    assert not (workspace / "step-0-30").exists()
    stop(world, run)
    at_a, at_b = steps_of_saves(world, (1, 1))
    assert at_a and at_a == at_b, world.story()


def test_each_training_votes_again_and_its_last_metrics_are_global(workspace, python):
    a, b = results(world_with(workspace, python, "twice", ranks=(1, 1)), (1, 1))
    assert a["first"]["metrics"] == b["first"]["metrics"]
    assert [a["first"]["calls"], a["twice"]["calls"]] == [0, 0]


@pytest.mark.parametrize("kind", ["endless", "last"])
def test_lightning_stops_on_request(workspace, python, kind):
    saves = {"saves": "out", "resume_args": ["out/last.ckpt"]} if kind == "last" else {}
    world, run = gated(workspace, python, kind, **saves)
    stop(world, run)
    assert not world.notices("local-steps/calls")
    assert kind != "last" or (world.site("a") / "out/last.ckpt").exists(), world.story()


def test_only_a_validation_by_time_needs_the_flag(workspace, python):
    kinds = "lightning", "on_exception", "by_time"
    world = world_with(workspace, python, *kinds, ranks=(1, 1))
    for found in results(world, (1, 1)):
        assert [found[kind]["calls"] for kind in kinds] == [0, 0, 1]
    assert "val_check_interval is a time" in world.notices("local-steps/calls")[0]


@pytest.mark.parametrize(("words", "wanted"), [("sums", "same"), ("sums feeds", "changed")])
def test_a_rehearsal_shows_whether_the_line_changes_the_weights(tmp_path, words, wanted):
    between = json.dumps({**LOCAL, "keep_inside": ["rehearsed.py:<module>"]})
    with forks.python() as python:
        said = verdict(tmp_path, wanted, words, f"sync.between={between}",
                       forking=None if forks.FULL else python)
    assert ("keep_inside changes the weights" in said["summary"] if wanted == "changed" else
            "sync.between.keep_inside leaves the weights as they are, in 8 steps" in said["notes"])
