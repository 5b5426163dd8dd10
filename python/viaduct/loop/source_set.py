"""viaduct.Sources: stands for data.sources where a framework wants one training set.

A Trainer's evaluation is not divided among the sites. It gathers predictions and labels, and
nothing shows whether its data are restricted.
"""
from __future__ import annotations

import itertools
import os
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import IterableDataset, get_worker_info

from .data.options import recipe_of
from .data.source_batches import rows_of
from .errors import SourceError
from .mixture import Openers, check_openers


class Sources(IterableDataset[Any]):
    """Stands for the spec's `data.sources` where a framework wants one training set.

    In a run, the adapter hands it to `run.sources`. Outside, it is a stream with equal shares. Each
    argument is kept as an attribute.

    Args:
        openers: By source, a function that returns the data set or stream.
        shuffle: Whether each pass over a source has a new order.
        seed: Of that order. By default, the seed of the spec.
        epoch_samples: Its length, for all ranks together. By default it does not end.
        shareable: Attributes of the trainer or its callbacks that never hold a sample.

    Example:
        ```python
        data = viaduct.Sources({"web": open_web, "notes": open_notes})
        viaduct.adapt(Trainer(model, args, train_dataset=data)).train()
        ```
    """

    def __init__(self, openers: Openers, *, shuffle: bool = True, seed: int | None = None,
                 epoch_samples: int | None = None, shareable: Iterable[str] = ()) -> None:
        check_openers(openers, (), allows_more=True)
        if epoch_samples is not None and (type(epoch_samples) is not int or epoch_samples < 1):
            raise SourceError("viaduct.Sources: epoch_samples must be a positive integer.")
        self.openers, self.shuffle, self.seed = openers, shuffle, seed
        self.epoch_samples, self.shareable = epoch_samples, tuple(shareable)
        # Shared, so that set_epoch reaches persistent workers.
        self._epoch = torch.tensor(0, device="cpu").share_memory_()

    def __len__(self) -> int:
        if self.epoch_samples is None:
            raise TypeError("viaduct.Sources does not end. For a length, give it epoch_samples=N.")
        return self.epoch_samples

    def set_epoch(self, number: int) -> None:
        """Chooses the samples of the next pass outside a run. Frameworks call it.

        Args:
            number: The epoch, from 0.

        Example:
            ```python
            data.set_epoch(epoch)
            ```
        """
        self._epoch.fill_(number)

    def __iter__(self) -> Iterator[Any]:
        if os.environ.get("VIADUCT_RUN") or os.environ.get("VIADUCT_PHASE"):
            raise SourceError("in a run, only the training loop of viaduct.adapt(trainer) or of "
                              "viaduct.Accelerator can read viaduct.Sources. Evaluate on another "
                              "data set. In a loop of your own, use run.sources(...).")
        rows = [rows_of(name, recipe_of(opener(), 1, self.shuffle, self.seed, 0, {}))
                for name, opener in self.openers.items()]
        worker = get_worker_info()
        first, stride = (worker.id, worker.num_workers) if worker else (0, 1)
        places = itertools.count(int(self._epoch) * (self.epoch_samples or 0))
        for place in itertools.islice(places, first, self.epoch_samples, stride):
            row, source = divmod(place, len(rows))
            yield from rows[source].read(range(row, row + 1), [0, 0])
