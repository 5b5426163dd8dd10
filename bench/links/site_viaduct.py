"""One site of bench/slow_links.py with Viaduct."""
import letters

import viaduct

site = letters.Site()
model, optimizer, job = site.model, site.optimizer, site.job
run = viaduct.join(model, state={"optimizer": optimizer})
batches = iter(run.loader(site.text.training, job.batch))
for step in run.steps(job.steps):
    site.mark()
    loss = model(next(batches))
    loss.backward()
    run.average(loss=loss.detach())
    letters.prepare_step(model, optimizer, job, step)
    optimizer.step()
    optimizer.zero_grad()
site.mark()
if run.world_size != letters.SITES:
    raise RuntimeError("a site was lost, so the times mean nothing")
run.leave()
site.finish()
