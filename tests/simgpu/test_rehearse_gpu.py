"""`viaduct rehearse` and `viaduct plan` on the simulated GPU."""
import json
import re
from pathlib import Path

import harness
import pytest
from loop import forks, own_runs

SCRIPT = Path(__file__).with_name("rehearsed_job.py")


@pytest.fixture(scope="module")
def forking_path():
    """torchrun is a fork too."""
    with forks.python("warm_loop") as python:
        yield str(Path(python).parent)


def output_of(verb, folder, word, ranks, *options):
    spec = own_runs.write_spec(folder, SCRIPT, word, ranks=ranks)
    done = harness.viaduct(verb, spec, "--in-place", *options, timeout=4 * own_runs.TIMEOUT_S,
                           env=harness.environment(TMPDIR=str(folder)))
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_it_proves_the_bits_names_plain_copies_and_times_the_step(forked, workspace):
    text = output_of("rehearse", workspace, "plain_copies", (1,), "--steps", 4)
    assert text.startswith("same: 4 steps have the same bits with a kill"), text
    assert "note: cannot pin host memory" in text and "turned on deterministic kernels" in text
    rows = {name: (float(run), float(plain))
            for name, run, plain in re.findall(r"  (\w[a-z ]*?) +(\S+) ms +(\S+) ms", text)}
    assert list(rows) == ["computing", "sums in a site", "seals", "commit", "together"], text
    assert rows["seals"][0] > 0 == rows["seals"][1] and min(rows["computing"]) > 0
    assert "(mean of 2)" in text and "times as long as under torchrun" in text


@pytest.mark.full
def test_two_sites_and_an_operation_without_a_deterministic_kernel(workspace):
    said = json.loads(output_of("rehearse", workspace, "lacks_kernel", (2, 1), "--json"))
    assert (said["verdict"], said["torchrun"]["verdict"]) == ("same", "same"), said
    (note,) = (each for each in said["notes"] if "run.loader" not in each)
    assert "fails if all kernels must be deterministic" in note
    times = said["step_seconds"]
    assert (times["site"], times["ranks"], times["steps"]) == ("a", 2, 10), times
    assert times["viaduct"]["link"] > 0 == times["torchrun"]["link"]


def test_plan_measures_the_parts(forked, workspace):
    plan = json.loads(output_of("plan", workspace, "right", (1,), "--json"))
    assert plan["step_seconds"]["sums"] > 0 < plan["step_seconds"]["seals"], plan
