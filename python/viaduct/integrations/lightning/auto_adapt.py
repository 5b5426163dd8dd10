"""Lightning's Trainer in a program that does not call Viaduct."""
from __future__ import annotations

import importlib
import os
from collections.abc import Callable, Iterable
from typing import Any

from ..adapt import OR_TORCHRUN, Later, mix_in
from .strategy import has_fitted, strategy


def _in_place_of(given: Any, package: str) -> Any:
    strategies = importlib.import_module(f"{package}.strategies")
    if given == "auto":
        return strategy(package=package)
    if isinstance(given, str) and given.startswith("ddp"):
        given = strategies.StrategyRegistry.get(given)
    if type(given) is type(strategy(package=package)):
        return given
    if type(given) is not strategies.DDPStrategy or given._ddp_comm_hook:
        name = given if isinstance(given, str) else type(given).__name__
        raise ValueError(f"the Trainer has the strategy {name}, and `parallel: script` replaces "
                         "only plain DDP, without a communication hook. Use strategy=\"ddp\"."
                         + OR_TORCHRUN)
    made = strategy(package=package, process_group_backend=given.process_group_backend,
                    broadcast_buffers=given._ddp_kwargs.get("broadcast_buffers") is not False)
    made.accelerator, made._timeout = given.accelerator, given._timeout
    made.checkpoint_io, made.precision_plugin = given._checkpoint_io, given._precision_plugin
    return made


def build(package: str, trainer: object, construct: Callable[..., None],
          options: dict[str, Any]) -> None:
    given = options.get("strategy", os.environ.get("PL_TRAINER_STRATEGY") or "auto")
    # After the fit, one rank may test the model on one device, without the others.
    if not (has_fitted() and given == "auto" and options.get("devices") in (1, "1", [0])):
        cluster = importlib.import_module(f"{package}.plugins.environments").ClusterEnvironment
        plugins = options.get("plugins") or []
        options = {**options, "strategy": _in_place_of(given, package), "plugins": [
            each for each in (plugins if isinstance(plugins, Iterable) else [plugins])
            if not isinstance(each, cluster)]}      # the run has started the ranks
    construct(**options)
    if has_fitted():
        mix_in(Later, trainer)
