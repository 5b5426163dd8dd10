"""`viaduct status FOLDER`, `clean` and `ckpt unpack`, and the disk in `plan`."""
import hashlib
import json
import os
import shutil
import subprocess

import harness
import pytest
from torchrun.test_life import Living

from viaduct.torchrun.folder import unpacking
from viaduct.torchrun.folder.files import stored
from viaduct.torchrun.folder.files.entries import DIR, FILE, LINK, Entry

SAVE_BYTES = 2_000_000
WEIGHTS = f"Path('out/weights.bin').write_bytes(os.urandom({SAVE_BYTES}))"
# The program must write it, because a restart leaves the files of other processes in place.
HALF_A_SAVE = "START == '0' and os.write(os.open('out/half.pt', os.O_CREAT | os.O_WRONLY), b'half')"


def call(*words, code=0):
    result = harness.viaduct(*words)
    assert result.returncode == code, result.stdout + result.stderr
    return result.stdout + result.stderr


def plans(folder):
    return {each["kind"]: each for each in map(json.loads, call("clean", folder, "--json")
                                               .splitlines())}


def files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def steps(folder, site):
    return sorted(int(path.name[5:]) for path in (folder / "ckpt" / site).glob("step-*"))


def plant(folder, *names):
    """Writes a person's files, and returns them as `files` does."""
    paths = [(folder / name).resolve() for name in names]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"mine")
    return dict.fromkeys(paths, b"mine")


def check_that_other_files_stay(run, scratch):
    """run: has ended, and has the copies 5, 15 and 20 of site a."""
    (run / "ckpt").rename(scratch)
    (run / "ckpt").symlink_to(scratch)
    behind = files(scratch)
    assert "a link leads to it" in call("clean", run, "--remove", "copies")
    assert files(scratch) == behind
    shelf = scratch.with_name("shelf")
    (run / "ckpt").unlink()
    scratch = scratch.rename(run / "ckpt")
    for name in "backup/step-00000005", "backup/step-00000020", "a/set-aside-1/step-00000005":
        shutil.copytree(scratch / "a/step-00000005", scratch / name)
    linked = plant(shelf, "manifest.json", "events.out.tfevents.1.2.viaduct")
    shutil.rmtree(run / "tb")
    for link in run / "tb", scratch / "a/step-00000001":
        link.symlink_to(shelf)
    plant(run, "set-aside-1/metrics.jsonl", "export/float/model.onnx", "export/gguf/model.gguf",
          "slurm/job.sh", "slurm/77.out")
    (run / "export/result.json").touch()
    mine = files(scratch / "backup") | {run / "export/gguf/model.gguf": b"mine"} | plant(
        run, "ckpt/my_best_model/model.pt", "ckpt/notes.txt", "ckpt/a/best.pt",
        "ckpt/a/step-00000005/eval.json", "ckpt/a/set-aside-1/why.txt", "set-aside-1/why.txt",
        "set-aside-1-mine/report.json", "export/mine/model.onnx", "export/gguf/my.gguf",
        "log/worker-notes.txt", "slurm/my.sh", "state/my.key", "script/train.py",
        "plan.json.d/plan.json")
    later_s = (run / "export/result.json").stat().st_mtime + 1
    os.utime(run / "export/gguf", (later_s, later_s))
    os.utime(run / "export/gguf/my.gguf", (1, 1))   # as after `mv`

    old = files(scratch / "a/step-00000005")
    said = call("clean", run, "--remove", "copies")
    assert steps(run, "a") == [1, 5, 20] and files(scratch / "a/step-00000005") == old
    said += call("clean", run, "--remove", "set-aside")
    assert os.listdir(run / "set-aside-1") == os.listdir(scratch / "a/set-aside-1") == ["why.txt"]
    assert "eval.json stays" in said and "set-aside-1-mine stays" in said
    kept = shutil.copytree(scratch / "a/step-00000020", scratch / "a/set-aside-2/step-00000020")
    call("ckpt", "keep", kept)
    assert "step-00000020 is a kept copy" in call("clean", run, "--remove", "run", code=6)
    said = call("clean", run, "--remove", "run", "--force")
    left = files(run) | files(scratch)
    assert {path: data for path, data in left.items()
            if path.resolve() == path} == mine and files(shelf) == linked
    named = [os.path.realpath(line.split()[1]) for line in said.splitlines()
             if " stays, because" in line and "is a link" not in line]
    assert all(any(path.is_relative_to(each) for each in named) for path in mine)
    assert (run / "tb").is_symlink()


def train_to_18(workspace, saves, at_18="", **more):
    """Returns the world and its processes, with three copies and one more save to come."""
    world = Living(workspace, [8, 13, 18], saves=saves, **more)
    for step in 5, 10, 15, 20:
        world.order(step, 0, WEIGHTS)
    world.order(18, 0, at_18)
    sites = len(more.get("ranks", (1, 1)))
    processes = [world.start(), *(world.join(site) for site in "ab" if more.get("hub"))]
    for step in 8, 13, 18:
        world.at(step, 0, size=sites)
        world.copied(step - 3, sites)
        if step < 18:
            world.release(step)
    return world, processes


def test_a_run_is_listed_unpacked_and_cleaned(workspace):
    out = workspace / "sites/a/out"
    address = f"127.0.0.1:{harness.free_ports(1)[0]}"
    world, (run,) = train_to_18(workspace, out, HALF_A_SAVE, ranks=(1,),
                                coordinator={"listen": address, "address": address})
    (row,) = json.loads(call("status", workspace, "--json"))
    assert (row["dir"], row["status"]) == (str(world.dir), "running")
    assert 3 * SAVE_BYTES < row["bytes"] and SAVE_BYTES < row["folder_bytes"] < 1.1 * SAVE_BYTES

    call("ckpt", "unpack", world.dir, workspace / "ten", "--save", 10)
    assert json.loads((workspace / "ten/save.json").read_text())[0] == 10
    call("ckpt", "unpack", world.dir, workspace / "one", "--save", out / "weights.bin")
    assert list(files(workspace / "one").values()) == [(out / "weights.bin").read_bytes()]
    assert "saves: 15 (save.json), 10 " in call("ckpt", "unpack", world.dir, workspace / "no",
                                                "--save", 11, code=4)
    call("ckpt", "unpack", world.dir, workspace / "ten", code=6)

    call("ckpt", "keep", world.dir / "ckpt/a/step-00000005")
    # The pool shares the files of a replaced save for some seconds.
    harness.wait_for(lambda: SAVE_BYTES < plans(world.dir)["copies"]["bytes"] < 1.1 * SAVE_BYTES,
                     every=0.5)
    assert "Nothing was removed" in call("clean", world.dir) and len(steps(world.dir, "a")) == 3
    assert "it is active" in call("clean", world.dir, "--remove", "run", "--force", code=6)
    for role in "owner", "maintainer":
        token = call("grant", world.dir, "--user", f"my{role}", "--role", role).splitlines()[0]
        call("login", "--token", token, "--dir", workspace / role)
    call("clean", workspace / "owner", "--remove", "copies", code=5)
    assert "it is active" in call("clean", workspace / "maintainer", "--remove", "run", code=6)
    assert len(plans(workspace / "maintainer")["copies"]["paths"]) == 1
    assert "is kept" in call("clean", workspace / "maintainer", "--remove", "copies")
    assert steps(world.dir, "a") == [5, 15]
    (entry,) = harness.json_lines(world.dir / "audit.jsonl", b'"cleaned"')
    assert entry["text"] == "copies: ckpt/a/step-00000010" and "mymaintainer" in entry["who"]

    os.kill(world.at(18, 0, size=1)[0][0], 9)
    world.at(18, 1, size=1)
    world.release(18)
    world.ends(run)
    world.check(1, "a")
    saved = files(out)
    assert b"half" in files(out.with_suffix(".set-aside")).values()
    assert not [path for path in plans(world.dir)["run"]["paths"] if "out.set-aside" in path]
    mine = plant(out.with_suffix(".set-aside"), "2026-01-best/model.pt")
    assert "2026-01-best stays" in call("clean", world.dir, "--remove", "set-aside")
    assert files(out.with_suffix(".set-aside")) == mine
    shutil.rmtree(out.with_suffix(".set-aside") / "2026-01-best")
    call("clean", world.dir, "--remove", "set-aside")
    assert not out.with_suffix(".set-aside").exists()

    # An older copy stays while the newest one is damaged.
    (piece,) = (world.dir / "ckpt/a/step-00000020").glob("state-file-*")
    whole = piece.read_bytes()
    piece.write_bytes(whole[::-1])
    assert "is not valid" in call("clean", world.dir, "--remove", "copies", code=3)
    call("ckpt", "unpack", world.dir, workspace / "no", code=3)
    assert steps(world.dir, "a") == [5, 15, 20] and not list(workspace.glob("*no*"))
    piece.write_bytes(whole)

    assert "is a kept copy" in call("clean", world.dir, "--remove", "run", code=6)
    call("ckpt", "keep", world.dir / "ckpt/a/step-00000005", "--undo")
    (out / "weights.bin").rename(workspace / "away")
    assert "the model's only copy" in call("clean", world.dir, "--remove", "run", code=6)
    (workspace / "away").rename(out / "weights.bin")
    (world.dir / "export/float").mkdir()
    (world.dir / "export/result.json").touch()
    assert "of the exported model" in call("clean", world.dir, "--remove", "run", code=6)
    (world.dir / "export/float").rmdir()
    shutil.copytree(world.dir, workspace / "twin")
    check_that_other_files_stay(workspace / "twin", workspace / "scratch")
    (world.dir / "notes.txt").write_text("mine")
    assert "warning" not in call("clean", world.dir, "--remove", "run")
    assert os.listdir(world.dir) == ["notes.txt"] and files(out) == saved
    assert "is not a run directory" in call("status", workspace, code=4)


def test_clean_knows_the_old_files_that_a_copy_lists_in_parts(workspace):
    out = workspace / "sites/a/out"
    world = Living(workspace, [8, 13], saves=out, ranks=(1,))
    world.order(5, 0, "for n in range(200): Path(f'out/old-{n}.bin').write_bytes(b'%d' % n)")
    run = world.start()
    for step in 8, 13:
        world.at(step, 0, size=1)
        world.copied(step - 3, 1)
        world.release(step) if step < 13 else call("stop", world.dir)
    world.ends(run, status="stopped")
    assert "old-7.bin" not in stored.Copy(world.dir / "ckpt/a/step-00000010").recent
    assert "only copy" not in str(plans(world.dir)["run"]["warnings"])
    (out / "old-7.bin").unlink()
    assert "lacks its old-7.bin" in str(plans(world.dir)["run"]["warnings"])


def test_an_encrypted_site_is_cleaned_around_its_folder(workspace):
    subprocess.run(["age-keygen", "-o", workspace / "key"], check=True, capture_output=True)
    world, (run, *joins) = train_to_18(workspace, "out", hub=True,
                                       encryption={"key": str(workspace / "key")})
    site = workspace / "join-b"
    assert "joined as site b" in call("status", workspace)
    call("clean", site, "--remove", "copies")
    assert steps(site, "b") == [15] and steps(workspace / "join-a", "a") == [5, 10, 15]
    world.release(18)
    world.ends(run)
    assert [each.wait() for each in joins] == [0, 0], world.story()
    call("ckpt", "unpack", site, workspace / "plain", "--save", "out/weights.bin")
    assert (workspace / "plain").stat().st_mode & 0o077 == 0
    assert files(workspace / "plain") == {
        workspace / "plain/weights.bin": (world.site("b") / "out/weights.bin").read_bytes()}
    assert "only copy" in plans(world.dir)["run"]["warnings"][0]
    said = call("clean", world.dir, "--remove", "run", "--force")
    assert not world.dir.exists(), said

    # A joined site keeps what the program or a person has put beside the received code.
    script = workspace / "join-a/script"
    program = script / "living.py"
    plant(script, f"__pycache__/{program.stem}.cpython-312.pyc")
    plant(script.parent, "conf/sent.yaml")
    (script.parent / "conf/large.py").write_bytes(large := b"#" * (2 << 20))
    (script.parent / ".viaduct-received").write_text(
        f"{hashlib.sha256(b'mine').hexdigest()}  conf/sent.yaml\n"
        f"{hashlib.sha256(large).hexdigest()}  conf/large.py\n")
    shutil.copytree(script.parent, workspace / "edited")
    mine = plant(script, "final_model.bin", "added.py", "results/1/loss.csv", "../conf/my.yaml")
    said = call("clean", script.parent, "--remove", "run", "--force")
    assert files(script.parent) == mine
    assert all(f"{script / name} stays" in said
               for name in ("final_model.bin", "added.py", "results"))
    mine = plant(workspace / "edited/script", program.name)
    call("clean", workspace / "edited", "--remove", "run", "--force")
    assert mine.items() <= files(workspace / "edited").items()

    # The folder lies inside a tree that would go.
    shutil.copytree(world.site("b") / "out", site / "script/out")
    (workspace / "work/out").symlink_to(site / "script/out")
    saved = files(site / "script/out")
    (workspace / "key").rename(workspace / "lost")
    assert "cannot be opened" in call("clean", site, "--remove", "run", code=6)
    call("ckpt", "unpack", site, workspace / "no", code=5)
    (workspace / "lost").rename(workspace / "key")
    call("clean", site, "--remove", "run")
    assert files(site) == saved


LISTING = {".": Entry(DIR), "config.json": Entry(FILE), "old": Entry(DIR), "old/a.pt": Entry(FILE),
           "last": Entry(LINK, content="step-9"), "gone": Entry(LINK, content="gone"),
           **{f"step-{step}": Entry(DIR) for step in (4, 9)},
           **{f"step-{step}/{name}": Entry(FILE, step=step) for step in (4, 9)
              for name in ("model.pt", "config.json")}}


@pytest.mark.parametrize("save, wanted", [
    ("4", "config.json step-4/config.json step-4/model.pt"),
    ("./out/step-9/", "step-9/config.json step-9/model.pt"), ("step-4/model.pt", "step-4/model.pt"),
    ("last", "last step-9/config.json step-9/model.pt"),
    ("5", ""), ("0", ""), ("step", ""), ("gone", ""), ("other/step-4", "")])
def test_a_save_is_chosen_by_its_step_or_path(save, wanted):
    chosen = unpacking.choose(LISTING, save, "out")
    assert sorted(path for path, entry in chosen.items() if entry.kind != DIR) == wanted.split()


def test_the_plan_states_the_disk(workspace):
    spec = Living(workspace).spec
    assert "each site needs 6 times the size of a save" in call("plan", spec)
    plan = json.loads(harness.viaduct("plan", spec, "--json", "--model", "1B", "--step-time", 1,
                                      "--link", "1Gbit/s,5ms", "checkpoint.keep=1").stdout)
    assert (plan["site_disk_saves"], plan["site_disk_bytes"]) == (4, 48e9)
    assert plan["return_pause_seconds"] == 96
    assert "pauses all sites for 128 s" in call(
        "plan", spec, "--model", "1B", "--step-time", 1, "--link", "1Gbit/s,5ms",
        "sync.between.mode=local", "sync.between.every=30")
