"""Does once, in the parent of all forks, what each rank would do at its start."""
import gc
import io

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
torch.distributed.Backend._ensure_backend_registered("gloo")    # it searches all packages
gc.set_threshold(1_000_000)
