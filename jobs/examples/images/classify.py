"""Asks the server for the class of JPEG files. usage: classify.py HOST:PORT FILE..."""
from __future__ import annotations

import json
import sys
from http.client import HTTPConnection
from pathlib import Path

from photos import pixels

MODEL = "clothes"


def classify(server: HTTPConnection, path: str | Path) -> tuple[str, str]:
    """The name of the class, and the version that answered."""
    image = pixels(path)
    # Triton's binary format: a JSON header, then the tensor.
    header = json.dumps({
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [1, *image.shape],
                    "parameters": {"binary_data_size": image.nbytes}}],
        "outputs": [{"name": "output", "parameters": {"classification": 1}}]}).encode()
    server.request("POST", f"/v2/models/{MODEL}/infer", header + image.tobytes(),
                   {"Inference-Header-Content-Length": str(len(header))})
    response = server.getresponse()
    body = response.read()
    if response.status != 200:
        raise OSError(f"status {response.status}: {body.decode(errors='replace')}")
    answer = json.loads(body)
    _score, _number, name = answer["outputs"][0]["data"][0].split(":", 2)
    return name, answer["model_version"]


if __name__ == "__main__":
    connection = HTTPConnection(sys.argv[1])
    for file in sys.argv[2:]:
        print("{}: {} (version {})".format(file, *classify(connection, file)))
