"""One site of bench/slow_links.py with torchft's DiLoCo, whole or in fragments that stream."""
from datetime import timedelta

import letters
import torch
from torchft import Manager, ProcessGroupGloo
from torchft.local_sgd import DiLoCo

PATIENCE = timedelta(minutes=5)

site = letters.Site()
model, inner, job, setting = site.model, site.optimizer, site.job, site.setting
count = setting["fragments"]
fragments = [torch.nn.ModuleList(model.blocks[i::count]) for i in range(count)]
fragments[0].extend([model.letters, model.places])
outer = [torch.optim.SGD(each.parameters(), 0.7, setting["momentum"], nesterov=True)
         for each in fragments]
manager = Manager(pg=ProcessGroupGloo(timeout=PATIENCE), min_replica_size=letters.SITES,
                  load_state_dict=model.load_state_dict, state_dict=model.state_dict,
                  replica_id=f"site_{site.number}", timeout=PATIENCE, quorum_timeout=PATIENCE,
                  use_async_quorum=False,
                  init_sync=False)      # with it, DiLoCo drops the first round of one site
manager.start_quorum()      # connects the sites before the clock starts
site.meet("ready")
with DiLoCo(manager, fragments, inner, outer, setting["every"], use_bucketization=True,
            fragment_sync_delay=setting["delay"], fragment_update_alpha=setting["own_share"]):
    for step in range(job.steps):
        site.mark()
        inner.zero_grad()
        model(site.text.batch(step, site.number)).backward()
        letters.prepare_step(model, inner, job, step)
        inner.step()
site.mark()
if manager.current_step() != job.steps // (setting["every"] // count):
    raise RuntimeError("torchft has not committed each exchange")
site.finish()
site.meet("done")
manager.shutdown()
