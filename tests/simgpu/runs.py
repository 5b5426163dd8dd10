"""Whole runs of the scripts that use jobs.py."""
import json
import subprocess
from pathlib import Path

import harness
import torch
from loop import own_runs

PRELOADED = ("simgpu", "torch.distributed.fsdp", "torch.distributed.tensor")
HERE = Path(__file__).resolve().parent


def results(folder):
    return {path.stem[-2:]: json.loads(path.read_text()) for path in folder.glob("result-*.json")}


def _run_until(spec, mark, *words):
    directory = spec.parent / "run"
    process = harness.start(spec, directory, *words)
    harness.wait_for(mark.exists, own_runs.TIMEOUT_S, 0.1, running=[process],
                     story=lambda: _outputs(spec.parent))
    with subprocess.Popen([harness.PROGRAM, "stop", directory]):
        try:
            harness.wait_for(lambda: harness.events(directory, "stopped"), own_runs.TIMEOUT_S, 0.1,
                             running=[process], story=lambda: _outputs(spec.parent))
        finally:
            mark.write_text("stopped")  # else the agent would give the busy script time to end
        process.communicate(timeout=own_runs.TIMEOUT_S)
    report = harness.report(directory)
    assert report.get("status") == "stopped", _outputs(spec.parent)
    assert report["checkpoint"]["step"] > 0


def _outputs(folder):
    return "\n".join(f"--- {path.name}\n{path.read_text(errors='replace')[-4000:]}"
                     for path in sorted(folder.glob("run/log/*.out")) if path.stat().st_size)


def run(folder, script, ranks, top=None, notices=(), **options):
    """Each rank's result. All faults came, and only these notices, and the sites are equal.

    At a fault "stop", the run is stopped and resumed.
    """
    spec = own_runs.write_spec(folder, HERE / script, folder, json.dumps(options), ranks=ranks,
                               **(top or {}))
    faults, again = options.get("faults", ()), []
    for stop in (each for each in faults if ":stop:" in each):
        _run_until(spec, folder / stop, *again)
        again = ["--resume"]
    result = own_runs.run(spec, *again)
    assert harness.report(folder / "run").get("status") == "completed", (
        result.stderr[-1000:] + _outputs(folder))
    return checked(folder, ranks, faults, notices)


def checked(folder, ranks, faults, notices):
    assert all((folder / each).exists() for each in faults)
    told = {each["kind"]: each["text"] for each in harness.events(folder / "run", "notice")}
    assert told.keys() == set(notices), told
    for path in folder.glob("run/log/*.out"):       # a restart or a thread may have hidden it
        assert "order.Race" not in path.read_text(errors="replace"), _outputs(folder)
    found = results(folder)
    assert len(found) == sum(ranks)
    assert len({each["hash"] for each in found.values()}) == 1
    return found


def assert_same(found, wanted):
    """Bit for bit, on each rank."""
    def bits(by_rank):
        return {rank: (each["hash"], each.get("loss")) for rank, each in by_rank.items()}
    assert bits(found) == bits(wanted)


def assert_close(found, wanted):
    torch.testing.assert_close(*(torch.tensor(each["a0"]["weights"]) for each in (found, wanted)),
                               rtol=0, atol=2e-5)
