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


def test_secrets_and_specs_stay(project):
    harmless = {"tokenizer.json": '{"secret": 35, "password":7, "password=": 8, "token": "a"}',
                "a.yaml": "pad_token: x\nhf_token: null\napi_key: ${env:KEY}\npassword:\nb: 1",
                "b.yaml": "use_auth_token: true\nsecret: ''\nhf_token: \"${HF_TOKEN:-}\"",
                "conf/c.py": "api_key = os.environ['KEY']"}
    texts = ["db:\n  password: 1234", '{"clientSecret":"x"}', "WANDB_API_KEY = 'x'", "hf_token: x",
             "access-token=x", "auth_token: x", '{"refresh_token":\n"x"}', "token: " + "x" * 20,
             'viaduct: "v1"', '{"viaduct":"v1"}', "viaduct:  'v1'"]
    write(project, ["kaggle.json", "token.json", "hf_token.json", "api_keys.yaml"])
    write(project, {**harmless, **{f"{i}.yaml": text for i, text in enumerate(texts)},
                    "conf/d.py": "api_key = 'x'"})
    assert sent(project) == sorted(harmless)


def test_a_link_is_judged_by_its_target_too(project):
    targets = ["../shared/a.json", "..data/a.json", "../.docker/config.json", "../token.json",
               "mine/a.json"]
    write(project, {".gitignore": "mine/", **dict.fromkeys(targets, "{}")})
    for i, target in enumerate(targets):
        (project / f"{i}.json").symlink_to(target)
    assert sent(project) == ["0.json", "1.json"]


def test_no_part_of_a_data_folder_travels(project):
    wanted = ["conf/a.json", "plain/a.json", "src/model/a.json"]
    write(project, {".gitignore": "images/\n__pycache__/"})
    write(project, [*wanted, "conf/a.png", "plain/__pycache__/a.pyc", "src/model/a.py",
                    "src/data/a.json", "src/data/a.bin", "data/dataset_dict.json",
                    "data/train/0.arrow", "ignored/meta.json", "ignored/x/images/0.json",
                    "linked/meta.json"])
    (project / "linked/train").symlink_to("../data/train")
    assert sent(project) == wanted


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
                    for name in ("a.json", "b.json", "code.py")])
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
