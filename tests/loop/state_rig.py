"""A rank's state, seals and checkpoints in a folder, as a run would put them together."""
import copy
import sys
from pathlib import Path

import torch
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "python"))
from viaduct.errors import ViaductError  # noqa: E402, F401
from viaduct.loop.checkpoint.seals import Seals  # noqa: E402
from viaduct.loop.checkpoint.storage import Checkpoints  # noqa: E402
from viaduct.loop.mesh.site import Site  # noqa: E402
from viaduct.loop.state.capture import State  # noqa: E402

WAIT_S = 120


def label(step, generation=1):
    return {"step": step, "generation": generation, "round": step}


class Rig:
    def __init__(self, folder, model, named=None, name="a", site=None, keep=3):
        Path(folder).mkdir(exist_ok=True)
        self.model, self.named = model, {} if named is None else named
        self.site = site or Site(model)
        self.state = State(self.site, model, self.named)
        self.state.check()
        self.seals = Seals(f"{folder}/{name}-seal", self.site, name, self.state.frozen)
        self.folder = Path(folder, "ckpt", name)
        self.checkpoints = Checkpoints(self.folder, self.site, name, keep, {})

    def seal(self, step=1, own=None, gradients=()):
        self.seals.write(step % 2, label(step), self.state.capture(own, gradients))

    def save(self, step=1, generation=1):
        self.checkpoints.save(self.seals, step % 2, label(step, generation), {}).result(WAIT_S)
        self.site.gather(b"")
        return self.folder / f"step-{step:08}"

    def restore(self, step=1, stored=False, reseed=7):
        """Twice, as a restart does."""
        source = self.checkpoints.open(label(step)) if stored else self.seals.open(step % 2)
        self.state.restore(source, reseed, early=True)
        return self.state.restore(source, reseed)


def net(seed=0, width=32):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 9))


def train(model, optimizers, steps):
    """The samples depend only on the step."""
    for step in steps:
        first = next(model.parameters())
        x = torch.randn(4, first.shape[1], generator=torch.Generator().manual_seed(step))

        def closure(x=x.to(first.dtype)):  # noqa: B008
            model.zero_grad()
            loss = model(x).float().square().mean()
            loss.backward()
            return loss

        closure()
        for optimizer in optimizers:
            optimizer.step(*[closure] * isinstance(optimizer, torch.optim.LBFGS))
        model.zero_grad()


def bits(tensor):
    tensor = tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
    flat = tensor.detach().resolve_conj().clone(memory_format=torch.contiguous_format).view(-1)
    return tensor.dtype, tuple(tensor.shape), flat.view(torch.uint8).numpy().tobytes()


def exact(value):
    """A form in which == compares types and bits."""
    if isinstance(value, torch.Tensor):
        return bits(value.to_dense() if value.is_sparse else value)
    if isinstance(value, dict):
        return type(value), [(exact(key), exact(item)) for key, item in value.items()]
    if isinstance(value, (list, tuple)):
        return type(value), [exact(item) for item in value]
    if hasattr(value, "tobytes"):
        return type(value), value.dtype, value.shape, value.tobytes()
    return type(value), repr(value) if isinstance(value, float) else copy.deepcopy(value)


def weights(model):
    return {name: bits(tensor) for name, tensor in model.state_dict().items()}
