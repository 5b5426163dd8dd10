"""Starts the proxy or one model server. ../proxy.py and ../servers.py write the command lines."""
from __future__ import annotations

import argparse
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from aiohttp import web

from . import application


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("part", choices=["proxy", "onnx", "huggingface"])
    for kind, names in ((str, "model host"), (Path, "routes folder labels"),
                        (int, "port version cpus instances context")):
        for name in names.split():
            parser.add_argument(f"--{name}", type=kind)
    return parser.parse_args()


def _model_routes(given: argparse.Namespace) -> list[web.RouteDef]:
    """Each part imports only its own packages, because the others may be missing."""
    labels = given.labels.read_bytes().decode().split("\n")[:-1] if given.labels else []
    if given.part == "huggingface":
        from . import pretrained_model
        return pretrained_model.routes(given.folder, given.model, given.version, given.cpus,
                                       given.context, labels)
    from . import onnx_model, tensor_routes
    model = onnx_model.load(given.folder, max(given.cpus // given.instances, 1), labels)
    return tensor_routes.routes(model, given.model, given.version,
                                ThreadPoolExecutor(given.instances))


def main() -> None:
    given = _parse()
    if given.part == "proxy":
        from . import forwarding
        forwarding.run(given.model, given.routes, given.host, given.port)
        return
    app = application.model_server()
    try:
        app.add_routes(_model_routes(given))
    except Exception as why:    # each library has its own classes; the supervisor shows one line
        sys.exit(f"error: {' '.join(str(why).split()) or type(why).__name__}")
    application.run(app, given.host, given.port)


if __name__ == "__main__":
    main()
