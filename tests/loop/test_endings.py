"""However a script ends, its steps are saved, its clean-up runs, and the cause is told."""
import json
import os
import signal
import subprocess
import sys

import ending_runs
import harness
import own_runs
import pytest
import torch

from viaduct import errors


def test_a_read_error_in_a_loader_process_is_tried_again(workspace):
    spec = ending_runs.spec_of(workspace, "read", ranks=(1,))
    result = own_runs.run(spec)
    assert result.returncode == 0, own_runs.explain(spec, result)
    assert "warning: worker a/0 died after step" in result.stderr
    assert "OSError: [Errno 5] Input/output error (ending_job.py:" in result.stderr
    assert (workspace / "atexit-a0").read_text() == "xx"
    ending_runs.assert_cleaned_up(workspace, "a0")


def test_an_error_that_returns_saves_and_cleans_up_at_all_ranks(workspace):
    said = own_runs.failed(ending_runs.spec_of(workspace, "raise", ranks=(2,)))
    assert said.count("Traceback (most recent call last)") == 1
    assert (workspace / "faults-a1").read_text() == "xx"
    report = ending_runs.assert_saved(workspace, "failed")
    assert "ValueError: the labels are not what I expected (ending_job.py:" in report["error"]
    ending_runs.assert_cleaned_up(workspace, "a0", "a1")


def test_sigterm_to_all_processes_stops_a_run_with_loader_processes(workspace):
    process = ending_runs.start_until_due(
        ending_runs.spec_of(workspace, "nothing", ranks=(1,), epochs=100000))
    ending_runs.terminate_all(workspace)
    said = ending_runs.terminal(process)
    assert ending_runs.assert_saved(workspace, "stopped")["restarts"] == [], said
    assert "DataLoader" not in (workspace / "run/log/worker-a-0.out").read_text()
    ending_runs.assert_cleaned_up(workspace, "a0")


def test_a_users_mpi_job_tries_an_own_loop_again(workspace):
    spec = ending_runs.spec_of(workspace, "once", ranks=(2,))
    result = ending_runs.under_mpirun(spec)
    assert not harness.complete(workspace / "run", result), own_runs.explain(spec, result)
    assert "OSError: [Errno 5] Input/output error (ending_job.py:" in result.stderr
    assert (workspace / "atexit-a1").read_text() == (workspace / "finally-a1").read_text() == "xx"
    ending_runs.assert_no_helpers(workspace)


def test_a_stop_ends_a_script_that_hangs(workspace):
    process = ending_runs.start_until_due(
        ending_runs.spec_of(workspace, "thread", ranks=(1,)))
    harness.viaduct("stop", workspace / "run")
    said = ending_runs.terminal(process)
    assert process.returncode == 0, said
    ending_runs.assert_saved(workspace, "stopped")
    ending_runs.assert_cleaned_up(workspace, "a0")


# ---- with a C trainer, which starts faster ----
def trainer_spec(folder, before, **top):
    script = folder / "train"
    script.write_text(f"#!/usr/bin/env python3\nimport os\n{before}\n"
                      f"os.execv({str(harness.driver('own_trainer'))!r}, ['trainer'])\n")
    script.chmod(0o755)
    train = {"steps": 1000000, "batch": 64, "lanes": 4, "optimizer": {"name": "sgd", "lr": 0.1}}
    return own_runs.write_spec(folder, script, ranks=(1,), parallel=None, train=train, **top)


def test_both_terminals_say_why_a_joined_script_fails(workspace):
    address = f"127.0.0.1:{harness.free_ports(1)[0]}"
    spec = trainer_spec(workspace, "os.environ['VIADUCT_SITE'] == 'edge' and open('config.json')",
                        coordinator={"listen": address, "address": address},
                        sites=[{"name": "home", "via": "local"}, {"name": "edge", "via": "join"}])
    run = workspace / "run"
    process = harness.start(spec, run, failpoint="worker-reduce:slow:20")
    harness.wait_for(lambda: harness.step_of(run) >= 3)
    joined = harness.viaduct("join", "--token", run / "state/tokens/edge.token", "--dir",
                             workspace / "edge")
    assert joined.returncode == 3
    assert "Traceback" in joined.stderr and "died 4 times" in joined.stderr
    assert "config.json" in harness.viaduct("status", run).stdout
    assert "config.json" in harness.viaduct("logs", run, "--level", "warn").stdout
    process.send_signal(signal.SIGINT)
    assert ending_runs.terminal(process).count("warning: worker edge/0 died") == 4
    assert "config.json" in json.dumps(harness.report(run)["notices"])


def test_a_start_that_never_trained_needs_no_resume(workspace):
    spec = trainer_spec(workspace, f"if len(os.sys.argv) == 1: open({str(workspace / 'due')!r}, "
                                   "'w'), os.system('env -i setsid sleep 1000')")
    process = ending_runs.start_until_due(spec)
    process.send_signal(signal.SIGINT)
    ending_runs.terminal(process)
    again = ["worker.args=[go]", "train.steps=3", "train.seed=5"]
    assert own_runs.completed(spec, *again)["steps"] == 3
    assert "already contains a run" in own_runs.run(spec, *again).stderr


def test_a_hydra_interpolation_gets_its_escape_as_a_hint(workspace):
    spec = own_runs.write_spec(workspace, sys.executable, "name=${model.name}")
    assert "$${model.name}" in harness.viaduct("validate", spec).stderr


# ---- without a run ----
def told(raises):
    with pytest.raises(Exception) as caught:
        raises()
    return (errors.describe(caught.type, caught.value, caught.tb, short=True),
            errors.failure_code(caught.value, caught.tb))


def test_a_long_error_keeps_its_end_and_its_line():
    text, code = told(lambda: {}["x" * 2000 + "end"])
    assert text.startswith("KeyError: 'xxx") and "end' (test_endings.py:" in text
    assert len(text) < 500 and code == errors.UNKNOWN_CAUSE


@pytest.mark.parametrize(("read", "start", "code"), [
    (lambda: open("/no/such/file"), "FileNotFoundError: [Errno 2]", errors.MAY_PASS),
    (lambda: {}["label"], "KeyError: 'label'", errors.UNKNOWN_CAUSE)])
def test_an_error_of_a_loader_process_is_told_without_its_wrapping(read, start, code):
    loader = torch.utils.data.DataLoader([0], num_workers=1, collate_fn=lambda _: read(),
                                         multiprocessing_context="fork")
    text, said = told(lambda: list(loader))
    assert text.startswith(start) and "(test_endings.py:" in text and said == code


def test_only_its_rank_ends_a_loader_process():
    code = ("import ctypes, os, signal, sys; ctypes.CDLL(sys.argv[1]).viaduct_helper_of("
            "os.getppid()); os.kill(os.getpid(), signal.SIGTERM); print(flush=True); input()")
    with subprocess.Popen([sys.executable, "-c", code, harness.ROOT / "libviaduct.so"],
                          stdin=subprocess.PIPE, stdout=subprocess.PIPE) as helper:
        assert helper.stdout.readline() == b"\n"
        helper.terminate()
        assert helper.wait() == 0


@pytest.mark.full
def test_iterators_that_outlive_an_error_add_nothing_to_it(workspace):
    script = """if True:
        import torch, viaduct
        model = torch.nn.Linear(1, 1)
        run = viaduct.join(model, state={"optimizer": torch.optim.SGD(model.parameters(), lr=1)})
        steps, batches = iter(run.steps(2)), iter(run.loader(torch.arange(8), batch_size=2))
        next(steps), next(batches)
        raise ValueError("mine")"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True,
                          cwd=workspace, check=False,
                          env=harness.environment(PYTHONPATH=str(harness.ROOT / "python")))
    assert done.stderr.endswith("ValueError: mine\n"), done.stderr


def test_a_loader_process_that_dies_while_it_hands_over_a_batch_is_named(monkeypatch):
    def reset(_self):
        raise ConnectionResetError(104, "Connection reset by peer")

    monkeypatch.setattr("multiprocessing.resource_sharer.DupFd.detach", reset)
    with pytest.raises(ConnectionResetError) as lost:
        list(torch.utils.data.DataLoader(torch.ones(1), num_workers=1))
    with pytest.raises(ConnectionResetError) as other:
        reset(None)
    assert errors.ends_only_process(lost.value) and not errors.ends_only_process(other.value)
    assert "DataLoader worker" in errors.describe(lost.type, lost.value, lost.tb)


def test_an_error_of_the_standard_library_names_the_scripts_line():
    with pytest.raises(KeyError) as caught:
        os.environ["NO_SUCH_VARIABLE"]
    assert "(test_endings.py:" in errors.describe(caught.type, caught.value, caught.tb)


def test_the_end_of_a_run_lets_a_rank_that_has_lost_its_peer_clean_up():
    script = ("import atexit, signal; from viaduct import ending; ending.listen(); "
              "atexit.register(lambda: (signal.raise_signal(ending.END_SIGNAL), print('whole'))); "
              "ending.exit_soon(75)")
    result = subprocess.run([sys.executable, "-c", script], cwd=harness.ROOT / "python",
                            capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (75, "whole\n")
