"""A folder of transformers needs no model from export()."""
import torch
from transformers import AutoModelForCausalLM


def export():
    return {}


def exported(folder):
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


def own(saves):
    return exported(saves)


def outputs(model):
    return model(torch.arange(3, 11)[None]).logits
