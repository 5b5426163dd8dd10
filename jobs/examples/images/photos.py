"""From a JPEG file to the input of the model. The training and the clients share this."""
from __future__ import annotations

from pathlib import Path

import numpy
from PIL import Image, ImageOps

SIDE = 64       # pixels
MEAN, STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)        # of ImageNet, as in the pretraining


def pixels(path: str | Path) -> numpy.ndarray:
    """float32, 3 x SIDE x SIDE."""
    with Image.open(path) as file:
        image = ImageOps.fit((ImageOps.exif_transpose(file) or file).convert("RGB"), (SIDE, SIDE))
    return ((numpy.asarray(image) / 255 - MEAN) / STD).transpose(2, 0, 1).astype("<f4", order="C")
