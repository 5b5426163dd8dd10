"""A distributed checkpoint of the whole unit."""
import torch
import torch.distributed.checkpoint as dcp
from torchtnt.utils.checkpoint import get_latest_checkpoint_path


def export():
    return {"model": torch.nn.Linear(4, 1)}


def own(saves):
    model = export()["model"]
    dcp.load({"app_state": {"module": model.state_dict(prefix="module.")}}, no_dist=True,
             checkpoint_id=get_latest_checkpoint_path(saves))
    return model


def outputs(model):
    return model(torch.eye(4))
