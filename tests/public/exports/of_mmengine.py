"""A save has the logs as objects of mmengine. The best save lies beside the last one."""
import torch
from mmengine.runner import find_latest_checkpoint, load_checkpoint


def export():
    return {"model": torch.nn.ModuleDict({"layer": torch.nn.Linear(4, 1)})}


def own(saves):
    model = export()["model"]
    name = find_latest_checkpoint(saves).rpartition("/")[2]
    load_checkpoint(model, f"{saves}/{name}", strict=True)
    return model


def outputs(model):
    return model.layer(torch.eye(4))
