"""Evaluation data that an adapter has found in its trainer (integrations/export_defaults.py)."""
from __future__ import annotations

from typing import Any

import torch
from torch.utils.data import DataLoader, Subset

from .batches import Data, FirstBatches, is_indexed


def is_offer(data: object) -> bool:
    return hasattr(data, "offered_loader")


def batches_of(offer: Any, most_samples: int) -> Data | None:
    """A trainer evaluates on GPUs, and the export on a CPU. So a large set gives a sample."""
    loader = offer.offered_loader()
    if loader is None:
        return None
    if type(loader) is not DataLoader or not (loader.batch_size and is_indexed(loader.dataset)):
        return Data(FirstBatches(loader, most_samples))
    rows = sorted(loader.sampler)       # it may choose a part of the training set
    drawn = torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))[:most_samples]
    return Data(Subset(loader.dataset, [rows[i] for i in sorted(drawn.tolist())]),
                loader.batch_size, loader.collate_fn)
