"""How a C trainer ends, which cause the user reads, and what a resume may change."""
import os
import shutil
import signal

import harness
import pytest
import trainer_runs as runs

DAEMON = "setsid sleep 1000 & echo $! >>daemons"


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    return runs.completed(runs.write_spec(tmp_path_factory.mktemp("plain")))["weights_sha256"]


def assert_no_daemons(folder):
    pids = (folder / "daemons").read_text().split()
    assert pids
    harness.wait_for(lambda: all(harness.has_exited(int(pid)) for pid in pids), 20)


# ---- its end ----
@pytest.mark.parametrize(("how", "via"), [("returns", "local"), ("reports", "mpirun")])
def test_a_first_error_is_tried_again(workspace, weights, how, via):
    report = runs.completed(runs.write_spec(workspace, how, DAEMON, ranks=2, via=via))
    assert report["weights_sha256"] == weights and len(report["restarts"]) == 1
    assert_no_daemons(workspace)


def test_a_users_mpi_job_saves_and_says_how_to_go_on(workspace, weights):
    spec = runs.write_spec(workspace, "reports", DAEMON, ranks=2)
    said = runs.run(spec, mpi_ranks=2).stderr
    assert "cannot read shard 7" in said and "an MPI job cannot replace its ranks" in said
    harness.wait_for(lambda: not harness.processes(workspace / "run"))
    assert harness.report(workspace / "run")["checkpoint"]["step"] == 10
    assert "resume with: mpirun" in said
    assert runs.completed(spec, "--resume", mpi_ranks=2)["weights_sha256"] == weights
    assert_no_daemons(workspace)


def test_a_trainer_that_quits_keeps_its_steps(workspace):
    spec = runs.write_spec(workspace, "quits")
    runs.assert_cause(spec, runs.run(spec), "ended with code 0 before the run was over")
    assert harness.report(workspace / "run")["checkpoint"]["step"] == 10


def test_a_stop_keeps_the_output_of_a_trainer_that_is_busy_elsewhere(workspace):
    process = runs.start(runs.write_spec(workspace, "sleeps"))
    harness.wait_for((workspace / "due").exists)
    harness.viaduct("stop", workspace / "run")
    assert runs.finish(process).returncode == 0
    assert "words in a buffer" in (workspace / "run/log/worker-a-0.out").read_text()


def test_all_ranks_that_fail_after_their_loops_are_counted(workspace):
    trainer = harness.driver("ending_trainer")
    result = runs.run(runs.write_spec(workspace, before=f"'{trainer}'; exit 4", ranks=2))
    assert result.returncode == 3 and "1 more scripts failed" in result.stderr, result.stderr
    assert "ended with code 4, after its training loop" in result.stderr


# ---- causes ----
def test_a_missing_library_is_named(workspace):
    lacking = workspace / "lacking"
    lacking.write_bytes(harness.driver("ending_trainer").read_bytes().replace(
        b"libviaduct.so", b"libmissing.so"))
    lacking.chmod(0o755)
    spec = runs.write_spec(workspace, before="exec ./lacking")
    runs.assert_cause(spec, runs.run(spec), "libmissing.so.1: cannot open shared object file")


def test_line_ends_of_windows_are_named(workspace):
    spec = runs.write_spec(workspace)
    script = workspace / "train.sh"
    script.write_bytes(script.read_bytes().replace(b"\n", b"\r\n"))
    result = runs.run(spec)
    assert result.returncode == 2 and "has Windows line ends" in result.stderr, result.stderr


def test_a_limit_of_cpu_time_is_named(workspace):
    result = runs.run(runs.write_spec(workspace, "spins", "ulimit -c 0; ulimit -S -t 1"))
    assert result.returncode == 0 and "ulimit -t" in result.stderr, result.stderr


def test_data_that_is_gone_at_a_restart_is_named(workspace):
    images = workspace / "images.gz"
    shutil.copy(harness.cut("train-images-idx3", 4000, 3, tiny=True), images)
    spec = workspace / "job.yaml"
    harness.tiny_spec(workspace, sites=harness.one_site(1))
    process = runs.start(spec, f"data.train.images={images}", "train.steps=1000000",
                         failpoint=harness.paced())
    harness.wait_for(lambda: harness.step_of(workspace / "run") >= 3)
    images.unlink()
    os.kill(harness.processes(workspace / "run", "worker")[0][0], signal.SIGKILL)
    runs.assert_cause(spec, runs.finish(process), "images.gz")


# ---- limits ----
def test_a_resume_may_change_each_deadline(workspace, weights):
    spec = runs.write_spec(workspace, before='echo "$VIADUCT_SILENCE_SECONDS" >patience')
    runs.completed(spec, "train.steps=5")
    report = runs.completed(
        spec, "--resume", "coordinator.silence_seconds=900", "coordinator.start_seconds=3600",
        "coordinator.step_timeout=2h", "worker.grace=1h", "checkpoint.keep=9",
        "checkpoint.every=10m", "coordinator.metrics=127.0.0.1:0")
    assert report["weights_sha256"] == weights
    assert (workspace / "patience").read_text() == "900\n"
