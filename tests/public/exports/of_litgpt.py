"""Fabric gathers the shards of FSDP 1 into a file of torch.save."""
import torch
from litgpt import GPT, Config


def export():
    return {"model": GPT(Config(block_size=8, padded_vocab_size=32, n_layer=2, n_head=2,
                                n_embd=16))}


def own(saves):
    model = GPT(Config.from_file(f"{saves}/final/model_config.yaml"))
    model.load_state_dict(torch.load(f"{saves}/final/lit_model.pth", weights_only=False)["model"])
    return model


def outputs(model):
    return model(torch.arange(8)[None])
