"""A rehearsal and a run see where a program saves, and give the keys that its spec lacks."""
import json
import subprocess

import harness
import pytest
from loop import forks
from torchrun.rehearsals import rehearse, verdict
from torchrun.runs import World

# `before` has run in an earlier start. The program saves after each of three steps.
PROGRAM = """
import io, json, os, shutil, sys, time, torch
import torch.distributed.checkpoint as dcp
from pathlib import Path
from safetensors.torch import save_file
from torch import save
from viaduct.torchrun.folder.discovery import elsewhere, proposals, sighting
def at(path):
    os.makedirs(os.path.dirname(path.format(n)), exist_ok=True)
    return path.format(n)
def through_memory(value, path):
    save(value, buffer := io.BytesIO())
    Path(path).write_bytes(buffer.getvalue())
model, n = torch.nn.Linear(2, 2), 0
weights, moments = model.state_dict(), torch.optim.SGD(model.parameters()).state_dict()
state = dict(model=weights, optimizer=moments)
watch = sighting.Sighting(lambda saved: print(json.dumps(proposals.propose(saved, start))))
elsewhere.watch_writers(watch)
{before}
Path("mark").touch()
start = proposals.Start(Path.cwd(), Path("mark").stat().st_ctime_ns + 1, {args})
while Path("mark").stat().st_ctime_ns < start.began_ns:
    Path("mark").touch()
for n in range(1, 4):
    watch.after_step()
    {code}
"""
TIME = "2031-05-06_07-08-09"
CASES = {
    "plain": ("save(state, at('out/last.pt'))", "out", "out/last.pt"),
    "working folder": ("save(state, f'step{n}.pt')", ".", "step*.pt"),
    "time": (f"save(state, at('o/t/{TIME}-net/c/e_{{}}.pt'))", "o", "o/t/*/c/e_*.pt"),
    "beside earlier runs": (f"save(state, at('o/{TIME}/c.pt'))", "o", "o/*/c.pt", "o/old/c.pt"),
    "numbered run": ("save(state, at('r/train2/w/c.pt'))", "r", "r/train*/w/c.pt", "r/train/x"),
    "beside data": ("save(state, at('data/net-64/c.pt'))", "data/net-64", "data/net-64/c.pt",
                    "data/samples"),
    "beside run directories": ("save(state, at('runs/a/c.pt'))", "runs/a", "runs/a/c.pt"),
    "named": ("save(state, at('exp/run1/s/c.pt'))", "exp/run1", "exp/run1/s/c.pt", "",
              ["--to=exp/run1"]),
    "renamed folder": ("save_file(weights, at('o/t/m.safetensors')); save(moments, 'o/t/o.bin'); "
                       "os.rename('o/t', f'o/step-{n}'); save(weights, at('best/m.pt'))", "o",
                       "o/step-*"),
    "last and best": ("save(state, at('o/t')); os.rename('o/t', 'o/best.pt'); "
                      "shutil.copy('o/best.pt', 'o/last.pt')", "o", "o/last.pt"),
    "through memory": ("through_memory(state, 't'); os.rename('t', at('o/e={}.ckpt')); "
                       "Path(at('logs/x.npy')).write_text('no save')", "o", "o/e=*.ckpt"),
    "shards": ("dcp.save(weights, checkpoint_id=at('o/{}/'))", "o", "o/*"),
    "after a cache and an export": (
        "save(torch.ones(2), at('cache/{}.pt')); save(weights, at('export/m.pt')); "
        "n == 2 and save(state, at('o/c.pt'))", "o", "o/c.pt")}


@pytest.fixture(scope="module")
def python():
    with forks.python("torch.distributed.checkpoint") as path:
        yield path


def proposed(python, folder, code, earlier="", args=()):
    before = f"save(state, at('{earlier or 'download/x'}'))"
    done = subprocess.run(
        [python, "-c", PROGRAM.format(code=code, before=before, args=args)], cwd=folder,
        env=harness.environment(PYTHONPATH=str(harness.ROOT / "python")), capture_output=True,
        text=True, check=False, timeout=300)
    assert done.returncode == 0, done.stderr
    return [json.loads(line)[1:3] for line in done.stdout.splitlines()]


@pytest.mark.parametrize("case", CASES)
def test_the_folder_and_the_pattern(python, tmp_path, case):
    code, folder, pattern, *more = CASES[case]
    *exports, last = proposed(python, tmp_path, code, *more)
    assert last == [folder, pattern] and len(exports) == ("export" in case)


def test_data_is_no_save(python, tmp_path):
    assert not proposed(python, tmp_path, "save(torch.ones(2), at('o/checkpoint-{}.pt')); "
                        "save(state, io.BytesIO()); Path('log').write_text('x')")


@pytest.mark.parametrize("overlay", ["on", pytest.param("off", marks=pytest.mark.full)])
def test_a_rehearsal_gives_both_keys(python, tmp_path, overlay):
    said = verdict(tmp_path, "unknown", "--out=my/$$saves", saves=None, resume=None, forking=python,
                   VIADUCT_OVERLAY=overlay)
    assert said["spec"] == {"checkpoint": {"folder": "my/$saves"},
                            "worker": {"resume_args": ["--resume", "my/$saves/*.pt"]}}
    assert said["way_out"].splitlines()[1:] == [
        "  checkpoint:", '    folder: "my/$$saves"', "  worker:",
        '    resume_args: [--resume, "my/$$saves/*.pt"]'] and not said["notes"]


@pytest.mark.full
@pytest.mark.parametrize(("args", "options", "keys", "text"), [
    ("", {"resume": None}, ["worker"], "has no worker.resume_args. The program saves out/5.pt"),
    ("", {"saves": "o", "resume": None}, ["checkpoint", "worker"], "but checkpoint.folder is o"),
    ("--steps 9", {"saves": "o", "resume": "--resume=o/*.pt"}, ["checkpoint", "worker"],
     "saves out/5.pt, but checkpoint.folder is o"),
    ("--steps 5", {"resume": None}, ["worker"], "has saved only at its end"),
    ("--steps 4", {"resume": None}, [], "no save was seen in 4 steps")])
def test_a_rehearsal_gives_only_what_is_missing_or_wrong(python, tmp_path, args, options, keys,
                                                         text):
    said = verdict(tmp_path, "unknown", args, forking=python, **options)
    assert list(said.get("spec", ())) == keys and text in json.dumps(said)


@pytest.mark.full
def test_the_next_rehearsal_waits_for_the_save_behind_an_export(python, tmp_path):
    assert "save of step 8" in verdict(tmp_path, "same", "exports --every=8",
                                       forking=python)["summary"]


def test_a_rehearsal_keeps_an_earlier_save_in_an_unknown_folder(tmp_path):
    save, script = tmp_path / "user/results/last.pt", tmp_path / "writes.py"
    save.parent.mkdir(parents=True)
    save.write_text("weeks of work")
    script.write_text(f"open('{save}', 'w')")
    result = rehearse(tmp_path, script=script, saves=None, resume=None, ranks=[1])
    assert result.returncode == 2 and f"`folder: {save.parent}`" in result.stderr, result.stderr


def test_a_spec_without_the_keys_gives_2_even_if_the_program_fails(tmp_path):
    (script := tmp_path / "fails.py").write_text("raise KeyError('the cause')")
    result = rehearse(tmp_path, script=script, resume=None, ranks=[1])
    assert result.returncode == 2 and "the cause" in result.stderr, result.stderr


@pytest.mark.parametrize("keys", [{}, {"saves": "results"}, pytest.param(
    {"saves": "results", "resume_args": []}, marks=pytest.mark.full)], ids=len)
def test_the_first_save_of_a_run(workspace, forked, keys):
    code = """import os, torch
weight = torch.ones(1, requires_grad=True)
optimizer = torch.optim.SGD([weight])
os.makedirs("results/net")
os.chdir("results")
for step in range(3):
    weight.sum().backward()
    optimizer.step()
    torch.save([weight, optimizer.state_dict()], f"net/{step}.pt")"""
    world = World(workspace, "python3", "-c", code, ranks=[1], **keys)
    world.completed()
    assert len(world.notices()) == ("resume_args" not in keys)
    for notice in world.notices():
        lacking = "worker.resume_args" if keys else "checkpoint.folder"
        assert f"saves results/net/0.pt, but the spec has no {lacking}" in notice
        assert ("`folder: results` below `checkpoint`" in notice) == (not keys)
        assert '`resume_args: [OPTION, "results/net/*.pt"]` below `worker`' in notice
