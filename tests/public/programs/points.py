"""Inputs and targets for a regression. With batches of two, an epoch has four steps."""
import os

import torch

INPUTS = torch.randn(8 * int(os.environ["WORLD_SIZE"]), 4,
                     generator=torch.Generator().manual_seed(0))
POINTS = torch.utils.data.TensorDataset(INPUTS, INPUTS.sum(1, keepdim=True))
