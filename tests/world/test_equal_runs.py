"""Whole runs of unchanged programs whose sites differ, or lack a file."""
import harness
import pytest
from world.runs import World
from world.trees import write

GROUP = """import os, sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
"""
TRAINS = """import sys, numpy
rate, numpy.__version__ = open(sys.argv[1]).read().split()
""" + GROUP + """
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 2))
optimizer = torch.optim.SGD(model.parameters(), float(rate))
for step in range(12):
    optimizer.zero_grad()
    optimizer.step(lambda: model(torch.randn(4, 8)).square().mean().backward())
"""


def world_of(workspace, source, *args, **keys):
    # The mount of a local site's own folder hides work/. A joined site gets its files from there.
    program = "work/src/train.py" if keys.get("hub") else "src/train.py"
    write(workspace, {program: source})
    return World(workspace, workspace / program, *args, **keys)


@pytest.mark.parametrize("other", ["0.1 2.0", "0.2 2.1"])
def test_each_difference_gets_one_notice(workspace, forked, other):
    world = world_of(workspace, TRAINS, "a.cfg",
                     accept=["files_differ", "optimizers_differ", "weights_differ"])
    write(workspace / "sites", {"a/a.cfg": "0.1 2.0", "b/a.cfg": other})
    kinds = sorted(each["kind"] for each in world.completed().get("notices", []))
    if other == "0.1 2.0":
        assert kinds == []
    else:
        assert kinds == ["files_differ", "optimizers_differ", "versions_differ", "weights_differ"]
        assert "site b has optimizer.lr 0.2 instead of 0.1" in world.terminal()


def test_calls_that_do_not_match_name_the_file(workspace, forked):
    world = world_of(workspace, GROUP + """
if rank == 0:
    open("best.pt", "w").close()
dist.barrier()
if os.path.exists("best.pt"):
    dist.all_reduce(torch.ones(1))
dist.barrier()
""")
    text = world.failed()
    assert "calls do not match" in text and "site a has best.pt, which site b lacks" in text


@pytest.mark.parametrize(("line", "path"), [
    ("import os; open('scratch/1/' + os.environ['RANK'], 'w')", "scratch/1"),
    ("import helper", "helper.py")])
def test_a_folder_or_module_of_another_site_is_named(workspace, forked, line, path):
    world = world_of(workspace, f"import sys\nsys.path.append('')\n{line}")
    write(world.site("a"), {"scratch/1/a": "", "helper.py": ""})
    assert f"needs {path}, which only site a has" in world.failed()


def test_a_race_inside_the_folder_gets_a_restart(workspace, forked):
    world = world_of(workspace, GROUP + """
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    try:
        rank and open("out/best.pt")
    finally:
        dist.barrier()
        os.makedirs("out", exist_ok=True)
        rank or open("out/best.pt", "w").close()
        dist.barrier()
""", saves="out", resume_args=[])
    world.completed()
    assert "may have looked too early" in world.terminal()


def test_a_joined_site_gets_the_configuration(workspace, forked):
    world = world_of(workspace, f"""import pathlib, sys, time
here = pathlib.Path(__file__).parent
print(*(open(each).read() for each in (here / "a.json", here / "../configs/b.yaml", sys.argv[1])),
      flush=True)
while not pathlib.Path("{workspace}/go").exists():
    time.sleep(0.05)
open(here / "words.txt")
""", "c.toml", ranks=(1,), hub=True)
    write(workspace / "work", ["src/a.json", "configs/b.yaml", "c.toml", "src/words.txt"])
    run, site = world.start(), world.join("a", f"worker.folder={world.site('a')}")
    world.wait_for(lambda: "src/a.json configs/b.yaml c.toml" in world.output("a"))
    write(workspace / "work", {"c.toml": "edited"})     # it is in no version yet
    (workspace / "go").touch()
    world.ends(run, 3, "failed")
    site.wait(world.patience_s)
    assert "that path was not sent" in str(harness.report(world.dir))
    assert not world.notices("script_outdated")


def test_a_joined_site_with_other_arguments_gets_a_notice(workspace):
    world = world_of(workspace, f"""import pathlib, time
while not pathlib.Path("{workspace}/go").exists():
    time.sleep(0.05)""", "--scale", "4", hub=True, accept=["files_differ"])
    run, sites = world.start(), [world.join("a"), world.join("b", "worker.args=[--scale, '1']")]
    world.wait_for(lambda: world.notices("files_differ"))
    (workspace / "go").touch()
    world.ends(run)
    assert not any(each.wait(world.patience_s) for each in sites)
    assert "other arguments at site b than at site a" in world.notices("files_differ")[0]


def test_shards_tensor_parallelism_and_uneven_inputs_get_no_notice(workspace, forked):
    world = world_of(workspace, GROUP + """
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
def train(model, steps=2):
    optimizer = torch.optim.Adam(model.parameters())
    for step in range(steps):
        model(torch.randn(4, 8)).sum().backward()
        optimizer.step()
torch.manual_seed(0)
mesh = dist.device_mesh.init_device_mesh("cpu", (2,))
train(fully_shard(torch.nn.Linear(8, 8), mesh=mesh))
train(parallelize_module(torch.nn.Linear(8, 8), mesh, ColwiseParallel()))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
for epoch in range(2):
    with model.join():
        train(model, 1 + 2 * rank)
""")
    assert not [each for each in world.completed().get("notices", []) if "differ" in each["kind"]]
