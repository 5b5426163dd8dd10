"""LoRA on a base that the program loads with other settings than its files have.

usage: recorded.py BASE OUTPUTS WAY...
"""
import os
import signal
import sys
from pathlib import Path

import peft
import torch
import torch.distributed as dist
import transformers
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

TOKENS = torch.arange(24).reshape(2, 12)
ROPE = {"rope_type": "linear", "factor": 4.0, "rope_theta": 100.0}


def wrapped(model, ways):
    if "fsdp2" in ways:
        fully_shard(model.base_model.model.model.layers[0])
        return fully_shard(model)
    if "fsdp1" in ways:
        return FullyShardedDataParallel(model, use_orig_params=True, device_id=torch.device("cpu"))
    return torch.nn.parallel.DistributedDataParallel(model)


def main(base, outputs, *ways):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    inner = transformers.AutoModelForCausalLM.from_pretrained(
        base, **({} if "stored" in ways else {"rope_parameters": ROPE}))
    if "changed" in ways:       # in the last rank's shard
        inner.lm_head.weight.data[-1, -1] += 1
    model = peft.get_peft_model(inner, peft.LoraConfig(target_modules=["q_proj", "v_proj"]))
    first = 0
    if Path("out/step").exists():
        model.load_adapter("out", "default", is_trainable=True)
        first = int(Path("out/step").read_text())
    whole = wrapped(model, ways)
    optimizer = torch.optim.Adam([each for each in whole.parameters() if each.requires_grad], 0.03)
    for step in range(first + 1, 9):
        if "merges" in ways:
            model.merge_adapter()
            model.unmerge_adapter()
        optimizer.zero_grad()
        whole(input_ids=TOKENS + dist.get_rank(), labels=TOKENS).loss.backward()
        optimizer.step()
        if "killed" in ways and step == 6 and not first:
            os.kill(os.getpid(), signal.SIGKILL)
        if step == 8:
            inner.generation_config.eos_token_id = [7, 2]
        if step % 4 == 0:
            state = get_model_state_dict(whole, options=StateDictOptions(full_state_dict=True))
            if dist.get_rank() == 0:
                model.save_pretrained("out", state_dict=state)
                Path("out/step").write_text(str(step))
            dist.barrier()
    with torch.no_grad():
        logits = whole.eval()(input_ids=TOKENS).logits
    if dist.get_rank() == 0:
        torch.save({"tokens": TOKENS, "logits": logits}, outputs)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
