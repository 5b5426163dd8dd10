"""The recipe of the torchtitan example, with faults and a record of each step.

usage: titan_job.py FOLDER SHARED [--oracle | --seed] [--meshes SITE=MESH,...] [--faults ...]
SHARED has the text, the tokenizer and the first weights. A fault is SITE/RANK:PLACE:STEP[:hold].
"""
import torch._dynamo  # noqa: I001 (first, so that the spare process serves them)
import torch.distributed.checkpoint
import torch.distributed.fsdp
import torch.distributed.pipelining
import argparse
import json
import os
import signal
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "jobs/examples/torchtitan"))
import on_cpu  # noqa: F401
import recipe
from torchtitan.components import optim
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.config.parallelism import ParallelismConfig

import viaduct

MESHES = {"fsdp": {}, "tp": {"tensor_parallel_degree": 2},
          "ep": {"expert_parallel_degree": 2},
          "pp": {"pipeline_parallel_degree": 2, "num_pp_microbatches": 2},
          "interleaved": {"pipeline_parallel_degree": 2, "num_pp_microbatches": 2,
                          "pipeline_parallel_schedule": "Interleaved1F1B"}}
parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path)
parser.add_argument("shared", type=Path)
parser.add_argument("--steps", type=int, default=6)
parser.add_argument("--tokens", type=int, default=-1)
for option in ("--meshes", "--faults"):
    parser.add_argument(option, default="")
for flag in ("--oracle", "--seed", "--adamw", "--experts", "--ema"):
    parser.add_argument(flag, action="store_true")
args = parser.parse_args()
site, rank = os.environ.get("VIADUCT_SITE", "oracle"), os.environ["RANK"]


def fault(place, step):
    """Each happens once, whatever restarts."""
    for i, words in enumerate(each.split(":") for each in args.faults.split(",")):
        token = args.folder / f"fault-{i}"
        if words[:3] == [f"{site}/{rank}", place, str(step)] and not token.exists():
            token.touch()
            while words[3:] == ["hold"]:
                time.sleep(0.02)
            os.kill(os.getpid(), signal.SIGKILL)


def watch(trainer):
    """Each step's file is written again when the step is repeated."""
    engine, passes = trainer.engine, trainer.engine.forward_backward

    def recorded(**given):
        step = engine.num_completed_steps
        fault("batch", step)
        result = passes(**given)
        rows = [batch.input.tolist() for group in given["microbatch_groups"] for batch in group]
        (args.folder / f"step-{step}-{site}-{rank}.json").write_text(
            json.dumps({"rows": rows, "loss": float(result.loss)}))
        fault("averaged", step)
        return result

    engine.forward_backward = recorded


def uneven_all_to_all(outputs, inputs, group):
    """Experts get unequally many tokens. Gloo allows that only in all_to_all_single."""
    whole, sizes = torch.cat(outputs), list(map(len, outputs))
    torch.distributed.all_to_all_single(whole, torch.cat(inputs), sizes, list(map(len, inputs)),
                                        group=group)
    for output, part in zip(outputs, whole.split(sizes)):
        output.copy_(part)


def use_experts(config):
    """Two small layers of Qwen 3, whose experts have biases."""
    from torchtitan.models.qwen3 import flavors
    torch.distributed.all_to_all = uneven_all_to_all
    model = config.model = flavors.build_model_config(
        "debugmodel_moe", seq_len=recipe.CONTEXT_TOKENS, attn_backend="varlen",
        parallelism=config.parallelism)
    model.layers = flavors._build_qwen3_moe_layers(
        n_layers=2, dim=256, n_heads=2, n_kv_heads=2, head_dim=128, moe_hidden_dim=32,
        num_experts=4, top_k=2, attn_backend="varlen", rope=model.layers[0].attention.rope,
        enable_sp=True, enable_ep=config.parallelism.expert_parallel_degree > 1)
    for layer in model.layers:
        layer.feed_forward.load_balance_coeff, layer.feed_forward.router.aux_loss = 1e-2, None
    on_cpu.convert(config)


def config_of():
    mesh = dict(each.split("=") for each in args.meshes.split(",") if each).get(site, "fsdp")
    config = recipe.plain(str(args.shared / "assets"), ParallelismConfig(**MESHES[mesh]))
    if args.experts:
        use_experts(config)
    config.dump_folder, config.debug.seed = str(args.folder / "outputs"), 1
    config.debug.enable_structured_logging = False
    config.training.steps, config.training.num_tokens_per_train_step = args.steps, args.tokens
    config.optim.lr_scheduler.total_steps = 10
    config.optim.max_norm = 0.5
    if args.adamw:      # DistMuon's layouts depend on the mesh
        config.optim.optimizer.optimizers = [optim.AdamW.Config(pattern=".*", lr=1e-3, eps=1e-5)]
    if args.ema:
        config.optim.ema = optim.EMA.Config(decays=[0.9])
    seed = "seed-experts" if args.experts else "seed"
    # On CPUs, the first weights would depend on the mesh.
    config.checkpointer = CheckpointManager.Config(
        load_only=True, initial_load_path=str(args.shared / f"{seed}/checkpoint/step-0"))
    if args.seed:
        config.dump_folder = str(args.shared / seed)
        config.create_seed_checkpoint = True
        config.checkpointer = CheckpointManager.Config()
    return config if args.oracle else viaduct.torchtitan(config)


if not (args.shared / "assets").exists():
    recipe.prepare(str(args.shared / "assets"))
made = config_of().build()
if args.seed:
    made.engine.save_checkpoint(last_step=True)
else:
    watch(made)
    made.train()
    weights = {name: value.full_tensor() for part in made.engine.model_parts
               for name, value in part.named_parameters()}
    weights.update({name: value for part in made.engine.model_parts
                    for name, value in part.named_buffers() if "expert_bias" in name})
    if args.ema:
        weights.update({name: value.full_tensor() for name, value in
                        made.engine.optim.ema.state_dict().items() if torch.is_tensor(value)})
    # detach() drops the attributes of spmd_types, which torch.load would refuse.
    torch.save({name: value.detach() for name, value in weights.items()},
               args.folder / f"weights-{site}-{rank}.pt")
made.close()
torch.distributed.destroy_process_group()
