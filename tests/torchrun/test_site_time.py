"""The share of each site's time that went into steps which count. No torch."""
import os
import re
import signal
import time

import harness
import pytest
from torchrun.test_life import Living

LONG_S = 1.5
# Only the first start is slow there, and it saves every fifth step.
SLOW = f"START == '0' and time.sleep({LONG_S})"
STAMP = "(GATES / f't-{START}-{step}').write_text(str(time.monotonic()))\n"


def step_times_s(world):
    """By start and step: when rank 0 made it."""
    stamps = {path.name: float(path.read_text()) for path in world.gates.glob("t-*")}
    return {tuple(map(int, name.split("-")[1:])): at for name, at in stamps.items()}


def test_repeated_steps_do_not_count_and_a_held_machine_counts_from_its_start(workspace):
    world = Living(workspace, [9, 13])
    for step in range(1, 21):
        world.order(step, 0, STAMP + (SLOW if step in (2, 7) else ""))
    run = world.start()
    ranks = world.at(9, 0)
    world.copied(5)
    world.wait_for(lambda: harness.json_lines(world.dir / "metrics.jsonl")[-1]["step"] == 9)
    os.kill(ranks[1][0], signal.SIGKILL)
    world.at(9, 1)
    world.release(9)
    world.at(13, 1)
    world.copied(10)
    assert harness.viaduct("stop", world.dir).returncode == 0
    first = world.ends(run, status="stopped")["site_time"]
    assert first["b"]["counted_seconds"] > LONG_S

    began_s = int(time.time()) - 1000
    (machines := world.dir / "state/machines").mkdir()
    (machines / "id").write_text(f"0a1b2c3d {world.dir.resolve()}")     # or it counts as a copy
    (machines / "b.held").write_text("100 400\n500 700\n")
    (machines / "b.since").write_text(f"{began_s}\n")
    world.release(13)
    report = world.completed("--resume")
    a, b = report["site_time"]["a"], report["site_time"]["b"]
    at = step_times_s(world)
    last = max(start for start, _ in at)
    wanted_s = at[0, 5] - at[0, 1] + at[1, 10] - at[1, 6] + at[last, 20] - at[last, 11]
    assert a["counted_seconds"] == pytest.approx(wanted_s, abs=LONG_S / 3)
    assert b["counted_seconds"] == pytest.approx(wanted_s, abs=LONG_S / 3)
    assert a["seconds"] == pytest.approx(report["wall_seconds"], abs=0.5)
    assert a["counted_share"] == pytest.approx(a["counted_seconds"] / a["seconds"], abs=0.001)
    assert 1500 <= b["seconds"] <= 500 + time.time() - began_s
    shown = re.search(rf"steps that count +{100 * a['counted_share']:.0f} % of {a['seconds']:.0f} "
                      r"s at a\n +\d % of (\d+) s at b\n", world.terminal())
    assert shown, world.terminal()[-1500:]
    # The machine is still held, so its time grows until the report's last refresh.
    assert 1500 <= int(shown[1]) <= b["seconds"]


def test_abandoned_steps_do_not_count_before_others_replace_them(workspace):
    world = Living(workspace, [9])
    for step in range(1, 10):
        world.order(step, 0, STAMP + (SLOW if step == 7 else ""))
    run = world.start()
    ranks = world.at(9, 0)
    world.copied(5)
    world.wait_for(lambda: harness.json_lines(world.dir / "metrics.jsonl")[-1]["step"] == 9)
    (world.gates / "hold-6").touch()
    os.kill(ranks[1][0], signal.SIGKILL)
    world.at(6, 1)
    assert harness.viaduct("stop", world.dir).returncode == 0
    times, at = world.ends(run, status="stopped")["site_time"], step_times_s(world)
    assert times["a"]["counted_seconds"] == pytest.approx(at[0, 5] - at[0, 1], abs=LONG_S / 3)


def test_a_joined_site_counts_from_its_arrival(workspace):
    world = Living(workspace, hub=True)
    run, first = world.start(), world.join("a")
    world.wait_for(lambda: "has joined as site a" in world.terminal())
    time.sleep(4)
    second = world.join("b")
    times = world.ends(run)["site_time"]
    assert set(times) == {"a", "b"} and times["a"]["seconds"] > times["b"]["seconds"] + 2
    assert 0 < times["b"]["counted_share"] < 1
    assert first.wait(60) == second.wait(60) == 0
