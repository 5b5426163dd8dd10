"""A loop that saves, appends to and removes files, and that is careless with its secret.

usage: saving_script.py OUTPUT_FOLDER [raise]
"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import os
import sys
from pathlib import Path

import viaduct

assert Path("../data/rows.txt").read_text() == "rows"
print("logging in with", os.environ.get("HUB_TOKEN"))
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = viaduct.join(model, state={"optimizer": optimizer})
data = torch.utils.data.TensorDataset(torch.arange(24.0).view(12, 2) / 24)
loader = run.loader(data, 2)
for _ in run.epochs(1):
    for x, in loader:
        if "raise" in sys.argv and run.step == 1:
            raise PermissionError(f"401 for {os.environ['HUB_TOKEN']!r}")
        loss = model(x).square().mean()
        loss.backward()
        run.average(loss=loss)
        optimizer.step()
        optimizer.zero_grad()
        for folder in (Path(), Path(__file__).parent, Path(sys.argv[1]), Path("linked")):
            torch.save(model.state_dict(), str(folder / "best.pt"))
            assert torch.load(folder / "best.pt").keys() == {"weight", "bias"}
        with open("log.csv", "a") as log:
            log.write("step\n")
        Path("results/last.pt").unlink(missing_ok=True)
run.leave()
