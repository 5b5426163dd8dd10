"""Measures what the record of a model costs a rank at each save. Prints one JSON line.

The model is a Llama with a frozen base of 1 GB in bfloat16, and LoRA on all its linear layers.
"""
from __future__ import annotations

import json
import statistics
import sys
import time
from pathlib import Path
from typing import Callable

import peft
import torch
import transformers

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "python"))

from viaduct.common.record.survey import SettingsText
from viaduct.world.export.recorder import Recorder

SAVES = 50


def lora_model() -> torch.nn.Module:
    config = transformers.LlamaConfig(vocab_size=32000, hidden_size=1536, intermediate_size=4096,
                                      num_hidden_layers=16, num_attention_heads=12,
                                      num_key_value_heads=4)
    with torch.device("meta"):
        base = transformers.LlamaForCausalLM(config).to(torch.bfloat16)
    base.to_empty(device="cpu")
    for each in (*base.parameters(), *base.buffers()):
        each.data.fill_(0.5)
    return peft.get_peft_model(base, peft.LoraConfig(target_modules="all-linear"))


def milliseconds(action: Callable[[], object]) -> tuple[float, float]:
    """By the clock, and of the process's CPU."""
    began = time.perf_counter(), time.process_time()
    action()
    return 1e3 * (time.perf_counter() - began[0]), 1e3 * (time.process_time() - began[1])


def medians(action: Callable[[], object], count: int = SAVES) -> dict[str, float]:
    columns = zip(*(milliseconds(action) for _ in range(count)))
    return {name: round(statistics.median(each), 2)
            for name, each in zip(("ms", "cpu_ms"), columns)}


def main() -> None:
    torch.set_num_threads(1)
    model, stored, text = lora_model(), list[bytes](), SettingsText()
    optimizer = torch.optim.SGD([each for each in model.parameters() if each.requires_grad], 0.1)
    recorder = Recorder(0, True, stored.append, int)
    print(json.dumps({
        "frozen_bytes": sum(each.nbytes for each in model.parameters() if not each.requires_grad),
        "tensors": len(model.state_dict()),
        "first_step": medians(lambda: recorder.before_step(optimizer), 1),
        "each_save": medians(lambda: recorder.at_save(is_new=True)),
        "each_seal_of_an_own_loop": medians(lambda: text.of(model)),
        "record_bytes": len(stored[-1])}))


if __name__ == "__main__":
    main()
