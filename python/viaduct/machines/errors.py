"""Why a piece of work on a machine has ended early."""
from __future__ import annotations


class Failed(Exception):
    """The user must change something before another try."""


class Unreachable(Exception):
    """SSH does not lead to the machine now."""


class Interrupted(Exception):
    """The work is no longer wanted."""
