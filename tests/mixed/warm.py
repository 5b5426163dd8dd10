"""Does once, in the parent of all forks, what each rank would do at its start."""
import gc
import io
import sys

import torch
import torch._dynamo
import torch.distributed.fsdp
import torch.distributed.run
import torch.distributed.tensor

_model = torch.nn.Linear(2, 2)
for _batch in torch.utils.data.DataLoader(torch.ones(2, 2)):
    _model(_batch).sum().backward()
    torch.optim.AdamW(_model.parameters()).step()
torch.save(_model.state_dict(), io.BytesIO())
torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0,
                                     world_size=1)
torch.distributed.destroy_process_group()
sys.excepthook = sys.__excepthook__     # the group has put its rank there
gc.set_threshold(1_000_000)
