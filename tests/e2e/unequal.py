"""Sites of unequal speed: the slower one gets fewer lanes, steps become quicker, and the weights stay the same."""
import json
import statistics
from pathlib import Path

from harness import (PROGRAM, complete, events, finish, one_site, report, run, start, step_of, test,
                     tiny_spec, two_sites, viaduct, wait_for, workspace)

TRAIN = {"batch": 256, "lanes": 8, "seed": 7, "optimizer": {"name": "sgd", "lr": 0.02}}
RECENT = 60     # steps
# A lane takes four times as long at the second site, as on a slower machine. The lanes sleep, so
# the load of this machine changes their times little.
TRAINER = f"""#!/bin/sh
[ "$VIADUCT_SITE" = cloud ] && lane_ms=40 || lane_ms=10
VIADUCT_FAILPOINT=worker-lanes:slow:$lane_ms exec "{PROGRAM}" worker --run "$VIADUCT_RUN" \\
    --site "$VIADUCT_SITE" --rank "$VIADUCT_RANK" --incarnation "$VIADUCT_INCARNATION"
"""


def step_seconds(directory, first, last):
    times = [m["seconds"] for m in map(json.loads, (directory / "metrics.jsonl").read_text().splitlines()) if first <= m["step"] <= last]
    return statistics.median(b - a for a, b in zip(times, times[1:]))


def make(w, name, steps, sites):
    folder = Path(w) / name
    folder.mkdir()
    return tiny_spec(folder, train=dict(TRAIN, steps=steps), export=None, checkpoint={"every": "100000 steps"}, sites=sites), folder / "run"


def train_slowly(w):
    """Until the lanes have moved, and a while longer; then stops, and trains a few steps more. The number of steps depends on this machine."""
    job, directory = make(w, "slow", 100000, two_sites(1, 1))
    trainer = Path(w) / "trainer"
    trainer.write_text(TRAINER)
    trainer.chmod(0o755)
    process = start(job, directory, "--worker", str(trainer))
    moved = wait_for(lambda: events(directory, "lanes moved"), 240, story=directory)
    wait_for(lambda: step_of(directory) > moved[0]["step"] + RECENT + 20, 120, story=directory)
    viaduct("stop", directory)
    process.communicate(timeout=60)
    steps = step_of(directory) + 5
    result = run(job, directory, "--worker", trainer, "--resume", f"train.steps={steps}")
    return directory, steps, events(directory, "lanes moved"), complete(directory, result)


def main():
    with workspace() as w:
        directory, steps, moved, wrong = train_slowly(w)
        test("the slower site gets fewer lanes", not wrong and moved and moved[0]["who"].startswith("agent cloud") and "times as long for a lane" in moved[0]["text"], wrong or moved)
        if moved:
            at = moved[0]["step"]
            before, after = (step_seconds(directory, first, first + RECENT) for first in (at - RECENT, at + 10))
            test("then steps are quicker", after < 0.85 * before, (before, after))
        job, plain = make(w, "plain", steps, one_site(1))
        wrong = complete(plain, run(job, plain), report(directory).get("weights_sha256"))
        test("the weights are those of one site", not wrong, wrong)
    finish()


main()
