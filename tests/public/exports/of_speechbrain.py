"""Each part of the state has a file, in a folder that is named after the time."""
import torch
from speechbrain.utils.checkpoints import Checkpointer


def export():
    return {"model": torch.nn.Linear(4, 1)}


def own(saves):
    model = torch.nn.Linear(4, 1)
    assert Checkpointer(f"{saves}/save", {"model": model}).recover_if_possible()
    return model


def outputs(model):
    return model(torch.eye(4))
