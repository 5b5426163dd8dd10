"""The script of bench/hub.py: hub_script.py FOLDER SAMPLES STEP_S [PARAMETERS].

Its steps sleep in place of a forward and a backward pass, until FOLDER/hurry exists. The optimizer,
the seals and the exchanges are real. Each step adds a line to FOLDER/SITE.jsonl.
"""
import json
import sys
import time
from pathlib import Path

import torch

import viaduct

PARAMETERS, BATCH = 3_200_000, 4


def main() -> None:
    folder, samples, step_s = Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
    parameters = int(sys.argv[4]) if sys.argv[4:] else PARAMETERS
    model = torch.nn.Linear(parameters // 1000, 1000, bias=False)
    gradient = torch.randn_like(model.weight)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    run = viaduct.join(model, state={"optimizer": optimizer})
    loader = run.loader(torch.arange(samples), batch_size=BATCH)
    with (folder / f"{run.site}.jsonl").open("a", buffering=1) as log:
        for _ in run.epochs(1):
            for batch in loader:
                print(json.dumps({"time_s": time.time(), "step": run.step, "sites": run.world_size,
                                  "samples": batch.tolist()}), file=log)
                if not (folder / "hurry").exists():
                    time.sleep(step_s)
                model.weight.grad = gradient
                run.average()
                optimizer.step()
                optimizer.zero_grad()
    run.leave()


if __name__ == "__main__":
    main()
