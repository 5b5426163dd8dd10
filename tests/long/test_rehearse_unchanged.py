"""`viaduct rehearse` gives real unchanged programs the right verdict, and changes no file."""
import functools

import pytest
from loop import forks
from torchrun import rehearsals


@pytest.fixture(scope="module")
def forking():
    with forks.python() as python:
        yield python


@pytest.fixture
def rehearse(tmp_path, forking):
    return functools.partial(rehearsals.rehearse, tmp_path, forking=forking)


@pytest.fixture
def verdict(tmp_path, forking):
    return functools.partial(rehearsals.verdict, tmp_path, forking=forking)


@pytest.mark.parametrize(("args", "resume", "wanted", "words"), [
    ("--steps=7", "--resume=out/*.pt", "same", "makes 2 steps"),
    ("--every=1", "--resume=out/*.pt", "same", "makes 3 steps"),
    ("forgets", "--resume=out/*.pt", "inexact", "the state `exp_avg_sq` of AdamW"),
    ("unseeded", "--resume=out/*.pt", "unrepeatable", "in step 1, the weights"),
    ("", "--continue", "not_resumed", "unrecognized arguments: --continue"),
    ("", "--out=other", "not_resumed", "without having opened its save"),
    ("--every=2", "--resume=out/2.pt", "not_resumed", "from a later save"),
    ("looks-outside", "--resume=out/*.pt", "differs", "the loss, at rank b/0"),
    ("reads-outside", "--resume=out/*.pt", "differs", "scale.txt"),
    ("--every=999999", "", "unknown", "no save of the program has a copy"),
    ("--steps=5", "", "unknown", "ended after 5 steps")])
def test_a_ddp_script(verdict, args, resume, wanted, words):
    assert words in verdict(wanted, args, resume=resume)["summary"]


def test_a_program_that_fails_everywhere(rehearse):
    result = rehearse("--every=0")
    assert result.returncode == 3 and "ZeroDivisionError" in result.stderr, result.stderr


def test_rounding_of_four_ranks_does_not_grow(verdict):
    said = verdict("same", "--every=40", ranks=(2, 2))
    assert said["torchrun"] == {"verdict": "same", "steps": 43, "ranks": 4}


def test_local_steps(verdict):
    said = verdict("same", "", "sync.between={mode: local, every: 4, codec: int8}")
    assert "also resumes" in said["notes"][-1]


def test_copies_in_place_of_overlays(tmp_path, verdict):
    out = tmp_path / "user/results/out"
    said = verdict("same", f"--out={out}", saves=out, resume=f"--resume={out}/*.pt",
                   VIADUCT_OVERLAY="off")
    assert said["notes"] == []


def test_copies_stop_a_program_with_a_path_of_its_own(tmp_path, rehearse):
    result = rehearse(VIADUCT_OVERLAY="off", SCALE_FILE=f"{tmp_path}/user/project/scale.txt")
    assert result.returncode == 2 and "stopped before it changed" in result.stderr, result.stderr


@pytest.mark.parametrize(("kind", "resume", "ranks"), [
    ("trainer", "out/checkpoint-*", (1, 1)), ("lightning", "out/*.ckpt", (1, 1)),
    ("sharded", "out/*", (2, 2))])
def test_other_kinds_of_programs(verdict, kind, resume, ranks):
    said = verdict("same", kind, script="rehearsed_tools.py", resume=resume, ranks=ranks,
                   HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
    assert said["steps"] == 3
