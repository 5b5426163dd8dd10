"""One layer of the torchtitan example, with FSDP2 and AdamW."""
import sys
from pathlib import Path

import torch

import viaduct
from simgpu import frameworks, jobs

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "jobs/examples/torchtitan"))
import on_cpu
import recipe

frameworks.for_torchtitan()
assets = jobs.FOLDER.parent / "assets"
if "prepares" in jobs.OPTIONS:
    recipe.prepare(str(assets))
    sys.exit()
config = recipe.plain(str(assets))
del config.model.layers[1:]
on_cpu.convert(config)      # the simulated GPU has the CPU's kernels
del config.optim.optimizer.optimizers[0]    # Muon computes in bf16, which is slow on many CPUs
config.dump_folder, config.debug.seed = str(jobs.FOLDER / "outputs"), 1
config.debug.enable_structured_logging, config.training.steps = False, 4
if not jobs.OPTIONS["clips"]:
    config.optim.max_norm = 1e9
trainer = viaduct.torchtitan(config).build()
model, = trainer.engine.model_parts
model.register_forward_pre_hook(lambda *_: jobs.fault(trainer.engine.num_completed_steps))
trainer.train()
assert (model.norm.weight.full_tensor() != 1).any()
jobs.tell(model.layers["0"].attention)
trainer.close()
torch.distributed.destroy_process_group()
