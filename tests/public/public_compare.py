"""Compares the losses and files of a run over sites with those of its oracle."""
from __future__ import annotations

import re
import zipfile
from collections import Counter
from pathlib import Path

import pytest
from public_programs import STEPS_BETWEEN_SAVES
from public_trial import PASSES_BEFORE_FAULT, Trial

TIME_IN_NAME = re.compile(r"\d{8}[-_]\d{6}(-\w{6})?|(?<=CKPT\+)[-+\d]+")


def files(folder: Path) -> dict[str, Path]:
    """Names without their times. Those that then are equal get numbers, except TensorBoard's."""
    found: dict[str, Path] = {}
    seen: Counter[str] = Counter()
    for path in sorted(filter(Path.is_file, folder.rglob("*"))):
        name = TIME_IN_NAME.sub("TIME", str(path.relative_to(folder)))
        seen[name] += 1
        found[re.sub(r"tfevents\..*", "tfevents", f"{name} #{seen[name]}")] = path
    return found


def tensors(path: Path) -> list[bytes]:
    """The bytes of a file's tensors. The pickle beside them may hold times and paths."""
    if path.suffix in (".safetensors", ".distcp", ".h5", ".npy"):
        return [path.read_bytes()]
    if not zipfile.is_zipfile(path):
        return []
    with zipfile.ZipFile(path) as archive:
        return [archive.read(name) for name in archive.namelist()
                if "/data/" in name or name.endswith(".h5")]


def expected_losses(trial: Trial, oracle: Trial, start: int, rank: int) -> list[float]:
    if oracle.faults == trial.faults:
        return oracle.losses(start, rank)
    rest = oracle.losses(0, rank)[start * STEPS_BETWEEN_SAVES:]
    return rest[:PASSES_BEFORE_FAULT] if start < trial.faults else rest


def compare_losses(trial: Trial, oracle: Trial) -> float:
    """A sum of two ranks has only one order, so it is exact. Returns the largest difference."""
    exact, furthest = trial.ranks == 2, 0.0
    assert not list(trial.folder.glob(f"probe/losses-{trial.faults + 1}-*")), trial.log()
    for start in range(trial.faults + 1):
        for rank in range(trial.ranks):
            found, wanted = trial.losses(start, rank), expected_losses(trial, oracle, start, rank)
            assert found == pytest.approx(wanted, rel=0, abs=0 if exact else 1e-4), \
                (start, rank, found, wanted)
            furthest = max(furthest, *(abs(a - b) for a, b in zip(found, wanted)))
    return furthest


def compare_files(trial: Trial, oracle: Trial) -> None:
    """Each site has all files. With two ranks their tensors have the oracle's bits."""
    theirs = files(oracle.folder / "work" / trial.program.folder)
    assert any(map(tensors, theirs.values())), "the oracle has saved no tensors"
    for site in "ab":
        ours = files(trial.folder / "sites" / site / trial.program.folder)
        assert ours.keys() == theirs.keys(), (site, sorted(ours.keys() ^ theirs.keys()))
        if trial.ranks == 2:
            others = [name for name in ours if tensors(ours[name]) != tensors(theirs[name])]
            assert not others, (site, others)
