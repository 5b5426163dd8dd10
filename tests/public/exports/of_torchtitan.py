"""FSDP2 saves a distributed checkpoint, of which each site writes half."""
import os

import titan_on_cpus
import torch
import torch.distributed.checkpoint as dcp


def export():
    titan_on_cpus.INPUTS = os.environ["INPUTS"]
    titan_on_cpus.sys.path.append(str(titan_on_cpus.ON_CPU))
    model = titan_on_cpus.tiny().model.build()
    model.init_weights(buffer_device=None)
    return {"model": model}


def own(saves):
    model = export()["model"]
    state = model.state_dict()
    dcp.load(state, checkpoint_id=f"{saves}/checkpoint/step-12", no_dist=True)
    model.load_state_dict(state)
    return model


def outputs(model):
    places = torch.arange(8)
    return model(places + 3, places, model._get_attention_metadata(places))
