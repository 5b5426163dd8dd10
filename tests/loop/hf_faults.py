"""What the scripts for the Trainer and for Accelerate share: options, faults and results."""
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

FOLDER, OPTIONS = Path(sys.argv[1]), json.loads(sys.argv[2])
ME = f"{os.environ.get('VIADUCT_SITE', 'a')}/{os.environ.get('RANK', '0')}"


def fault(place, step):
    """Of OPTIONS["faults"], each SITE/RANK:PLACE:STEP[:hold|forget], and each once."""
    for i, words in enumerate(each.split(":") for each in OPTIONS.get("faults", [])):
        token = FOLDER / f"fault-{i}"
        if words[:3] == [ME, place, str(step)] and not token.exists():
            token.touch()
            if words[3:] == ["forget"]:     # as a node that restarts
                job = Path(os.environ["VIADUCT_RUN"], "state/job").read_text().split()[0]
                for path in Path("/dev/shm").glob(f"viaduct-{job}-{ME[0]}-seal*"):
                    path.unlink()
            if words[3:] != ["hold"]:
                os.kill(os.getpid(), signal.SIGKILL)
            while not (FOLDER / f"release-{i}").exists():
                time.sleep(0.02)


def give_scaler(accelerator):
    """As mixed_precision="fp16" does on a GPU, but the arithmetic stays in fp32."""
    accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=256.0, growth_interval=3)
    accelerator.unscale_gradients = lambda: accelerator.scaler.unscale_(
        accelerator._optimizers[0].optimizer)


def tell(model, **values):
    weights = torch.cat([each.detach().flatten() for each in model.parameters()])
    (FOLDER / f"result-{ME.replace('/', '')}.json").write_text(
        json.dumps({"weights": weights.tolist(), **values}))
