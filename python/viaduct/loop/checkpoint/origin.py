"""What `viaduct run --from` leaves in the run directory. Joined machines only hear of it."""
from __future__ import annotations

import contextlib
import functools
import os
from pathlib import Path

import torch

from ...common.native import hdf5
from ...common.tensors.inventory import Inventory
from ...common.tensors.local_shards import box_of, local, whole
from ..mesh.site import Site
from ..state import joined_model
from ..state.tensor_file import copy_box
from .earlier_format import SAME_MODEL, Checkpoint


def went_back(generation: int) -> list[int] | None:
    """The newest generation before `--resume --from`, and the key of its checkpoint."""
    try:
        text = Path(os.environ["VIADUCT_RUN"], "state", "went-back").read_text()
    except FileNotFoundError:
        return None
    numbers = [int(word) for word in text.split()]
    # After the loss of the log, generations are counted again.
    return numbers if numbers[0] < generation else None


def _heard_folder() -> Path:
    return Path(os.environ["VIADUCT_RUN"], "state")


def hear_back(generation: int) -> None:
    """A joined site keeps the first number of went_back(), which a takeover would lose.

    In the name of an empty file, so that a kill cannot tear it.
    """
    (_heard_folder() / f"heard-back-{generation}").touch()


def heard_back() -> int:
    """0: the site knows of no `--resume --from`."""
    numbers = [path.name.rpartition("-")[2] for path in _heard_folder().glob("heard-back-*")]
    return max(map(int, filter(str.isdecimal, numbers)), default=0)


def load_weights(site: Site) -> bool:
    """Collective. False: the run began with the script's weights.

    Each start of the script loads them, because a seal leaves large frozen parameters out.
    """
    run = Path(os.environ["VIADUCT_RUN"])
    if not (run / "from.json").exists():
        return False
    if not (run / "from" / hdf5.MANIFEST).exists():
        raise ValueError(f"this run began with --from, and each start needs {run / 'from'}. "
                         "Copy that checkpoint there again; from.json names it.")
    with contextlib.closing(Checkpoint(run / "from")) as saved:
        if site.rank == 0:
            saved.verify()
        if saved.is_earlier:
            filled = site.share(lambda: saved.fill_model(site.model))
            stored = saved.parameter_names()
        else:
            with contextlib.closing(hdf5.Reader(run / "from")) as reader:
                filled = site.share(lambda: _fill(site.model, reader))
                stored = [entry.name for entry in reader.entries if not entry.is_buffer]
    names = {name for each in filled for name in each}
    for name in stored:
        if name not in names:
            raise ValueError(f"the checkpoint has '{name}', which the script's model lacks. "
                             f"{SAME_MODEL}")
    return True


def of_earlier_interface() -> Path | None:
    """Returns the folder that load_weights() has read, if it has a state to migrate."""
    folder = Path(os.environ["VIADUCT_RUN"], "from")
    with contextlib.closing(Checkpoint(folder)) as saved:
        return folder if saved.is_earlier and saved.has_state else None


def fill(model: torch.nn.Module, folder: Path) -> None:
    """Parameters and buffers of a whole model, from a verified checkpoint."""
    with contextlib.closing(hdf5.Reader(folder)) as reader:
        _fill(model, reader)


def _fill(model: torch.nn.Module, reader: hdf5.Reader) -> list[str]:
    """This rank's part of each tensor. Returns their names."""
    inventory = Inventory(model, {})
    live = {"parameters": inventory.parameters, "buffers": inventory.buffer_tensors()}
    stored = {entry.name: entry for entry in reader.entries}
    rows = joined_model.listing(model, inventory)
    for name, shape, _, _, key in rows:
        if name not in stored:
            raise ValueError(f"the checkpoint has no '{name}'. {SAME_MODEL}")
        entry = stored[stored[name].alias or name]
        if tuple(entry.shape) != shape:
            raise ValueError(f"'{name}' has the shape {tuple(entry.shape)} in the checkpoint, and "
                             f"{shape} in the script. {SAME_MODEL}")
        kind, _, inner = key.partition("/")
        tensor = live[kind][inner]
        if local(tensor).numel():
            with torch.no_grad():
                copy_box(functools.partial(joined_model.elements, reader, entry), whole(shape),
                         local(tensor), box_of(tensor))
    return [row[0] for row in rows]
