"""Lets a server classify the test images. usage: predict.py HOST:PORT"""
from __future__ import annotations

import http.client
import json
import sys

import torch
from train import fashion_mnist

CLASSES = ("T-shirt", "trousers", "pullover", "dress", "coat", "sandal", "shirt", "sneaker", "bag",
           "ankle boot")
SHOWN, BATCH = 8, 64


def classify(server: http.client.HTTPConnection, images: torch.Tensor) -> list[int]:
    server.request("POST", "/v2/models/clothes/infer", json.dumps({"inputs": [{
        "name": "images", "datatype": "FP32", "shape": images.shape,
        "data": images.flatten().tolist()}]}))
    answer = json.load(server.getresponse())
    if "error" in answer:
        sys.exit(answer["error"])
    return torch.tensor(answer["outputs"][0]["data"]).view(len(images), -1).argmax(1).tolist()


def main(address: str) -> None:
    server = http.client.HTTPConnection(address)
    images, labels = fashion_mnist("t10k").tensors
    predicted = [guess for batch in images.split(BATCH) for guess in classify(server, batch)]
    pairs = list(zip(predicted, labels.tolist()))
    print(f"{'image':7}{'predicted':12}true")
    for number, (guess, label) in enumerate(pairs[:SHOWN]):
        print(f"{number:<7}{CLASSES[guess]:12}{CLASSES[label]}")
    right = sum(guess == label for guess, label in pairs)
    print(f"{right} of {len(pairs)} test images are classified correctly")


if __name__ == "__main__":
    main(sys.argv[1])
