"""The rules by which the sites compare files and arguments. test_equal_runs.py has whole runs."""
import contextlib
import os
import random
import subprocess
import sys
import time

import pytest
from torchrun.trees import write

from viaduct.common import traces
from viaduct.torchrun.entry import preload
from viaduct.torchrun.equal import arguments, differences, listings, probes, trace
from viaduct.torchrun.equal.digests import Digests
from viaduct.torchrun.equal.disk import Disk
from viaduct.torchrun.equal.places import CACHE, IGNORED, INPUT, Places, existing
from viaduct.torchrun.folder.program import missing
from viaduct.torchrun.version.pinned import Pins

DIGESTS = Digests(b"key")


@pytest.fixture
def places(tmp_path, monkeypatch):
    def places(site, command, **environ):
        write(tmp_path / site, ["data/x", "mnt/x", "src/train.py"])
        monkeypatch.chdir(tmp_path / site)
        monkeypatch.setenv("HOME", f"/home/{site}")
        return Places(command.split(), "out", ["mine"], environ)
    return places


@pytest.mark.parametrize(("path", "kind"), [
    *((path, INPUT) for path in ["data/x", "cache/x", "run/x", ".data/x", "/mnt/x", "/tmp/named/x",
                                 "/home/a/data/x", "/opt/ml/input/x"]),
    *((path, CACHE) for path in ["/tmp/x", "/dev/shm/x", "/home/a/.cache/huggingface/x", "/hf/x",
                                 ".cache/x", "/c/x"]),
    *((path, IGNORED) for path in ["/etc/hosts", "/usr/share/x", "/home/a/.aws/config", "out/x",
                                   "/home/a/.bashrc", "mine/x", "mine", ".env", ".git/HEAD",
                                   "/opt/conda/lib/python3.9/os.py", "/tmp/torchinductor_a/x",
                                   "/var/lib/sss/mc/passwd", "wandb/settings",
                                   "mnt/x"])])
def test_the_place_of_a_file_decides_what_a_difference_means(places, path, kind):
    own = places("a", "src/train.py /tmp/named --resume out/x --tmp /tmp --cache_dir /c "
                 "--tokenizer data/x --token_file mnt/x", HF_HOME="/hf")
    assert own.kind(os.path.abspath(path)) == kind


@pytest.mark.parametrize(("path", "wanted"), [
    ("mnt/x", "a/data/x"), ("other/x", "a/other/x"), ("../near/x", "near/x"), ("/srv/x", "/srv/x"),
    ("/home/b/x", "/home/a/x"), ("/copy/util.py", "a/src/util.py"), ("out/x", "a/out/x"),
    ("/there/lib/x.py", "/here/lib/x.py")])
def test_a_path_has_its_counterpart_at_another_site(places, tmp_path, path, wanted):
    roots = places("a", "src/train.py --data data", PYTHONPATH="/here/lib").roots
    own = places("b", "/venv/python3 /copy/train.py --data=mnt", PYTHONPATH="/other:/there/lib")
    paths = own.at(roots, os.path.abspath(path), not os.path.isabs(path))
    assert existing(paths, bool) == [str(tmp_path / wanted)]


@pytest.mark.parametrize(("words", "options"), [
    ("train.py --amp --scale=1 --model org/m --data mnt", []),
    ("apptainer exec image python3 /run/train.py --model org/m --scale 1 --amp", []),
    ("train.py --data /not/yet --model org/m --scale 1 --amp --init mnt/*.pt", []),
    ("train.py --data s3://bucket/x --model org/m --scale 1 --amp", []),
    ("train.py --data data --model org/m --scale 1 --amp --config mnt/b.yaml", ["--config"]),
    ("train.py --data data --model org/n --scale 1 --amp", ["--model"]),
    ("train.py --data data --model org/m --amp", ["--scale"]),
    ("train.py --data data --model org/m --scale 1", ["--amp"]),
    ("train.py --data data --model org/m --scale 1 --amp lr=-1", ["lr"])])
def test_arguments_may_differ_only_in_paths(places, words, options):
    a, b = ({name: arguments.word_for(value) if name in each.path_values else DIGESTS.of_text(value)
             for name, value in each.values.items()}
            for each in (places("a", "train.py --data data --model org/m --scale 1 --amp"),
                         places("b", words)))
    assert sorted({option for own, other in ((a, b), (b, a)) for option in arguments.differing(
        own, {DIGESTS.of_text(name): value for name, value in other.items()}, DIGESTS.of_text)
    }) == options


@pytest.mark.parametrize(("other", "verdict"), [
    ({}, differences.STOP), ({"written_ns": 5}, differences.STOP),
    ({"written_ns": 15}, differences.WATCH), ({"is_open": True}, differences.LATER),
    ({"replaced_ns": 5}, differences.STOP), ({"replaced_ns": 15}, differences.WATCH),
    ({"is_edited": True}, differences.NOTHING),
    ({"is_edited": True, "has_read": True}, differences.STOP)])
def test_a_change_at_the_other_site_counts_only_if_a_read_follows(other, verdict):
    side = differences.Side("x", INPUT, 1, False, 0, False, False)
    assert differences.of_read(side._replace(has_read=True), side._replace(**other), 10,
                               False) == verdict


@pytest.mark.parametrize(("names", "verdict"), [
    (("mnt/train.bin", "data/train.bin"), differences.STOP),
    (("b.yaml", "a.yaml"), differences.STOP),
    (("part1.bin", "part0.bin"), differences.INFORMATION)])
def test_an_override_may_name_another_shard(names, verdict):
    own, other = (differences.Side(name, INPUT, 1, True, 0, False, False) for name in names)
    assert differences.of_read(own, other, 10, False) == verdict


def test_the_look_ahead_stays_below_listed_folders_and_shows_no_name(places, tmp_path):
    source = listings.Source(places("a", "train.py"), DIGESTS)
    write(tmp_path, ["a/data/cats/1", "a/data/dogs/1", "private/plans/1"])
    assert source.orders(1, [f"{tmp_path}/a", ""], True)[1] == {}
    source.orders(1, [f"{tmp_path}/a/data", ""], False)
    assert source.orders(1, [f"{tmp_path}/a/data/cats", ""], True)[1] == {
        DIGESTS.of_text(f"{tmp_path}/a/data/dogs"): [DIGESTS.of_text("1")]}


def test_an_empty_entry_of_worker_local_leaves_nothing_out(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert Places(["train.py"], None, [""], {}).kind(str(tmp_path / "data/x")) == INPUT


def test_a_digest_depends_on_the_key(tmp_path):
    write(tmp_path, {"small": "1", "large": "1" * (2 << 20)})
    for path in map(str, tmp_path.iterdir()):
        assert DIGESTS.of_file(path, 0) == Digests(b"key").of_file(path, 0)
        assert DIGESTS.of_file(path, 0) != Digests(b"other").of_file(path, 0)


def test_entries_that_rank_0_lacks_follow_by_name():
    order = [DIGESTS.of_text(name) for name in "cxa"]
    assert listings.places_of([b"a", b"e", b".", b"c", b"d"], order, DIGESTS.of_bytes) == (
        [2, 4, 0, 1, 3], False)


def test_the_library_records_each_path_once(tmp_path):
    given = []
    files = traces.in_folder(str(tmp_path / "reads"))
    own = trace.Trace(files, given.append)
    long = "/".join(["x" * 200] * 3)
    write(tmp_path, ["a", long])
    env = files.variables

    def records(code):
        subprocess.run([sys.executable, "-S", "-c", code], cwd=tmp_path, check=True,
                       env={**env, **preload.variables(env)})
        given.clear()
        own.pump()
        return [(use, os.path.relpath(path, tmp_path), is_relative)
                for use, _, path, is_relative, _ in trace.decode("".join(given))
                if path.startswith(f"{tmp_path}/") and "venv" not in path]

    assert records(f"import os; open('a'), open('.//a'), open('{tmp_path}/{long}', 'r+'), "
                   "open('b', 'w'), os.path.exists('c'), os.access('d', 0)") == [
        ("r", "a", True), ("u", long, False), ("r", long, False), ("w", "b", True),
        ("m", "c", True), ("m", "d", True)]
    assert records("open('a')") == []
    write(tmp_path, {"a": "another"})
    assert records("open('a'), open('a')") == [("r", "a", True)]
    assert f",{trace.stamp_of(str(tmp_path / 'a'))} {tmp_path}/a" in "".join(given)
    assert records("try: open('c')\nexcept OSError: pass") == [("f", "c", True)]
    own.watch([f"{tmp_path}/a"])
    assert [len(records(code)) for code in ("", "", "open('a')")] == [1, 0, 1]


@pytest.mark.parametrize(("code", "verdict"), [
    ("import linecache; linecache.getline('model.py', 1)", differences.NOTHING),
    ("import model; del sys.modules['model']; import model", differences.STOP)])
def test_an_edited_module_counts_only_if_it_is_imported_again(places, tmp_path, code, verdict):
    own = places("a", "src/train.py")
    write(tmp_path / "a", {"model.py": "x = 1"})
    files = traces.in_folder(str(tmp_path / "reads"))
    disk = Disk(own, Pins({}, {}), str(tmp_path / "written"), files.began_ns)
    for text, each in (None, "import model"), ("x = 22", code):
        if text:
            time.sleep(0.05)    # a file's times come from a coarse clock
            write(tmp_path / "a", {"model.py": text})
        subprocess.run([sys.executable, "-S", "-c", f"import sys; {each}"], check=True,
                       env={**files.variables, **preload.variables(files.variables)})
    trace.Trace(files, lambda records: disk.take(0, records)).pump()
    edited, _ = disk.side(str(tmp_path / "a/model.py"))
    other = differences.Side("model.py", INPUT, 5, True, 0, False, False)
    assert differences.of_read(other, edited, time.time_ns(), is_first_site=False) == verdict


def test_fuzzed_messages_are_refused_or_harmless():
    rng = random.Random(os.environ.get("VIADUCT_TEST_SEED", "1"))
    probe = probes.Probe("a", 1, 1, {"lr": "1"}, "a", 0.1, [1.0], [1.0, 2.0, 3.0, 4.0])
    odd = [b"", b"0", b"null", b"NaN", b"e999", b"[" * 2000, b"[]", b"{}", b'"', b"\0", b"\xff"]
    own = Places(["train.py"], None, [], {})
    sorter = listings.Sorter(own, DIGESTS, own.roots, lambda *_: ([], {}))

    def nonempty(found):
        if not found:
            raise ValueError
        return found

    for good, decode, use in (
            (b"R 12,3 /data/__pycache__/a.cpython-39.pyc\0",
             lambda data: nonempty(list(trace.decode(os.fsdecode(data)))),
             lambda found: own.at(own.roots, *found[0][2:4]) + [own.kind(found[0][2])]),
            (b"R/data\0b\0a\0", lambda data: nonempty(sorter.answer(data)), len),
            (probes.encode(probe), probes.decode,
             lambda found: list(probes.notices("ab", probe, found))),
            (b"0123456789abcdef\0a/b\0<script>/c", missing.answer, len)):
        accepted = []
        for _ in range(2000):
            at = rng.randrange(len(good))
            with contextlib.suppress(ValueError):
                accepted.append(decode(good[:at] + rng.choice(odd) + good[at + rng.randrange(6):]))
        assert 0 < len(list(map(use, accepted))) < 2000
