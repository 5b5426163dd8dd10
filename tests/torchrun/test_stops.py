"""Which save counts when a stop, a signal or its own error ends a program. It has no torch."""
import functools
import os
import signal
import subprocess
import sys
import threading
from unittest.mock import Mock

import harness
import pytest
from torchrun.test_life import STEPS, Living

from viaduct.torchrun import channel
from viaduct.torchrun.folder.files import entries
from viaduct.torchrun.folder.saves import cuts, resume
from viaduct.torchrun.parent import agreement, leader, proofs, shell, verdicts
from viaduct.torchrun.saving import batches, flags
from viaduct.torchrun.saving.batches import Batch
from viaduct.torchrun.saving.words import ENTERED, ORDERLY, RETURNED, TORN

SAVE = "RANK or SAVE.write_text(json.dumps([step, total]))"


def handler(*statements, number="SIGTERM"):
    return f"signal.signal(signal.{number}, lambda *_: [{', '.join(statements)}])"


def holding(workspace, code, **more):
    """A run whose ranks have run that code after step 8, and wait there."""
    world = Living(workspace, [8], **more)
    for rank in 0, 1:
        world.order(8, rank, f"if START == '0': {code}")
    run = world.start()
    ranks = world.at(8, 0)
    return world, run, ranks


def stop(world, run):
    run.terminate()
    return world.ends(run, 143, "stopped")


def resumes_after(world, step):
    (world.gates / "hold-8").unlink(missing_ok=True)
    assert not world.completed("--resume")["restarts"]
    world.check()
    assert f"start 1: rank 1 of 2 after step {step}\n" in world.output("b")


@pytest.mark.parametrize("code, step", [
    (handler(SAVE, "sys.exit(0)"), 8),
    ("RANK or SAVE.write_text('[8,'); " + handler("sys.exit(0)"), 5),
    *(pytest.param(*each, marks=pytest.mark.full) for each in [
        (handler(SAVE, "os._exit(0)"), 8),
        (handler(SAVE, "signal.signal(15, signal.SIG_DFL)", "os.kill(os.getpid(), 15)"), 8),
        (handler(SAVE, "1 / 0"), 5),
        ("file = RANK or SAVE.open('w'); " + handler(SAVE, "sys.exit(0)"), 5)])],
    ids=["exit", "half", "_exit", "signal again", "error", "open file"])
def test_which_save_of_a_handler_counts(workspace, code, step):
    world, run, _ = holding(workspace, code)
    report = stop(world, run)
    assert (report["checkpoint"]["step"], report["checkpoint"]["verified_sites"]) == (step, [*"ab"])
    assert len(world.notices("save_not_counted")) == len(world.notices()) == (step == 5)
    resumes_after(world, step)


def test_a_signal_to_all_processes_saves_once_and_completes_nothing(workspace):
    world, run, _ = holding(workspace, handler("print('saves')", "time.sleep(1)", SAVE, "exit()"))
    world.terminate_all()
    assert world.ends(run, 143, "stopped")["checkpoint"]["step"] == 8
    assert world.output("a").count("saves") == 1


@pytest.mark.full
def test_a_signal_to_one_rank_restarts_all_from_their_save(workspace):
    world, run, ranks = holding(workspace, handler(SAVE, "sys.exit(0)"))
    os.kill(ranks[1][0], signal.SIGTERM)
    (restart,) = world.ends(run)["restarts"]
    assert "signal from outside" in restart["cause"] and "after step 8" in world.output("b")
    world.check()


@pytest.mark.full
def test_a_save_that_the_grace_cuts_short_does_not_count(workspace):
    world, run, _ = holding(workspace, handler(SAVE, "time.sleep(600)"), worker={"grace": "3s"})
    world.copied(5)
    run.terminate()
    run.wait()
    assert "worker.grace" in world.notices("not_saved")[0]
    resumes_after(world, 5)


@pytest.mark.full
def test_the_warning_of_a_scheduler_reaches_the_ranks_that_handle_it(workspace):
    world, run, _ = holding(workspace, handler(SAVE, "sys.exit(0)", number="SIGUSR1"))
    (world.dir / "state/signal").write_text(f"{signal.SIGUSR1:d} 0\n")
    assert stop(world, run)["checkpoint"]["step"] == 8


@pytest.mark.full
def test_sigterm_follows_a_warning_that_gets_no_answer(workspace):
    world, run, _ = holding(workspace, f"{handler(number='SIGUSR1')}; {handler(SAVE, 'exit()')}")
    (world.dir / "state/signal").write_text(f"{signal.SIGUSR1:d} 60\n")
    assert stop(world, run)["checkpoint"]["step"] == 8


def test_a_handler_can_print_into_a_pipe(workspace):
    world, run, _ = holding(workspace, handler("time.sleep(1)", "print('saves')", SAVE, "exit()"),
                            script='"$@" | tee; echo next command')
    assert stop(world, run)["checkpoint"]["step"] == 8
    assert "saves" in world.output("a") and "next command" not in world.output("a")


@pytest.mark.parametrize("code, cause", [
    ("1 / 0", "ZeroDivisionError"), *(pytest.param(*each, marks=pytest.mark.full) for each in [
        ("sys.exit(3)", "code 3"), ("os._exit(4)", "code 4"), ("exit(5)", "code 5"),
        ("from viaduct.torchrun.entry import start; start.attach(); os.kill(os.getpid(), 9)",
         "code 137")])])
def test_a_script_hides_no_death_of_its_rank(workspace, code, cause):
    world = Living(workspace, script='"$@" 2>&1 | tee')
    world.order(8, 1, f"if START == '0': {code}")
    (restart,) = world.completed()["restarts"]
    assert cause in restart["cause"]
    world.check()


@pytest.mark.parametrize("is_early", [False, True])
def test_a_script_hides_no_exit_of_all_ranks(workspace, is_early):
    early = '[ $TORCHELASTIC_RESTART_COUNT = 0 ] && set -- python3 -c "raise SystemExit(6)"; '
    world = Living(workspace, script=early * is_early + 'timeout 1h "$@" 2>&1 | tee')
    for rank in 0, 1:
        world.order(8, rank, "from viaduct.torchrun.entry import start; start.attach()\n"
                             "if START == '0': raise SystemExit(6)")
    assert "code 6" in world.completed()["restarts"][0]["cause"]
    world.check()


@pytest.mark.parametrize("start", [0, 1])
def test_a_later_python_process_hides_no_error_before_the_training(workspace, start):
    early = f'[ $TORCHELASTIC_RESTART_COUNT = {start} ] && set -- python3 -c "exit(6)"; '
    world = Living(workspace, script=early + '"$@"; python3 -c pass')
    world.order(8, 1, "if START == '0': 1 / 0")
    report = world.completed()
    assert "code 6" in report["restarts"][start]["cause"] and report["steps"] == STEPS
    world.check()


ATTACH = "from viaduct.torchrun.entry import start; start.attach()"


@pytest.mark.parametrize(("before", "end", "cause"), [
    (ATTACH, "1 / 0", "ZeroDivisionError"), ("pass", "os.kill(os.getpid(), 9)", "code 137"),
    (ATTACH, "pass", "")], ids=["after a group", "kill", "no crash"])
def test_a_script_hides_no_crash_before_the_process_group(workspace, before, end, cause):
    (workspace / "early.py").write_text(f"import os, sys, torch\n{end}\n")
    world = Living(workspace, sites=[{"name": "a", "ranks": 1}], script=(
        f'[ $TORCHELASTIC_RESTART_COUNT = 0 ] && set -- python3 "{workspace}/early.py"; '
        f'python3 -c "{before}"; "$@" 2>&1 | tee'))
    causes = [each["cause"] for each in world.completed()["restarts"]]
    assert [cause in each for each in causes] == [True] * bool(cause)


def test_a_program_may_tolerate_its_own_child(workspace):
    world = Living(workspace, script="python3 -c \"import os; os.system('python3 -c 1/0')\"",
                   sites=[{"name": "a", "ranks": 1}])
    assert not world.completed()["restarts"] and not world.notices("no_process_group")


TERM, UNHANDLED = "post.close(); signal.raise_signal(15)", "signal.signal(15, signal.SIG_DFL); "
DEFERRED = ("from viaduct.torchrun.saving.handlers import deferred; "
            "it = deferred(); it.__enter__(); ")


@pytest.mark.parametrize("limit, end, accept", [
    ("1", "pass", []), ("1", UNHANDLED + TERM, []), ("1", DEFERRED + TERM, ["ended_after_signal"]),
    ("1", TERM, []), ("1h", UNHANDLED + TERM, [])])
def test_a_script_may_limit_its_training_and_tolerate_other_failures(workspace, limit, end, accept):
    fails, is_cut = "python3 -c 1/0", limit == "1" and end != "pass"
    # The limit passes without harm, and the ranks send its signal at a known step.
    world = Living(workspace, script=f'{fails}; timeout -s CONT {limit} "$@"; {fails}; true',
                   accept=accept)
    for rank in 0, 1:
        world.order(8, rank, f"{ATTACH}\nif START == '0': {end}")
    if is_cut and not accept:
        assert "`timeout` has ended the training after step 8" in world.failed()
        resumes_after(world, 5)
        return
    report = world.completed()
    assert (report["steps"], bool(report["restarts"])) == (8 if is_cut else 20, limit == "1h")
    assert len(world.notices("ended_after_signal")) == is_cut
    assert not world.notices("no_process_group")


@pytest.mark.parametrize(("lines", "is_condition"), [
    ("exit(1)", True), ("1 / 0", False), ("sys.modules['torch'] = sys; exit(1)", False),
    ("sys.exit('no data')", False),
    pytest.param("try: 1 / 0\nexcept Exception: sys.exit(1)", False, marks=pytest.mark.full),
    ("import subprocess; exit(subprocess.call([sys.executable, '-c', '1 / 0']))", False)],
    ids=["condition", "exception", "training", "message", "caught error", "launcher"])
@pytest.mark.parametrize("after", ["", pytest.param("; python3 -c pass", marks=pytest.mark.full)])
def test_a_condition_may_skip_the_training(workspace, lines, is_condition, after):
    (workspace / "asks.py").write_text(f"import sys\n{lines}\n")
    world = Living(workspace, script='if [ $TORCHELASTIC_RESTART_COUNT != 1 ] || '
                   f'python3 "{workspace}/asks.py"; then "$@"; fi{after}')
    world.order(8, 1, "if START == '0': 1 / 0")
    report = world.completed()
    assert (len(report["restarts"]), report["steps"] == STEPS) == (
        (1, False) if is_condition else (2, True))
    assert not world.notices("no_process_group")


@pytest.mark.parametrize("keys", [{}, {"exit_code": "command"}], ids=["default", "key"])
def test_a_first_start_without_a_training_is_no_success(workspace, keys):
    world = Living(workspace, script='if python3 -c "exit(1)"; then "$@"; fi',
                   worker=keys, sites=[{"name": "a", "ranks": 1}])
    if keys:
        assert not world.completed()["restarts"]
    else:
        assert "exit_code: command" in world.failed()


@pytest.mark.parametrize("restart", ["auto", "always"])
def test_an_error_that_repeats_at_another_site(workspace, restart):
    world = Living(workspace, worker={"restart": restart})
    for rank in 0, 1:
        world.order(7, rank, "if START == str(RANK): raise KeyError('the cause')")
    if restart == "auto":
        assert "restart: always" in world.failed() and "start 2" not in world.output("a")
    else:
        assert len(world.completed()["restarts"]) == 2
        world.check()


@pytest.mark.full
def test_a_script_hides_no_kill_of_a_rank_without_a_group(workspace):
    lone = ("import os, torch; torch.optim.SGD([torch.ones(1)], 0.1).step(); "
            "$TORCHELASTIC_RESTART_COUNT or os.kill(os.getpid(), 9)")
    world = Living(workspace, script=f'{sys.executable} -c "{lone}" | tee',
                   sites=[{"name": "a", "ranks": 1}])
    assert "code 137" in world.completed()["restarts"][0]["cause"]


def signalled(workspace, code, number):
    world, run, ranks = holding(workspace, code)
    for rank in 0, 1:
        os.kill(ranks[rank][0], number)
    return world, run


@pytest.mark.parametrize("code, number, step", [
    (handler(SAVE, "sys.exit(0)", number="SIGUSR1"), signal.SIGUSR1, 8),
    ("RANK or SAVE.write_text('[8,'); " + handler("sys.exit(0)", number="SIGHUP"),
     signal.SIGHUP, 5),
    ("sys.excepthook = lambda *_: os._exit(0)", signal.SIGINT, 5)], ids=["save", "torn", "caught"])
def test_an_exit_after_a_signal_from_outside_stops_the_run(workspace, code, number, step):
    world, run = signalled(workspace, code, number)
    error = world.ends(run, 3, "failed")["error"]
    assert f"After step 8, it got a {number.name}" in error and "accept: [ended_after" in error
    resumes_after(world, step)


@pytest.mark.parametrize("sets_flag", [False, pytest.param(True, marks=pytest.mark.full)])
def test_a_program_may_outlive_a_signal_that_leaves_no_flag(workspace, sets_flag):
    lines = ["wish.update(end=True)"] * sets_flag
    world, run = signalled(workspace, "globals().update(wish={}); " + handler(
        *lines, "print('alive')", number="SIGUSR1"), signal.SIGUSR1)
    world.wait_for(lambda: all("alive" in world.output(site) for site in "ab"))
    world.release(8)
    if sets_flag:
        assert f"ended after step {STEPS}. After step 8" in world.ends(run, 3, "failed")["error"]
        run = world.start("--resume")
    assert world.ends(run)["steps"] == STEPS


@pytest.mark.parametrize("signal_step, steps, has_flag, is_cut", [
    (0, 0, False, True), (20, 21, False, True), (20, 50, False, False), (20, 1000, True, True)])
def test_a_signal_counts_with_few_steps_after_it_or_a_flag(signal_step, steps, has_flag, is_cut):
    states = [proofs.State(steps), proofs.State(steps, stray_signal=signal.SIGUSR1,
                                                stray_step=signal_step, stray_flag=has_flag)]
    assert ("SIGUSR1" in verdicts.cut_short(states)) == is_cut
    assert not verdicts.cut_short(states[:1])


@pytest.mark.parametrize(("source", "is_flag"), [
    ("def on(n, _):\n global stop; stop = True", True),
    ("def on(n, _):\n global got; got = signal.Signals(n)", True),
    ("state = {}\ndef on(n, _): state['stop'] = True", True),
    ("got = []\non = lambda n, _: got.append(n)", True),
    ("event = threading.Event()\non = lambda *_: event.set()", True),
    ("on = functools.partial(lambda event, *_: event.set(), threading.Event())", True),
    ("def make():\n def on(*_):\n  nonlocal stop; stop = 1\n return on; stop = 0\non = make()",
     True),
    ("class Loop:\n def on(self, *_): self.trainer.stop = True\n"
     "loop = Loop(); loop.trainer = Loop(); on = loop.on", True),
    ("class Flags:\n stop = False\ndef on(*_): Flags.stop = True", True),
    ("cfg = type(signal)('cfg')\ndef on(*_): cfg.stop = True", True),
    ("running = True\ndef on(*_):\n global running; running = False", True),
    ("event = threading.Event(); event.set()\non = lambda *_: event.clear()", True),
    ("class Loop:\n runs = True\n def on(self, *_): self.runs = False\non = Loop().on", True),
    ("on = lambda *_, event=threading.Event(): event.set()", True),
    ("on = lambda n, _, got=[]: got.append(n)", True),
    ("class State:\n __slots__ = ['stop']\nstate = State()\ndef on(*_): state.stop = True", True),
    ("class On:\n def __call__(self, *_):\n  global stop; stop = True\non = On()", True),
    ("import multiprocessing as mp; event = mp.Event()\non = lambda *_: event.set()", True),
    ("import multiprocessing as mp; stop = mp.Value('i')\ndef on(*_): stop.value = 1", True),
    pytest.param("import torch; stop = torch.zeros(1)\non = lambda *_: stop.fill_(1)", True,
                 marks=pytest.mark.full),
    ("state = 'running'\ndef on(*_):\n global state; state = 'stopping'", True),
    ("import time; at = None\ndef on(*_):\n global at; at = time.time()", True),
    ("import time; at = time.time() - 9\ndef on(*_):\n global at; at = time.time()", False),
    ("def on(*_):\n global score; score = 0.93", False),
    ("import time; saves = True\ndef on(*_):\n global at, to; at, to = time.time(), 'a'", False),
    ("import logging; log = logging.Logger('a')\non = lambda *_: log.warning('alive')", False),
    ("verbose = True\ndef on(*_): verbose and print('alive')", False),
    ("step = 50\ndef on(*_):\n global saved_step; saved_step = step", False)])
def test_which_handlers_raise_a_flag(source, is_flag):
    scope = {"signal": signal, "threading": threading, "functools": functools}
    exec(source, scope)
    before = flags.raised(scope["on"], signal.SIGUSR1)
    scope["on"](int(signal.SIGUSR1), None)
    after = flags.raised(scope["on"], signal.SIGUSR1)
    assert bool(flags.new(before, after, "saves" in scope)) == is_flag


@pytest.mark.full
def test_a_signal_may_arrive_while_the_compiler_traces():
    import torch
    from torch._subclasses.fake_tensor import FakeTensorMode
    loss = torch.zeros(1)
    with FakeTensorMode():
        assert not flags.raised(lambda *_: loss, signal.SIGUSR1)


@pytest.mark.parametrize("change", [[], pytest.param(["worker.env.A=b"], marks=pytest.mark.full)])
def test_a_resume_starts_a_finished_program_only_after_a_change(workspace, change):
    world, mark = Living(workspace, export={}), workspace / "exports"
    python = workspace / "bin/python3"      # its first export hangs
    python.write_text(python.read_text().replace(
        "\n", f'\ncase "$*" in *viaduct*export*) mkdir "{mark}" && exec sleep 600 ;; esac\n', 1))
    run = world.start()
    world.wait_for(mark.exists)
    stop(world, run)
    assert world.completed("--resume", *change)["steps"] == STEPS
    assert ("start 1" in world.output("a")) == bool(change)
    assert ("run to its end" in world.notices("restarted")[0]) != bool(change)


@pytest.mark.full
def test_a_rank_that_exits_too_early_gets_one_more_try(workspace):
    world = Living(workspace)
    world.order(8, 1, "post.close(); sys.exit(0)")
    assert "too early" in world.failed() and "start 2" not in world.output("a")


@pytest.mark.full
@pytest.mark.parametrize("is_full", [False, True])
def test_a_full_disk_is_named(workspace, is_full):
    world, disk = Living(workspace, sites=[{"name": "a", "ranks": 1}]), workspace / "disk"
    disk.mkdir()
    world.order(8, 0, f"os.system('cat /dev/zero > {disk}/fill'); time.sleep(12)" * is_full)
    said = subprocess.run(
        ["unshare", "-rm", "sh", "-ec", 'mount -t tmpfs -o size=20m tmpfs "$0"; exec "$@"', disk,
         harness.PROGRAM, "run", world.spec, "--dir", disk / "run"], cwd=world.site("a"),
        env=harness.environment(), capture_output=True, text=True, timeout=120, check=False)
    assert (said.returncode, "the disk is full at" in said.stderr) == (3 * is_full, is_full), said


def test_an_error_after_the_last_save_leaves_the_folder_as_it_is(workspace):
    world = Living(workspace)
    world.order(STEPS, 0, "post.send([1], b'saved', b''); time.sleep(600)")
    world.order(STEPS, 1, "post.take(0, b'saved', 600); raise KeyError('the evaluation')")
    text = world.failed()
    assert all(words in text for words in ("the evaluation", "save.json", "the save before"))
    assert (world.site("a") / "out/save.json").read_text() == "[20, 630]"
    assert "start 1" not in world.output("a")


@pytest.mark.parametrize("ranks, written, counts", [
    ([(0, RETURNED, ORDERLY), (0, 0, ORDERLY)], [], True),
    ([(0, 0, 0), (0, 0, 0)], [], False),    # behind a shell that traps the signal
    ([(0, RETURNED, ORDERLY), (-15, 0, 0)], [], False),
    ([(0, RETURNED, ORDERLY), (0, ENTERED, ORDERLY)], [], False),
    ([(-15, ENTERED, ORDERLY), (-15, 0, 0)], ["save"], True),
    ([(0, ENTERED, ORDERLY)], ["save/optimizer.pt"], False),
    ([(-15, ENTERED, 0)], ["save"], False),
    ([(0, RETURNED, TORN)], [], False),
    ([(0, ENTERED, ORDERLY), (-9, 0, 0)], ["save"], False)])
def test_an_exit_alone_proves_no_save(ranks, written, counts):
    states = [proofs.State(code=code, handler=called, exit=end) for code, called, end in ranks]
    assert bool(proofs.doubt(states, [written], ["save/model.pt", "save/optimizer.pt"])) != counts


@pytest.mark.parametrize("steps, written, counts", [
    (7, "1.pt", True), (8, "1.pt", False), (8, "notes", True)])
def test_the_ranks_must_save_after_the_same_step(steps, written, counts):
    states = [proofs.State(each, code=0, handler=RETURNED, exit=ORDERLY) for each in (7, steps)]
    assert bool(proofs.doubt(states, [["0.pt"], [written]], ["0.pt", "1.pt"])) != counts


def test_a_star_finds_no_hidden_draft(tmp_path):
    listing = {name: entries.ABSENT._replace(kind=entries.FILE, step=step)
               for step, name in enumerate(["last.ckpt", ".lr_find.ckpt"], 1)}
    assert resume.expand([f"{tmp_path}/*.ckpt", f"{tmp_path}/.*"], tmp_path, listing) == [
        f"{tmp_path}/{name}" for name in listing]


@pytest.mark.parametrize("stages, is_known", [([4, 4], True), ([8, 8], True), ([4, 8], False)])
def test_a_second_training_waits_if_its_batch_fits_by_chance(monkeypatch, stages, is_known):
    reasons = []
    monkeypatch.setenv("WORLD_SIZE", "1")
    monkeypatch.setattr(batches, "known", lambda: Batch(2, 4, 24, 1))
    monkeypatch.setattr(batches, "_was_fitted", [False])
    monkeypatch.setattr(batches, "wait_if_site_is_away", reasons.append)
    monkeypatch.setattr(channel, "notice", lambda *_: None)
    for samples in stages:
        batches.begin(samples, batches.fit(samples, 1), 192 // samples)
    assert bool(reasons) != is_known


def test_a_resume_that_cannot_keep_its_batch_is_refused(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setattr(batches, "known", lambda: Batch(4, 8))
    assert batches.fit(16, 1, "the obstacle") == 1      # its user has doubled the batch
    with pytest.raises(channel.Refused, match="the obstacle"):
        batches.fit(8, 1, "the obstacle")


def test_a_save_is_proven_only_by_a_step_of_all_sites():
    saver = cuts.Position(0, [cuts.Span(0, 4, "0", True), cuts.Span(5, 5, "1", False)], 1,
                          {"last.pt": 1}, [])
    for last, files in (4, ["last.pt"]), (5, []):
        other = cuts.Position(1, [cuts.Span(0, last, "0", False)], 0, {}, [])
        assert cuts.unproven([saver, other]) == files


@pytest.mark.parametrize("size, samples, given, count", [
    (2, 8, 2, 4), (8, 8, 2, 1), (3, 8, 2, None), (2, 8, 4, 4), (2, 16, 2, 2)])
def test_only_a_program_that_does_not_adapt_gets_another_accumulation(size, samples, given, count):
    assert Batch(4, 16).accumulation(size, samples, given) == count


def test_what_an_earlier_release_knew_of_its_last_start_is_read():
    assert agreement.past_of([2, 30, 10, 4000]) == agreement.Past(2, 30, 10, 4000)


def test_the_leader_hears_of_an_end_just_after_its_wait():
    class Late(threading.Event):
        has_timed_out = False

        def wait(self, timeout=None):
            if self.has_timed_out:
                assert self.is_set(), "the leader would wait for ever"
                return True
            self.has_timed_out = True
            self.set()
            return False

    calls = Mock(woken=Late(), return_value=[proofs.State(10, code=0, is_finished=True)])
    shell.Shell(calls, Mock(), Mock(), Mock()).run(leader.Leader(leader.Facts(0.0), 0, 60).run())
    calls.assert_called_with("finish", 10)
