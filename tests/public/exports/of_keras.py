"""The export reads no HDF5, so export() loads the model."""
import os

import keras
import torch


def export():
    return {"model": own(os.environ["SAVES"]), "weights": False}


def untrained():
    return keras.Sequential([keras.Input([4]), keras.layers.Dense(8, "relu"),
                             keras.layers.Dense(1)])


def own(saves):
    return keras.saving.load_model(f"{saves}/best-at-0.keras", compile=False)


def outputs(model):
    return model(torch.eye(4))
