"""Names the files through which a leg of a rehearsal and its ranks talk. No torch."""
from __future__ import annotations

import os
from pathlib import Path

VARIABLE = "VIADUCT_REHEARSAL_LEG"      # the leg's folder
# Of each start of the program, in LEG/0 and LEG/1: the step after which the ranks halt, and for
# each rank its updates, the updates of the sites that it follows, and how far it is.
HALT, UPDATES, GUIDE, PROGRESS = "halt", "{}.updates", "{}.guide", "{}.progress"
VIEWS, OUTCOME, REFUSED = "views.json", "outcome.json", "refused.json"      # of a leg
SIGHTED = "sighted.json"    # of a leg under plain torchrun: the fields of a proposals.Proposal


def leg_folder() -> Path:
    return Path(os.environ[VARIABLE])


def start_folder(leg: Path) -> Path:
    """Finds the folder for a process that begins now. The kill makes the second one."""
    return leg / "1" if (leg / "1").exists() else leg / "0"
