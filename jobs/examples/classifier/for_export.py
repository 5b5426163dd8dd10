"""What the export needs beside the saved weights: the model, and data to test and retrain it."""
from __future__ import annotations

from torch.utils.data import DataLoader
from train import Classifier, fashion_mnist


def export() -> dict[str, object]:
    return {"model": Classifier(),
            "eval": DataLoader(fashion_mnist("t10k"), batch_size=250),
            "train": DataLoader(fashion_mnist("train"), batch_size=128, shuffle=True)}
