seed: !apply:speechbrain.utils.seed_everything [0]
model: !new:torch.nn.Linear [4, 1]
optimizer: !name:torch.optim.Adam {lr: 0.05}
epochs: !new:speechbrain.utils.epoch_loop.EpochCounter {limit: 3}
logger: !new:speechbrain.utils.train_logger.FileTrainLogger {save_file: out/train_log.txt}
checkpointer: !new:speechbrain.utils.checkpoints.Checkpointer
  checkpoints_dir: out/save
  recoverables:
    model: !ref <model>
    epochs: !ref <epochs>
