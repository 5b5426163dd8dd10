"""A loop with Accelerate, ported or not."""
import parts
import torch
import witness
from accelerate import DataLoaderConfiguration
from parts import DRAWN

if parts.PORTED:
    from viaduct import Accelerator
else:
    from accelerate import Accelerator


class Counters(dict):
    def state_dict(self):
        return dict(self)

    def load_state_dict(self, state):
        self.update(state)


accelerator = Accelerator(
    cpu=True, gradient_accumulation_steps=parts.ACCUMULATE,
    dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True, data_seed=DRAWN.order))
net = parts.new_net()
optimizer, average, my = parts.new_optimizer(net), parts.new_average(net), Counters(steps=0)
loader = torch.utils.data.DataLoader(parts.Rows(), **parts.loader_options())
model, optimizer, loader = accelerator.prepare(net, optimizer, loader)
schedule = accelerator.prepare(parts.new_schedule(
    optimizer.optimizer, parts.steps_of(loader) * accelerator.num_processes))
accelerator.register_for_checkpointing(my, *average.values())
objects = {"net": net, "optimizer": optimizer, "schedule": schedule, "my": my, **average}
for epoch in (accelerator.epochs(DRAWN.epochs) if parts.PORTED
              else range(parts.load(objects), DRAWN.epochs)):
    loader.set_epoch(epoch)
    for batch in loader:
        witness.before_batch(net, my["steps"])
        with accelerator.accumulate(model):
            loss = model(**batch)["loss"]
            witness.after_batch(batch, loss)
            accelerator.backward(loss)
            optimizer.step()
            if accelerator.sync_gradients:
                parts.after_step(net, average)
                witness.after_step(net, optimizer, epoch)
                my["steps"] += 1
                schedule.step()
            optimizer.zero_grad()
    if not parts.PORTED:
        parts.save(objects, epoch + 1)
witness.end(net, average)
accelerator.wait_for_everyone()
