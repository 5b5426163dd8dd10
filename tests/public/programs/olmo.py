"""OLMo-core's Trainer. usage: olmo.py INPUTS

Rank 0 makes and renames the folder of each save, and the other ranks poll until they see that. It
also writes the order of the data into the folder, and all ranks map that file.
"""
import sys

from olmo_core import data, train
from olmo_core.nn.transformer import TransformerConfig
from olmo_core.optim import AdamWConfig
from olmo_core.train import callbacks, train_module

train.prepare_training_environment(seed=0, backend="gloo", shared_filesystem=True)
model = TransformerConfig.llama_like(d_model=16, vocab_size=32, n_layers=1, n_heads=2)
module = train_module.TransformerTrainModuleConfig(
    rank_microbatch_size=24, max_sequence_length=8, optim=AdamWConfig(lr=1e-3),
    dp_config=train_module.TransformerDataParallelConfig(name="ddp")).build(model.build())
tokens = data.NumpyFSLDatasetConfig(
    paths=[f"{sys.argv[1]}/tokens.npy"], sequence_length=8, dtype="uint16", work_dir="out/data",
    tokenizer=data.TokenizerConfig(vocab_size=32, eos_token_id=2, pad_token_id=1)).build()
loader = data.NumpyDataLoaderConfig(global_batch_size=24 * module.world_mesh.size(), seed=0).build(
    tokens, dp_process_group=module.dp_process_group)
saver = callbacks.CheckpointerCallback(ephemeral_save_interval=4, save_async=False,
                                       pre_train_checkpoint=False)
# It deletes old saves one step after a new save, and a restart may or may not undo that deletion.
# With a step after the last regular save, both cases end with the same files.
train.TrainerConfig(save_folder="out", max_duration=train.Duration.steps(13),
                    callbacks={"checkpointer": saver}).build(module, loader).fit()
train.teardown_training_environment()
