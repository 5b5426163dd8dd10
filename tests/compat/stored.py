"""Tiny jobs for a release to store, and how to compare what two builds print."""
import shutil
from pathlib import Path

import harness

# An epoch has six steps: of 55 samples, or in the first release five of 64 and one of 10.
SAMPLES, BATCH, EPOCH_STEPS = 330, 64, 6


def write_job(folder, **top):
    """folder/job.yaml. Its paths are relative, as the first release kept them in a run."""
    keys = {
        "model": {"family": "cnn", "classes": 10, "input": [1, 28, 28], "channels": [2, 2],
                  "hidden": [8]},
        "train": {"steps": 2 * EPOCH_STEPS, "batch": BATCH, "lanes": 4, "seed": 7,
                  "optimizer": {"name": "adamw", "lr": 0.01}},
        "checkpoint": {"every": "2 steps", "keep": 100},
    }
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "data").symlink_to(harness.DATA)
    path = Path(harness.spec(folder, images=SAMPLES, evaluate=50, **{**keys, **top}))
    path.write_text(path.read_text().replace(str(harness.DATA), "data"))
    return folder


def lose_checkpoints_after(run, step):
    """And the decision log, which knows of later steps. A resume must then begin at this step."""
    for path in (*run.glob("state/*"), *run.glob("*.json*")):
        if path.is_file() and path.name != "job":
            path.unlink()
    shutil.rmtree(run / "export", ignore_errors=True)
    for folder in run.glob("ckpt/*/step-*"):
        if int(folder.name.removeprefix("step-")) > step:
            shutil.rmtree(folder)


def lost(old, new, path=""):
    """The places where a reader of the JSON value `old` finds nothing or another type in `new`.

    null fits every type: times and rates are null until they are measured.
    """
    if old is None or new is None:
        return []
    if isinstance(old, dict) and isinstance(new, dict):
        return [place for key in old for place in
                (lost(old[key], new[key], f"{path}.{key}") if key in new else [f"{path}.{key}"])]
    if isinstance(old, list) and isinstance(new, list):
        return [f"{path}[{i}]" + min((lost(item, other) for other in new), key=len, default=[""])[0]
                for i, item in enumerate(old) if all(lost(item, other) for other in new)]
    numbers = all(type(value) in (int, float) for value in (old, new))
    return [] if numbers or type(old) is type(new) else [f"{path}: {old!r} became {new!r}"]
