"""For 2 + 1 + 1 ranks: a divided sum with a codec has equal bits, whichever sites have GPUs."""
import torch
import torch.distributed as dist

import simgpu
from viaduct.torchrun.gradients import marks
from viaduct.torchrun.gradients.codec import rounding
from viaduct.torchrun.group.observers import Order, Treatment, observe
from viaduct.torchrun.group.sums import device_sum

device = simgpu.start()
observe(Order.MARKS, marks.Marks())
device_sum.STRETCH_PIECES = 2
rank = dist.get_rank()
for elements in 150_004, 600_004:      # a small call, and one in slices
    values = torch.randint(99, (elements,), generator=torch.Generator().manual_seed(1)).float()
    found = []
    for there in device, device if rank < 3 else "cpu", "cpu":
        whole = (values * rank).to(there)
        with marks.treated(Treatment(rounding("int8", [100_001, 3, elements - 100_004]))):
            dist.all_reduce(whole, dist.ReduceOp.AVG)
        found.append(whole.cpu())
    of_all = torch.empty(4, elements, device=device)
    dist.all_gather_into_tensor(of_all, found[0].to(device))
    assert all(torch.equal(each, found[0]) for each in (*found, *of_all.cpu()))
    torch.testing.assert_close(found[0], 1.5 * values, rtol=0, atol=1.5)
dist.destroy_process_group()
