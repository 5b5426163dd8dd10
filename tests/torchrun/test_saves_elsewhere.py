"""A part of a save outside checkpoint.folder gets a notice. Drafts, caches and exports get none."""
import subprocess

import harness
import pytest
from loop import forks
from torchrun.runs import World

from viaduct.torchrun.entry import preload

# One of two ranks. Another rank's files are made by `theirs`.
PROGRAM = """
import io, os, shutil, time, torch
import torch.distributed.checkpoint as dcp
from pathlib import Path
from safetensors.torch import save_file
from torch import save
from viaduct.torchrun import channel
from viaduct.torchrun.folder.discovery import elsewhere
def at(path):
    os.makedirs(os.path.dirname(path.format(n)), exist_ok=True)
    return path.format(n)
def theirs(path="out/last.pt"):
    Path(at(path)).write_text("state")
def die_after_notice():
    channel.stepped()
    while not channel._told:
        time.sleep(0.01)
    with saves._lock:
        os._exit(0)
os.mkdir("out")
model, data = torch.nn.Linear(2, 2), torch.ones(3)
weights = model.state_dict()
state = dict(model=weights, optimizer=torch.optim.SGD(model.parameters()).state_dict())
saves = elsewhere.Saves(Path("out").resolve(), {rank}, 2)
elsewhere.watch_writers(saves)
for n in range(1, 4):
    channel.stepped()
    {code}
saves.judge()
"""


@pytest.fixture(scope="module")
def python():
    with forks.python("torch.distributed.checkpoint") as path:
        yield path


def notices(python, folder, rank, code):
    env = harness.environment(PYTHONPATH=str(harness.ROOT / "python"), VIADUCT_PARENT=str(folder),
                              VIADUCT_FOLDER_PATHS=f"{folder}/out\n/proc/none/out")
    env.update(preload.variables(env))
    del env["VIADUCT_PARENT"]   # so notices go to stderr
    done = subprocess.run([python, "-c", PROGRAM.format(rank=rank, code=code)], cwd=folder, env=env,
                          capture_output=True, text=True, check=False, timeout=300)
    assert done.returncode == 0, done.stderr
    return [line for line in done.stderr.splitlines() if line.startswith("viaduct:")]


@pytest.mark.parametrize(("rank", "file", "code"), [
    (1, "s1/rng-01.pt", "theirs('out/s{}/rng-00.pt'); save(data, at('a/s{}/rng-01.pt'))"),
    (1, "1.st", "theirs('out/0.st'); n == 3 and save_file({'x': data}, at('a/1.st'))"),
    (0, "s/__0_0.distcp", "theirs('out/s/__1_0.distcp'); dcp.save(weights, checkpoint_id='a/s')"),
    (0, "all.pt", "save(weights, 'out/model.pt'); save(state, open(at('a/all.pt'), 'wb'))"),
    (0, "all.pt", "theirs(); save(state, at('a/all.pt'), _use_new_zipfile_serialization=False)"),
    (1, "model_1.pt", "theirs(); save(weights, at('a/t')); os.rename('a/t', 'a/model_1.pt')"),
    (1, "1/rank1.pt", "theirs(); save(state, at('a/t/rank1.pt')); os.rename('a/t', at('a/{}'))"),
    (0, "x", "elsewhere.SETTLE_S = 0.01; theirs(); save(state, at('a/x')); die_after_notice()")])
def test_a_part_of_a_save_is_named(python, tmp_path, rank, file, code):
    notice, = notices(python, tmp_path, rank, code)
    assert f"rank {rank} saves outside checkpoint.folder: {tmp_path}/a/{file}," in notice


CORRECT = {
    "moved in": (1, "theirs('out/rank0.pt'); save(state, 'rank1.pt'); "
                    "os.rename('rank1.pt', 'out/rank1.pt')"),
    "copied in": (0, "save(state, 'draft'); shutil.copy('draft', 'out/last.pt')"),
    "deleted": (0, "theirs(); save(state, 'draft'); os.remove('draft')"),
    "mapped": (1, "theirs('out/rank0.pt'); save(state, '/proc/none/out/rank1.pt')"),
    "cache": (1, "theirs(); save(data, at('cache/rank1/{}.pt')); save_file({'x': data}, 'rank1')"),
    "export": (0, "theirs(); save_file(weights, at('export/{}.safetensors'))"),
    "export by all": (1, "theirs(); save(state, at('export/epoch-{}.pt')); save(model, 'v1.pt')"),
    "last export": (1, "theirs(); n == 3 and save(state, 'rank1.pt')"),
    "backup": (0, "save(state, 'best.pt'); n == 3 and save([state, data], 'out/last.pt')"),
    "through a buffer": (0, "save(state, io.BytesIO()); theirs(); save(state, 'best.pt')"),
    "beside shards": (0, "dcp.save(state, checkpoint_id='out/s'); save(state, 'whole.pt')")}


@pytest.mark.parametrize("case", CORRECT)
def test_a_correct_program_gets_no_notice(python, tmp_path, case):
    assert not notices(python, tmp_path, *CORRECT[case])


def test_the_summary_does_not_call_such_a_copy_verified(workspace, forked):
    code = """import os, torch, torch.distributed as dist
dist.init_process_group("gloo")
weight, folder = torch.ones(1, requires_grad=True), ["out", "beside"][dist.get_rank()]
weight.sum().backward()
os.makedirs(folder, exist_ok=True)
torch.save(weight, f"{folder}/shard-{dist.get_rank()}.pt")
dist.barrier()"""
    world = World(workspace, "python3", "-c", code, saves="out", resume_args=[])
    world.completed()
    notice, = world.notices("folder_incomplete")
    assert "rank 1 saves outside" in notice and "beside/shard-1.pt" in notice
    assert "verified at" not in world.terminal()
