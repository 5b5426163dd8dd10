"""The files that a joining site gets, as `viaduct plan` lists them."""
import json
import os
import shutil
import subprocess
import sys

import harness
import pytest
from torchrun.runs import World
from torchrun.test_versions import PROGRAM, Steered
from torchrun.trees import write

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
    lists = json.loads(plan(project, "--json", **keys))["sent_files"]
    return sorted({*lists["code"], *lists["configuration"]} - {"train.py"})


def track(project, *names):
    subprocess.run(["git", "init", "-q"], cwd=project, check=True)
    subprocess.run(["git", "add", "-f", *names], cwd=project, check=True)


def worker(*args, program="train.py", **keys):
    return {"program": program, "args": args, **keys}


UNUSED = {"keys.py": "KEY = 1", "warehouse.yaml": "a: 1", "patients.json": "[]",
          "pkg/unused.py": "", "configs/database.yaml": "", "data/records.json": "[]"}

# The text of train.py, its arguments, and the files that it uses.
PROGRAMS = {
    "no file": ('"""Needs warehouse.yaml.\nimport keys\n"""\n# import keys\n'
                'print("see patients.json", "keys.txt", "keys", "other/patients.json", "data")', [],
                {}),
    "words that merely match": (
        'join(home, ".docker", "x", "patients.json"); Path.home() / "warehouse.yaml"\n'
        'open("~/patients.json"); join(os.environ["HOME"], "patients.json"); Path("configs")\n'
        'os.environ.get("database"); table["warehouse"]; name.endswith(".yaml")', [], {}),
    "strings that nothing reads": (
        'SKIP = ["patients.json", "keys.py"]\nif name == "warehouse.yaml": print("keys.py")\n'
        'json.dump(rows, open("patients.json", "w")); Path("warehouse.yaml").write_text(text)\n'
        'target = "data/records.json"\nwith open(target, mode="a") as f: save(x, "keys.py")\n'
        'cfg = load(open(f"configs/{size}.yaml"))["database"]; run(cfg["database"])\n'
        'import_module(args.model); os.remove("patients.json"); table["keys"] = "keys"',
        ["small", "--out", "patients.json", "save=warehouse.yaml"], {"configs/small.yaml": ""}),
    "strings that reach a read": (
        'ROOT = HERE / "sets"\nNAME: str = "a.json"\npath = f"{ROOT}/{NAME}"\n'
        'def labels(file="b.json"):\n  with open(file) as f: print(open(path).read())\n'
        'labels("c.json"); parser.add_argument("--word-list", default="d.json")\n'
        'class Rows:\n  def __init__(self, at): self.at = at\n  def all(self): self.at.open()\n'
        'Rows("e.json"); np.load(args.word_list); Arguments(deepspeed="f.json")\n'
        'def place(): return "g.ini"\nfor each in ["h.json", place()]: Path(each).read_text()\n'
        'command = [sys.executable]; command.append("i.py"); subprocess.check_output(command)\n'
        'print((HERE / "j.toml").resolve().read_text(), "patients.json")', [],
        dict.fromkeys(["sets/a.json", "b.json", "c.json", "d.json", "e.json", "f.json", "g.ini",
                       "h.json", "i.py", "j.toml"], "")),
    "after such words": ('p = Path.home()\nopen("a.json"); load(getenv("B", "b.json"))', [],
                         {"a.json": "", "b.json": ""}),
    "namesake": ('Path(__file__).with_suffix(".yaml").open()\nimport pkg.a', [],
                 {"train.yaml": "", "pkg/a.py": "open(__file__.replace('.py', '.json'))",
                  "pkg/a.json": ""}),
    "stem in an argument": ("open(name + '.toml')", ["--name=a"], {"a.toml": ""}),
    "imports": ("import a as b, pkg.c\ndef late():\n\tfrom pkg import (d,  # keys\n e as keys)\n"
                "if b: from \\\r\n space.f import *", [],
                {"a.py": "\ufeffimport g", "g.py": "", "pkg/__init__.py": "__all__ = ['h']",
                 "pkg/c.py": "from . import i", "pkg/d.py": "from.sub.j import k", "pkg/e.py": "",
                 "pkg/h.py": "", "pkg/i.py": "", "pkg/sub/j.py": "from ..l import m",
                 "pkg/l.py": "", "space/f.py": ""}),
    "path": ("sys.path.append(os.path.join(HERE, 'lib'))\nimport a", [], {"lib/a.py": ""}),
    "computed module": ("importlib.import_module(f'pkg.{name}')", ["--model=a"], {"pkg/a.py": ""}),
    "computed package": ("__import__(NAME := 'a')", [], {"a/__init__.py": ""}),
    "registry": ("import models", [],
                 {"models/__init__.py": "pkgutil.iter_modules(__path__)", "models/a.py": "",
                  "models/b/__init__.py": ""}),
    "strings": ("open(HERE + '/a.json'); open(Path(__file__).parent / 'sets' / 'b.toml')\n"
                "exec(open('c.py').read()); open('my file.ini'); os.system('python3 e.py')", [],
                {"a.json": "", "sets/b.toml": "", "c.py": "import d", "d.py": "",
                 "my file.ini": "", "e.py": ""}),
    "computed file": ("open(f'configs/{size}.json'); open(f'tasks/{task}.yaml')", ["small", "a"],
                      {"configs/small.json": "", "tasks/a.yaml": ""}),
    "pattern": ("glob('conf/*.json')", [], {"conf/a.json": ""}),
    "settings name more": ("", ["--config=./x/a.yaml"],
                           {"x/a.yaml": "base: ../b.yaml\nclass: pkg.net.Net  # warehouse.yaml\n"
                                        "output: patients.json",
                            "b.yaml": "", "pkg/net.py": "class Net: pass"}),
    "hydra": ("import hydra\n@hydra.main(config_path='configs', config_name='config')", [],
              {"configs/config.yaml": "defaults:\n- model: a",
               "configs/model/a.yaml": "_target_: pkg.a.build",
               "pkg/a.py": "def build(): pass"}),
    "hydra beside the script": ("import hydra\n@hydra.main('.', 'main')", ["db=b"],
                                {"main.yaml": "defaults:\n- model: a", "model/a.yaml": "",
                                 "db/b.yaml": ""}),
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_only_what_the_program_uses_travels(project, name):
    text, args, used = PROGRAMS[name]
    write(project, {**UNUSED, **used, "train.py": text})
    assert sent(project, worker=worker(*args)) == sorted(used)


@pytest.mark.parametrize("keys", [
    worker("-m", "pkg", program="python3", env={"PYTHONPATH": "lib:/elsewhere"}),
    worker("-c", "cd lib && python3 -m pkg", program="sh"), worker(program="./run.sh")])
def test_a_command_gets_its_modules(project, keys):
    used = {"lib/pkg/__init__.py": "", "lib/pkg/__main__.py": "from pkg.a import b",
            "lib/pkg/a.py": "open('a.json')", "lib/pkg/a.json": ""}
    write(project, {**UNUSED, **used, "lib/pkg/unused.py": "",
                    "run.sh": '#!/bin/sh\n# keys.py\necho "keys.py"; rm -f warehouse.yaml\n'
                              'PYTHONPATH="$PWD/lib" python3 -m pkg > patients.json'})
    (project / "run.sh").chmod(0o700)
    assert [name for name in sent(project, worker=keys) if name != "run.sh"] == sorted(used)
    track(project, "lib/pkg/unused.py")
    assert "lib/pkg/unused.py" in sent(project, worker=keys)


def test_a_package_that_does_not_fit_stays_whole(project):
    write(project, {"pkg/__init__.py": "from . import a", "pkg/a.py": "#" * (4 << 20),
                    "pkg/b.py": ""})
    track(project, "pkg")
    keys = worker("-m", "pkg", program="python3")
    assert sent(project, worker=keys) == []
    assert "pkg/a.py (it exceeds a limit)" in plan(project, worker=keys)


def test_tracked_code_and_configuration_travel(project):
    wanted = ["a.py", "b/c.yaml", "d.sh"]
    write(project, {**UNUSED, **dict.fromkeys(wanted, "import keys"), "e.txt": "", ".f.json": "",
                    "out/config.json": "", "run/state/job": "", "run/g.json": "",
                    "samples/0.json": "", "samples/1.json": " " * ((1 << 20) + 1),
                    "account.json": "-----BEGIN PRIVATE KEY-----", "other.yaml": "viaduct: 'v1'"})
    write(project, [f"many/{i % 2}/{i}.json" for i in range(1001)])
    (project / "link.json").symlink_to("patients.json")
    track(project, *wanted, "e.txt", ".f.json", "out", "run", "samples", "account.json", "many",
          "other.yaml", "link.json")
    assert sent(project, checkpoint={"folder": "./out/"}) == wanted
    assert "joining site" not in plan(project, sites=SPEC["sites"][:1])


@pytest.mark.parametrize("has_repository", [False, True])
def test_an_ignored_file_travels_only_as_an_import_or_an_input(project, has_repository):
    write(project, {"train.py": "import made\nopen('a.yaml'); open('mine.yaml'); open('link.yaml')",
                    ".gitignore": "m*\na*\n!a.yaml", "a.yaml": "", "made.py": "", "mine.yaml": ""})
    (project / "link.yaml").symlink_to("mine.yaml")
    if has_repository:
        track(project, "train.py")
    assert sent(project) == ["a.yaml", "made.py"]
    assert "mine.yaml (git ignores it)" in plan(project)
    assert "mine.yaml" in sent(project, worker=worker(inputs=["mine.yaml"]))
    assert "mine.yaml" not in sent(project, worker=worker("--config=./mine.yaml"))


def test_an_ignored_file_stays_although_git_tracks_it(project):
    private = ["read.yaml", "unread.json", "named.toml", "own/a.yaml", "own/b.sh"]
    write(project, {**dict.fromkeys([*private, "a.yaml", "own/c.py"], ""),
                    "train.py": "open('read.yaml'); Rows('named.toml')",
                    ".gitignore": "*read.*\nnamed.toml\nown/"})
    track(project, ".")
    assert sent(project) == ["a.yaml", "own/c.py"]
    assert "read.yaml (git ignores it)" in plan(project)
    assert sent(project, worker=worker(inputs=private)) == sorted([*private, "a.yaml", "own/c.py"])


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_copy_of_the_script_passes_its_files_on_from_an_ignored_folder(project, is_copy):
    write(project, {".gitignore": "join/", "join/script/train.py": "open('a.yaml')",
                    "join/script/a.yaml": "", "join/script/b.yaml": "",
                    "join/script/.viaduct-received": f"{'0' * 64}  a.yaml\n{'0' * 64}  b.yaml\n"})
    write(project, {"join/script/.viaduct-code": f"{'0' * 64}  train.py\n"} if is_copy else {})
    track(project, ".gitignore")
    keys = worker(program="join/script/train.py")
    assert sent(project, worker=keys) == ["a.yaml", "b.yaml"] * is_copy


@pytest.mark.parametrize("has_repository", [False, True])
def test_git_is_asked_once_for_all_files(project, monkeypatch, has_repository):
    names = [f"conf/{i}.yaml" for i in range(200)]
    write(project, {**dict.fromkeys(names, ""), ".gitignore": "?.yaml",
                    "train.py": "glob('conf/*.yaml')",
                    "../bin/git": f'#!/bin/sh\necho >>~/calls\nexec {shutil.which("git")} "$@"'})
    if has_repository:
        track(project, "train.py")
    (project / "../bin/git").chmod(0o700)
    monkeypatch.setenv("PATH", f"{project.parent}/bin:{os.environ['PATH']}")
    assert sent(project) == sorted(names[10:])
    assert (project / "../calls").read_text() == "\n" * 2


@pytest.mark.parametrize("mode", ["torchrun", "script"])
def test_a_run_with_a_joined_site_needs_an_answer_of_git(project, mode):
    write(project, {".git": "damaged"})
    assert "git has failed" in plan(project, parallel=mode)
    for _ in range(2):
        done = subprocess.run([harness.PROGRAM, "run", "job.yaml", "--dir", "run"], cwd=project,
                              env=harness.environment(), capture_output=True, text=True,
                              check=False, timeout=harness.TIMEOUT_S)
        assert done.returncode == 6 and "run `git status` there" in done.stderr, done.stderr


def test_without_git_only_the_script_and_its_modules_travel(project, monkeypatch):
    write(project, {".gitignore": "", "a.yaml": "", "a.py": "", "train.py": "import a"})
    (project / "python3").symlink_to(sys.executable)
    monkeypatch.setenv("PATH", str(project))
    for lacks_git in False, True:
        keys = worker(*["a.yaml"] * lacks_git)
        assert ("git is not on the PATH; install it" in plan(project, worker=keys)) == lacks_git
        for verb in "validate", "doctor":
            said = subprocess.run([harness.PROGRAM, verb, "job.yaml"], cwd=project, text=True,
                                  env={**harness.environment(), "PATH": str(project)},
                                  capture_output=True, check=False)
            assert ("only git can say" in said.stdout + said.stderr) == lacks_git, said
        if not lacks_git:
            assert sent(project) == ["a.py"]
            (project / "train.py").write_text("")


def test_a_file_with_a_secret_travels_only_as_an_input(project):
    held = {"a.yaml": "base: plain.yaml\ndb:\n  password: x1", "b.json": '{"apiKey":\n"x1"}',
            "c.toml": 'url = "postgres://me:x1@db/rows"', "d.sh": "export HF_TOKEN=x1",
            "e.ini": "token = " + "x" * 20}
    plain = {"plain.yaml": "password: ${oc.env:A}\napi_key: null\ntoken: word\nsecret: ''\n"
                           "urls: [http://db:80/a@b, 'postgres://me:${A}@db']",
             "words.json": json.dumps({**{f"w{i}": i for i in range(3595)}, "secret": 3595}),
             "f.sh": "export HF_TOKEN=$1"}
    write(project, {**held, **plain, "train.py": "open('b.json'); open('words.json')"})
    track(project, "c.toml", "d.sh", "e.ini", "f.sh")
    assert sent(project, worker=worker("--config=a.yaml")) == sorted(plain)
    assert "b.json (it seems to hold a secret" in plan(project)
    assert sent(project, worker=worker(inputs=list(held))) == sorted({**held, **plain})


def test_short_names_and_numbers_are_secrets_but_ordinary_keys_are_none(project):
    connection = '"Server=db;Uid=ana;Pwd=hunter2;"'
    held = {"a.json": '{"password":123456}', "b.yaml": "pwd: x1", "c.yaml": "db_pass: x1",
            "d.toml": "wandb_key = 'x1'", "e.json": f'{{"db": {connection}}}',
            "f.py": f"connect({connection})", "g.json": '{"dbPwd": "12"}',
            "l.sh": "HF_KEY=hf_" + "x" * 34}
    plain = {"h.yaml": "pad_token: pad\ntext_key: text\nlabel_key: y\nnum_pass: 2\nbypass: all\n"
                       "max_tokens: 512\npassword: null\npwd: /data\nwandb_key: ${oc.env:KEY}",
             "i.json": '{"B-PASSWORD": 12, "max_tokens": 4096, "password": null, "pwd": "."}',
             "j.sh": 'pwd=`pwd`; PWD=$(pwd); echo "pwd: $PWD"',
             "k.py": 'a=1;pwd=getenv("PWD")\nconnect(f"Uid=ana;Pwd={word};", pwd=word)',
             "m.py": 'hf_key = "model.embed_tokens.weight"'}
    write(project, {**held, **plain, "run.sh": "#!/bin/sh"})
    (project / "run.sh").chmod(0o700)
    track(project, ".")
    assert sent(project, worker=worker(program="./run.sh")) == [*plain, "run.sh"]


@pytest.mark.parametrize("text, ignored", [("API_KEY = 'x1'", ""), ("KEY = 'x1'", "own.py")])
def test_a_private_module_keeps_its_package_at_home(project, text, ignored):
    files = {"pkg/__init__.py": "", "pkg/train.py": "from . import own", "pkg/own.py": text}
    write(project, {**files, ".gitignore": ignored})
    keys = worker("-m", "pkg.train", program="python3")
    assert sent(project, worker=keys) == []
    assert "pkg/train.py (another module of its package stays)" in plan(project, worker=keys)
    assert sent(project, worker={**keys, "inputs": ["pkg/own.py"]}) == sorted(files)


def test_a_mere_word_sends_only_a_tracked_file(project):
    write(project, {"train.py": "import hydra\n@hydra.main('../conf')\nRows('a.json')",
                    "a.json": ""})
    assert "a.json (the program names it, but does not seem to read it)" in plan(project)
    write(project, {"src/train.py": (project / "train.py").read_text(), "conf/db/a.yaml": "",
                    "conf/db/mine.yaml": ""})
    track(project, "a.json", "conf/db/a.yaml")
    assert sent(project) == ["a.json", "conf/db/a.yaml"]
    assert sent(project, worker=worker(program="src/train.py")) == ["conf/db/a.yaml"]


@pytest.mark.parametrize("name, beside, travels", [
    ("coco/annotations/a.json", "coco/images/0.jpg", False),
    ("data/a.json", "data/images/0.jpg", False), ("data/a.json", "data/large.json", False),
    ("data/a.json", "data/more/b.yaml", True), ("src/assets/a.json", "src/images/0.jpg", True)])
def test_labels_stay_with_their_data(project, name, beside, travels):
    write(project, {"train.py": f"open('{name}')", name: "", "src/pkg/a.py": "",
                    beside: " " * ((1 << 20) + 1) * ("large" in beside)})
    assert sent(project) == [name] * travels
    assert (f"{name} (it lies among data)" in plan(project)) != travels
    assert sent(project, worker=worker(inputs=[name])) == [name]


def test_a_credential_travels_only_as_an_input(project):
    names = ["kaggle.json", "secrets.yaml", "hf_token.json", "link.yaml", "credentials.py",
             "token.json", "cluster.yaml"]
    write(project, {**dict.fromkeys(names, ""), "added_tokens.json": "",
                    "train.py": f"load({names})\nopen('added_tokens.json')"})
    write(project, ["../.kube/config"])
    for link, target in ("link.yaml", "secrets.yaml"), ("cluster.yaml", "../.kube/config"):
        (project / link).unlink()
        (project / link).symlink_to(target)
    assert sent(project) == ["added_tokens.json"]
    assert all(f"{name} (its name is that of a credential)" in plan(project) for name in names)
    assert "kaggle.json" in sent(project, worker=worker(inputs=["kaggle.json"]))


def test_the_script_of_the_export_travels(project):
    write(project, {**UNUSED, "gives.py": "import a", "a.py": ""})
    assert sent(project, export={"script": "gives.py"}, checkpoint={"folder": "out"}) == [
        "a.py", "gives.py"]


def test_data_and_local_paths_stay(project):
    write(project, {"train.py": "import paths\nopen('cache/index.json'); open('pipe.json')",
                    "paths.py": "", "cache/index.json": "", "cache/0.bin": ""})
    os.mkfifo(project / "pipe.json")
    assert sent(project, worker=worker(local=["paths.py"])) == []


@pytest.mark.parametrize(("keys", "wanted"), [({}, ["a.json"]), ({"residency": ["a"]}, [])])
def test_nothing_travels_beside_restricted_data(project, keys, wanted):
    write(project, {"train.py": "open('a.json')", "a.json": ""})
    sources = [{"name": "one", "share": 0.5, **keys}, {"name": "web", "share": 0.5}]
    assert sent(project, parallel="script", data={"sources": sources}) == wanted


def test_worker_local_may_begin_in_the_home_folder(project, monkeypatch):
    monkeypatch.setenv("HOME", str(project.parent))
    write(project, {"train.py": "open('a.yaml'), open('b.yaml')", "a.yaml": "", "b.yaml": ""})
    assert sent(project, worker=worker(local=[f"~/{project.name}/a.yaml"])) == ["b.yaml"]


def test_inputs_travel_with_their_imports(project):
    used = {"a.py": "", "more/b.py": "import a", "more/c/d.bin": "", "words.txt": "x" * (2 << 20)}
    write(project, {**UNUSED, **used, "more/.hidden": "", "more/__pycache__/b.pyc": ""})
    assert sent(project, worker=worker(inputs=["./more/", "words.txt"])) == sorted(used)


@pytest.mark.parametrize(("path", "text"), [
    ("typo.txt", "No such file"), ("a/../../outside", "leaves the working folder"),
    ("/etc", "is absolute"), ("linked", "linked/out is a link that leaves"), (".env", "is hidden"),
    ("large", "with large/1, the inputs exceed the limit of 4 MiB"), ("out", "checkpoint.folder"),
    ("", "the path is empty"), ("*.py", "No such file"),
    ("pipe", "neither a file nor a folder")])
def test_validate_refuses_a_wrong_input(project, path, text):
    write(project, ["../outside", ".env", "linked/a", "out/a"])
    write(project, {f"large/{i}": " " * (2 << 20) for i in range(2 * (path == "large"))})
    (project / "linked/out").symlink_to("../../outside")
    os.mkfifo(project / "pipe")
    (project / "job.yaml").write_text(json.dumps(
        {**SPEC, "worker": worker(inputs=["train.py", path]),
         **({"parallel": "script"} if path in ("large", "linked") else
            {"checkpoint": {"folder": "out"}})}))
    done = subprocess.run([harness.PROGRAM, "validate", "job.yaml"], cwd=project, text=True,
                          capture_output=True, check=False)
    assert done.returncode == 2 and "worker.inputs[1]" in done.stderr and text in done.stderr


def test_large_inputs_stay_and_small_ones_travel_from_any_place_in_the_list(project):
    write(project, {"most.bin": " " * (3 << 20), "less.bin": " " * (2 << 20), "../far/a.txt": "",
                    "model/config.txt": "", "many/labels.csv": "", "near/a.txt": "",
                    **{f"many/{i}": "" for i in range(1000)}})
    (project / "data").symlink_to("../far")
    (project / "inside").symlink_to("near")
    (project / "model/weights").symlink_to("../../far/a.txt")
    inputs = worker(inputs=["most.bin", "./many/", "data", "model", "less.bin", "many/labels.csv",
                            "inside", "data/"])
    assert sent(project, worker=inputs) == ["inside/a.txt", "less.bin", "many/labels.csv"]
    assert "`via: ssh`: data, many, model, most.bin\n" in plan(project, worker=inputs)
    assert json.loads(plan(project, "--json", worker=worker(inputs=["./"])))["sent_files"][
        "large"] == ["."]
    assert "large inputs" not in plan(project, worker=worker(inputs=["most.bin"]))


def test_an_input_is_large_if_its_two_copies_exceed_the_image(project):
    write(project, {"src/train.py": "", "src/words.bin": " " * (3 << 20)})
    inputs = worker(program="src/train.py", inputs=["src/words.bin"])
    assert "`via: ssh`: src/words.bin\n" in plan(project, worker=inputs)


def test_a_site_with_an_older_checkout_runs_the_modules_of_the_run(workspace):
    files = {"src/pkg/__init__.py": "", "src/pkg/words.py": "NAME = 'older'",
             "src/pkg/train.py": "from pkg import words, new\n"
                                 "print('has', words.NAME, open('data/a.txt').read())"}
    world = World(workspace, "python3", "-m", "pkg.train", ranks=(1,), hub=True,
                  worker={"env": {"PYTHONPATH": "src"}, "inputs": ["data/a.txt"]})
    write(world.site("a"), files)
    write(workspace / "work", {**files, **UNUSED, "src/pkg/words.py": "NAME = 'newer'",
                               "src/pkg/new.py": "", "data/a.txt": "input"})
    run = world.start()
    token = world.dir / "state/tokens/a.token"
    world.wait_for(lambda: "to join as" in world.terminal())
    subprocess.run([harness.PROGRAM, "join", "--token", token, "--dir", workspace / "join-a"],
                   cwd=world.site("a"), env=harness.environment(), timeout=world.patience_s,
                   check=True)
    world.ends(run)
    assert "has newer input" in world.output("a")
    assert (world.site("a") / "src/pkg/words.py").read_text() == "NAME = 'older'"
    assert not [name for name in UNUSED if (world.site("a") / name).exists()]


@pytest.mark.full
def test_apply_renews_the_modules_and_the_inputs_of_a_command(workspace):
    text = PROGRAM.replace("import words",
                           "from pkg import words\nwords.NAME += open('a.txt').read()")
    files = {"pkg/__init__.py": "", "pkg/train.py": text, "pkg/words.py": "NAME = 'own'"}
    world = Steered(workspace, ranks=(1,))
    write(world.site("a"), files)
    write(workspace / "work", {**files, "pkg/words.py": "NAME = 'first'", "a.txt": "One"})
    run = world.start("worker.program=python3", f"worker.args=[-m, pkg.train, {world.gate}]",
                      "worker.inputs=[a.txt]")
    site = world.join("a", f"worker.folder={world.site('a')}")
    world.trains("firstOne", "a")
    world.saved()
    write(workspace / "work", {"pkg/words.py": "NAME = 'second'", "a.txt": "Two"})
    said = world.apply()
    assert "pkg/words.py has changed" in said and "a.txt has changed" in said
    world.trains("secondTwo", "a")
    world.finish(run, site)
