"""Each save has a whole module in float16, with the classes of ultralytics."""
import os

import torch
from ultralytics import YOLO
from ultralytics.nn.tasks import DetectionModel


def export():
    return {"model": DetectionModel(f"{os.environ['INPUTS']}/detector.yaml"),
            "weights": "weights/best.pt"}


def own(saves):
    return YOLO(f"{saves}/weights/best.pt").model


def outputs(model):
    return model(torch.linspace(0, 1, 3 * 64 * 64).view(1, 3, 64, 64))[0]
