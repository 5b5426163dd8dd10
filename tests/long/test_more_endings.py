"""More ways in which a script ends, hangs or is slow, besides tests/loop/test_endings.py."""
import json
import os
import signal
import time

import harness
import pytest
from loop import ending_runs, own_runs


def test_sys_exit_inside_the_loop_saves_and_cleans_up(workspace):
    assert "enough" in own_runs.failed(ending_runs.spec_of(workspace, "exit"))
    ending_runs.assert_saved(workspace, "failed")
    ending_runs.assert_cleaned_up(workspace, "a0", "b0")


@pytest.mark.parametrize("what", ["caught", "hook"])
def test_an_error_that_a_wrapper_takes_reaches_the_report(workspace, what):
    own_runs.failed(ending_runs.spec_of(workspace, what, (1,)))
    assert "ValueError: the labels are" in ending_runs.assert_saved(workspace, "failed")["error"]
    assert (workspace / "faults-a0").read_text() == "xx"


def test_a_crash_that_returns_saves_first(workspace):
    said = own_runs.failed(ending_runs.spec_of(workspace, "crash", ranks=(1,)))
    assert "warning: worker a/0 died after step" in said and "killed by signal 11" in said
    ending_runs.assert_saved(workspace, "failed")
    ending_runs.assert_no_helpers(workspace)


def test_an_mpi_job_that_fails_saves_and_cleans_up_at_all_ranks(workspace):
    spec = ending_runs.spec_of(workspace, "raise", ranks=(2,))
    result = ending_runs.under_mpirun(spec)
    assert result.returncode == 3 and "resume with: mpirun" in result.stderr, result.stderr
    assert (workspace / "faults-a1").read_text() == "xx"
    assert "the labels are" in ending_runs.assert_saved(workspace, "failed")["error"]
    ending_runs.assert_cleaned_up(workspace, "a0", "a1")


def test_a_second_try_under_mpirun_keeps_the_weights(workspace):
    plain = own_runs.completed(ending_runs.spec_of(workspace / "plain", "nothing", (2,)))
    spec = ending_runs.spec_of(workspace / "users", "once", (2,))
    wrong = harness.complete(spec.parent / "run", ending_runs.under_mpirun(spec),
                             plain["weights_sha256"])
    assert plain["weights_sha256"] and not wrong, wrong
    spec = ending_runs.spec_of(workspace / "agents", "once", (2,),
                               sites=[{"name": "a", "via": "mpirun", "ranks": 2}])
    assert own_runs.completed(spec)["weights_sha256"] == plain["weights_sha256"]
    assert (spec.parent / "finally-a1").read_text() == "xx"


def test_a_thread_that_never_ends_does_not_hold_up_a_restart(workspace):
    report = own_runs.completed(ending_runs.spec_of(workspace, "once", (1,)))
    assert len(report["restarts"]) == 1 and (workspace / "atexit-a0").read_text() == "xx"


def test_a_clean_up_that_takes_too_long_names_its_key(workspace):
    spec = ending_runs.spec_of(workspace, "lingers", (1,))
    result = own_runs.run(spec, "worker.grace=20s")
    assert result.returncode == 0 and "raise worker.grace" in " ".join(result.stderr.split())


def test_a_chained_error_in_other_letters_arrives_whole(workspace):
    words = "ValueError: Größe passt nicht: 第二行"
    assert words in own_runs.failed(ending_runs.spec_of(workspace, "chained", (1,)))
    assert words in harness.report(workspace / "run")["error"]
    assert words in harness.viaduct("status", workspace / "run").stdout


def test_a_killed_loader_process_costs_one_restart(workspace):
    report = own_runs.completed(ending_runs.spec_of(workspace, "loader", ranks=(1,)))
    assert len(report["restarts"]) == 1 and "DataLoader worker" in json.dumps(report["restarts"])
    ending_runs.assert_no_helpers(workspace)


def test_a_second_ctrl_c_leaves_no_process(workspace):
    process = ending_runs.start_until_due(ending_runs.spec_of(workspace, "thread", (1,)))
    process.send_signal(signal.SIGINT)
    time.sleep(1.5)
    process.send_signal(signal.SIGINT)
    ending_runs.terminal(process)
    ending_runs.assert_no_helpers(workspace)


@pytest.mark.parametrize("what", ["hang", "spin"])
def test_the_only_site_is_named_when_it_hangs_and_then_restarts(workspace, what):
    spec = ending_runs.spec_of(workspace, what, (1,), coordinator={"step_timeout": "30s"})
    process = ending_runs.start_until_due(spec)
    harness.wait_for(
        lambda: "waiting for a (" in harness.viaduct("status", workspace / "run").stdout, 60, 1)
    said = ending_runs.terminal(process)
    assert process.returncode == 0, said
    assert "has been waiting for site a" in said and "raise coordinator.step_timeout" in said
    assert len(harness.report(workspace / "run")["restarts"]) == 1


def test_a_rank_may_prepare_data_while_the_other_waits(workspace):
    assert own_runs.completed(ending_runs.spec_of(workspace, "late", (2,)))[
        "restarts"] == []


def test_an_evaluation_that_prints_outlasts_the_default_limit(workspace):
    """This lease scales the limit to 396 s, and the evaluation takes 420 s."""
    spec = ending_runs.spec_of(workspace, "evaluate", (1,))
    result = harness.run(spec, workspace / "run", timeout=800, VIADUCT_LEASE_MS="2200")
    assert result.returncode == 0, result.stderr
    assert "contributed nothing" not in result.stderr


def test_the_terminal_names_a_killed_server_and_a_resume_may_change_the_limit(workspace):
    job, run = harness.tiny_spec(workspace, sites=harness.two_sites(1, 1)), workspace / "run"
    process = harness.start(job, run, "train.steps=1000000", failpoint="worker-reduce:slow:20")
    harness.wait_for(lambda: harness.step_of(run) >= 3)
    os.kill(harness.processes(run, "ps")[0][0], signal.SIGKILL)
    harness.wait_for(lambda: "killed by signal 9" in harness.viaduct("status", run).stdout)
    process.send_signal(signal.SIGINT)
    assert "warning: ps " in ending_runs.terminal(process)
    more = f"train.steps={harness.report(run)['steps'] + 2}"
    assert "at least 15s" in harness.run(job, run, "--resume", more,
                                         "coordinator.step_timeout=5s").stderr
    result = harness.run(job, run, "--resume", more, "coordinator.step_timeout=forever")
    assert result.returncode == 0, result.stderr
