"""What earlier versions leave behind: kept copies, notices, errors, and removed sites' folders."""
import subprocess

import harness
import pytest
from torchrun.test_versions import PROGRAM, Steered


def call(*words, code=0):
    done = subprocess.run([harness.PROGRAM, *map(str, words)], text=True, capture_output=True,
                          env=harness.environment(), check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def saved_step(world):
    return (harness.report(world.dir).get("checkpoint") or {}).get("step", 0)


def with_home(workspace, *joined, **top):
    home = {"name": "a", "via": "local", "ranks": 1, "threads": 1,
            "door": f"127.0.0.1:{harness.free_ports(1)[0]}"}
    world = Steered(workspace, hub=False, sites=[home], coordinator={"door": "a"}, **top)
    world.sites(*joined)
    return world


@pytest.mark.full
def test_each_site_keeps_the_copy_of_the_last_apply(workspace):
    def kept(folder):
        return {int(path.parent.name[5:]) for path in workspace.glob(f"{folder}/step-*/kept")}

    def stop():
        world.viaduct("stop", world.dir)
        for process in run, b:
            world.ends(process, status="stopped")

    world = with_home(workspace, "b", checkpoint={"keep": 100})
    run, b = world.start(), world.join("b")
    world.wait_for(lambda: saved_step(world) > 80)
    world.apply("--force")
    (abandoned,) = kept("join-b/ckpt/b")
    stop()
    first = min(int(path.name[5:]) for path in world.dir.glob("ckpt/a/step-*"))
    run = world.start("--resume", "--from", first)
    b = world.viaduct("join", "--dir", workspace / "join-b")
    world.wait_for(lambda: first < saved_step(world) < abandoned)
    assert f"step-{abandoned:08}\n" in call("clean", workspace / "join-b")
    (world.code / "words.py").write_text("NAME = mistyped\n")
    world.apply(code=3)
    (before,) = kept("run/ckpt/a")
    assert kept("join-b/ckpt/b") == {before} and before < abandoned
    world.wait_for(lambda: saved_step(world) > before)
    stop()
    assert "from before the last `viaduct apply`" in call("clean", world.dir, "--remove", "copies")
    call("clean", world.dir, "--remove", "set-aside", "--force")
    assert not list(world.dir.glob("ckpt/a/set-aside-*")) and kept("run/ckpt/a") == {before}
    assert "kept copy" not in call("clean", world.dir)
    call("ckpt", "keep", world.dir / f"ckpt/a/step-{before:08}")
    assert "is a kept copy" in call("clean", world.dir)


@pytest.mark.full
def test_a_later_version_has_only_its_own_notices(workspace):
    def holding():
        return sorted((each["kind"], each["version"])
                      for each in harness.report(world.dir)["notices"]
                      if "version" in each and not each.get("resolved"))

    world = with_home(workspace, "b", accept=["files_differ"])
    run, b = world.start(), world.join("b")
    world.saved()
    (world.code / "words.py").write_text("NAME = mistyped\n")
    world.apply(code=3)
    world.trains("first", "a", "b")
    world.wait_for(lambda: holding() == [("files_edited", 1), ("version_failed", 2)])
    own = workspace / "join-b/script/words.py"
    own.write_text("NAME = 'own'\n")
    for version in 3, 4:
        world.name(f"number{version}")
        world.apply("--force")
        wanted = [(kind, version)
                  for kind in ("files_differ", "script_outdated", "version_applied")]
        world.wait_for(lambda wanted=wanted: holding() == wanted)
    assert "site b trains with its own words.py" in world.notices("script_outdated")[0]
    own.write_text((world.code / "words.py").read_text())
    world.apply("--force")
    world.wait_for(lambda: holding() == [("version_applied", 5)])
    world.finish(run, b)


@pytest.mark.full
def test_a_healthy_site_ends_with_the_reason_of_the_run(workspace):
    program = PROGRAM.replace("    step += 1\n", (
        "    step += 1\n    assert dist.get_rank() or not os.path.exists(sys.argv[1] + '-broken'), "
        "'broken at home'\n"))
    world = with_home(workspace, "b", "c", program=program)
    run, b, c = world.start(), world.join("b"), world.join("c")
    world.saved()
    (world.code / "words.py").write_text("NAME = mistyped\n")
    world.apply(code=3)
    world.name("second")
    world.sites("b")
    world.apply(world.spec)
    world.wait_for(lambda: c.poll() is not None)
    assert "not reachable" not in world.terminal()
    before = len(world.terminal())
    (workspace / "gate-broken").touch()
    for process in run, b:
        world.ends(process, 3, "failed")
    said = world.terminal()[before:]
    assert "mistyped" not in said
    assert "broken at home" in said.partition("site b has ended, because the run has failed: ")[2]

    assert (world.dir / "ckpt/c").is_dir()
    call("clean", world.dir, "--remove", "run", "--force")
    assert not world.dir.exists()
    assert "has no runs in it" in call("status", world.code, code=4)


@pytest.mark.full
def test_only_the_site_that_fails_shows_its_output(workspace):
    world = Steered(workspace, program=PROGRAM.replace(
        "    step += 1\n", "    step += 1\n    assert not dist.get_rank(), 'broken at b'\n"))
    for process in world.start(), world.join("a"), world.join("b"):
        world.wait_for(lambda process=process: process.poll() is not None)
    assert "worker-b-0.out):" in world.terminal(), world.story()
    assert "worker-a-0.out):" not in world.terminal()
    assert "broken at b" in world.terminal().partition("site a has ended, because the run")[2]


def test_a_sites_own_configuration_is_named(workspace):
    (workspace / "work").mkdir()
    (workspace / "work/c.toml").write_text("rate = 1\n")
    world = Steered(workspace, ranks=(1,), worker={"args": [str(workspace / "gate"), "c.toml"]})
    run, a = world.start(), world.join("a", f"worker.folder={world.site('a')}")
    world.saved()
    assert not world.notices("script_outdated")
    (world.site("a") / "c.toml").write_text("rate = 2\n")
    world.apply("--force")
    world.wait_for(lambda: "its own ./c.toml" in str(world.notices("script_outdated")))
    world.finish(run, a)
