"""One version trains at all sites: `viaduct apply`, resumes, and restarts after an edit."""
import json
import os
import re
import signal
import subprocess
import sys

import harness
import pytest
from torchrun.runs import World
from torchrun.test_life import Living

from viaduct.torchrun.entry.command import HOOK
from viaduct.torchrun.version import pinned, reading

PROGRAM = """import os, sys, time
import torch, torch.distributed as dist
import words
dist.init_process_group("gloo")
os.makedirs("out", exist_ok=True)
step = int(open("out/step").read()) if os.path.exists("out/step") else 0
torch.manual_seed(step)     # with its first weights again, it would seem not to have resumed
optimizer = torch.optim.SGD((model := torch.nn.Linear(1, 1)).parameters(), 0.1)
ends = torch.zeros(1)
while not ends:
    model(torch.ones(1)).backward()
    optimizer.step()
    step += 1
    print(f"step {step}: {words.NAME} {sys.argv[2:]} of {dist.get_world_size()}")
    ends += os.path.exists(sys.argv[1])
    if dist.get_rank() == 0 and step % 5 == 0:
        with open("out/step", "w") as file:
            file.write(str(step))
    dist.all_reduce(ends)
    time.sleep(0.1)
"""


class Steered(World):
    def __init__(self, folder, ranks=(1, 1), hub=True, program=PROGRAM, resume_args=(), **top):
        self.code, self.gate = folder / "code", folder / "gate"
        self.code.mkdir()
        (self.code / "train.py").write_text(program)
        self.name("first")
        super().__init__(folder, self.code / "train.py", self.gate, ranks=ranks, hub=hub,
                         saves="out", resume_args=resume_args, **top)

    def name(self, text):
        (self.code / "words.py").write_text(f"NAME = {text!r}\n")

    def sites(self, *names):
        spec = json.loads(self.spec.read_text())
        spec["sites"][1:] = [{"name": name, "via": "join", "ranks": 1, "threads": 1}
                             for name in names]
        self.spec.write_text(json.dumps(spec))
        for name in names:
            self.site(name).mkdir(exist_ok=True)

    def apply(self, *words, run=None, code=0):
        done = subprocess.run([harness.PROGRAM, "apply", run or self.dir, *map(str, words)],
                              text=True, capture_output=True, timeout=self.patience_s, check=False,
                              env=harness.environment(), cwd=self.folder)
        assert done.returncode == code, done.stdout + done.stderr + self.story()
        return done.stdout + done.stderr

    def trains(self, text, *sites):
        """Waits for a further step with that text at each site."""
        before = {site: self.output(site).count(text) for site in sites}
        self.wait_for(lambda: all(self.output(site).count(text) > before[site] for site in sites))

    def saved(self):
        self.wait_for(lambda: (harness.report(self.dir).get("checkpoint") or {}).get("step"))

    def names_by_step(self, site):
        return {int(step): name for step, name in re.findall(r"step (\d+): (\w+)",
                                                             self.output(site))}

    def finish(self, *processes):
        self.gate.touch()
        return [self.ends(process) for process in processes][0]


def test_apply_changes_all_sites_or_none(workspace, forked):
    world = Steered(workspace, accept=["arguments_differ"])
    run, a, b = world.start(), world.join("a"), world.join("b", f"worker.args=[{world.gate}, own]")
    world.trains("first", "a", "b")
    assert "nothing differs from version 1" in world.apply()
    spec = (world.dir / "spec.yaml").read_text()
    (world.code / "words.py").write_text("NAME = (\n")
    assert "words.py has a syntax error in line 1" in world.apply(code=2)
    world.name("second")
    said = world.apply(f"worker.args=[{world.gate}, new]", code=2)
    assert "site b would not get the change" in said and "the override worker.args" in said
    assert (world.dir / "spec.yaml").read_text() == spec
    assert not harness.events(world.dir, "stopped")

    said = world.apply()
    assert "words.py has changed" in said
    first = int(re.search(r"version 3 trains from step (\d+)", said)[1])
    world.trains("second ['own']", "b")
    (world.code / "words.py").write_text("NAME = mistyped\n")
    assert "NameError" in world.apply(code=3)
    world.trains("second", "a", "b")
    assert (world.code / "words.py").read_text() == "NAME = mistyped\n"
    report = world.finish(run, a, b)
    for site in "ab":
        assert all((name == "second") == (step > first)
                   for step, name in world.names_by_step(site).items())
    assert {"version_applied", "version_failed"} <= {each["kind"] for each in report["notices"]}
    assert "apply proposes version 3; words.py" in (world.dir / "audit.jsonl").read_text()


@pytest.mark.full
def test_sites_are_added_and_removed_through_a_hub(workspace):
    world = Steered(workspace, checkpoint={"keep": 1})
    run, a, b = world.start(), world.join("a"), world.join("b")
    world.saved()
    assert not {"version_applied", "version_failed", reading.NOTICE} & {
        each["kind"] for each in harness.events(world.dir, "notice")}
    world.sites("c")
    assert "no site that stays has it" in world.apply(world.spec, code=2)
    world.sites("a", "b", "c")
    said = world.apply(world.spec)
    assert "site c is added" in said and "to join as site c" in said
    world.trains("of 2", "a", "b")
    c = world.join("c")
    world.trains("of 3", "a", "b", "c")
    kept = int(re.search(r"trains from step (\d+)", said)[1])
    world.wait_for(lambda: harness.report(world.dir)["checkpoint"]["step"] > kept + 10)
    assert (workspace / f"join-b/ckpt/b/step-{kept:08}").exists()
    world.sites("b", "c")
    assert "site a is removed" in world.apply(world.spec)
    world.wait_for(lambda: a.poll() is not None)
    assert a.returncode == 0 and "the run no longer has it" in world.terminal()
    revoked = harness.viaduct("revoke", world.dir, "--site", "a")
    assert revoked.returncode == 0 and "--site a" not in revoked.stdout + revoked.stderr, revoked
    world.trains("of 2", "b", "c")
    assert not (workspace / f"join-b/ckpt/b/step-{kept:08}/kept").exists()
    world.finish(run, b, c)
    assert "for another site" not in (world.dir / "log/coordinator.out").read_text()
    steps = world.names_by_step("b")
    assert sorted(steps) == list(range(1, len(steps) + 1))
    assert world.output("b").count("step 1:") == 1


@pytest.mark.full
def test_a_resume_gives_its_version_to_a_site_without_a_new_token(workspace):
    world = Steered(workspace, worker={"env": {"HF_TOKEN": "hf_first_secret"}},
                    accept=["arguments_differ"])
    run, a, b = world.start(), world.join("a"), world.join("b", f"worker.args=[{world.gate}, own]")
    world.saved()
    world.viaduct("stop", world.dir)
    for process in run, a, b:
        world.ends(process, status="stopped")
    world.name("second")
    world.sites("b")
    run = world.start("--resume", "worker.env.HF_TOKEN=hf_second_secret")
    b = world.viaduct("join", "--dir", workspace / "join-b")
    world.trains("second ['own'] of 1", "b")
    world.finish(run, b)
    assert "new token" not in world.terminal() and world.output("b").count("step 1:") == 1
    assert not (workspace / "join-b/state/edits").read_bytes()
    assert b"hf_second_secret" in (workspace / "join-b/state/private").read_bytes()


@pytest.mark.full
def test_an_edit_at_a_site_stays_and_is_named(workspace):
    world = Steered(workspace, ranks=(1,))
    run, a = world.start(), world.join("a")
    world.saved()
    own = workspace / "join-a/script/words.py"
    own.write_text("NAME = 'own'\n")
    world.name("second")
    assert str(own) in world.apply(code=2)
    world.apply("--force")
    world.trains(": own", "a")
    world.finish(run, a)


@pytest.mark.full
def test_a_deleted_file_leaves_the_joined_sites(workspace):
    looks = ("import glob, importlib.util as util\n"
             "words.NAME += str([name for name in ('tweak', 'extra') if util.find_spec(name)]"
             " + glob.glob('rate.yaml', root_dir=sys.path[0]))\ndist.init")
    world = Steered(workspace, ranks=(1,), program=PROGRAM.replace("dist.init", looks))
    (world.code / "extra").mkdir()
    names = "tweak.py", "extra/__init__.py", "rate.yaml"
    for name in names:
        (world.code / name).write_text("# first\n")
    run, a = world.start(), world.join("a")
    world.trains("first['tweak', 'extra', 'rate.yaml']", "a")
    world.saved()
    for name in names:
        (world.code / name).unlink()
    script = workspace / "join-a/script"
    subprocess.run([sys.executable, "-m", "compileall", "-q", script], check=True)
    (script / "tweak.py").write_text("# own\n")
    said = world.apply(code=2)
    assert f"keeps its own: {script}/tweak.py. " in said
    (script / "tweak.py").write_text("# first\n")
    world.apply()
    world.trains("first[]", "a")
    world.finish(run, a)
    assert all((workspace / "join-a/state/set-aside" / name).exists() for name in names)


@pytest.mark.full
def test_an_edit_of_a_sites_spec_stays(workspace):
    world = Steered(workspace, ranks=(1,), worker={"env": {"HF_TOKEN": "hf_first_secret"}})
    run, a = world.start(), world.join("a")
    world.saved()
    world.viaduct("stop", world.dir)
    for process in run, a:
        world.ends(process, status="stopped")
    own = workspace / "join-a/spec.yaml"
    text = own.read_text().replace(f'{world.gate}"', f'{world.gate}", \'a "$$b\'')
    own.write_text(re.sub(r"env: .*", "env: {HF_TOKEN: hf_own_secret}", text))
    world.name("second")
    run = world.start("--resume", "worker.env.ADDED=yes")
    a = world.viaduct("join", "--dir", workspace / "join-a")
    world.trains("""second ['a "$b']""", "a")
    assert "ADDED" in own.read_text() and "keeps its own" not in world.terminal()
    assert b"hf_own_secret" in (workspace / "join-a/state/private").read_bytes()
    assert f"worker.args in {own}" in world.apply(f"worker.args=[{world.gate}, new]", code=2)
    world.finish(run, a)


@pytest.mark.full
def test_a_new_token_keeps_an_edited_spec(workspace):
    world = Living(workspace, [8], hub=True)
    run, *joins = world.start(), world.join("a"), world.join("b", "worker.env.OWN=override")
    world.at(8, 0)
    world.viaduct("stop", world.dir)
    for process in run, *joins:
        world.ends(process, status="stopped")
    own = workspace / "join-a/spec.yaml"
    own.write_text(edited := own.read_text() + "# an afternoon's work\n")
    world.release(8)
    run = world.start("--resume", "worker.env.ADDED=yes")
    world.wait_for((world.dir / "state/coordinator.addr").exists)
    for site in "ab":
        assert world.viaduct("token", world.dir, "--site", site).wait() == 0, world.story()
    for process in run, world.join("a"), world.join("b"):
        world.ends(process)
    (kept,) = workspace.glob("join-*/state/set-aside/*/spec.yaml")
    assert kept.read_text() == edited and "ADDED" in own.read_text()
    assert world.terminal().count("may have your edits") == 1
    assert str(kept.parent) in world.terminal()


@pytest.mark.full
def test_a_resume_goes_on_without_a_snapshot(workspace):
    world = Steered(workspace, ranks=(1,))
    (world.code / "old.py").symlink_to("nowhere.py")
    run, a = world.start(), world.join("a")
    world.saved()
    assert "nothing differs from version 1" in world.apply()
    world.viaduct("stop", world.dir)
    for process in run, a:
        world.ends(process, status="stopped")
    assert "last received" not in world.terminal()
    (world.code / "words.py").write_text("NAME = 'second'\n" + "#" * (4 << 20))
    run, a = world.start("--resume"), world.viaduct("join", "--dir", workspace / "join-a")
    world.trains("first", "a")
    world.finish(run, a)
    said = " ".join(world.terminal().split())
    assert "sites run the files and the spec that they last received" in said
    assert "more than 1000 files or 4 MB" in said


@pytest.mark.full
def test_the_only_joined_site_is_added_and_removed(workspace):
    local = {"name": "a", "via": "local", "ranks": 1, "threads": 1,
             "door": f"127.0.0.1:{harness.free_ports(1)[0]}"}
    world = Steered(workspace, hub=False, sites=[local], coordinator={"door": "a"},
                    worker={"env": {"HF_TOKEN": "hf_first_secret"}})
    run = world.start()
    world.saved()
    world.sites("b")
    assert "revoke" not in world.apply(world.spec)
    b = world.join("b")
    world.trains("of 2", "a", "b")
    # A site that was asked would fetch the version, and make this folder to read it.
    scratch = workspace / "join-b/state/version-scratch"
    world.sites()
    said = world.apply(world.spec, "worker.env.HF_TOKEN=hf_second_secret")
    world.wait_for(lambda: b.poll() is not None)
    assert b.returncode == 0 and not scratch.exists()
    command = re.search(r"viaduct (revoke .* --site b)", said)[1]
    assert world.viaduct(*command.split()).wait() == 0, world.terminal()
    world.trains("of 1", "a")
    world.finish(run)


def test_a_version_that_trains_nothing_completes_no_run(workspace, forked):
    world = Steered(workspace, ranks=(1,), hub=False)
    run = world.start()
    world.saved()
    (world.code / "train.py").write_text("")
    assert "has made no step and has opened no save" in world.apply(code=3)
    world.trains("first", "a")
    (world.code / "train.py").write_text(PROGRAM.replace("torch.zeros(1)", "True"))
    assert "version 3 trains" in world.apply()      # it finds its save complete
    world.ends(run)


@pytest.mark.full
@pytest.mark.parametrize("moment", ["proposal", "change"])
def test_apply_and_the_run_name_the_full_disk_of_a_joined_site(workspace, moment):
    world, disk = Living(workspace, [8], ranks=(1,), hub=True), workspace / "join-a"
    disk.mkdir()
    world.start()
    world.join("a", before=["unshare", "-rm", "sh", "-ec",
                            'mount -t tmpfs -o size=20m tmpfs "$0"; exec "$@"', disk])
    (rank, _), = world.at(8, 0, size=1)
    world.copied(5, sites=1)
    words = "apply", world.dir, "worker.env.A=b"
    if moment == "change":
        world.viaduct(*words)
        world.wait_for(lambda: harness.events(world.dir, "change asked"))
    subprocess.run(["cp", "/dev/zero", f"/proc/{rank}/root{disk}/fill"], check=False)
    if moment == "proposal":
        assert world.viaduct(*words).wait(world.patience_s) == 2
    said = {"proposal": "as it was", "change": "warning"}[moment]
    world.wait_for(lambda: f"{said}: site a has a full disk" in world.terminal())
    assert "site a has a full disk" in world.notices("checkpoint_failed")[0]


@pytest.mark.full
def test_a_local_site_keeps_its_version_after_an_edit(workspace):
    world = Steered(workspace, hub=False)
    run = world.start()
    world.saved()
    script = world.code / "train.py"
    script.write_text(PROGRAM.replace('int(open("out/step").read())', "0"))
    (world.code / "words.py").rename(world.code / "renamed.py")
    script.write_text(script.read_text().replace("import words", "import renamed as words"))
    assert "without having opened its save" in world.apply(code=3)
    world.trains("first", "a", "b")
    assert "words.py as the run's version has it" in world.notices(reading.NOTICE)[0]
    assert "import renamed" in script.read_text() and not world.notices("files_differ")
    newest = max(world.names_by_step("a"))
    world.wait_for(lambda: max(world.names_by_step("a")) > newest)
    world.finish(run)


@pytest.mark.full
@pytest.mark.parametrize("victim", ["coordinator", "agent", "apply", "run"])
@pytest.mark.parametrize("moment", ["proposed", "pause", "trial"])
def test_a_kill_during_an_apply_leaves_one_version(workspace, victim, moment):
    world = Steered(workspace)
    run, a, b = world.start("--managed"), world.join("a"), world.join("b")
    world.saved()
    world.name("second")
    apply = world.viaduct("apply", world.dir)
    state = world.dir / "state"
    world.poll_s = 0.005
    world.wait_for({"proposed": (state / "versions/proposed").exists,
                    "pause": (state / "versions/pause").exists,
                    "trial": lambda: (state / "version").read_text() != "1 0\n"}[moment])

    def kill():
        for pid in harness.below(workspace):
            with open(f"/proc/{pid}/cmdline") as file:
                words = file.read().split("\0")
            if words[1:2] == [victim] and (victim != "agent" or "b" in words):
                os.kill(pid, signal.SIGKILL)
                return True
        return False

    world.wait_for(lambda: _unless_gone(kill))
    world.poll_s = 0.05
    if victim == "run":
        run.wait()
        run = world.start("--managed")
    world.wait_for(lambda: apply.poll() is not None and not (state / "versions/proposed").exists()
                   and (state / "version").read_text().endswith(" 0\n"))
    name = {"1": "first", "2": "second"}[(state / "version").read_text().split()[0]]
    world.trains(name, "a", "b")
    world.finish(run, a, b)
    first, second = world.names_by_step("a"), world.names_by_step("b")
    assert all(first[step] == second[step] for step in first.keys() & second.keys())
    assert first[max(first)] == name


def _unless_gone(function):
    try:
        return function()
    except (FileNotFoundError, ProcessLookupError):
        return False


def _image(mark, flags, files):
    def text(value):
        return len(value).to_bytes(2, "little") + value.encode()
    return text(mark) + b"".join(
        text(name) + bytes([flags]) + len(content).to_bytes(4, "little") + content.encode()
        for name, content in files.items())


SCRIPT = """import inspect, multiprocessing, os, pathlib, sys
import edited, gone
def child(): print("child", edited.NAME, flush=True)
if __name__ == "__main__":
    here = pathlib.Path(__file__).parent
    print(edited.NAME, gone.NAME, (here / "a.yaml").read_text(), open("progress.json").read(),
          (here / "data.txt").read_text(), os.path.basename(sys.argv[0]), *sys.argv[1:], flush=True)
    (process := multiprocessing.get_context("spawn").Process(target=child)).start()
    process.join()
    assert "old" in inspect.getsource(edited) and open("tried.json").read() == "1"
    os.system("echo own >a.new; mv a.new a.yaml")
    assert open("a.yaml").read() == "own\\n"
"""


@pytest.mark.parametrize("program", ["train.py", "run.sh"])
def test_a_program_reads_its_version(tmp_path, monkeypatch, program):
    code = {"train.py": SCRIPT, "edited.py": "NAME = 'old'", "gone.py": "NAME = 'kept'",
            "run.sh": f'#!/bin/sh\nexec {sys.executable} "$(dirname "$0")/train.py" "$@"\n'}
    settings = {"a.yaml": "then", "progress.json": "0", "tried.json": "1"}
    (state := tmp_path / "run/state/versions/4/state").mkdir(parents=True)
    (tmp_path / "run/state/version").write_text("4 0\n")
    (state / "script").write_bytes(_image("viaduct-script-1", 0, code))
    (state / "configuration").write_bytes(_image("viaduct-configuration-1", 1, settings))
    for name, text in {**code, **settings, "data.txt": "data"}.items():
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    argv = [str(tmp_path / program), "word"]
    assert not pinned.pin("run", argv, None, str(state)).edited
    (failed := tmp_path / "run/state/versions/5/state").mkdir(parents=True)
    (failed / "configuration").write_bytes(
        _image("viaduct-configuration-1", 1, {**settings, "tried.json": "50"}))
    edits = {"train.py": "half of (", "run.sh": "exit 1", "edited.py": "NAME = 'new'",
             "a.yaml": "now", "progress.json": "7", "tried.json": "50"}
    for name, text in edits.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "gone.py").unlink()
    argv, variables = pinned.command(argv, pinned.pin("run", argv, None, str(state)), str(state))
    (tmp_path / "sitecustomize.py").write_text(
        "from viaduct.torchrun.version import reading\nreading.install()\n")
    path = os.pathsep.join([str(tmp_path), os.path.normpath(f"{HOOK}/../../../..")])
    done = subprocess.run([sys.executable] * program.endswith(".py") + argv, text=True, check=False,
                          env={**os.environ, **variables, "PYTHONPATH": path}, capture_output=True)
    assert done.stdout == "old kept then 7 data train.py word\nchild old\n", done.stderr
    assert all((tmp_path / name).read_text() == text
               for name, text in {**edits, "a.yaml": "own\n"}.items())
    assert not list(tmp_path.glob("__pycache__/edited*"))


@pytest.mark.full
def test_the_sites_of_a_hub_go_back(workspace):
    world = Steered(workspace, checkpoint={"keep": 100})

    def start(*words):
        return world.start(*words), world.join("a"), world.join("b")

    processes = start()
    world.wait_for(lambda: (harness.report(world.dir).get("checkpoint") or {}).get("step", 0) > 20)
    before = world.finish(*processes)
    run, *sites = start("--resume", "--from", "1")
    assert world.ends(run, 3) == before
    assert "at site b, no checkpoint holds a save" in " ".join(world.terminal().split())
    world.wait_for(lambda: all(site.poll() is not None for site in sites))
    step = min(int(path.name[5:]) for path in workspace.glob("join-b/ckpt/b/step-*"))
    world.name("second")
    report = world.finish(*start("--resume", "--from", step))
    for site in "ab":
        assert [at for at, name in world.names_by_step(site).items() if name == "second"] == [
            step + 1]
    assert report["checkpoint"]["step"] <= step + 1


@pytest.mark.full
def test_only_a_maintainer_applies_from_another_machine(workspace):
    world = Steered(workspace, ranks=(1,))
    run, a = world.start(), world.join("a")
    world.saved()
    for role in "owner", "maintainer":
        assert world.viaduct("grant", world.dir, "--user", role, "--role", role).wait() == 0
        assert world.viaduct("login", "--token", world.dir / f"state/tokens/user.{role}.token",
                             "--dir", workspace / role).wait() == 0
    change = f"worker.args=[{world.gate}, new]"
    assert "needs the role maintainer" in world.apply(change, run=workspace / "owner", code=5)
    assert "unknown key" in world.apply("worker.arg=[]", run=workspace / "maintainer", code=2)
    assert "version 2 trains" in world.apply(change, run=workspace / "maintainer")
    world.trains("first ['new']", "a")
    world.finish(run, a)
    entries = map(json.loads, (world.dir / "audit.jsonl").read_text().splitlines())
    assert any("maintainer (maintainer" in each["who"] and "proposes version 2" in each["text"]
               for each in entries)
