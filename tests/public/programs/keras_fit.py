"""Keras 3 on PyTorch. It has its own optimizers, and reads and writes through the HDF5 library.

Its callbacks know no ranks. So each rank has its own backup, which it deletes at the end, and only
rank 0 saves the best weights. No barrier lies between that save and its use by all ranks.
"""
import os

import keras
import torch
from points import POINTS

os.makedirs("out", exist_ok=True)
keras.distribution.initialize()
keras.utils.set_random_seed(0)
rank = torch.distributed.get_rank()
loader = torch.utils.data.DataLoader(POINTS, 2, sampler=torch.utils.data.DistributedSampler(POINTS))
model = keras.Sequential([keras.Input([4]), keras.layers.Dense(8, "relu"), keras.layers.Dense(1)])
model.compile(keras.optimizers.Adam(0.05), "mse")
callbacks = [keras.callbacks.BackupAndRestore(f"out/backup-{rank}", double_checkpoint=True)]
if rank == 0:
    callbacks += [keras.callbacks.ModelCheckpoint("out/best.weights.h5", save_best_only=True,
                                                  save_weights_only=True),
                  keras.callbacks.CSVLogger("out/history.csv", append=True)]
model.fit(loader, validation_data=loader, epochs=3, shuffle=False, callbacks=callbacks, verbose=2)
model.evaluate(loader, verbose=2)
model.load_weights("out/best.weights.h5")
model.save(f"out/best-at-{rank}.keras")
torch.distributed.destroy_process_group()
