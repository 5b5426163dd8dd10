"""An unchanged program with the Trainer of Hugging Face."""
import parts
import transformers
import witness
from parts import DRAWN


class Trainer(transformers.Trainer):
    def create_scheduler(self, num_training_steps, optimizer=None):
        self.lr_scheduler = parts.new_schedule(own_optimizer, num_training_steps)
        return self.lr_scheduler

    def compute_loss(self, model, inputs, **_):
        witness.before_batch(net, self.state.global_step)
        loss = model(**inputs)["loss"]
        witness.after_batch(inputs, loss)
        return loss


class AfterStep(transformers.TrainerCallback):
    def on_optimizer_step(self, args, state, control, **_):
        parts.after_step(net, {})
        witness.after_step(net, own_optimizer, None)


arguments = transformers.TrainingArguments(
    "out", use_cpu=True, per_device_train_batch_size=parts.BATCH, data_seed=DRAWN.order,
    gradient_accumulation_steps=parts.ACCUMULATE, num_train_epochs=DRAWN.epochs,
    max_steps=DRAWN.steps if DRAWN.loop == "steps" else -1, max_grad_norm=0, logging_steps=5,
    save_strategy="no" if DRAWN.parallel == "script" else "epoch", report_to=[], disable_tqdm=True,
    dataloader_num_workers=parts.loader_options()["num_workers"], ddp_find_unused_parameters=False,
    train_sampling_strategy="sequential" if DRAWN.loader == "ordered" else "random")
net = parts.new_net()
own_optimizer = parts.new_optimizer(net)
Trainer(net, arguments, train_dataset=parts.Rows(), optimizers=(own_optimizer, None),
        callbacks=[AfterStep()]).train(parts.RESUME)
witness.end(net, {})
