"""What the recovery run of an unchanged program takes from export.script. For whole runs, see
tests/long/test_recovered_saves.py."""
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, SubsetRandomSampler

from viaduct.compress.needs import ExportError
from viaduct.loop.data.loader import Loader
from viaduct.loop.phases.export import OneReader
from viaduct.shrink import saved
from viaduct.world.export import first_save, sent_script, work

DATA = list(range(128))


def batches(train: Any, batch: Any = None) -> list[list[int]]:
    """Of two sites with one rank each."""
    found = []
    for name in "a/0", "b/0":
        host = OneReader()
        host.reader, host.readers = name, ["a/0", "b/0"]
        found += [each.tolist() for each in
                  Loader(host, **saved.loader_arguments({"train": train}, batch))]
    return found


@pytest.mark.parametrize(("train", "batch", "size"), [
    (DATA, None, 32), (DATA, 4, 4), (DataLoader(DATA, 8), None, 8), (DataLoader(DATA, 8), 4, 4),
    (DataLoader(DATA, 8, sampler=DistributedSampler(DATA, 4, 1)), None, 8)])
def test_each_sample_goes_to_one_rank(train: Any, batch: Any, size: int) -> None:
    found = batches(train, batch)
    assert sorted(sum(found, [])) == DATA and set(map(len, found)) == {size}


def test_a_data_set_is_shuffled() -> None:
    assert batches(DATA)[0] != sorted(batches(DATA)[0])


class OnePart(DistributedSampler):
    def __iter__(self) -> Any:
        return iter(DATA[self.rank::self.num_replicas])


@pytest.mark.parametrize(("options", "words"), [
    ({}, "needs the training data"), ({"train": iter(DATA)}, "again after a restart"),
    ({"train": DataLoader(DATA, 8, sampler=OnePart(DATA, 2, 0))}, "num_replicas=1")])
def test_data_that_cannot_be_divided_is_refused(options: dict[str, Any], words: str) -> None:
    with pytest.raises(ExportError, match=words):
        saved.loader_arguments(options, None)


def test_the_calibration_takes_training_samples_only() -> None:
    def taken(**options: Any) -> list[int]:
        return torch.cat(list(work.training_samples({"eval": [-1], **options}, 0))).tolist()

    whole = taken(train=DataLoader(DATA, 8, sampler=DistributedSampler(DATA, 4, 1)))
    assert sorted(whole) == DATA != whole
    assert sorted(taken(train=DataLoader(DATA, 8, sampler=SubsetRandomSampler([3, 5])))) == [3, 5]
    assert (taken(train=DATA, calibration=[7]), taken()) == ([7], [-1])


def test_a_joined_site_takes_the_newest_script_that_it_got(tmp_path: Path) -> None:
    runs, program = (str(tmp_path / "recovery"), str(tmp_path)), str(tmp_path / "script/train.py")
    assert sent_script.find("src/export.py", program, *runs) == "src/export.py"
    for run in reversed(runs):
        Path(run, "script").mkdir(parents=True)
        Path(run, "script/export.py").touch()
        assert sent_script.find("src/export.py", program, *runs) == f"{run}/script/export.py"
    assert sent_script.find("src/export.py", "/own/train.py", *runs) == "src/export.py"


@pytest.mark.parametrize("is_there", [True, False])
def test_a_site_without_the_script_is_named_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch,
                                                 is_there: bool) -> None:
    file, told = tmp_path / "export.py", list[str]()
    if is_there:
        file.touch()
    monkeypatch.delenv("VIADUCT_EXPORT_TRIAL", raising=False)
    monkeypatch.setenv("VIADUCT_SITE", "b")
    monkeypatch.setenv("VIADUCT_SHRINK", '{"prune": {"sparsity": 0.5}}')
    monkeypatch.setenv("VIADUCT_LOOP", json.dumps(
        {"torchrun": {"export": {"file": str(file), "program": "trl"}}}))
    look = first_save.Look(told.append)
    look.at_site()
    look.at_site()
    assert told == [f"the recovery run will fail at site b: export.script is missing. Copy it to "
                    f"{file}"] * (not is_there)
