"""A process whose loop thread is busy for longer than its lease lives; one that hangs is found."""
import harness
import pytest

LEASE_MS = "4000"       # the failpoint action `busy` takes 6 s


def deaths(workspace, failpoint):
    job = harness.tiny_spec(workspace, images=512, evaluate=128, export=None)
    result = harness.run(job, workspace / "run", failpoint=failpoint, VIADUCT_LEASE_MS=LEASE_MS)
    wrong = harness.complete(workspace / "run", result)
    assert not wrong, wrong
    assert len(list((workspace / "run/state").glob("failpoint-*"))) == 1
    return [event["text"] for event in harness.events(workspace / "run", "dead")]


@pytest.mark.parametrize("place", ["worker-contribute", "ps-apply"])
def test_a_busy_loop_is_no_death(workspace, place):
    assert deaths(workspace, f"{place}:busy:10") == []


def test_a_loop_that_hangs_is_one(workspace):
    assert deaths(workspace, "worker-contribute:hang:10") == [
        "no heartbeat in time; if it is only slow, raise coordinator.silence_seconds"]
