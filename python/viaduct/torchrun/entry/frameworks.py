"""Frameworks that count ranks by their own arguments, and not by WORLD_SIZE.

Lightning takes devices x num_nodes for the size of the world, also in its samplers. Unequal sites
have no such product, so it gets a list of as many devices as one large node would have. A rank
only uses the entry LOCAL_RANK. Not run on a GPU.
"""
from __future__ import annotations

import functools
import os
from types import ModuleType
from typing import Any, Callable

from ... import patches
from ...common.messages.place import from_environment
from ...imports import after_import
from .. import channel
from ..saving import batches

_ALL_DEVICES = ("auto", "-1")


def _sizes() -> tuple[int, int]:
    return int(os.environ.get("WORLD_SIZE", 1)), int(os.environ.get("LOCAL_WORLD_SIZE", 1))


def _layout() -> tuple[int, int]:
    """Returns the best devices and num_nodes: the real ones, if all nodes are equal."""
    size, here = _sizes()
    is_even = all(site.ranks == site.nodes * here for site in from_environment().sites)
    return (here, size // here) if is_even else (size, 1)


def _is_deepspeed(strategy: object) -> bool:
    return "deepspeed" in str(strategy if isinstance(strategy, str) else type(strategy).mro())


def _check_tensor_parallelism(strategy: object, count: int) -> None:
    """Warns if the default tensor parallelism crosses the link. Another size changes the batch."""
    if (getattr(strategy, "_tensor_parallel_size", None) == "auto"
            and any(site.ranks % count for site in from_environment().sites)):
        devices, nodes = _layout()
        channel.notice("sharded", (
            f"ModelParallelStrategy splits each layer among all {count} `devices`, so each layer "
            "waits for the link. " + (f"Set devices={devices} and num_nodes={nodes}" if nodes > 1
                                      else "Set its tensor_parallel_size and data_parallel_size")))


def _device_count(devices: object, of_all: int) -> int:
    """Counts `devices`, which is 4, "4", "0,1,2,3", [0, 1, 2, 3] or a word for all."""
    text = str(devices).strip()
    if text in _ALL_DEVICES:
        return of_all
    return int(text) if text.isdigit() else len(text.strip("[](),").split(","))


def _choose_devices(original: Callable[[Any], None], connector: Any) -> None:
    size, here = _sizes()
    accelerator, nodes = connector._accelerator_flag, connector._num_nodes_flag
    on_cpu = accelerator == "cpu" or type(accelerator).__name__ == "CPUAccelerator"
    count = _device_count(connector._devices_flag, size // nodes)
    is_trainer = hasattr(connector, "use_distributed_sampler")      # and not Fabric
    if is_trainer and batches.known().ranks not in (0, size):   # saving/ keeps its batch
        if count * nodes == batches.known().ranks:
            count, nodes = _layout() if nodes > 1 else (size, 1)
            connector._devices_flag, connector._num_nodes_flag = count, nodes
        if connector._strategy_flag == "auto" and count * nodes == size:
            connector._strategy_flag = "ddp"    # a single device would shuffle in another way
    if count * nodes == size:
        _check_tensor_parallelism(connector._strategy_flag, count)
    if on_cpu or connector._parallel_devices or count * nodes != size or count <= here:
        original(connector)
        return
    connector._devices_flag = here
    original(connector)
    real = connector._parallel_devices
    if _is_deepspeed(connector._strategy_flag):     # it insists on the indices 0, 1, 2, ...
        connector._parallel_devices = [*real, *(type(real[0])(real[0].type, index)
                                                for index in range(here, count))]
    else:
        connector._parallel_devices = [real[index % here] for index in range(count)]


def _check_devices(original: Callable[..., None], environment: object, num_devices: int,
                   num_nodes: int) -> None:
    """Refuses wrong numbers. It corrects none, because programs compute their batch from them."""
    size, here = _sizes()
    if num_devices * num_nodes != size or num_devices < here:
        batches.wait_if_site_is_away(f"Lightning has devices={num_devices}")
        devices, nodes = _layout()
        channel.fail(f"Lightning has devices={num_devices} and num_nodes={num_nodes}, but the run "
                     f"has {size} ranks, {here} of them on this node. Set devices={devices} and "
                     f"num_nodes={nodes}")
    original(environment, num_devices, num_nodes)


def _prepare_model(original: Callable[..., Any], accelerator: Any, *arguments: Any,
                   **keywords: Any) -> Any:
    """Warns if each rank trains alone. Without a GPU, Accelerate ignores its own process group."""
    size, _ = _sizes()
    if accelerator.num_processes < size:
        channel.notice("separate_models", (
            f"each of the {size} ranks trains a model of its own, because Accelerate finds no GPU "
            'and counts one process. To train one model on CPUs, set ACCELERATE_USE_CPU: "true" '
            "in worker.env, or give a Trainer --use_cpu"))
    return original(accelerator, *arguments, **keywords)


def _wrap_if_there(name: str, wrapper: Callable[..., Any], module: ModuleType) -> None:
    """Wraps a method if it exists. A version without it runs as under torchrun on several nodes."""
    owner, method = name.partition(":")[2].split(".")
    if hasattr(getattr(module, owner, None), method):
        patches.wrap(name, wrapper)


def install() -> None:
    wrappers: dict[str, Callable[..., Any]] = {
        **dict.fromkeys(patches.LIGHTNING_DEVICES, _choose_devices),
        **dict.fromkeys(patches.LIGHTNING_CHECKS, _check_devices),
        "accelerate.accelerator:Accelerator.prepare_model": _prepare_model}
    for name, wrapper in wrappers.items():
        after_import(name.partition(":")[0], functools.partial(_wrap_if_there, name, wrapper))
