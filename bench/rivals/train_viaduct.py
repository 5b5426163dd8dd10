"""One site of the comparison with Viaduct."""

import viaduct
import work

model, data = work.setup()
optimizer = work.optimizer(model.parameters())
run = viaduct.join(model, state={"optimizer": optimizer})
batches = iter(run.loader(data, batch_size=work.BATCH // work.SITES, shuffle=True))
for step in run.steps(work.STEPS):
    work.tell(step)
    work.loss_of(model, *next(batches)).backward()
    run.average()
    optimizer.step()
    optimizer.zero_grad()
work.tell(run.step)
run.leave()
work.finish(model)
