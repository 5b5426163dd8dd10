"""Whole runs of programs that start or count their ranks by themselves."""
import subprocess
import sys

import harness
import pytest
from torchrun import test_entry_tools as quick
from torchrun.runs import World
from torchrun.test_entry import SUM, executable

# With x = 1 .. 6, one step of all ranks together on all samples gives the weight -3.5.
MODEL = """import os, torch
layer = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(layer.weight)
optimizer = torch.optim.SGD(layer.parameters(), lr=1)
loader = torch.utils.data.DataLoader(torch.arange(1.0, 7).view(6, 1),
                                     batch_size=6 // int(os.environ["WORLD_SIZE"]))
{}
print("weight", round(layer.weight.item(), 4))
"""
LIGHTNING = """import lightning
class Model(lightning.LightningModule):
    def training_step(self, x):
        return self.layer(x).mean()
    def configure_optimizers(self):
        return optimizer
model = Model()
model.layer = layer
lightning.Trainer(devices=3, max_epochs=1, barebones=True).fit(model, loader)"""
ACCELERATE = """import accelerate
accelerator = accelerate.Accelerator()
model, optimizer, loader = accelerator.prepare(layer, optimizer, loader)
assert accelerator.mixed_precision == "bf16"
for x in loader:
    accelerator.backward(model(x).sum() / 4)
    layer.weight.grad *= 4 / len(x)
    optimizer.step()"""
SPAWN = """import torch
def work(rank):
    torch.distributed.init_process_group("gloo", rank=rank, world_size=2)
    torch.distributed.barrier()
torch.multiprocessing.start_processes(work, nprocs=2, start_method="fork")"""
RESUMES = """import os, sys, torch
weight = torch.zeros(1, requires_grad=True)
optimizer = torch.optim.SGD([weight], lr=1)
optimizer.step()    # as torch.distributed.checkpoint does before it loads
done, weight.data = torch.load("out/step.pt") if sys.argv[1:] else (0, weight.data)
for step in range(done, 5):
    weight.sum().backward()
    optimizer.step()
    if step == 1:
        os.makedirs("out", exist_ok=True)
        torch.save((2, weight.data), "out/step.pt")
    if step == 3 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os._exit(1)"""


@pytest.mark.parametrize(("code", "launcher", "ranks"), [
    pytest.param(LIGHTNING, "python3", (2, 1), id="lightning"),
    pytest.param(ACCELERATE, "accelerate launch --mixed_precision bf16", (1, 1), id="accelerate")])
def test_all_ranks_train_one_model(workspace, frameworks, code, launcher, ranks):
    (workspace / "train.py").write_text(MODEL.format(code))
    world = World(workspace, *launcher.split(), workspace / "train.py", ranks=ranks)
    world.completed()
    assert all("weight -3.5\n" in world.output(site) for site in "ab"), world.story()
    assert world.notices() == []


def test_deepspeed_starts_one_rank(tmp_path, frameworks):
    subprocess.run(["bash", "tests/oracle/venv.sh", "deepspeed"], cwd=harness.ROOT, check=True)
    tools = quick.Tools(tmp_path, "deepspeed", "accelerate", DS_ACCELERATOR="cpu",
                        PYTHONPATH=f"{harness.ROOT}/python:{sys.prefix}/deepspeed")
    with tools.process:
        args, env = tools.rank("from deepspeed.launcher.runner import main; "
                               "main('--num_nodes 2 --num_gpus 2 --module show -x'.split())")
        assert args == ["--local_rank=0", "-x"] and "viaduct:" not in tools.said
        assert (env["LOCAL_SIZE"], env["CROSS_RANK"], env["CROSS_SIZE"]) == ("1", "2", "3")
        _, env = tools.launch("accelerate launch --use_deepspeed --zero_stage 3 --num_machines 2 "
                              "--num_processes 4 show.py")
        assert env["ACCELERATE_DEEPSPEED_ZERO_STAGE"] == "3"
        assert "ACCELERATE_USE_CPU" not in env


def test_lightning_under_its_other_name(tmp_path):
    subprocess.run(["bash", "tests/oracle/venv.sh", "rare_frameworks"], cwd=harness.ROOT,
                   check=True)
    tools = quick.Tools(tmp_path, "pytorch_lightning")
    with tools.process:
        quick.test_lightning_counts_the_devices_of_all_sites(tools, "pytorch_lightning", "Trainer")
        quick.test_lightning_counts_the_devices_of_all_sites(tools, "lightning_fabric", "Fabric")
        quick.test_lightning_is_told_which_arguments_to_change(tools, "lightning_fabric")


def test_a_shell_script_runs_two_programs_in_turn(workspace):
    (workspace / "total.py").write_text(SUM)
    world = World(workspace, executable(workspace / "both.sh", "#!/bin/sh -e\n"
                                        + f"python3 {workspace}/total.py\n" * 2))
    world.completed()
    assert [world.output(site).count("sum 3") for site in "ab"] == [2, 2]


def test_a_program_for_one_node_takes_its_local_rank(workspace):
    code = SUM.replace('dist.init_process_group("gloo")', """os.mkdir(os.environ["LOCAL_RANK"])
os.chdir(os.environ["LOCAL_RANK"])
dist.init_process_group("gloo", rank=int(os.environ["LOCAL_RANK"]), world_size=2)""")
    world = World(workspace, "python3", "-c", code)
    world.completed()
    assert [world.output(site).count("sum 3") for site in "ab"] == [1, 1]
    assert (world.site("b") / "1").is_dir()
    assert len(world.notices()) == len(world.notices("local_rank_as_rank")) == 1


def test_a_program_that_spawns_its_ranks_is_refused(workspace):
    assert "take RANK and WORLD_SIZE" in World(workspace, "python3", "-c", SPAWN).failed()


@pytest.mark.parametrize(("passed_on", "notices"), [('"$@"', 0), ("", 1)])
def test_a_shell_script_must_pass_on_the_arguments_for_a_resume(workspace, passed_on, notices):
    (workspace / "train.py").write_text(RESUMES)
    script = executable(workspace / "train.sh",
                        f"#!/bin/sh\npython3 {workspace}/train.py {passed_on}")
    world = World(workspace, script, ranks=(1,), saves="out", resume_args=["--resume"])
    world.failed() if notices else world.completed()
    assert len(world.notices("restarted")) == 1
    assert len(world.notices("not_resumed")) == notices
