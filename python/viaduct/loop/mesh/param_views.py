"""Shows a rank's part of a parameter's gradients or weights as plain tensors of real numbers."""
from __future__ import annotations

from typing import Any

import torch

from ...common.tensors.local_shards import Box, box_of, is_distributed, local, whole

ROWS = "/touched rows"      # after the name of a tensor whose gradient may be sparse
SPARSE, DENSE = -2, -1      # after a flag for each row: whether any rank gave a value of that kind


def real(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a view with the shape that layout.py counts in."""
    if tensor.is_complex():
        return torch.view_as_real(tensor)
    return tensor if tensor.dim() else tensor.unsqueeze(0)


def real_box(box: Box, pairs: bool) -> Box:
    if pairs:
        return Box((*box.first, 0), (*box.count, 2))
    return box if box.count else Box((0,), (1,))


def is_fixed(parameter: torch.Tensor) -> bool:
    """Returns whether a parameter is frozen, and holds integers or quantized numbers.

    Nothing may average such a tensor.
    """
    return not parameter.requires_grad and (
        not (parameter.is_floating_point() or parameter.is_complex())
        or parameter.dtype.itemsize == 1 or hasattr(local(parameter), "__tensor_flatten__"))


def real_dtype(tensor: torch.Tensor) -> torch.dtype:
    return tensor.dtype.to_real() if tensor.is_complex() else tensor.dtype


class Holding:
    """Describes this rank's part of one parameter.

    Device and dtype are the parameter's at each call; its shape and placements must stay.
    """

    def __init__(self, name: str, parameter: Any) -> None:
        self.name, self.parameter = name, parameter
        box, pairs = box_of(parameter), parameter.is_complex()
        self.box = real_box(box, pairs)
        self.shape = real_box(whole(parameter.shape), pairs).count
        self._count = tuple(local(parameter).shape)
        self._spread = is_distributed(parameter)

    def _is_placed(self, value: torch.Tensor) -> bool:
        return not is_distributed(value) or (
            self._spread and value.placements == self.parameter.placements
            and value.device_mesh == self.parameter.device_mesh)

    def placed(self, value: Any) -> torch.Tensor:
        """Returns the value with the parameter's placements.

        For a partial sum, this is a collective of its mesh.
        """
        if self._is_placed(value):
            return value.resolve_conj() if value.is_conj() else value
        if not self._spread:
            return value.full_tensor()
        return value.redistribute(self.parameter.device_mesh, self.parameter.placements)

    def takes(self, value: torch.Tensor) -> bool:
        """Returns whether a result can be written into this value."""
        return value.layout == torch.strided and self._is_placed(value) and not value.is_conj()

    def view(self, value: torch.Tensor) -> torch.Tensor:
        """Returns this rank's elements of a placed, dense value."""
        mine = local(value)
        if mine.shape != self._count and (mine.numel() or all(self.box.count)):
            raise ValueError(f"this rank had {self._count} of '{self.name}' at viaduct.join, and "
                             f"now has {tuple(mine.shape)}. Shard and resize the model before.")
        return real(mine)

    def new(self) -> torch.Tensor:
        """Returns an uninitialized tensor like the parameter, as its .grad must be."""
        p = self.parameter
        return torch.empty_like(p, dtype=getattr(p, "grad_dtype", None) or p.dtype)


def to_dense(value: torch.Tensor) -> torch.Tensor:
    """Makes a sparse value dense. Rows that occur several times are added in at least fp32."""
    return value.to(torch.promote_types(value.dtype, torch.float32)).coalesce().to_dense()


def touched_rows(value: torch.Tensor | None, rows: int) -> torch.Tensor:
    """Returns flags for the rows that a value touches, which can be added up.

    A touched row counts even with a gradient of zero: SparseAdam moves it, and leaves the others.
    """
    flags = torch.zeros(rows + 2, dtype=torch.float32, device="cpu")
    if value is not None:
        flags[SPARSE if value.is_sparse else DENSE] = 1
        if value.is_sparse:
            flags[value._indices()[0].cpu()] = 1
    return flags


def as_given(dense: torch.Tensor, flags: torch.Tensor) -> torch.Tensor:
    """Makes a sum sparse again if all values were sparse, with all rows that any rank touched."""
    if flags[DENSE] or not flags[SPARSE]:
        return dense
    # A codec may have rounded a flag to zero.
    rows = (flags[:SPARSE].to(dense.device).ne(0) | dense.ne(0).any(dim=1)).nonzero().flatten()
    return torch.sparse_coo_tensor(rows.unsqueeze(0), dense[rows], dense.shape, device=dense.device,
                                   is_coalesced=True, check_invariants=False)
