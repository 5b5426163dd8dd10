"""`viaduct rehearse` with an unchanged program. tests/long has a real run for each verdict."""
import math
import subprocess
import sys

import harness
import pytest
from loop import forks
from torchrun.rehearsals import rehearse, snapshot, verdict

from viaduct.torchrun.rehearsal import pinned
from viaduct.torchrun.rehearsal.compare import GRADIENTS, SCHEDULE, WEIGHTS
from viaduct.torchrun.rehearsal.verdict import (
    ACROSS,
    INSIDE,
    KILLED,
    SITES,
    SLOW_LINK,
    TORCHRUN,
    Leg,
    judge,
)


def trace(*weights, gradient=1.0):
    return [[{"step": step, "run_step": 0, "allowed": {}, "applied": str(gradient),
              "values": {WEIGHTS: [each], GRADIENTS: [gradient]}}
             for step, each in enumerate(weights, 1)]]


def killed(*weights, first=(10, 11, 12), **fields):
    """A leg that saves the weight 12 after two steps."""
    return Leg(trace(*first), trace(*weights), 2, **fields)


PLAIN, RIGHT = Leg(trace(10, 11, 12, 13, 14), trace()), killed(12, 13, 14)
NOTHING, FAILS = Leg(trace(), trace(), has_ended=True), Leg(trace(), trace(), error="KeyError")


@pytest.mark.parametrize(("sites", "again", "wanted"), [
    (RIGHT, None, "same"), (killed(11, 12, 13), None, "same"),
    (killed(12, 13, 15), RIGHT, "differs"), (killed(12, 13, 15), killed(12, 13, 15), "inexact"),
    (killed(12.000001, 13, 14), RIGHT, "differs"),
    (killed(12, 13, has_ended=True), RIGHT, "differs"),
    (killed(12, 13, 15), NOTHING, "unknown"),
    (killed(10, 11, 12), RIGHT, "differs"), (killed(10, 11), killed(10, 11), "not_resumed"),
    (killed(error="no option"), killed(error="no option"), "not_resumed"),
    (killed(has_ended=True), killed(has_ended=True), "not_resumed"),
    (killed(22, first=(20, 21, 22)), RIGHT, "differs"),
    (killed(22, first=(20, 21, 22)), killed(32, first=(30, 31, 32)), "unrepeatable"),
    (killed(50, first=(20, 21, 22)), killed(60, first=(30, 31, 32)), "not_resumed"),
    (PLAIN, None, "unknown"), (FAILS, None, "differs")])
def test_each_cause_has_its_verdict(sites, again, wanted):
    legs = {SITES: sites, TORCHRUN: PLAIN}
    if again:
        assert judge(legs, ["a/0"]) == {"leg": KILLED}
        legs[KILLED] = again
    assert judge(legs, ["a/0"])["verdict"] == wanted


@pytest.mark.parametrize(("words", "later", "wanted"), [
    ("--resume out/ck-5", "ck-50/m.pt", "not_resumed"), ("out/e0.pt", "e1.pt", "not_resumed"),
    ("--from=/user/out/step=5/m.pt", "step=10/m.pt", "not_resumed"),
    ("./out/ck-005/", "", "unknown"), ("out/epoch=0.ckpt", "best.pt", "unknown"),
    ("out/ck-* --teacher=out/ck-5", "ck-10/m.pt", "same"), ("out/last.pt", "ck-10.pt", "same"),
    ("out/rank-5.pt", "rank-4.pt rank-5.pt", "same"), ("out/seed-5/t5-5b.pt", "", "same"),
    ("--every=5 out out/ base/ck-5", "ck-10/m.pt", "same")])
def test_resume_args_must_fit_later_saves_too(words, later, wanted):
    found = pinned.find(words.split(), "/user", "/user/out", 5, later.split())
    said = judge({SITES: RIGHT._replace(pinned=found or ()), TORCHRUN: PLAIN}, ["a/0"])
    assert said["verdict"] == wanted and ("*" in said.get("way_out", "")) == (wanted != "same")


def test_what_was_not_compared_is_never_the_same():
    for sites, plain in (NOTHING, NOTHING), (RIGHT, FAILS):
        said = judge({SITES: sites, TORCHRUN: plain}, ["a/0"])
        assert said["verdict"] == said["torchrun"]["verdict"] == "unknown"
    lost = killed(math.nan, first=[math.nan] * 3)
    assert "not finite" in judge({SITES: lost, TORCHRUN: lost}, ["a/0"])["failure"]
    assert judge({SITES: FAILS, TORCHRUN: FAILS}, ["a/0"])["failure"] == "KeyError"
    other = killed(22, first=(20, 21, 22))
    assert judge({SITES: other, TORCHRUN: PLAIN, KILLED: FAILS}, ["a/0"])["failure"] == "KeyError"


def test_rounding_that_grows_ends_the_comparison_but_hides_no_leap():
    def said(weight):
        plain = Leg(trace(10, weight, 12, 13, gradient=1.000001), trace())
        again = Leg([plain.first[0][:3]], trace(12, 13, gradient=1.000001), 2)
        return judge({SITES: RIGHT, TORCHRUN: plain, KILLED: again}, ["a/0"])
    grown = said(11.01)
    assert (grown["verdict"], grown["torchrun"]["steps"]) == ("unknown", 1)
    assert "rounding" in grown["notes"][0]
    assert said(30)["verdict"] == "differs"


@pytest.mark.parametrize("name", SCHEDULE)
@pytest.mark.parametrize("weight", [11, 11.01])
@pytest.mark.parametrize(("last", "wanted"), [(103, "same"), (101, "inexact")])
def test_rounding_excuses_no_lost_schedule(name, weight, last, wanted):
    def scheduled(ranks, *values):
        for update, value in zip(ranks[0], values):
            update["values"][f"{name} AdamW"] = [value]
        return ranks
    plain = Leg(scheduled(trace(10, weight, 12, 13, gradient=1.000001), *range(100, 104)), trace())
    sites = Leg(scheduled(trace(10, 11, 12), 100, 101, 102), scheduled(trace(12, 13), 102, last), 2)
    said = judge({SITES: sites, TORCHRUN: plain, KILLED: sites}, ["a/0"])
    assert said["verdict"] == wanted and (name in said["summary"]) == (wanted != "same")


@pytest.mark.parametrize(("slow", "wanted"), [
    (killed(11.5), "same"), (killed(10), "differs"), (FAILS, "differs"), (PLAIN, "unknown")])
def test_local_steps_must_resume_too(slow, wanted):
    legs = {SITES: RIGHT, TORCHRUN: PLAIN, SLOW_LINK: slow}
    assert judge(legs, ["a/0"], has_slow_link=True)["verdict"] == wanted


@pytest.mark.parametrize(("inside", "wanted", "words"), [
    (PLAIN._replace(has_kept=True), "same", "leaves the weights as they are, in 5 steps"),
    (PLAIN, "same", "its effect is unknown"), (FAILS, "changed", "makes the program fail"),
    (Leg(trace(10, 11, 12, 13, 14.0000001), [], has_kept=True), "changed", "in step 5"),
    (Leg(trace(10, 11), [], has_kept=True, has_ended=True), "changed", "changes the weights")])
def test_calls_that_stay_inside_must_change_no_bit(inside, wanted, words):
    legs = {SITES: RIGHT, TORCHRUN: PLAIN, SLOW_LINK: RIGHT, INSIDE: inside, ACROSS: PLAIN}
    said = judge(legs, ["a/0"], has_slow_link=True, keeps_calls=True)
    assert said["verdict"] == wanted and words in " ".join([said["summary"], *said["notes"]])


def test_a_changed_training_is_not_hidden_by_a_lesser_verdict():
    inside = Leg(trace(10, 11, 12, 13, 14.0000001), [], has_kept=True)
    legs = {SITES: PLAIN, TORCHRUN: PLAIN, INSIDE: inside, ACROSS: PLAIN}
    said = judge(legs, ["a/0"], keeps_calls=True)
    assert said["verdict"] == "changed" and "no restart was tested" in said["notes"][-1]


@pytest.mark.parametrize(("words", "options", "wanted"), [
    (["--in-place"], {}, "--in-place is not possible"),
    ([], {"saves": "../earlier"}, "holds files"),
    ([], {"saves": "link/new"}, "would save into"),
    ([], {"saves": "{}/user/new"}, "would save into"),
    ([], {"saves": "dangling"}, "leads nowhere")])
def test_it_refuses_before_it_starts_anything(tmp_path, words, options, wanted):
    for name in "project", "earlier/step-1":
        (tmp_path / "user" / name).mkdir(parents=True)
    (tmp_path / "user/project/link").symlink_to(tmp_path / "user/earlier")
    (tmp_path / "user/project/dangling").symlink_to(tmp_path / "user/absent")
    result = rehearse(tmp_path, "", *words, VIADUCT_OVERLAY="off",
                      **{key: text and text.format(tmp_path) for key, text in options.items()})
    assert result.returncode == 2 and wanted in result.stderr, result.stderr
    assert "training with" not in result.stderr


GUARDED = """
import os, pathlib, shutil, pytest, torch
from viaduct.torchrun.rehearsal import guard, views
guard.install(views.View(0, "copy", [os.path.realpath("own")], "", "", []), pathlib.Path())
from safetensors.torch import save_file
os.symlink("own/a", "link")
for change in ('open("link", "a")', 'os.mkdir("own/b")', 'shutil.rmtree("own")',
               'os.rename("own/a", "b")', 'os.link("own/a", "b")', 'os.truncate("own/a", 0)',
               'torch.save(1, "own/a")', 'save_file({}, filename="own/a")'):
    with pytest.raises(PermissionError):
        eval(change)
os.makedirs("own", exist_ok=True)
shutil.copy("link", "copied")
os.remove("link")
"""


def test_the_guard_refuses_each_change_and_no_read(tmp_path):
    (tmp_path / "own").mkdir()
    (tmp_path / "own/a").write_text("weights")
    before = snapshot(tmp_path / "own")
    subprocess.run([sys.executable, "-c", GUARDED], cwd=tmp_path, check=True,
                   env=harness.environment(PYTHONPATH=str(harness.ROOT / "python")))
    assert snapshot(tmp_path / "own") == before and (tmp_path / "copied").read_text() == "weights"


@pytest.mark.parametrize(("named_by", "where", "overlay"), [
    ("args", "results", "off"), ("link", "results", "off"), ("env", "results", "on"),
    ("resume", "results", "on"), ("args", ".", "on")])     # none lies above the working folder
def test_outlying_files_stay_as_they_are(tmp_path, named_by, where, overlay):
    best, script = tmp_path / "user" / where / "best.pt", tmp_path / "writes.py"
    for made in best.parent, tmp_path / "user/project":
        made.mkdir(parents=True)
    best.write_text("weeks of work")
    script.write_text(f"open('log', 'w'); open('{best}', 'w'); raise KeyError('has written')")
    if named_by == "link":
        (tmp_path / "user/project/results").symlink_to(best.parent)
    options = {"args": {"args": f"--best {best}"}, "env": {"env": {"BEST": str(best)}},
               "resume": {"resume": f"--best={best}"}, "link": {}}[named_by]
    result = rehearse(tmp_path, script=script, VIADUCT_OVERLAY=overlay, **options)
    has_overlay = where != "." and "are discarded" in result.stderr
    assert ("has written" if has_overlay else f"before it changed {best}") in result.stderr


def test_a_right_program_with_an_absolute_folder_and_earlier_saves(tmp_path):
    out = tmp_path / "user/results/out"
    out.mkdir(parents=True)
    (out / "5.pt").write_text("weeks of work")
    with forks.python() as python:
        said = verdict(tmp_path, "same", f"by-hand --out={out}", saves=out,
                       resume=f"--resume={out}/*.pt", forking=python)
    assert (said["steps"], said["notes"], said["torchrun"]["verdict"]) == (3, [], "same")
    assert said["torchrun"]["steps"] >= 8
