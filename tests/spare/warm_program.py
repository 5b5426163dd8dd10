"""An unchanged program that notes what each of its starts finds: FOLDER [LAST_STEP].

It trains until FOLDER/last names a step. The tests replace the two marked comments.
"""
import hashlib
import json
import os
import random
import sys
import time
from pathlib import Path

FOLDER = Path(sys.argv[1])
facts = {"has_torch_early": "torch" in sys.modules, "pid": os.getpid(), "argv": sys.orig_argv[1:],
         "is_fork": Path(f"/proc/{os.getppid()}/comm").read_text() == "viaduct-keeper\n"}
os.environ["TORCH_SHOW_CPP_STACKTRACES"] = "0"
# before the imports

import numpy  # noqa: E402
import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402

facts["draws"] = [random.random(), numpy.random.rand(), torch.rand(1).item()]
facts["has_compiler_early"] = "torch._dynamo" in sys.modules or "_dynamo" in vars(torch)
dist.init_process_group("gloo")
# before the optimizer
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters())
facts.update(size=dist.get_world_size(), threads=torch.get_num_threads(),
             is_verbose=torch._dynamo.config.verbose)
step, save = 0, Path("out/save.pt")
if save.exists():
    step, weights, moments = torch.load(save)
    model.load_state_dict(weights)
    optimizer.load_state_dict(moments)


def last_step():
    given = torch.tensor(int(sys.argv[2]) if sys.argv[2:] else step + 1 + (
        not (FOLDER / "last").exists()))
    dist.broadcast(given, 0)
    return given.item()


while True:
    is_last, step = step + 1 >= last_step(), step + 1
    rows = torch.randn(8, 4, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))
    model(rows).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if facts:
        with (FOLDER / f"starts-{dist.get_rank()}").open("a") as starts:
            print(json.dumps(facts), file=starts)
        facts.clear()
    if dist.get_rank() == 0 and step % 5 == 0:
        save.parent.mkdir(exist_ok=True)
        torch.save([step, model.state_dict(), optimizer.state_dict()], "out/save.tmp")
        os.replace("out/save.tmp", save)
    if is_last:
        break
    time.sleep(0 if sys.argv[2:] else 0.2)
digest = hashlib.sha256(b"".join(each.detach().numpy().tobytes() for each in model.parameters()))
print(f"ends at {step} with {digest.hexdigest()}\n", end="")
dist.destroy_process_group()
