"""A tiny job that needs no data set. Each class of its images has a bright square of its own."""
import json
import random
import struct

SIDE, CLASSES, IMAGES, STEPS = 8, 4, 128, 12
MODELS = {"mlp": {"family": "mlp", "hidden": [16]},
          "cnn": {"family": "cnn", "channels": [8], "hidden": [16]}}


def write_job(folder, family="mlp"):
    """Writes the data and the spec. Returns the path of the spec."""
    noise = random.Random(1)
    labels = bytes(noise.randrange(CLASSES) for _ in range(IMAGES))
    pixels = bytes(noise.randrange(160) + 90 * (label == 2 * (2 * y // SIDE) + 2 * x // SIDE)
                   for label in labels for y in range(SIDE) for x in range(SIDE))
    (folder / "images").write_bytes(struct.pack(">4I", 0x803, IMAGES, SIDE, SIDE) + pixels)
    (folder / "labels").write_bytes(struct.pack(">2I", 0x801, IMAGES) + labels)
    data = {"images": str(folder / "images"), "labels": str(folder / "labels")}
    path = folder / f"{family}.yaml"
    path.write_text(json.dumps({
        "viaduct": "v1", "name": family,
        "model": {"classes": CLASSES, "input": [1, SIDE, SIDE], **MODELS[family]},
        "data": {"train": data, "eval": data},
        # Adam would turn rounding errors in tiny gradients into whole steps.
        "train": {"steps": STEPS, "batch": 32, "lanes": 4, "seed": 7, "deterministic": True,
                  "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9,
                                "schedule": "constant"}},
        "checkpoint": {"every": "4 steps"}, "export": None}))
    return path


def sites(*each):
    """The override that sets the sites a, b, ..."""
    return "sites=" + json.dumps([{"name": name, **site} for name, site in zip("abcd", each)])


def all_logs(run):
    return "".join(f.read_text(errors="replace") for f in sorted(run.glob("log/*")))
