"""Evaluation data that an adapter has found in its trainer (integrations/export_defaults.py).

With `data.sources` an adapter offers none, because the export publishes its samples. Of TRL's
trainers only SFTTrainer offers data, because perplexity is not what the others improve.
"""
from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch.utils.data import DataLoader, Subset

from .batches import Data, FirstBatches, Tensors, is_indexed
from .needs import ExportError

WORK_MAX = 50 * 10**9       # parameters times samples: for long texts, minutes on a CPU
SAMPLES_MIN = 16


def is_offer(data: object) -> bool:
    return hasattr(data, "offered_loader")


def affordable_samples(model: torch.nn.Module) -> int:
    """For an export that would otherwise evaluate nothing."""
    samples = WORK_MAX // max(1, sum(each.numel() for each in model.parameters()))
    if samples < SAMPLES_MIN:
        raise ExportError("this model is slow on a CPU. To evaluate it anyway, give eval=")
    return samples


def check_shapes(batches: Iterable[Tensors], example: Tensors) -> None:
    """An ONNX graph takes texts of any length, but images only in the size of its example."""
    if any(each.is_floating_point() for each in example) and any(
            a.shape[1:] != b.shape[1:] for inputs in batches for a, b in zip(inputs, example)):
        raise ExportError("its samples have another shape than those of the training")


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
