"""Fits a plane, and fails unless it finds the true one. Prints which Viaduct it has loaded."""
from pathlib import Path

import torch

import viaduct

TRUE_WEIGHTS = torch.tensor([[2.0, -3.0]])

inputs = torch.randn(64, 2, generator=torch.Generator().manual_seed(1))
data = torch.utils.data.TensorDataset(inputs, inputs @ TRUE_WEIGHTS.T)
model = torch.nn.Linear(2, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)

run = viaduct.join(model, state={"optimizer": optimizer})
loader = run.loader(data, batch_size=8, shuffle=True)
for _ in run.epochs(4):
    for x, y in loader:
        torch.nn.functional.mse_loss(model(x), y).backward()
        run.average()
        optimizer.step()
        optimizer.zero_grad()
run.leave()

assert torch.allclose(model.weight, TRUE_WEIGHTS, atol=0.01), model.weight
mapped = {line.split()[-1] for line in Path("/proc/self/maps").read_text().splitlines()}
print("package:", Path(viaduct.__file__).resolve())
print("library:", *(path for path in mapped if "libviaduct" in path))
print("libc:", *(path for path in mapped if Path(path).name.startswith(("libc.", "libc-"))))
print("found the plane")
