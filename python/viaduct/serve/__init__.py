"""Runs registered versions in real model servers. Needs the standard library only."""
from __future__ import annotations

from .checks import measure
from .errors import ServeError

__all__ = ["ServeError", "measure"]
