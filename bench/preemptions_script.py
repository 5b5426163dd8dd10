"""The script of bench/preemptions.py: preemptions_script.py FOLDER BATCHES.

A regression makes one pass over data whose labels are wrong in one stretch. Each step adds a line
to FOLDER/SITE.jsonl. The machine computes NaN while FOLDER/nan-SITE exists.
"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import json
import sys
import time
from pathlib import Path

import viaduct

BATCH, STEP_S = 8, 0.1
POISONED_BATCHES = range(260, 340)


def main() -> None:
    folder, samples = Path(sys.argv[1]), BATCH * int(sys.argv[2])
    torch.manual_seed(0)
    x = torch.randn(samples, 8)
    clean = x @ torch.randn(8, 4) / 3 + 0.1 * torch.randn(samples, 4)
    y = clean.clone()
    y[BATCH * POISONED_BATCHES.start:BATCH * POISONED_BATCHES.stop] += 30
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 4))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    (folder / "booting").unlink(missing_ok=True)
    run = viaduct.join(model, state={"optimizer": optimizer})
    loader = run.loader(torch.arange(samples), batch_size=BATCH, shuffle=False)
    with (folder / f"{run.site}.jsonl").open("a", buffering=1) as log:
        for _ in run.epochs(1):
            for batch in loader:
                print(json.dumps({"step": run.step, "sites": run.world_size,
                                  "samples": batch.tolist()}), file=log)
                if not (folder / "hurry").exists():     # the data must last on a slow host too
                    time.sleep(STEP_S * (20 if (folder / "booting").exists() else 1))
                factor = torch.nan if (folder / f"nan-{run.site}").exists() else 1
                loss = (model(x[batch]) * factor - y[batch]).square().mean()
                loss.backward()
                run.average(loss=loss)
                optimizer.step()
                optimizer.zero_grad()
    run.leave()
    (folder / "loss").write_text(f"{(model(x) - clean).square().mean():.4f}")


if __name__ == "__main__":
    main()
