"""The rules for `via: ssh` that need no machine: the spec, fitness, and the relay's decisions."""
import errno
import json
import os
import subprocess
import sys
from types import SimpleNamespace

import harness
import pytest

from viaduct.machines import cargo, decisions, fitness, packages, provider, records, selection, ssh
from viaduct.machines.decisions import Action, Facts
from viaduct.machines.errors import Failed
from viaduct.machines.remote import prepare
from viaduct.machines.retirement import Retirement

LAB = {"name": "lab", "ranks": 1}
RENT = {"start": "up ${KEY} $VIADUCT_MACHINE", "release": "down $VIADUCT_MACHINE"}


def validate(folder, site, others=(LAB,), *words, **top):
    (folder / "train.py").touch()
    (folder / "job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "job", "parallel": "torchrun", "export": None,
        "worker": {"program": "train.py", "resume_args": []}, "checkpoint": {"folder": "out"},
        "sites": [*others, {"name": "cloud", "via": "ssh", **site}], **top}))
    return harness.viaduct("validate", folder / "job.yaml", *words)


@pytest.mark.parametrize("site", [
    {"host": "ubuntu@gpu.example.org"}, {"host": "ssh://root@[2001:db8::1]:2222"},
    {"host": ["a", "b"], "ranks": 2, "folder": "$SCRATCH/x", "setup": ". $HOME/env"},
    {"rent": RENT, "nodes": 2, "ranks": 2}, {"host": "gpu", "rent": {"release": "down"}}])
@pytest.mark.parametrize("first", [LAB, {"name": "hub", "ranks": 0}, {**LAB, "via": "slurm"}])
def test_a_right_spec_gets_no_warning(program, tmp_path, site, first):
    done = validate(tmp_path, site, [first])
    assert done.returncode == 0 and "warning" not in done.stderr, done.stderr


@pytest.mark.parametrize(("site", "words"), [
    ({}, "name the machine"),
    ({"host": "-oProxyCommand=x"}, "expected a host"),
    ({"host": "a@-b"}, "expected a host"),
    ({"host": "-p 22 gpu"}, "~/.ssh/config"),
    ({"host": "gpu;id"}, "expected a host"),
    ({"host": ""}, "expected a host"),
    ({"host": ["a", "a"], "ranks": 2}, "in the list twice"),
    ({"host": ["a", "b"]}, "need at least as many ranks"),
    ({"host": "a", "nodes": 2, "ranks": 2}, "`host`"),
    ({"host": "a", "rent": RENT}, "remove one of the two keys"),
    ({"rent": {"start": "up"}}, "'release' is missing"),
    ({"rent": {"start": "up", "release": ""}}, "the command is empty"),
    ({"host": [], "setup": "x"}, "your own spec"),
    ({"host": "a", "via": "local"}, "for sites with `via: ssh`"),
    ({"via": "join", "leave_when": "true"}, "viaduct join --leave-when")])
def test_a_wrong_site_is_named(program, tmp_path, site, words):
    done = validate(tmp_path, site)
    assert done.returncode == 2 and words in done.stderr, done.stderr


@pytest.mark.parametrize(("others", "top", "words"), [
    ([LAB], {"parallel": "script"}, "needs `parallel: torchrun`"),
    ([LAB, {"name": "second"}], {}, "Give site 'second' a gateway"),
    ([LAB, {"name": "edge", "via": "join"}], {}, "name that site in coordinator.door"),
    ([LAB], {"worker": {"program": "train.py", "env": {"PATH": "/usr/bin"}}}, "hide the Python"),
    ([LAB], {"export": {"prune": {}}}, "recovery run")])
def test_a_wrong_company_is_named(program, tmp_path, others, top, words):
    done = validate(tmp_path, {"host": "gpu"}, others, **top)
    assert done.returncode == 2 and words in done.stderr, done.stderr


@pytest.mark.parametrize(("host", "given"), [
    ("gpu", "gpu"), ("u@gpu:2222", "ssh://u@gpu:2222"), ("ssh://gpu:1", "ssh://gpu:1"),
    ("2001:db8::1", "2001:db8::1"), ("u@[2001:db8::1]:22", "ssh://u@[2001:db8::1]:22")])
def test_a_port_becomes_a_uri(host, given):
    assert ssh.destination(host) == given and ssh.HOST.fullmatch(host)


NEEDS = {"architecture": "x86_64", "glibc": (2, 35), "disk_bytes": 10**9, "gpus": 8,
         "may_use_gpus": True, "gets_our_torch": True, "cuda": "12.8"}
SURVEY = {"system": "Linux", "architecture": "x86_64", "glibc": "2.35", "root": "/home/u/v",
          "is_writable": True, "free_bytes": 10**9, "gpus": 8, "cuda": "12.2"}


@pytest.mark.parametrize(("needs", "survey", "words"), [
    ({}, {}, []),
    ({"cuda": "13.0", "gets_our_torch": False}, {}, []),
    ({"cuda": "13.0", "gpus": 0, "may_use_gpus": False}, {}, []),
    ({"gpus": 0}, {"gpus": 0, "cuda": None}, []),
    ({"glibc": (2, 4)}, {"glibc": "2.28"}, []),
    ({}, {"architecture": "aarch64"}, ["on aarch64"]),
    ({}, {"glibc": "2.31"}, ["glibc is 2.31"]),
    ({}, {"glibc": ""}, ["glibc is missing"]),
    ({"cuda": "13.0", "gpus": 0}, {}, ["supports CUDA 12.2"]),
    ({"cuda": None}, {}, ["not built for CUDA"]),
    ({}, {"root": "/my disk"}, ["has a space"]),
    ({}, {"free_bytes": 5 * 10**8, "gpus": 4}, ["500.0 MB free", "shows 4 GPUs"])])
def test_each_fault_of_a_machine_is_found(needs, survey, words):
    found = fitness.faults(fitness.Needs(**{**NEEDS, **needs}), {**SURVEY, **survey})
    assert len(found) == len(words) and all(word in text for word, (text, _) in zip(words, found))


@pytest.mark.parametrize(("facts", "action"), [
    (Facts(False, True, False), Action.START),
    (Facts(False, False, False), Action.WAIT),
    (Facts(True, True, False), Action.END),
    (Facts(True, True, True), Action.RETIRE),
    (Facts(False, False, True, idle_s=899), Action.ATTEND),
    (Facts(False, False, True, idle_s=901), Action.RETIRE),
    (Facts(False, True, True, silent_s=1e6), Action.ATTEND),
    (Facts(False, True, True, silent_s=301, patience_s=300), Action.RETIRE),
    (Facts(False, True, True, is_unfit=True), Action.RETIRE)])
def test_the_next_action(facts, action):
    assert decisions.decide(facts) is action


def test_a_save_is_safe_only_with_a_holder_that_answers():
    status = {"checkpoint": {"step": 9, "verified_sites": ["a", "b"],
                             "stores": [{"step": 6, "verified": False}]}}
    assert decisions.safe_step(status, 3, ["c"]) == 3
    assert decisions.safe_step(status, 3, ["b"]) == 9
    status["checkpoint"]["stores"] = [{"step": 9, "verified": True}]
    assert decisions.safe_step(status, 3, []) == 9


def test_only_an_endless_wait_for_another_site_makes_a_machine_idle():
    def waits(**site):
        return decisions.waits_for_others({"sites": [{"name": "edge", **site}]}, ["cloud"])

    assert waits(awaited=True, wait_seconds=None)
    assert not waits(awaited=True, wait_seconds=30) and not waits(awaited=False)
    assert not waits(name="cloud", awaited=True)


def test_own_packages_are_those_that_an_import_finds(tmp_path):
    for name in ("lib/pkg/__init__.py", "lib/pkg/table.csv", "lib/pkg/inner/code.py",
                 "lib/pkg/inner/private.py", "lib/space/part/__init__.py", "lib/space/rows.bin",
                 "lib/lone.py", "lib/sys.py", "lib/data/rows.bin", "work/src/near.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    for folder in "lib", "lib/pkg/inner":
        subprocess.run(["git", "init", "-q", tmp_path / folder], check=True)
    subprocess.run(["git", "update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},pkg/inner"],
                   cwd=tmp_path / "lib", check=True)
    (tmp_path / "lib/pkg/inner/.gitignore").write_text("private.py")
    start = SimpleNamespace(python=sys.executable, python_path=f"src:{tmp_path}/lib",
                            folder=tmp_path / "work")
    assert sorted(packages.take_inventory(start, False).own) == [
        "lone.py", "pkg/__init__.py", "pkg/inner/code.py", "pkg/table.csv",
        "space/part/__init__.py"]


@pytest.mark.parametrize(("name", "code"), [("models/base", 0), ("models", 2)])
def test_an_input_may_lie_in_the_folder_of_the_registry(program, tmp_path, name, code):
    (tmp_path / "models/base").mkdir(parents=True)
    (tmp_path / "models/base/config.json").touch()
    done = validate(tmp_path, {"host": "gpu"}, export={"registry": f"{tmp_path}/models"},
                    worker={"program": "train.py", "folder": str(tmp_path), "inputs": [name]})
    assert (done.returncode, "a registry" in done.stderr) == (code, bool(code)), done.stderr


def test_a_link_does_not_carry_the_key_among_the_inputs(tmp_path):
    (tmp_path / "data").mkdir()
    for name in "key", "rows":
        (tmp_path / name).touch()
        (tmp_path / "data" / name).symlink_to(f"../{name}")
    start = SimpleNamespace(folder=str(tmp_path), local=[], saves="", key="key", old_keys=[],
                            inputs=["data"])
    assert list(selection.input_names(start)) == ["data/rows"]


@pytest.mark.parametrize("is_large", [False, True])
def test_keys_and_local_paths_stay_whichever_way_leads_there(program, tmp_path, monkeypatch,
                                                             is_large):
    data, work = tmp_path / ("corpus" if is_large else "work/data"), tmp_path / "work"
    for name in "rows.csv", "privately.csv", "private/a.csv", "by-path.csv", "in-home/b.csv":
        (data / name).parent.mkdir(parents=True, exist_ok=True)
        (data / name).touch()
    subprocess.run(["age-keygen", "-o", data / "run.txt"], check=True, capture_output=True)
    if is_large:
        work.mkdir()
        (work / "data").symlink_to(data)
    monkeypatch.setenv("HOME", str(data))
    local, key = ["data/private", f"{data}/by-path.csv", "~/in-home"], f"{data}/run.txt"
    start = SimpleNamespace(folder=str(work), local=local, saves="", key=key, old_keys=[],
                            inputs=["data"])
    assert list(selection.input_names(start)) == ["data/privately.csv", "data/rows.csv"]

    (work / "train.py").touch()
    spec = {"viaduct": "v1", "name": "t", "parallel": "torchrun", "encryption": {"key": key},
            "coordinator": {"address": "127.0.0.1:7443", "listen": "127.0.0.1:7443"},
            "sites": [LAB, {"name": "edge", "via": "join", "ranks": 1}]}

    def plan(*inputs):
        worker = {"program": "train.py", "folder": str(work), "inputs": inputs, "local": local}
        (work / "job.yaml").write_text(json.dumps({**spec, "worker": worker}))
        return harness.viaduct("plan", work / "job.yaml", "--json")

    sent = json.loads(plan("data").stdout)["sent_files"]
    assert (sent["large"], sent["configuration"]) == (
        (["data"], []) if is_large else ([], ["data/privately.csv", "data/rows.csv"]))
    sent = json.loads(plan("data/private/a.csv", "data/run.txt").stdout)["sent_files"]
    assert sent["large"] == sent["configuration"] == []


def test_secrets_in_own_packages_stay(program, tmp_path):
    texts = {"hf_token.txt": "", "config.yaml": "api_key: abc", "cache/rows.csv": "",
             "id.pem": "-----BEGIN PRIVATE KEY-----", "model.yaml": "pad_token: x\napi_key: null",
             "secrets.py": ""}
    for name, text in texts.items():
        (tmp_path / "pkg" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "pkg" / name).write_text(text)
    start = SimpleNamespace(folder=str(tmp_path), local=["pkg/cache"], saves="", key="",
                            old_keys=[])
    found = {f"pkg/{name}": tmp_path for name in texts}
    assert list(selection.own_files(start, found, harness.ROOT / "libviaduct.so")) == [
        "pkg/model.yaml", "pkg/secrets.py"]


def test_each_start_sends_own_packages_as_its_ranks_import_them(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    texts = {"lib/used.py": "edited", "lib/table.csv": "old", "state/version": "1",
             f"state/versions/1/imported{tmp_path.resolve()}/lib/used.py": "imported"}
    for name, text in texts.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    def sent(start):
        files = [cargo.File.at(tmp_path / "lib", name) for name in ("table.csv", "used.py")]
        return [(file.folder / file.name).read_text()
                for file in cargo._frozen(files, tmp_path / "own" / start)]

    assert sent("a") == ["old", "imported"]
    (tmp_path / "lib/table.csv").write_text("new")
    assert (sent("a"), sent("b")) == (["old", "imported"], ["new", "imported"])


def test_a_new_start_keeps_what_the_program_wrote_among_its_inputs(tmp_path):
    cache, run, said = tmp_path / "cache/inputs", tmp_path / "run", []
    cache.mkdir(parents=True)
    (tmp_path / "build").mkdir()

    def start(*names):
        for name in names:      # as rsync does
            (cache / name).unlink(missing_ok=True)
            (cache / name).write_text("sent")
            os.utime(cache / name, (1, 1))
        ready = {"folder": str(run), "build": str(tmp_path / "build"), "python": None}
        prepare.settle(said.append, ready, str(cache.parent), list(names), [])

    start("read", "written", "dropped")
    start("read", "written", "dropped")
    assert not said
    os.utime(run / "inputs.json", (2, 2))
    for name in "written", "dropped", "made":
        (run / "work" / name).write_text("mine")
    (run / "work/cache").write_text("sent")     # the user's side has made the same file
    start("read", "written", "made", "cache")
    kept = [run / "work" / name for name in sorted(prepare.own_files(print, str(run), []))]
    assert [(path.name, path.read_text()) for path in kept] == [
        ("dropped", "mine"), ("made", "mine"), ("written", "mine")]
    assert (run / "work/written").read_text() == "sent" and len(said) == 1


@pytest.fixture
def book(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    found = records.Records()
    found.folder.mkdir(parents=True)
    found.take_over()
    return found


def test_a_start_command_has_a_time_limit(book, monkeypatch):
    monkeypatch.setattr(provider, "START_S", 0.2)
    machine = records.Machine("m", "cloud", "", "/", start="sleep 1000", release="true")
    provider.begin_start(book, machine, 1)
    provider.await_start(book, machine, lambda: None)
    with pytest.raises(Failed, match="has not ended within"):
        provider.started_hosts(book, machine, 1)


def test_a_full_disk_and_the_python_of_conda_prevent_no_release(book, monkeypatch, tmp_path):
    def refuse(path):
        raise OSError(errno.ENOSPC, "full")

    machine = records.Machine("m", "cloud", "", str(tmp_path), ["gpu"], release="mkdir released")
    book.store(machine)
    monkeypatch.setattr(records, "sync", refuse)
    monkeypatch.delattr("os.memfd_create", raising=False)
    assert Retirement(book, None, machine, lambda: None, print, list).attempt(0)
    assert (tmp_path / "released").exists()
    assert [path.name for path in book.folder.iterdir()] == ["id"]
