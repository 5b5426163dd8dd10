"""torchtitan's own command on CPUs. usage: titan_on_cpus.py INPUTS OPTION...

A process beside each rank writes the saves, and a thread of rank 0 deletes the older ones.
"""
import runpy
import sys
from pathlib import Path
from typing import Any

ON_CPU = Path(__file__).resolve().parents[3] / "jobs/examples/torchtitan"


def tiny() -> Any:
    import on_cpu
    from torch.distributed.checkpoint.staging import StagingOptions
    from torchtitan.components import data
    from torchtitan.components.checkpointer import dcp
    from torchtitan.components.data.text_datasets import TextProcessor
    from torchtitan.components.loss import CrossEntropyLoss
    from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

    config = llama3_debugmodel(16)
    del config.model.layers[1:]
    config.loss = CrossEntropyLoss.Config()
    config.debug.seed = 0
    config.hf_assets_path = f"{INPUTS}/llama"
    config.training.steps = 12
    config.training.num_tokens_per_microbatch_per_dp_rank = 16
    source = data.HuggingFaceStreamingSource.Config(path=f"{INPUTS}/texts", split="train")
    config.dataloader.dataset = data.ConcatThenSplitPackingConfig(
        dataset=data.SingleDatasetConfig(source=source, processor=TextProcessor.Config(),
                                         post_filters=(lambda row: row is not None,)))
    config.checkpointer = dcp.CheckpointManager.Config(
        interval=4, keep_latest_k=2, async_mode="async_with_pinned_mem")
    # Pinned memory needs a GPU.
    dcp.StagingOptions = lambda **options: StagingOptions(
        **{**options, "use_pinned_memory": False, "use_non_blocking_copy": False})
    on_cpu.convert(config)
    return config


# The processes that save import this file too, and need none of torchtitan's modules.
if __name__ == "__main__":
    INPUTS = sys.argv.pop(1)
    sys.path.append(str(ON_CPU))
    __import__("on_cpu")
    runpy.run_module("torchtitan.train", run_name="__main__")
