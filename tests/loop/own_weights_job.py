"""Uses weights and seeds of its own site, or does the same rightly. usage: wrong|right EPOCHS"""
import torch  # noqa: I001 (first, so that the spare process serves it)
import copy
import sys

from torch import nn

import viaduct

wrong = sys.argv[1] == "wrong"


class Projected(torch.optim.SGD):
    def step(self):
        super().step()
        if wrong:
            model.weight.data /= model.weight.data.norm(dim=1, keepdim=True)


def step():
    run.average()
    optimizer.step()
    optimizer.zero_grad()
    ema.update_parameters(model)


torch.manual_seed(0)
X = torch.randn(168, 16)
data = torch.utils.data.TensorDataset(X, (X @ torch.randn(16, 12)).tanh())
torch.manual_seed(viaduct.rank())
model = nn.Linear(16, 12)
optimizer = Projected(model.parameters(), 0.1)
run = viaduct.join(model, state={"optimizer": optimizer})
ema, anchor = torch.optim.swa_utils.AveragedModel(model), copy.deepcopy(model)
run.state.update({} if wrong else {"ema": ema})
loader = run.loader(data, 4)
for _ in run.epochs(int(sys.argv[2])):
    for index, (x, y) in loader.enumerate():
        before = model.weight.detach().clone()
        (model(x) - y).square().mean().backward()
        if index % 2 or (not wrong and loader.position == len(loader)):
            step()
    if wrong:
        step()
    best = copy.deepcopy(model.state_dict())
run.leave()
