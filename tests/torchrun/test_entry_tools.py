"""Tools in rank 3 of the sites a (1 rank) and b (2 + 1), inside Slurm and MPI."""
import json
import os
import subprocess
import sys
from pathlib import Path

import harness
import pytest

from viaduct.common.messages.place import Place, Site
from viaduct.torchrun.entry.command import program_command

PLACE = Place(1, (Site("a", 0, 1), Site("b", 1, 3, 2)), 3, "127.0.0.1", 7)
OF_SITE = {"RANK": "2", "WORLD_SIZE": "3", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1",
           "GROUP_RANK": "1", "GROUP_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "x",
           "SLURM_JOB_ID": "5", "SLURM_PROCID": "1", "SLURM_NTASKS": "2", "SLURM_LOCALID": "4",
           "SLURM_NODEID": "1", "OMPI_COMM_WORLD_LOCAL_RANK": "5", "PMI_SIZE": "3",
           "KUBERNETES_PORT": "1", "PYTHONPATH": str(harness.ROOT / "python"),
           "PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": "1"}
OF_WORLD = {"RANK": "3", "WORLD_SIZE": "4", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1",
            "GROUP_RANK": "2", "GROUP_WORLD_SIZE": "3", "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": "7"}
SHOW = "import json, os, sys; print('rank:', json.dumps([sys.argv[1:], dict(os.environ)]))"


class Tools:
    def __init__(self, folder, *modules, **variables):
        self.folder, self.said = folder, ""
        (folder / "show.py").write_text(SHOW)
        argv, env = program_command(
            PLACE, [str(Path(__file__).parent / "scripts/tools.py"), *modules],
            {**os.environ, **OF_SITE, "HF_HOME": str(folder), "TMPDIR": str(folder), **variables},
            restarts=0)
        self.process = subprocess.Popen(argv, env=env, cwd=folder, text=True,
                                        stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def run(self, code, exit_code=0):
        print(json.dumps(code), file=self.process.stdin, flush=True)
        status, self.said = json.loads(self.process.stdout.readline())
        assert status == exit_code, self.said
        return self.said

    def rank(self, code):
        """Arguments and variables of the only rank that the code starts."""
        (line,) = [line for line in self.run(code).splitlines() if line.startswith("rank:")]
        args, env = json.loads(line[5:])
        assert {name: env[name] for name in OF_WORLD} == OF_WORLD
        return args, env

    def launch(self, line):
        return self.rank(f"command({line!r})")


@pytest.fixture(scope="module")
def forks(tmp_path_factory, frameworks):
    made = Tools(tmp_path_factory.mktemp("tools"), "accelerate.commands.accelerate_cli",
                 "lightning")
    with made.process:
        yield made


def test_torchrun_starts_one_rank(forks):
    assert forks.launch("torchrun --standalone --nproc-per-node 4 show.py -x")[0] == ["-x"]
    assert "viaduct:" not in forks.said
    forks.launch("torch.distributed.run --nnodes 2 --nproc-per-node 8 -m show")
    assert "asks for 16 ranks, but the spec decides: WORLD_SIZE is 4" in forks.said
    assert forks.launch("torch.distributed.launch show.py")[0] == ["--local-rank=0"]
    forks.launch("torchrun --run-path show.py")
    forks.rank("import os; os.environ['WORLD_SIZE'] = '8'; command('torchrun show.py')")
    assert "Remove it" in forks.run("command('torchrun --virtual-local-rank show.py')", 1)


def test_a_program_that_calls_torchrun_goes_on_after_its_rank(forks):
    call = "from torch.distributed.run import main; main({}); print('goes on')".format
    forks.rank(call(["show.py"]))
    assert "goes on" in forks.said
    assert "goes on" not in forks.run(call(["--no-python", "sh", "-c", "exit 7"]), 7)


def test_accelerate_keeps_its_settings(forks):
    _, env = forks.launch("accelerate launch --num_processes 4 --mixed_precision bf16 show.py")
    assert (env["ACCELERATE_MIXED_PRECISION"], env["ACCELERATE_USE_CPU"]) == ("bf16", "true")
    (forks.folder / "fsdp.json").write_text(json.dumps({
        "compute_environment": "LOCAL_MACHINE", "distributed_type": "FSDP", "num_machines": 2,
        "num_processes": 4, "main_process_ip": "127.0.0.2", "mixed_precision": "fp16",
        "fsdp_config": {"fsdp_version": 2, "fsdp_offload_params": True}}))
    _, env = forks.launch("accelerate.commands.launch --config_file fsdp.json show.py")
    assert [env[name] for name in ("ACCELERATE_USE_FSDP", "FSDP_VERSION", "FSDP_OFFLOAD_PARAMS",
                                   "ACCELERATE_MIXED_PRECISION")] == ["true", "2", "true", "fp16"]
    assert "viaduct:" not in forks.said


def test_accelerate_that_counts_one_process_gets_a_notice(forks):
    code = """import accelerate, torch
from torch.testing._internal.distributed.fake_pg import FakeStore
torch.distributed.init_process_group("fake", rank=3, world_size=4, store=FakeStore())
accelerate.Accelerator(cpu={}).prepare_model(torch.nn.Linear(1, 1), evaluation_mode=True)"""
    assert "trains a model of its own" in forks.run(code.format(False))
    assert "viaduct:" not in forks.run(code.format(True))


def test_a_step_without_a_process_group_gets_a_notice(forks):
    said = forks.run("import torch; torch.optim.SGD([torch.zeros(1)], lr=1).step()")
    assert "each of its 4 ranks works alone" in said


def test_a_sampler_for_the_local_rank_gets_a_notice(forks):
    code = """import torch
from viaduct.torchrun import channel
[torch.utils.data.DistributedSampler(range(8), {}, rank) for rank in {}]
channel.stepped()""".format
    assert "read the same samples" in forks.run(code(4, [0]))
    assert "viaduct:" not in "".join(map(forks.run, [code(4, [3]), code(2, [0]), code(4, [0, 3])]))


def test_a_python_without_viaduct_gets_the_hook():
    """A wheel puts no folder with the package on PYTHONPATH."""
    code = "import sys; assert 'viaduct.torchrun.entry.start' in sys.modules"
    argv, env = program_command(PLACE, [sys.executable, "-c", code],
                                {**os.environ, **OF_SITE, "PYTHONPATH": ""}, restarts=0)
    subprocess.run(argv, env=env, check=True)


def test_fabric_run_takes_the_ranks_of_the_spec(forks):
    _, env = forks.launch("fabric run --accelerator cpu --precision bf16-mixed show.py")
    assert (env["LT_DEVICES"], env["LT_NUM_NODES"], env["LT_PRECISION"]) == ("4", "1", "bf16-mixed")


def test_slurm_and_mpi_mislead_no_framework(forks):
    forks.run("""import os
from accelerate.utils import get_cpu_distributed_information
from lightning.fabric.plugins.environments import SLURMEnvironment
from timm.utils.distributed import world_info_from_env
assert world_info_from_env() == (0, 3, 4)
assert list(vars(get_cpu_distributed_information()).values()) == [3, 4, 0, 1]
slurm = SLURMEnvironment()
assert (slurm.global_rank(), slurm.world_size(), slurm.local_rank()) == (3, 4, 0)
assert os.environ["SLURM_JOB_ID"] == "5" and "OMPI_COMM_WORLD_LOCAL_RANK" not in os.environ""")


@pytest.mark.parametrize(("package", "kind"), [
    ("lightning.pytorch", "Trainer"), ("lightning.fabric", "Fabric")])
def test_lightning_counts_the_devices_of_all_sites(forks, package, kind):
    forks.run(f"""from {package} import {kind}, accelerators
class OneCard(accelerators.CPUAccelerator):
    @staticmethod
    def parse_devices(devices):
        assert devices == 1, "this node has one card"
        return 1
for card, devices, nodes in (OneCard(), "auto", 1), (OneCard(), [0, 1], 2), ("cpu", 4, 1):
    strategy = {kind}(accelerator=card, devices=devices, num_nodes=nodes).strategy
    assert strategy.distributed_sampler_kwargs == dict(num_replicas=4, rank=3)
    strategy.cluster_environment.validate_settings(strategy.num_processes, nodes)""")


@pytest.mark.parametrize("package", ["lightning.fabric"])
def test_lightning_is_told_which_arguments_to_change(forks, package):
    said = forks.run(f"from {package} import Fabric; Fabric(devices=2).launch()", 1)
    assert "Set devices=4 and num_nodes=1" in said


def test_lightning_on_equal_nodes_keeps_each_layer_inside_a_node(forks):
    place = PLACE._replace(sites=(Site("a", 0, 2), Site("b", 1, 2)))
    code = f"""import os
os.environ.update(VIADUCT_PLACE={place.encode()!r}, LOCAL_WORLD_SIZE="2")
from lightning.fabric import Fabric, strategies
split = strategies.ModelParallelStrategy(print)
"""
    advice = "Set devices=2 and num_nodes=2"
    assert advice in forks.run(code + "Fabric(devices=3).launch()", 1)
    assert advice in forks.run(code + "Fabric(devices=4, strategy=split)")
    assert "viaduct:" not in forks.run(code + "Fabric(devices=2, num_nodes=2, strategy=split)")


def test_lightnings_deepspeed_takes_the_devices_of_all_sites(forks):
    forks.run("""import torch
from lightning.fabric import Fabric, accelerators, strategies
class Cards(accelerators.CPUAccelerator):
    get_parallel_devices = staticmethod(lambda _: [torch.device("cuda", 0)])
class Own(strategies.DeepSpeedStrategy):
    __init__ = strategies.DDPStrategy.__init__      # so it needs no DeepSpeed
strategy = Fabric(accelerator=Cards(), devices=4, strategy=Own()).strategy
strategies.deepspeed._validate_device_index_selection(strategy.parallel_devices)
assert (strategy.num_processes, strategy.root_device.index) == (4, 0)""")
