"""A distributed checkpoint of model and optimizer, beside a file of torch.save for each rank."""
import torch
from olmo_core.distributed.checkpoint import load_model_and_optim_state
from olmo_core.nn.transformer import TransformerConfig


def export():
    config = TransformerConfig.llama_like(d_model=16, vocab_size=32, n_layers=1, n_heads=2)
    return {"model": config.build()}


def own(saves):
    model = export()["model"]
    load_model_and_optim_state(f"{saves}/step13/model_and_optim", model)
    return model


def outputs(model):
    return model(torch.arange(3, 11)[None])
