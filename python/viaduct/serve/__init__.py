"""Runs registered versions in real model servers. Only `builtin` needs other packages."""
from __future__ import annotations

from .checks import measure
from .errors import ServeError

__all__ = ["ServeError", "measure"]
