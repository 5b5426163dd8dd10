"""What the recovery run of an unchanged program takes from export.script. For whole runs, see
tests/long/test_recovered_saves.py."""
import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, SubsetRandomSampler

from viaduct.compress.needs import ExportError
from viaduct.loop.data.loader import Loader
from viaduct.loop.phases.export import OneReader
from viaduct.shrink import recover, saved, wishes
from viaduct.torchrun.export import first_save, one_process, sent_script, stage, work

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


class Stream(IterableDataset[int]):
    def __iter__(self) -> Any:
        return iter(DATA)


@pytest.mark.parametrize("train", [DATA, Stream()])
@pytest.mark.parametrize(("batch", "size"), [(None, 8), (1, 1)])
def test_a_bare_data_set_has_samples_for_the_export_too(train: Any, batch: Any, size: int) -> None:
    found = list(work.training_samples({"train": train}, 0, batch))
    assert {each.shape for each in found} == {(size,)} and sorted(torch.cat(found)) == DATA


def tried(folder: Path, monkeypatch: pytest.MonkeyPatch, line: str, **request: Any) -> Any:
    """The trial's answer for an export.script that begins with this line."""
    (folder / "export.py").write_text(
        f"import argparse, os, sys, torch\n{line}\ndef export():\n    return {{}}\n")
    (folder / "request").write_text(json.dumps({
        "trial": True, "formats": [], "dir": str(folder), "run": str(folder), "json_arguments": [],
        "script": str(folder / "export.py"), "program": "train.py",
        "answer": str(folder / "answer"), **request}))
    monkeypatch.setenv("VIADUCT_EXPORT_REQUEST", str(folder / "request"))
    monkeypatch.setattr(sys, "argv", ["-c"])
    monkeypatch.setattr(sys, "path", list(sys.path))
    with one_process.hidden_ranks():
        stage.main()
    return json.loads((folder / "answer").read_text())


@pytest.mark.parametrize(("line", "key"), [
    ("torch.utils.data.DistributedSampler([1])", "error"), ("os.environ['RANK']", "error"),
    ("torch.distributed.init_process_group('gloo')", "error"), ("{}['best']", "untried")])
def test_a_need_for_ranks_fails_the_trial(tmp_path: Path, monkeypatch: pytest.MonkeyPatch,
                                          line: str, key: str) -> None:
    text = tried(tmp_path, monkeypatch, line)[key]
    assert ("without a process group" in text) == (key == "error")


PARSE = "argparse.ArgumentParser().parse_known_args()"


@pytest.mark.parametrize(("line", "program", "has_arguments", "warns"), [
    (PARSE, "train.py", True, True), (PARSE, "run.sh", False, True),
    (PARSE, "train.py", False, False), ("sys.argv[0]", "train.py", True, False),
    (f"sys.argv[1:] = ['--width=32']; {PARSE}", "train.py", True, False)])
def test_default_arguments_get_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str,
                                         program: str, has_arguments: bool, warns: bool) -> None:
    answer = tried(tmp_path, monkeypatch, line, program=program, has_arguments=has_arguments)
    assert answer == ({"warning": one_process.DEFAULTS} if warns else {})


@pytest.mark.parametrize(("line", "is_installed", "warns"), [
    ("HELP = f'{sys.argv[1:]}'", True, False), ("WIDTH = sys.argv[1:]", False, True),
    (PARSE, True, True)])
def test_a_library_may_quote_the_arguments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch,
                                           line: str, is_installed: bool, warns: bool) -> None:
    (tmp_path / "more/quoting/cfg").mkdir(parents=True)
    (tmp_path / "more/quoting/cfg/__init__.py").write_text(f"import argparse, sys\n{line}\n")
    if is_installed:
        (tmp_path / "more/quoting-1.0.dist-info").mkdir()
    monkeypatch.syspath_prepend(tmp_path / "more")
    answer = tried(tmp_path, monkeypatch, "import quoting.cfg", has_arguments=True)
    del sys.modules["quoting"], sys.modules["quoting.cfg"]
    assert answer == ({"warning": one_process.DEFAULTS} if warns else {})


@pytest.mark.parametrize(("said", "folder"), [("{}", "script"),
                                              ('{"from_disk": true}', "recovery/script")])
def test_a_joined_site_reads_the_program_that_the_export_has_read(
        tmp_path: Path, monkeypatch: pytest.MonkeyPatch, said: str, folder: str) -> None:
    for each in "script", "recovery/script":
        (tmp_path / each).mkdir(parents=True)
        (tmp_path / each / "sent_program.py").write_text(f"FOLDER = {each!r}")
    (tmp_path / "recovery/script/export.py").write_text(
        "import sent_program\ndef export():\n    return {'weights': sent_program.FOLDER}")
    monkeypatch.setenv("VIADUCT_SHRINK", said)
    monkeypatch.setattr(sys, "path", list(sys.path))
    options = saved._options("export.py", f"{tmp_path}/script/sent_program.py",
                             tmp_path / "recovery")
    del sys.modules["sent_program"]
    assert options == {"weights": folder}


def test_the_students_notes_tell_another_teacher() -> None:
    notes = recover.notes_of(wishes.Wishes(script="export.py"), "b")
    recover.check_teacher(notes, "b")
    with pytest.raises(ExportError, match="learned from other weights"):
        recover.check_teacher(notes, "a")
    assert recover.notes_of(wishes.Wishes(), "b") == {"summary": ""}    # as own loops have stored


@pytest.mark.parametrize(("suffix", "above"), [(".age", "memory"), ("", "run")])
def test_plain_weights_of_an_encrypted_run_stay_in_memory(
        tmp_path: Path, monkeypatch: pytest.MonkeyPatch, suffix: str, above: str) -> None:
    for name in "memory", "run":
        (tmp_path / name).mkdir()
    monkeypatch.setenv("VIADUCT_SHM_DIR", str(tmp_path / "memory"))
    monkeypatch.setattr("viaduct.common.native.encrypted.suffix_in", lambda _: suffix)
    with saved._room_for_weights(tmp_path / "run") as folder:
        assert os.listdir(tmp_path / above) == [folder.name]
    assert not folder.exists()


def test_errors_name_no_call_of_an_own_loop() -> None:
    assert stage.in_these_words("run.export(loss=...) must be. run.loader cannot") == (
        "`loss` of export.script must be. Viaduct's loader cannot")
