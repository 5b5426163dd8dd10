"""The settings among which bench/slow_links.py chooses each system's best for each link.

`batch` is the rows of a site, and `lr` the highest rate of AdamW.
"""
from __future__ import annotations

from one_world import Json

# What `viaduct init` proposes for a run of fewer than 2,250 steps.
INIT: Json = {"mode": "local", "every": 30, "overlap": 15, "codec": "int4"}
NO_OVERLAP: Json = {"mode": "local", "every": 30, "growth": 0, "codec": "int4"}
# What docs/manual/own-loop-slow-links.md proposes.
TOP_K: Json = {"mode": "local", "every": 16, "overlap": 12, "growth": 0, "codec": "top-k",
               "density": 1 / 128, "outer": {"lr": 5, "momentum": 0}}


def trial(system: str, batch: int = 4, lr: float = 8e-3, **more: object) -> Json:
    return {"system": system, "batch": batch, "lr": lr, **more}


def diloco(every: int, delay: int, **more: object) -> Json:
    return {**trial("torchft", every=every, delay=delay, fragments=1, outer_lr=0.7, momentum=0.6,
                    own_share=0.5 if delay else 0.0), **more}


def first_length(setting: Json) -> float:
    """Guesses the steps that the setting needs."""
    return float((1050 if setting["system"] == "fp16" else 1300) * (4 / setting["batch"]) ** 0.4)


OURS: dict[str, list[Json]] = {
    "Viaduct": [trial("Viaduct", batch, lr, between=INIT)
                for batch, lr in ((4, 8e-3), (4, 4e-3), (4, 2e-3), (8, 4e-3))],
    "Viaduct, no overlap": [trial("Viaduct", batch, between=NO_OVERLAP) for batch in (4, 8)]}
RIVALS: dict[str, list[Json]] = {
    "torchft": [diloco(30, 0), diloco(50, 22), diloco(100, 70), diloco(100, 0),
                diloco(50, 0, batch=8), diloco(50, 22, lr=4e-3),
                diloco(100, 45, lr=4e-3, fragments=2), diloco(60, 0, lr=4e-3, momentum=0.8),
                diloco(50, 0, batch=16)],
    "fp16": [trial("fp16"), trial("fp16", 16), trial("fp16", 16, 4e-3), trial("fp16", 32, 16e-3)],
    "PowerSGD": [trial("PowerSGD", 16, rank=rank, start=start)
                 for rank, start in ((4, 2), (16, 2), (8, 2), (4, 20))]}
# Only their steps are measured.
EXPERIMENTS = [trial("Viaduct", between={**INIT, "growth": 0}),
               trial("own loop", lr=4e-3, between=TOP_K)]
