"""Keeps the imports of programs that were written against an earlier release."""
from ...common.room import CGROUPS, NAMES, PROC, spare_bytes

__all__ = ["CGROUPS", "NAMES", "PROC", "spare_bytes"]
