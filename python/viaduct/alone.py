"""viaduct.join in a script that was started by hand: plain PyTorch, in a run's order of samples."""
from __future__ import annotations

import math
import warnings
from typing import Any, Iterator, List, Optional

import torch

from . import library, parallel
from .loader import ALL_PASSES, arguments_of, check_dataset
from .parts import spread, steps_of_pass

SEED = 1


def _order(samples: int, epoch: int) -> List[int]:
    try:
        return library.order(SEED, samples, epoch, 0, samples)
    except ImportError as why:
        warnings.warn(f"{why} Samples come in another order than in a run.", stacklevel=2)
        own = torch.Generator("cpu").manual_seed(epoch)
        return torch.randperm(samples, generator=own, device="cpu").tolist()


class Alone:
    """Has all that Run has. The model and the optimizer are the script's alone."""

    site, rank = "", 0
    loss = grad_norm = math.nan         # a run knows them

    def __init__(self, model: torch.nn.Module, samples: int, epochs: int) -> None:
        self._model, self._samples, self._epochs = model, samples, epochs
        self._epoch: Optional[int] = None
        self._loader: Any = None
        self.step = 0

    @property
    def steps(self) -> int:
        if self._loader is None:
            raise RuntimeError("run.steps: alone, a script knows it after run.loader(...). Make "
                               "the loader first, then the schedule.")
        return self._epochs * len(self._loader)

    @property
    def steps_of_pass(self) -> int:
        return self.steps // self._epochs

    @property
    def finished(self) -> bool:
        return self._loader is not None and self.step >= self.steps

    @property
    def mesh(self) -> Any:
        return parallel.mesh()

    def loader(self, dataset: Any, batch_size: int = 1, **options: Any) -> "Loader":
        dataset, batch_size, options = arguments_of(dataset, batch_size, options)
        check_dataset(dataset, self._samples)
        self._loader = Loader(self, dataset, batch_size, options)
        return self._loader

    def epochs(self) -> Iterator[int]:
        for self._epoch in range(self._epochs):
            yield self._epoch
        self._epoch = None

    def passes(self) -> range:
        """Those that a loop over the loader has now."""
        if self._epoch is not None:
            return range(self._epoch, self._epoch + 1)
        if self.step:
            warnings.warn(f"In a run this loop would get no samples: {ALL_PASSES}", stacklevel=3)
        first = self.step // len(self._loader)
        return range(first, first + self._epochs)

    def clip_grad_norm_(self, max_norm: float) -> torch.Tensor:
        return torch.nn.utils.clip_grad_norm_(self._model.parameters(), max_norm)

    def seed_turn(self) -> None:
        pass

    def weight(self, amount: float) -> None:
        pass

    def log(self, **values: Any) -> None:
        pass

    def export(self, **options: Any) -> None:
        pass

    def leave(self, **options: Any) -> None:
        pass


class Loader:
    """A DataLoader whose batches are a run's steps with a global batch of this size."""

    def __init__(self, run: Alone, dataset: Any, batch_size: int, options: Any) -> None:
        self._run, self._samples, self._epoch = run, len(dataset), 0
        self.dataset = dataset
        self._count = steps_of_pass(self._samples, batch_size)
        self._batches = torch.utils.data.DataLoader(dataset, batch_sampler=self._Order(self),
                                                    **options)

    class _Order:
        def __init__(self, loader: "Loader") -> None:
            self._loader = loader

        def __iter__(self) -> Iterator[List[int]]:
            own = self._loader
            order = _order(own._samples, own._epoch)
            return (order[at:at + n] for at, n in spread(own._samples, own._count))

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Any]:
        for self._epoch in self._run.passes():
            for batch in self._batches:
                yield batch
                self._run.step += 1
