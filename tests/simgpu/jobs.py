"""What the scripts of whole runs share. usage: SCRIPT FOLDER OPTIONS_AS_JSON"""
import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import simgpu

FOLDER, OPTIONS = Path(sys.argv[1]), json.loads(sys.argv[2])
SITE = os.environ["VIADUCT_SITE"]
ME, ON_GPU = SITE + os.environ["LOCAL_RANK"], SITE not in OPTIONS.get("cpu", "")
if OPTIONS.get("swaps") and any(FOLDER.glob("*:stop:*")):
    ON_GPU = not ON_GPU
simgpu.switch(**OPTIONS.get("switches", {}).get(ME, {}))
torch.manual_seed(0)
WORDS = torch.randint(50, (OPTIONS.get("samples", 512), 6))
DATA = torch.utils.data.TensorDataset(WORDS, WORDS[:, 0] % 3)


def network():
    norm = nn.BatchNorm1d if OPTIONS.get("buffers") else nn.LayerNorm
    return nn.Sequential(nn.Embedding(50, 24), nn.Flatten(), nn.Linear(144, 65, bias=False),
                         norm(65), nn.Tanh(), nn.Dropout(OPTIONS.get("dropout", 0)),
                         nn.Linear(65, 3))


def parallel(model, make_mesh):
    if OPTIONS["kind"] == "ddp":
        return nn.parallel.DistributedDataParallel(model, bucket_cap_mb=OPTIONS.get("bucket_mb"))
    if OPTIONS["kind"] == "fsdp":
        dtype = torch.bfloat16 if OPTIONS.get("bf16") else None
        policy, mesh = MixedPrecisionPolicy(dtype, torch.float32), make_mesh()
        for module in (model[2], model):
            fully_shard(module, mesh=mesh, mp_policy=policy)
    return model


def fault(step):
    """Of OPTIONS["faults"], such as "a1:kill:5" and "b0:stop:7". Each comes once."""
    for kind in ("kill", "stop"):
        name = f"{ME}:{kind}:{step}"
        if name in OPTIONS.get("faults", ()) and not (FOLDER / name).exists():
            (FOLDER / name).touch()
            if kind == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            while not (FOLDER / name).read_text():      # until the test has stopped the run
                time.sleep(0.05)


def tell(model, **values):
    assert {each.device for each in model.parameters()} == {
        torch.device(f"sim:{ME[1:]}" if ON_GPU else "cpu")}
    weights = torch.cat([getattr(each, "full_tensor", each.detach)().detach().float().flatten()
                         for each in model.parameters()]).cpu()
    assert weights.isfinite().all()
    (FOLDER / f"result-{ME}.json").write_text(json.dumps({
        "hash": hashlib.sha256(weights.numpy()).hexdigest(), "weights": weights.tolist(),
        **values}))
