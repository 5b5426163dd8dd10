"""What torchtitan's models need beyond gradients: one name for each stage, and balanced experts."""
from __future__ import annotations

import json
from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch

from ... import Run
from ...adapter import Hooks
from ..world import site_of

if TYPE_CHECKING:
    from torchtitan.distributed.parallelism_context import ParallelismContext

# Buffers that torchtitan adds up over a site's ranks, to set the experts' biases.
LOADS = ("tokens_per_expert_E", "required_bias_histogram_EB")
# Sites may differ in what they compile or recompute.
WRAPPERS = ("_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")


def _unwrapped(name: str) -> str:
    return ".".join(word for word in name.split(".") if word not in WRAPPERS)


def place_in_site(run: Run) -> tuple[int, int]:
    """This data rank among those of its site, and their number."""
    sites = list(map(site_of, Hooks(run).ranks))
    return run.rank - sites.index(sites[run.rank]), sites.count(sites[run.rank])


def joined(parts: Sequence[torch.nn.Module]) -> torch.nn.Module:
    """One module with the layers of all stages of this rank, under the whole model's names."""
    if len(parts) == 1:
        return parts[0]
    whole = torch.nn.Module()
    children: dict[str, list[torch.nn.Module]] = {}
    for part in parts:
        for name, child in part.named_children():
            children.setdefault(name, []).append(child)
        for name, parameter in part.named_parameters(recurse=False):
            whole.register_parameter(name, parameter)
        for name, buffer in part.named_buffers(recurse=False):
            whole.register_buffer(name, buffer, name not in part._non_persistent_buffers_set)
    for name, same in children.items():
        whole.add_module(name, joined(same))
    return whole


class Loads:
    """Adds the tokens that other sites gave each expert, so that all sites set the same biases."""

    def __init__(self, model: torch.nn.Module, run: Run, context: ParallelismContext) -> None:
        self._model, self._run, self._hooks = model, run, Hooks(run)
        self._before: dict[str, torch.Tensor] = {}
        self.exist = any(self._hooks.gather_in_site(b"1" if self._buffers() else b""))

        def is_first(axis: str) -> bool:
            mesh = context.get_optional_mesh(axis)
            return mesh is None or mesh.get_local_rank() == 0

        # Without expert parallelism, the ranks of a tensor-parallel group count the same tokens.
        self._gives = context.ep_enabled or is_first("tp")
        self._takes = is_first("loss") and (is_first("tp") or not context.ep_enabled)

    def _buffers(self) -> dict[str, torch.Tensor]:
        return {_unwrapped(name): buffer for name, buffer in self._model.named_buffers()
                if name.endswith(LOADS)}

    def begin(self) -> None:
        """Before the forward passes. A model without biases never clears its counts."""
        self._before = {name: buffer.clone() for name, buffer in self._buffers().items()}

    def share(self) -> None:
        """After them. Collective."""
        buffers, run = self._buffers(), self._run
        mine = {name: (buffer - self._before[name]).tolist() for name, buffer in buffers.items()}
        totals: dict[str, torch.Tensor] = {}
        for said in self._hooks.gather_in_site(json.dumps(mine if self._gives else {}).encode()):
            for name, counts in json.loads(said).items():
                totals[name] = torch.tensor(counts, dtype=torch.float64) + totals.get(name, 0)
        told = run.site, {name: total.tolist() for name, total in totals.items()}
        data_rank, _ = place_in_site(run)
        for site, counts in filter(None, run.gather(None if data_rank else told)):
            for name, buffer in buffers.items() if self._takes and site != run.site else ():
                buffer.add_(torch.tensor(counts[name], dtype=torch.float64).to(buffer))
