"""Refuses a model that the script has split over a site's ranks without saying so.

Such parts may have the names and shapes of replicas. But they must exchange activations, and
replicas need not. So this watches the script's own calls until the first run.average().

Different first weights alone prove nothing. Right scripts seed each rank apart, or load weights
only on rank 0. Stages that are built with one seed have equal weights.
"""
from __future__ import annotations

import functools
import inspect
import sys
from typing import Any

import torch

from ... import patches
from ..mesh.site import Site
from . import callers

SENT, COMBINED = "sends tensors to other ranks", "combines tensors of several ranks"
NAMES = tuple(f"torch.distributed:ProcessGroup.{name}" for name in patches.GROUP_METHODS
              if name not in ("barrier", "broadcast"))


class FirstStep:
    """began_apart: the join has replaced this rank's first weights with those of another."""

    def __init__(self, site: Site, began_apart: bool) -> None:
        self._site, self._began_apart = site, began_apart
        self._places: dict[str, str] = {}
        self._originals: dict[str, Any] = {}
        for name in NAMES:
            patches.replace(name, functools.partial(self._watched, name), optional=True)

    def _watched(self, name: str, original: Any) -> Any:
        method, traces = name.rpartition(".")[2], torch.compiler.is_dynamo_compiling
        # `original` of a native method would not bind to an instance.
        self._originals[name] = inspect.getattr_static(torch.distributed.ProcessGroup, method)

        def call(*given: object, **options: object) -> Any:
            if not traces():
                self._note(method)
            return original(*given, **options)

        return torch.compiler.disable(call) if "torch._dynamo" in sys.modules else call

    def _note(self, name: str) -> None:
        frame, _ = callers.own_caller(sys._getframe(1))
        if frame and (name == "send" or "toall" in name.replace("_", "")
                      or callers.is_in_model(frame)):
            self._places.setdefault(SENT if name == "send" else COMBINED, callers.place_of(
                frame.f_code, frame.f_lineno, frame.f_globals))

    def close(self) -> None:
        originals, self._originals = self._originals, {}
        for name in originals:
            patches.replace(name, functools.partial(originals.get, name))

    def check(self) -> None:
        """Collective. Replicas may combine tensors too, as for a contrastive loss."""
        self.close()
        ranks = self._site.share(lambda: (self._places, self._began_apart))
        places = {how: place for found, _ in ranks for how, place in found.items()}
        how = SENT if SENT in places else COMBINED
        if how in places and (how == SENT or any(apart for _, apart in ranks)):
            raise ValueError(
                f"the script {how} at {places[how]}, so the ranks seem to hold different parts of "
                "the model. But their parameters have the same names, and would be averaged. Give "
                "each stage or expert its own names (an nn.ModuleDict does), and call "
                'viaduct.join(model, data_mesh=mesh["dp"]). If each rank has the whole model, '
                "pass data_mesh=torch.distributed.group.WORLD.")
