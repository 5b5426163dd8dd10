"""What two sites send each other: each sum crosses once, and report.json says how many bytes it was. In a network namespace of its own, where
nothing else crosses loopback."""
import os
import signal
from pathlib import Path

from harness import (complete, driver, finish, paced, processes, reference, report, run, spec,
                     start, step_of, test, two_sites, wait_for, workspace)
from narrow import crossed, narrow

HIDDEN = [256, 512, 256]
PARAMETERS = sum(a * b + b for a, b in zip([784, *HIDDEN], [*HIDDEN, 10]))
STEPS = 60


def job_in(folder, sites):
    return spec(folder, sites=sites, export=None, model={"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": HIDDEN}, checkpoint={"every": f"{STEPS} steps"},
                train={"steps": STEPS, "batch": 16, "lanes": 4, "seed": 7, "optimizer": {"name": "adamw", "lr": 0.001}})


def folder_of(directory, name):
    folder = Path(directory, name)
    folder.mkdir()
    return folder


def test_each_sum_crosses_once(directory, wanted):
    """Two sums cross in a step: each site's to the other. First weights cross once, so they count as half a step."""
    folder = folder_of(directory, "plain")
    narrow()
    done = run(job_in(folder, two_sites(2, 2)), folder / "run")
    sent = crossed()
    wrong = complete(folder / "run", done, wanted)
    if not test("two sites of two ranks complete", not wrong, wrong):
        return
    ratio = sent / (4 * PARAMETERS * (STEPS + 0.5))
    test(f"a step sends {ratio:.3f} times the bytes of the parameters, at most 2.05", 1.9 < ratio <= 2.05)
    told = report(folder / "run")["wan"]["bytes_sent"]
    test("wan.bytes_sent is what crossed, but for headers and the coordinator's messages", 0.95 * sent < told <= sent, f"{told} of {sent}")


def kill_one(directory, name, role, wanted):
    """A run in which one process of that role is killed; bytes beyond those of an undisturbed one, in parameters' bytes."""
    folder = folder_of(directory, name)
    narrow()
    process = start(job_in(folder, two_sites(2, 2)), folder / "run", failpoint=paced(lane_ms=10))
    wait_for(lambda: step_of(folder / "run") > STEPS // 3, running=[process], story=folder / "run")
    os.kill(processes(folder / "run", role)[0][0], signal.SIGKILL)
    _out, err = process.communicate(timeout=60)
    wrong = complete(folder / "run", type("R", (), {"returncode": process.returncode, "stderr": err})(), wanted)
    test(f"a {role} killed: same weights", not wrong and report(folder / "run")["restarts"], wrong)
    return crossed() / (4 * PARAMETERS) - 2.05 * (STEPS + 0.5)


def test_a_frozen_tensor_crosses_at_the_start(directory):
    """A table of 12 MB that no optimizer touches, and an adapter of 160 kB: only the adapter moves."""
    folder, table, adapter, steps = folder_of(directory, "frozen"), 12e6, 160e3, 40
    narrow()
    job = spec(folder, sites=two_sites(2, 2), export=None, checkpoint={"every": f"{steps} steps"},
               train={"steps": steps, "batch": 16, "lanes": 4, "seed": 7, "optimizer": {"name": "adamw", "lr": 0.01}})
    done = run(job, folder / "run", "--worker", driver("frozen_trainer"))
    wrong = complete(folder / "run", done)
    if test("a model with a frozen table trains", not wrong, wrong):
        crossed_mb = crossed() / 1e6
        test(f"the table crosses once, {crossed_mb:.1f} MB in all", crossed_mb < (1.1 * table + 2.2 * steps * adapter) / 1e6)


def main():
    with workspace() as directory:
        wanted = reference(job_in(folder_of(directory, "alone"), two_sites(1, 1)))
        test_each_sum_crosses_once(directory, wanted)
        test_a_frozen_tensor_crosses_at_the_start(directory)
        extra = kill_one(directory, "rank", "worker", wanted)
        test("a killed rank costs its site's sum once more at most", extra <= 1, f"{extra:.2f}")
        kill_one(directory, "shard", "ps", wanted)       # a new copy takes the weights with their moments, anew while rounds pass
    finish()


main()
