"""The configuration files that a joining site gets, as `viaduct plan` lists them."""
import itertools
import json
import os
import random
import subprocess

import harness
import pytest
from world.trees import write

SPEC = {"viaduct": "v1", "name": "a", "parallel": "torchrun", "export": None,
        "worker": {"program": "train.py"}, "coordinator": {"door": "a"},
        "sites": [{"name": "a", "door": "127.0.0.1:7700"}, {"name": "b", "via": "join"}]}


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    write(tmp_path / "project", {"train.py": ""})
    return tmp_path / "project"


def plan(project, *words, **keys):
    (project / "job.yaml").write_text(json.dumps({**SPEC, **keys}))
    return subprocess.check_output([harness.PROGRAM, "plan", "job.yaml", *words], cwd=project,
                                   text=True)


def sent(project, **keys):
    return sorted(json.loads(plan(project, "--json", **keys))["sent_files"]["configuration"])


def test_the_rule(project):
    wanted = ["a.yaml", "conf/data/b.json", "models/c.toml"]
    write(project, [*wanted, ".d.json", ".hydra/d.yaml", "d.txt", "out/config.json", "venv/d.json",
                    "venv/pyvenv.cfg", "run/state/job", "run/report.json", "Secrets.yaml",
                    "data/small.json", "ignored.yaml"])
    large = " " * ((1 << 20) + 1)
    write(project, {"data/large.json": large, "conf/large.json": large, ".gitignore": "ign*",
                    "account.json": "-----BEGIN PRIVATE KEY-----"})
    (project / "link.json").symlink_to("out/config.json")
    os.mkfifo(project / "pipe.json")
    assert sent(project, checkpoint={"folder": "./out/"}) == wanted
    assert "code: train.py\n  configuration: conf/data/b.json, a.yaml" in plan(project)
    assert "joining site" not in plan(project, sites=SPEC["sites"][:1])


def test_a_command_gets_only_what_is_named_or_in_a_folder_of_configuration(project):
    write(project, ["x/a.yaml", "b.json", "c.json", "configs/base.py", "../d.json", ".e/e.json"])
    args = ["train.py", "./x/a.yaml", "--b=b.json", "../d.json", ".e/e.json", f"{project}/c.json"]
    assert sent(project, worker={"program": "sh", "args": args}) == [
        "b.json", "configs/base.py", "train.py", "x/a.yaml"]


def test_a_subfolder_that_does_not_fit_stays_whole(project):
    write(project, ["a.json", "z/a.json", *(f"many/{i % 2}/{i}.json" for i in range(1001))])
    write(project, {f"large/{i}.json": " " * (1 << 20) for i in range(4)})
    assert sent(project) == ["a.json", "z/a.json"]


@pytest.mark.parametrize(("keys", "wanted"), [({}, ["a.json"]), ({"residency": ["a"]}, [])])
def test_nothing_travels_beside_restricted_data(project, keys, wanted):
    write(project, ["a.json"])
    sources = [{"name": "one", "share": 0.5, **keys}, {"name": "web", "share": 0.5}]
    assert sent(project, parallel="script", data={"sources": sources}) == wanted


def test_drawn_patterns_ignore_what_git_ignores(project):
    rng, top = random.Random(os.environ.get("VIADUCT_TEST_SEED", "1")), project.parent
    subprocess.run(["git", "init", "-q", top], check=True)
    write(top, {".gitconfig": "[core]\n\texcludesFile = ~/.mine\n"})
    write(project, ["/".join([*folders, name]) for depth in range(3)
                    for folders in itertools.product("ab", repeat=depth)
                    for name in ("a.json", "b.json")])
    parts = ["a", "b", "*", "**", "?", "a.json", "[!a].json", "b*", "project", "\\a"]
    for _ in range(80):
        lists = {name: "".join(
            rng.choice(["", "", "!", "/", "#", "!/"])
            + "/".join(rng.choices(parts, k=rng.randint(1, 3)))
            + rng.choice(["\n", "/\n", " \n", "\r\n"]) for _ in range(rng.randrange(3)))
            for name in (".mine", ".git/info/exclude", ".gitignore", "project/.gitignore",
                         "project/a/.gitignore")}
        write(top, lists)
        assert sent(project) == subprocess.check_output(
            ["git", "ls-files", "-o", "--exclude-standard", "*.json"], cwd=project,
            text=True).split(), lists
