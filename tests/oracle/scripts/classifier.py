"""A small classifier of 8 x 8 pictures, with batch norm. Saves its weights in FILE, its first argument. `killed`: dies in its first export."""
import os
import signal
import sys

import torch
import torch.nn.functional as F
from torch import nn

import viaduct


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.conv1, self.norm = nn.Conv2d(1, 8, 3, padding=1), nn.BatchNorm2d(8)
        self.conv2, self.head = nn.Conv2d(8, 16, 3, stride=2, padding=1), nn.Linear(256, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(F.relu(self.conv2(F.relu(self.norm(self.conv1(x))))).flatten(1))


def pictures(count: int, seed: int) -> torch.utils.data.TensorDataset:
    """Which of the four quarters is the brightest."""
    random = torch.Generator().manual_seed(seed)
    x, y = torch.randn(count, 1, 8, 8, generator=random), torch.randint(4, (count,), generator=random)
    for i, quarter in enumerate(y.tolist()):
        x[i, 0, quarter // 2 * 4:quarter // 2 * 4 + 4, quarter % 2 * 4:quarter % 2 * 4 + 4] += 1.2
    return torch.utils.data.TensorDataset(x, y)


torch.set_num_threads(1)
torch.manual_seed(1)
train, test, model = pictures(512, 1), pictures(1000, 2), Net()
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)

run = viaduct.join(model, state={"optimizer": optimizer})
run.export(eval=test)
if os.environ.get("LONG_ERROR"):
    raise ValueError("a sentence\n" * 100)
if os.environ.get("BROKEN"):
    print(loss)    # noqa: F821
print("a line of the script")
if "killed" in sys.argv and os.environ.get("VIADUCT_PHASE") == "export" and os.path.exists(sys.argv[1]):
    os.remove(sys.argv[1])
    os.kill(os.getpid(), signal.SIGKILL)
loader = run.loader(train, batch_size=32, shuffle=True)
for _ in run.epochs(3):
    for x, y in loader:
        F.cross_entropy(model(x), y).backward()
        run.average()
        optimizer.step()
        optimizer.zero_grad()
torch.save(model.state_dict(), sys.argv[1])
run.leave()
