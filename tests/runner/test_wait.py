"""A wait of the harness returns what it awaited, or fails its test and says why."""
import subprocess
import sys

import harness
import pytest

LOST_FAILURE = """
import concurrent.futures, threading, harness
def scenario():
    harness.wait_for(lambda: False, 0)
harness.test("another scenario", True)
{start}
harness.finish()
"""


def failure_of(*args, **options):
    with pytest.raises(AssertionError) as caught:
        harness.wait_for(*args, **options)
    return str(caught.value)


def ended_process():
    process = subprocess.Popen(["sh", "-c", "exit 7"])
    process.wait()
    return process


def test_returns_the_first_true_value():
    assert harness.wait_for(iter([None, 0, [], "there", "later"]).__next__) == "there"


def test_timeout_names_the_place_and_the_condition():
    said = failure_of(lambda: "awaited" in "", 0.05)
    assert "0.05 s passed" in said and "tests/runner/test_wait.py:" in said
    assert 'lambda: "awaited" in ""' in said


def test_timeout_names_an_awaited_file(tmp_path):
    assert str(tmp_path / "absent") in failure_of((tmp_path / "absent").exists, 0)


def test_story_is_a_function_or_the_folder_of_a_run(tmp_path):
    assert failure_of(bool, 0, story=lambda: "what happened").endswith("\nwhat happened")
    (tmp_path / "log").mkdir()
    (tmp_path / "log/worker.out").write_text("last words\n")
    assert "worker.out: last words" in failure_of(bool, 0, story=tmp_path)


def test_broken_story_does_not_hide_the_failure(tmp_path):
    assert "0 s passed" in failure_of(bool, 0, story=(tmp_path / "absent").read_text)


def test_ended_process_fails_the_wait_at_once():
    assert "ended with 7" in failure_of(bool, running=[ended_process()])


def test_ended_process_may_have_fulfilled_the_condition():
    assert harness.wait_for(lambda: "done", running=[ended_process()]) == "done"


def test_rig_gives_its_story_and_its_processes():
    class Rig(harness.Watched):
        def story(self):
            return "its logs"

        def must_run(self):
            return [ended_process()]

    with pytest.raises(harness.WaitFailed, match="ended with 7.*\nits logs"):
        Rig().wait_for(bool)


@pytest.mark.parametrize("start", [
    "thread = threading.Thread(target=scenario); thread.start(); thread.join()",
    "with concurrent.futures.ThreadPoolExecutor() as pool: pool.submit(scenario)",
], ids=["thread", "future"])
def test_failure_that_nobody_reads_fails_a_tap_program(start):
    result = subprocess.run([sys.executable, "-B", "-c", LOST_FAILURE.format(start=start)],
                            cwd=harness.ROOT / "tests/e2e", capture_output=True, text=True,
                            timeout=harness.TIMEOUT_S)
    assert result.returncode == 1 and "not ok 2" in result.stdout, result
