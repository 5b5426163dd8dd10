"""The times of an unchanged program's steps, on a given clock."""
import types

from viaduct.torchrun import step_times


def test_waits_at_the_same_time_count_once_and_lost_rows_give_no_step(monkeypatch):
    readings = iter([10, 11, 12, 13, 15, 16, 20, 21])
    monkeypatch.setattr(step_times, "time",
                        types.SimpleNamespace(monotonic_ns=lambda: next(readings) * 10**9))
    clock, ring = step_times.LinkClock(), memoryview(bytearray(step_times.RING_BYTES)).cast("Q")
    clock.note(ring, 1)
    with clock.waiting():
        with clock.waiting():
            pass
        clock.note(ring, 2)
    clock.note(ring, 3)
    assert list(step_times.read(ring, 0, 4)) == [(2, (1, 0, 0, 4)), (3, (4, 0, 0, 1))]
    clock.note(ring, 1 + step_times.RING_STEPS)
    assert [step for step, _ in step_times.read(ring, 0, 3)] == [3]
