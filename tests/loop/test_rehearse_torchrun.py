"""How `viaduct rehearse` compares with torchrun. tests/long has the same with real runs."""
import json
import math
import subprocess
import sys
from pathlib import Path

import harness
import pytest
import torch

from viaduct.common.tensors.sketches import PIECE, sketch
from viaduct.loop.checks.torchrun_compare import compare, read_run
from viaduct.loop.rehearsal import beside_torchrun
from viaduct.loop.rehearsal.legs import Orders

VALUES = torch.randn(1000, generator=torch.Generator().manual_seed(1))


def update(gradient=VALUES, noise=1e-9, **changes):
    return {"step": 1, "joined": True, "place": [0, 2], "devices": ["cpu"], "coarse": False,
            "names": ["w", "b"], "shapes": [[1000], [1000]], "settings": {"lr": 0.1}, "pid": 1,
            "inputs": {"x": "1"}, "losses": [2.0], "weights": [sketch(VALUES)] * 2,
            "gradients": [sketch(gradient), sketch(noise * VALUES)], **changes}


@pytest.mark.parametrize(("changes", "wanted"), [
    ({"gradient": VALUES * 1.000001, "noise": -1e-9}, "same"),
    ({"gradient": VALUES * 1.005, "coarse": True}, "same"),
    ({"losses": [1.0], "inputs": {"x": "2"}}, "same"),
    ({"gradient": VALUES * 1.005}, "the gradient of w"),
    ({"gradient": VALUES.flip(0), "coarse": True}, "the gradient of w"),
    ({"gradient": VALUES * math.nan}, "the gradient of w"),
    ({"gradient": -VALUES, "losses": [1.0]}, "the loss"),
    ({"gradient": -VALUES, "losses": [1.0], "inputs": {"x": "2"}}, "x"),
    ({"gradient": -VALUES, "inputs": {"x": "2"}, "joined": False}, "unknown"),
    ({"gradient": -VALUES, "inputs": {"x": "2"}, "joined": False, "settings": {"lr": 0.2}}, "lr"),
    ({"weights": [sketch(VALUES), sketch(-VALUES)]}, "the weight b"),
    ({"place": [0, 1]}, "unknown"), ({"shapes": [[500], [500]]}, "unknown")])
def test_rounding_passes_and_the_cause_is_named(changes, wanted):
    said = compare({"a/0": ([update()], [update(**changes)])})
    assert said.get("difference", {"name": said["verdict"]})["name"] == wanted


def test_what_was_not_compared_is_never_the_same():
    shorter = {"a/0": ([update(), update(step=2)], [update()])}
    assert compare(shorter)["difference"]["name"] == "the number of updates"
    assert compare(shorter, "it fails") == {"verdict": "unknown", "why": "under torchrun, it fails"}
    assert compare({"a/0": ([], [])})["verdict"] == "unknown"
    large = [update(), update(step=2, gradients=[], weights=[])]
    assert compare({"a/0": (large, large)}) == {"verdict": "same", "steps": 1}


def test_a_restart_of_one_site_ends_what_is_compared_for_all(tmp_path):
    for rank, lives in enumerate(([(1, 5), (2, 5), (2, 6), (3, 6)], [(1, 7), (2, 7), (3, 7)])):
        (tmp_path / f"{rank}.sites").write_text("".join(
            json.dumps(update(step=step, pid=pid)) + "\n" for step, pid in lives))
    assert [[each["step"] for each in own] for own in read_run(tmp_path, 2)] == [[1], [1]]


def test_a_sketch_sees_each_element_of_any_tensor():
    one = torch.zeros(PIECE + 5)
    one[-1] = 3
    assert math.hypot(*sketch(one)[1:]) == 3
    assert sketch(one.to_sparse()) == sketch(one)
    assert [sketch(each)[0] for each in (torch.zeros(0), torch.tensor(3 + 4j))] == [0, 5]


def test_torchrun_listens_on_loopback_and_ends_its_ranks_at_the_limit(tmp_path, monkeypatch):
    told = tmp_path / "told"
    given = {"folder": str(tmp_path), "working": str(tmp_path), "python": sys.executable,
             "program": "sh", "args": ["-c", "echo $$ $MASTER_PORT >told; exec sleep 300"],
             "sites": [{"name": "a", "ranks": 1}], "steps": 3, "viaduct": "", "settings": "{}",
             "here": "", "outer": {}, "seed": 0, "sources": "data=null"}
    monkeypatch.setenv("PYTHONPATH", str(harness.ROOT / "python"))
    rows, wait = [], subprocess.Popen.wait

    def once_started(process, timeout=None):
        """The limit counts from the start of the rank, which may take any time."""
        if not rows:
            harness.wait_for(lambda: told.exists() and told.read_text(), 240)
            rows.extend(line.split() for table in Path("/proc/net").glob("tcp*")
                        for line in table.read_text().splitlines())
        return wait(process, timeout)

    monkeypatch.setattr(subprocess.Popen, "wait", once_started)
    why = beside_torchrun.train(Orders(given), tmp_path, patience_s=0.1)
    pid, port = told.read_text().split()
    end = f":{int(port):04X}"
    assert [row[1] for row in rows if row[1].endswith(end) and row[3] == "0A"] == ["0100007F" + end]
    assert not Path("/proc", pid).exists()
    assert "in time" in compare({"a/0": ([update()], [])}, why)["why"]
