"""The program starts when it is imported, so its module stands here again."""
import torch
from lightning.pytorch import LightningModule


class Regression(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)


def export():
    return {"model": Regression()}


def own(saves):
    return Regression.load_from_checkpoint(f"{saves}/saves/last.ckpt")


def outputs(model):
    return model.layer(torch.eye(8))
