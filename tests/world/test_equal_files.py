"""Which files of an unchanged program are compared, and which of them an error names."""
import contextlib
import math
import os
import random

import pytest
from world.trees import write

from viaduct.world.equal import differences, inputs, mentions, probes
from viaduct.world.equal.survey import Began, Surveyor, of_arguments
from viaduct.world.folder.program import missing

PROJECT = {
    "train.py": "from models import net\nopen('vocab.txt'), main(config_path='conf')\n"
                "open('results.json', 'w'), exists(f'stop-{n}.flag'), Path('cache')  # 'old.txt'",
    "models/net.py": "from . import (\n    layers as x)", "models/layers.py": "1\n",
    "a.yaml": "base: b.yaml\nlog_dir: curves\nfirst: saves/a.pt", "b.yaml": "data_dir: corpus",
    **dict.fromkeys(["conf/x/c.yaml", "corpus/0.txt", "vocab.txt", "old.txt", "results.json",
                     "curves/0", "saves/a.pt", "init.pt", "cache/0", "unused.py"], "1")}
ARGS = ["--config", "a.yaml", "--init=init.pt", "--resume", "saves/a.pt", "saves", ".", "/proc"]
MISMATCH = "the calls do not match"


@pytest.fixture
def compare(tmp_path, monkeypatch):
    def compare(changes, args=ARGS, began_s=math.inf):
        """changes and args: of site b."""
        surveys = []
        for site, files, words in ("a", PROJECT, ARGS), ("b", {**PROJECT, **changes}, args):
            folder = tmp_path / site
            write(folder, {name: text for name, text in files.items() if text})
            (folder / "corpus/link").symlink_to("../saves/a.pt")
            monkeypatch.chdir(folder)
            python = ["/venv/bin/python3"] * (site == "b")
            found = Surveyor([*python, f"{folder}/train.py", *words], f"{folder}/saves",
                             Began(began_s, began_s), differences.MENTIONED).found
            surveys.append(differences.decode(differences.encode(found)))
        return list(differences.between("ab", *surveys))
    return compare


@pytest.mark.parametrize("name", ["train.py", "models/layers.py", "a.yaml", "b.yaml", "init.pt",
                                  "conf/x/c.yaml", "vocab.txt", "corpus/0.txt"])
def test_an_input_that_differs_is_named(compare, name):
    text = differences.notice(compare({name: "2"}))
    assert f": {name.removesuffix('/0.txt')} differs between site a and site b" in text
    assert ";" not in text


@pytest.mark.parametrize("name", ["init.pt", "conf/x/c.yaml", "corpus/0.txt"])
def test_an_input_that_a_site_lacks_is_named(compare, name):
    text = differences.notice(compare({name: None, "corpus/.keep": "1"}))
    assert f"site a has {name}, which site b lacks" in text


def test_outputs_and_other_files_may_differ(compare):
    names = "old.txt results.json curves/0 cache/1 unused.py corpus/a.log corpus/.index".split()
    assert not differences.notice(compare({**dict.fromkeys(names, "2"), "conf/job.yaml":
                                           "viaduct: v1", "models/layers.py": "1\r\n"}))


def test_the_folder_is_not_compared(compare):
    assert compare({"saves/a.pt": "22", "saves/b.pt": "2"}) == []


def test_a_download_that_is_under_way_gets_no_notice(compare):
    assert not differences.notice(compare({"corpus/1.txt": "1"}, began_s=0))


@pytest.mark.parametrize("is_restart", [False, True])
@pytest.mark.parametrize("is_received", [False, True])
def test_only_what_the_program_may_have_written_is_excused(tmp_path, monkeypatch, is_restart,
                                                           is_received):
    monkeypatch.chdir(tmp_path)
    write(tmp_path, {"run/state/job": "1", "conf.json": "1", inputs.RECEIVED_FILE: "1"})
    os.utime("run/state/job", (1, 1))
    os.utime(inputs.RECEIVED_FILE, ns=(0, os.stat("conf.json").st_ctime_ns * is_received))
    found, = Surveyor(["train", "--config=conf.json"], "",
                      inputs.began(tmp_path / "run", is_restart), differences.READ).found.values()
    assert found.is_new == (is_restart and not is_received)


@pytest.mark.parametrize("text", "12")
def test_an_argument_may_have_another_path(compare, text):
    found = compare({"init.pt": None, "mnt/x.pt": text}, ["--init", "mnt/x.pt", *ARGS[:2]])
    assert [each.path for each in found] == ["init.pt"] * (text == "2")


@pytest.mark.parametrize(("words", "differs"), [
    ("train.py --data corpus --scale 1", False), ("train.py --data /mnt/c --scale 1", False),
    ("apptainer exec image python3 /run/train.py --data corpus --scale 1", False),
    ("train.py --data corpus --scale 4", True), ("train.py --data corpus --scale 1 --amp", True)])
def test_arguments_may_differ_only_in_paths(words, differs):
    a, b = (differences.decode(differences.encode({differences.ARGUMENTS: of_arguments(each)}))
            for each in (["train.py", "--data", "corpus", "--scale", "1"], words.split()))
    assert bool(differences.arguments_notice("ab", a, b)) == differs
    assert not differences.arguments_notice("ab", a, {})    # as from release 0.4.0


@pytest.mark.parametrize("name", ["stop-3.flag", "cache/done.txt"])
def test_only_a_fitting_error_blames_a_file(compare, name):
    found = compare({name: "1"}, began_s=0)
    assert f"site b has {name}, which site a" in differences.likely_cause(found, MISMATCH, "")
    assert name in differences.likely_cause(found, "AssertionError", f"assert exists('{name}')")
    assert not differences.likely_cause(found, "out of memory", 'File "train.py"')
    assert not differences.likely_cause([], MISMATCH, "")


def test_fuzzed_messages_are_refused_or_harmless():
    rng = random.Random(os.environ.get("VIADUCT_TEST_SEED", "1"))
    survey = {"a": differences.Found("a", "1", 2, False, "1 files", ["b"])}
    probe = probes.Probe("a", 1, 1, {"lr": "1"}, "a", 0.1, [1.0], [1.0, 2.0, 3.0, 4.0])
    odd = [b"", b"0", b"null", b"NaN", b"e999", b"[" * 2000, b"[]", b"{}", b'"', b"\0", b"\xff"]
    for good, decode, use in (
            (differences.encode(survey), differences.decode,
             lambda found: differences.notice(list(differences.between("ab", survey, found)))),
            (probes.encode(probe), probes.decode,
             lambda found: list(probes.notices("ab", probe, found))),
            (b"0123456789abcdef\0a/b\0<script>/c", missing.answer, len),
            (PROJECT["train.py"].encode(), bytes.decode,
             lambda text: [*mentions.in_file("a.py", text), *mentions.in_file("a.yaml", text),
                           *mentions.in_arguments(text.split())])):
        accepted = []
        for _ in range(2000):
            at = rng.randrange(len(good))
            with contextlib.suppress(ValueError):
                accepted.append(decode(good[:at] + rng.choice(odd) + good[at + rng.randrange(6):]))
        assert 0 < len(list(map(use, accepted))) < 2000
