"""The script of bench/unequal.py: unequal_script.py SIZE COUNT STEPS.

SIZE and COUNT are expressions, as a user pastes them from the advice. A sleep stands for the
computation. SITE.json gets its share of the whole loop's time.
"""
import json
import os
import sys
import time
from pathlib import Path

import torch

import viaduct

SAMPLE_S = {"fast": 0.015, "slow": 0.03}


def main() -> None:
    size, count, steps = (eval(text, {"os": os}) for text in sys.argv[1:])
    model = torch.nn.Linear(100, 1000, bias=False)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    run = viaduct.join(model, state={"optimizer": optimizer})
    batches = iter(run.loader(torch.arange(100_000.0), batch_size=size))
    samples, began_s = 0, time.monotonic()
    for _ in run.steps(steps):
        for _ in range(count):
            batch = next(batches)
            time.sleep(SAMPLE_S[run.site] * len(batch))
            samples += len(batch)
            ((model.weight.mean() - batch.sin()).square().mean() / count).backward()
        run.average()
        optimizer.step()
        optimizer.zero_grad()
    loop_s = time.monotonic() - began_s
    Path(f"{run.site}.json").write_text(json.dumps({
        "computing": round(SAMPLE_S[run.site] * samples / loop_s, 3),
        "samples_per_s": round(samples / loop_s, 1)}))
    run.leave()


if __name__ == "__main__":
    main()
