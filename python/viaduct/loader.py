"""Micro-batches of a map-style dataset, fetched ahead by worker processes.

The sequence of micro-batches is known for as long as a rank keeps its lanes. torch's DataLoader
fetches along it; when the lanes move, it starts anew from the present step, and each micro-batch
carries which one it is.
"""
from __future__ import annotations

import ctypes
import multiprocessing
import os
import random
import signal
import sys
import threading
import time
from typing import Any, Callable, Dict, Iterable, Iterator, List, Optional, Tuple

import torch
from torch.utils.data import (BatchSampler, DataLoader, IterableDataset, RandomSampler,
                              default_collate, get_worker_info)

from . import library
from .errors import OWN_LOOP
from .loop.data.fetching import WorkerStart
from .parts import Part, seed_of

SHUFFLED = ("The run decides the order: each sample is used once per epoch, by one "
            "rank, even after a restart.")
ALL_PASSES = ("a loop over run.loader(...) goes through all epochs of the run. For one epoch "
              "at a time: for epoch in run.epochs(): for batch in run.loader(...).")
OWN_ORDER = ("sampler", "batch_sampler")
OWN_CHOICE = ("To use a part of the samples, pass torch.utils.data.Subset(data, indices). "
              "Instead of drawing some samples more often, weight their loss, and pass the sum "
              f"of the weights to run.weight(). {OWN_LOOP}")
EACH_ONCE = ("SequentialSampler", "RandomSampler", "DistributedSampler", "LengthGroupedSampler")


def seed_all(seed: int) -> None:
    """Python's, numpy's (if the script uses it), and torch's random numbers on every device."""
    random.seed(seed)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed(seed % 2**32)
    torch.manual_seed(seed)


class Batches:
    """The dataset as loader processes see it: an item is one whole micro-batch."""

    def __init__(self, dataset: Any, collate: Callable[[List[Any]], Any], seed: int) -> None:
        self.dataset, self.collate, self.seed = dataset, collate, seed
        self.scripts_dataset = dataset      # for WorkerStart

    def __getitem__(self, task: Tuple[Part, List[int]]) -> Tuple[Tuple[int, ...], Any]:
        part, indices = task
        seed_all(seed_of(self.seed, "data", part))      # augmentation does not depend on the worker
        many = getattr(self.dataset, "__getitems__", None)
        samples = many(indices) if callable(many) else [self.dataset[i] for i in indices]
        return tuple(part), self.collate(samples)


def check_dataset(dataset: Any, samples: int) -> None:
    if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__getitem__"):
        raise TypeError(
            f"run.loader: {type(dataset).__name__} is a stream. {SHUFFLED} That needs a dataset "
            "with __getitem__ and __len__. Read the stream into a list, or write it to files once "
            "and index them (Hugging Face datasets: load without streaming=True). "
            f"{OWN_LOOP}")
    if len(dataset) != samples:
        raise ValueError(f"run.loader: the dataset has {len(dataset)} samples, but viaduct.join "
                         f"got samples={samples}.")


def _batches_of(loader: DataLoader) -> Any:
    """Its batch_sampler, below the wrappers of Accelerate."""
    batches: Any = loader.batch_sampler
    while hasattr(batches, "batch_sampler"):
        batches = batches.batch_sampler
    return batches


def sampler_of(loader: DataLoader) -> Any:
    return getattr(_batches_of(loader), "sampler", None)


def _own_choice(loader: DataLoader) -> Optional[str]:
    """The class by which a DataLoader takes other samples than each one once a pass."""
    if isinstance(loader.dataset, IterableDataset):
        return None                     # check_dataset says more
    batches = _batches_of(loader)
    if type(batches) is not BatchSampler:
        return type(batches).__name__ if batches else "batch_size=None"
    sampler: Any = batches.sampler
    known = any(kind.__name__ in EACH_ONCE for kind in type(sampler).__mro__)
    part = isinstance(sampler, RandomSampler) and (
        sampler.replacement or len(sampler) != len(loader.dataset))     # type: ignore[arg-type]
    return None if known and not part else type(sampler).__name__


def _options_of(loader: DataLoader) -> Dict[str, Any]:
    """What an existing DataLoader was made with, for a loader of the run."""
    chooses = _own_choice(loader)
    if chooses:
        raise ValueError(f"run.loader: the DataLoader's {chooses} would have no effect. {SHUFFLED} "
                         f"{OWN_CHOICE}")
    names = ("num_workers", "collate_fn", "pin_memory", "timeout", "worker_init_fn",
             "multiprocessing_context", "prefetch_factor")
    return {name: getattr(loader, name) for name in names}


def arguments_of(dataset: Any, batch_size: int,
                 options: Dict[str, Any]) -> Tuple[Any, int, Dict[str, Any]]:
    """What run.loader was given, a DataLoader perhaps: data set, batch size, DataLoader's options.

    Raises ValueError for an order of the script's own.
    """
    if isinstance(dataset, DataLoader):
        options = {**_options_of(dataset), **options}
        batch_size = getattr(_batches_of(dataset), "batch_size", 1)
        dataset = dataset.dataset
    if any(options.get(name) is not None for name in OWN_ORDER):
        raise ValueError(f"run.loader takes no sampler. {SHUFFLED} {OWN_CHOICE}")
    return dataset, batch_size, {k: v for k, v in options.items() if k not in
                                 OWN_ORDER + ("shuffle", "drop_last", "generator")}


class Fetcher:
    """Delivers the micro-batches of a plan, in order."""

    def __init__(self, dataset: Any, seed: int, order: Callable[[Part], List[int]],
                 plan: Callable[[], Iterable[Part]], collate_fn: Any = None, num_workers: int = 0,
                 worker_init_fn: Any = None, **options: Any) -> None:
        """order(part): the indices of its samples; plan(): all parts from now on."""
        self._order, self._plan = order, plan
        if num_workers:
            options = dict(options, persistent_workers=True)
            worker_init_fn = WorkerStart(worker_init_fn)
        else:
            options = {k: v for k, v in options.items()
                       if k not in ("prefetch_factor", "persistent_workers", "timeout")}
        self._loader = DataLoader(Batches(dataset, collate_fn or default_collate, seed),
                                  batch_size=None, sampler=self, num_workers=num_workers,
                                  worker_init_fn=worker_init_fn, **options)
        self._batches: Optional[Iterator[Any]] = None
        self._ahead: Optional[Tuple[int, range]] = None
        self.waited = 0.0       # seconds, since the caller set it to 0

    def __iter__(self) -> Iterator[Tuple[Part, List[int]]]:
        return ((part, self._order(part)) for part in self._plan())

    def be_at(self, step: int, lanes: range) -> None:
        """The step that begins now. Where it is not the one that was expected, what was fetched
        ahead is dropped."""
        if self._ahead != (step, lanes):
            self._batches = None
        self._ahead = None

    def plan_again(self) -> None:
        """Drops what was fetched ahead, because the caller skips some parts."""
        self._batches = None

    def passed(self, following: int, lanes: range) -> None:
        """All parts before step `following` were taken."""
        self._ahead = following, lanes

    def get(self, part: Part) -> Any:
        began = time.perf_counter()
        if self._batches is None:
            self._batches = iter(self._loader)
        came, batch = next(self._batches)
        if tuple(came) != tuple(part):
            raise RuntimeError(f"the loader delivered {Part(*came)} instead of {part}")
        self.waited += time.perf_counter() - began
        return batch

    def close(self) -> None:
        """Ends the loader processes."""
        self._batches = self._loader = None
