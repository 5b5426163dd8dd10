"""PyTorch's own tests of collectives and DDP over two sites: all that pass under torchrun do."""
import json
import subprocess
from pathlib import Path

import pytest
from torchrun import runs

SCRIPT = Path(runs.__file__).with_name("scripts") / "upstream.py"
# These pass with gloo alone.
EXCEPTIONS = {
    "test_ddp_logging_data_cpu": "DDP's log names the backend `viaduct`. For the program's word, "
                                 "its logger would cast the group to that backend's C++ class.",
}


@pytest.fixture(scope="module")
def packages(root):
    subprocess.run(["bash", "tests/oracle/venv.sh", "upstream"], cwd=root, check=True)
    return str(root / "build/venv-oracle/upstream")


def outcomes(folder, size):
    """By test: `passed` if all ranks say so, else what one of the others says."""
    found = {}
    for rank in range(size):
        for name, outcome in map(json.loads, (folder / f"rank{rank}").read_text().splitlines()):
            if found.get(name, "passed") == "passed":
                found[name] = outcome
    return found


# The tests of subgroups need 8 ranks, and use ranks 1 and 2.
@pytest.mark.parametrize("ranks, pattern, least", [
    ((1, 1), ".", 100), ((2, 1), ".", 100), ((2, 6), "(?<!full)_group|subgroup", 20)],
    ids=["equal", "unequal", "subgroups"])
def test_all_that_pass_with_gloo(workspace, packages, ranks, pattern, least, monkeypatch):
    monkeypatch.setattr(runs, "TIMEOUT_S", 1800)
    monkeypatch.setattr(runs.World, "patience_s", runs.TIMEOUT_S)
    ours, theirs = workspace / "ours", workspace / "theirs"
    ours.mkdir()
    runs.World(workspace, SCRIPT, ours, pattern, ranks=ranks).completed(PYTHONPATH=packages)
    found = outcomes(ours, sum(ranks))
    others = {name: outcome for name, outcome in found.items() if outcome != "passed"}
    runs.torchrun(theirs, sum(ranks), SCRIPT, theirs, f"^({'|'.join(others)})$",
                  PYTHONPATH=packages)
    lost = {name: others[name] for name, outcome in outcomes(theirs, sum(ranks)).items()
            if outcome == "passed"}
    print(f"{len(found) - len(others)} pass, and {len(lost)} more with gloo alone")
    assert {name: why for name, why in lost.items() if name not in EXCEPTIONS} == {}
    assert len(found) - len(others) >= least
