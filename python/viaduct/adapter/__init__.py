"""What the adapter of a training framework needs besides `viaduct.join` and `viaduct.Run`.

Each name in `__all__` must keep working, so add one only if no adapter can do without it. Importing
this package does not import PyTorch.
"""
from ..loop.errors import SourceError
from .environment import Launch, Source, launch
from .guard import ResidencyGuard
from .hooks import Hooks
from .queries import has_state, is_read_by_shards

__all__ = ["Hooks", "Launch", "ResidencyGuard", "Source", "SourceError", "has_state",
           "is_read_by_shards", "launch"]
