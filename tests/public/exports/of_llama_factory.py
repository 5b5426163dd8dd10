"""An adapter needs no model from export(). Its folder names the base model."""
import torch
from peft import AutoPeftModelForCausalLM


def export():
    return {}


def exported(folder):
    return AutoPeftModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


def own(saves):
    return exported(saves)


def outputs(model):
    return model(torch.arange(3, 11)[None]).logits
