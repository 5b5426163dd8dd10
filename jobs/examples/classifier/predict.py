"""Classifies the test images with an ONNX file. usage: predict.py MODEL.onnx"""
from __future__ import annotations

import sys

import onnxruntime
from train import fashion_mnist

CLASSES = ("T-shirt", "trousers", "pullover", "dress", "coat", "sandal", "shirt", "sneaker", "bag",
           "ankle boot")
SHOWN = 8


def main(path: str) -> None:
    session = onnxruntime.InferenceSession(path)
    images, labels = fashion_mnist("t10k").tensors
    predicted = [int(row.argmax()) for batch in images.split(250)
                 for row in session.run(None, {"images": batch.numpy()})[0]]
    pairs = list(zip(predicted, labels.tolist()))
    print(f"{'image':7}{'predicted':12}true")
    for number, (guess, label) in enumerate(pairs[:SHOWN]):
        print(f"{number:<7}{CLASSES[guess]:12}{CLASSES[label]}")
    right = sum(guess == label for guess, label in pairs)
    print(f"{right} of {len(pairs)} test images are classified correctly")


if __name__ == "__main__":
    main(sys.argv[1])
