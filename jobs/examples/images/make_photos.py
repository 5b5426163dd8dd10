"""Writes a part of Fashion-MNIST (Debian package dataset-fashion-mnist) as JPEG files."""
from __future__ import annotations

import gzip
from pathlib import Path

from PIL import Image

SOURCE = Path("/usr/share/datasets/fashion-mnist")
CLASSES = ["t-shirt", "trouser", "pullover", "dress", "coat", "sandal", "shirt", "sneaker", "bag",
           "boot"]
SIDE = 28

for folder, source, count in ("train", "train", 1536), ("test", "t10k", 1000):
    images = gzip.decompress((SOURCE / f"{source}-images-idx3-ubyte.gz").read_bytes())[16:]
    labels = gzip.decompress((SOURCE / f"{source}-labels-idx1-ubyte.gz").read_bytes())[8:]
    for i in range(count):
        path = Path("photos", folder, CLASSES[labels[i]], f"{i}.jpg")
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.frombytes("L", (SIDE, SIDE), images[i * SIDE ** 2:(i + 1) * SIDE ** 2]).save(path)
    print(f"photos/{folder}: {count} JPEG files")
Path("photos/classes.txt").write_text("\n".join(CLASSES) + "\n")
