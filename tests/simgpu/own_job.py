"""A script with its own loop, for the simulated GPU or the CPU."""
import torch
from torch.distributed.device_mesh import init_device_mesh

import simgpu
import viaduct
from simgpu import jobs
from simgpu.jobs import OPTIONS
from viaduct.loop.mesh import transport_check

transport_check.MESSAGE_ELEMENTS = 1000     # the other scripts have the real size
device = simgpu.start(jobs.ON_GPU)
if OPTIONS.get("no_set_device"):
    torch.sim.set_device(0)
is_bf16 = OPTIONS.get("bf16") and OPTIONS["kind"] != "fsdp"
model = jobs.parallel(jobs.network().to(device, torch.bfloat16 if is_bf16 else None),
                      lambda: init_device_mesh(device.type, (torch.distributed.get_world_size(),)))
optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=1e-3, fused=OPTIONS.get("fused"))
kept = {"loss": torch.zeros((), device=device)}
run = viaduct.join(model, state={"optimizer": optimizer, "kept": kept})
loader = run.loader(jobs.DATA, 4, shuffle=True, seed=5)


def forever():
    while True:
        yield from loader


batches = forever()
for step in run.steps(OPTIONS.get("steps", 12)):
    for _ in range(OPTIONS.get("passes", 1)):
        words, labels = (each.to(device) for each in next(batches))
        loss = torch.nn.functional.cross_entropy(model(words).float(), labels)
        loss.backward()
    run.average(loss=loss)
    torch.nn.utils.clip_grad_norm_(model.parameters(), 4.0)
    optimizer.step()
    optimizer.zero_grad()
    jobs.fault(step)
    kept["loss"] = kept["loss"] + (run.mean(loss.detach()) if step % 4 == 2 else loss.detach())
run.leave()
jobs.tell(model, loss=kept["loss"].item())
