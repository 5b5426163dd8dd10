"""Compares the data behind run.batches(loader) between ranks and starts, or says why it cannot."""
from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, default_convert

from ...consistency import data_survey, facts
from ..sync.gradients.grad_hooks import flat

NUMBER = 9      # of the facts; the keys of each loader begin with its name
WHOLE_SAMPLERS = ("SequentialSampler", "RandomSampler")     # torchdata has its own classes


def name_of(loader: object, named: Mapping[str, object]) -> str:
    """Its place in `state`, which is the same after a restart. Empty: it has none."""
    parts = [loader, *(getattr(loader, key, loader)
                       for key in ("sampler", "batch_sampler", "dataset"))]
    for key, value in named.items():
        for index, each in enumerate(flat([value])):
            if any(each is part for part in parts):
                return f"{key}[{index}]" if index else key
    return ""


def _obstacle(loader: object, restored: set[int], world_size: int) -> str:
    if not isinstance(loader, DataLoader):
        return "it is no DataLoader"
    data = loader.dataset
    if isinstance(data, IterableDataset) or not hasattr(data, "__len__"):
        return "its data set is a stream"
    if id(data) in restored or hasattr(data, "set_epoch"):
        return "its data set changes during the training"
    sampler = getattr(loader.batch_sampler, "sampler", loader.batch_sampler)
    if world_size > 1 and type(
            loader.sampler if sampler is None else sampler).__name__ in WHOLE_SAMPLERS:
        return "each rank reads its whole data set, so each may have another"
    if world_size > 1 and getattr(loader.sampler if sampler is None else sampler,
                                  "num_replicas", None) != world_size:
        return "its sampler does not divide one data set among all ranks"
    return ""


def tell(notice: facts.Notice, name: str, loader: Any, named: Mapping[str, object],
         world_size: int) -> None:
    """Once for each loader and start of the script."""
    restored = set(map(id, flat(list(named.values()))))
    obstacle = _obstacle(loader, restored, world_size)
    if obstacle:
        notice("data_not_compared", (
            f"the data of run.batches ('{name}' in state=) is not compared between ranks and "
            f"starts, because {obstacle}. Compare the files yourself, or use run.loader"))
        return
    collate = loader.collate_fn
    plain = loader.batch_sampler is None or collate is default_convert or id(collate) in restored
    found = data_survey.of_samples(loader.dataset, None if plain else collate, restored).facts
    if len(found) == 1:     # the length alone
        notice("data_not_compared", (
            f"of the data of run.batches ('{name}' in state=), only the length is compared between "
            "ranks and starts, because its samples do not repeat or cannot be read aside"))
    facts.tell(notice, f"data{NUMBER}", {f"{name}/{key}": value for key, value in found.items()})
