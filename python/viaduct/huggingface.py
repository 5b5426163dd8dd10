"""viaduct.TrainerCallback: a Hugging Face Trainer trains over the run.

    trainer = Trainer(model, args, train_dataset=data, callbacks=[viaduct.TrainerCallback()])
    trainer.train()

The Trainer's own loop runs, with its losses, clipping, logs and evaluations. It gets its batches
from the run and counts the run's steps. Where a step takes a rank several turns of that loop, logs
and evaluations come after the last one.
"""
from __future__ import annotations

import os
import sys
from typing import Any, Iterator, Optional

import viaduct

from . import versions

try:
    import transformers
except ImportError as why:
    raise ImportError("viaduct.TrainerCallback needs transformers: pip install transformers "
                      "accelerate") from why

ENDLESS = 2**40     # the run says when a pass is over
DEFAULT_SEED = 42   # of TrainingArguments
NO_STOP = "The run ignores such requests: the spec sets its length, and `viaduct stop` ends it."


def _trainer() -> Any:
    """A callback is not told whose it is, but the Trainer is always among its callers."""
    frame: Any = sys._getframe()
    while frame and not isinstance(frame.f_locals.get("self"), transformers.Trainer):
        frame = frame.f_back
    if frame is None or not hasattr(frame.f_locals["self"], "_run_epoch"):
        raise RuntimeError("viaduct.TrainerCallback cannot drive the Trainer of transformers "
                           f"{transformers.__version__}. Write the loop with viaduct.join.")
    return frame.f_locals["self"]


def _log_undivided_loss(trainer: Any, run: Any) -> None:
    """Before transformers 5.6, Accelerate divides the loss once more before backward(). It does so
    in the script alone too, so the gradient stays as it is. The run logs the Trainer's own loss."""
    one_turn = trainer.training_step

    def training_step(*args: Any, **kwargs: Any) -> Any:
        loss = one_turn(*args, **kwargs)
        run.log(loss=loss)
        return loss

    trainer.training_step = training_step


def _check_seeds(run: Any, args: Any, trainer: Any) -> None:
    harmless = {None, DEFAULT_SEED, run._joined.seed}
    run._checks.seed.harmless.add(args.seed)
    # With model_init, the seed decides the first weights.
    if args.data_seed not in harmless or (args.seed not in harmless and not trainer.model_init):
        run._checks.tell("ignored_seed", "seed and data_seed of the TrainingArguments have no "
                         "effect on order and dropout. To vary a run, set train.seed in the spec.")


def _check_stop(run: Any, state: Any, control: Any) -> None:
    if control.should_training_stop and not run.finished and state.global_step < state.max_steps:
        run._checks.tell("ignored_stop", "a callback, such as EarlyStoppingCallback, asked the "
                         f"Trainer to stop. {NO_STOP}")


def _ignore_stops(trainer: Any, run: Any) -> None:
    """Callbacks ask for a stop after a step or its evaluation. The Trainer would leave the loop."""
    if any(isinstance(each, transformers.EarlyStoppingCallback)
           for each in trainer.callback_handler.callbacks):
        run._checks.tell("ignored_stop", f"EarlyStoppingCallback has no effect. {NO_STOP}")
    after_step = trainer._maybe_log_save_evaluate

    def go_on(*args: Any, **kwargs: Any) -> None:
        after_step(*args, **kwargs)
        _check_stop(run, trainer.state, trainer.control)
        if not run.finished:
            trainer.control.should_training_stop = False

    trainer._maybe_log_save_evaluate = go_on


class Batches:
    """One pass of the run's loader, a turn ahead: an evaluation after a step finds its weights."""

    def __init__(self, run: Any, loader: Any, items: Any) -> None:
        """items(batch): what the Trainer's loss is a mean over, or None: samples."""
        self._run, self._items, self._turns = run, items, iter(loader)
        self._next = next(self._turns, None)

    @property
    def more(self) -> bool:
        return self._next is not None

    def look_ahead(self) -> None:
        """Ends the present turn. After a step's last one this waits for the new weights."""
        self._next = next(self._turns, None)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        if self._next is None:
            raise StopIteration
        self._run.seed_turn()       # an evaluation may have taken random numbers since
        items = self._items([self._next])
        if items is not None:
            self._run.weight(float(items))
        return self._next


class TrainerCallback(transformers.TrainerCallback):
    """Makes a Hugging Face Trainer train in a run with lanes. Alone, it does nothing.

    Args:
        ignore_frozen_params: As in `viaduct.join`, for LoRA and the like.
        **export: What `run.leave` takes, such as `eval=test_data` and `tokenizer=tokenizer`.

    Example:
        ```python
        trainer = Trainer(model, args, train_dataset=data, callbacks=[viaduct.TrainerCallback()])
        ```
    """

    def __init__(self, ignore_frozen_params: bool = False, **export: Any) -> None:
        if os.environ.get("VIADUCT_RUN") and not os.environ.get("VIADUCT_PHASE"):
            versions.check_transformers(transformers.__version__)
        self.run: Any = None
        self._options = {"ignore_frozen_params": ignore_frozen_params}
        self._export = export
        self._trainer: Any = None
        self._batches: Optional[Batches] = None
        self._loss = 0.0        # sum over the steps since the last log

    def on_init_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        # A rank sees the GPUs of the other ranks. The Trainer would spread each batch over them.
        if os.environ.get("VIADUCT_RUN") and args.n_gpu > 1:
            args._n_gpu = 1
            _trainer()._train_batch_size = args.train_batch_size    # it was stored before this call

    def on_train_begin(self, args: Any, state: Any, control: Any, model: Any = None,
                       optimizer: Any = None, train_dataloader: Any = None, **_: Any) -> None:
        if not os.environ.get("VIADUCT_RUN"):
            return
        if args.n_gpu > 1:      # add_callback() comes after on_init_end
            raise ValueError("the Trainer would spread each batch over the GPUs of other ranks. "
                             "Pass this callback in Trainer(callbacks=[...]).")
        if args.load_best_model_at_end:
            raise ValueError("load_best_model_at_end needs the Trainer's own checkpoints, which a "
                             "run does not write. `viaduct ckpt ls RUN` lists the run's.")
        self.run = run = viaduct.join(
            model, optimizer, samples=len(train_dataloader.dataset), **self._options)
        if os.environ.get("VIADUCT_PHASE") == "export":
            run.loader(train_dataloader)
            run.leave(**self._export)       # ends the script
        if run._span_epochs and "epoch" in (args.eval_strategy, args.logging_strategy):
            raise ValueError("with sync.between.span_epochs, a round does not end with its epoch. "
                             "Let the Trainer evaluate and log by steps.")
        if state.max_steps != run.steps:
            raise ValueError(
                f"the Trainer's schedule is made for {state.max_steps} steps, and the run has "
                f"{run.steps}. Set TrainingArguments(max_steps={run.steps}), or train.steps in the "
                "spec.")
        args.gradient_accumulation_steps = 1        # the run gathers over train.batch
        state.global_step = run.step
        self._trainer = trainer = _trainer()
        if trainer.accelerator.gradient_accumulation_steps > 1:
            _log_undivided_loss(trainer, run)
        _check_seeds(run, args, trainer)
        _ignore_stops(trainer, run)
        one_pass, loader = trainer._run_epoch, run.loader(train_dataloader)

        def all_passes(**given: Any) -> None:
            begun = False
            for epoch in [0] if run._span_epochs else run.epochs():
                if begun:
                    trainer.callback_handler.on_epoch_begin(args, trainer.state, trainer.control)
                begun = True
                self._batches = Batches(
                    run, loader, lambda b: trainer._get_num_items_in_batch(b, args.device))
                trainer.control.should_epoch_stop = not self._batches.more
                trainer.control.should_training_stop = False
                one_pass(**{**given, "epoch": epoch, "train_dataloader": self._batches,
                            "steps_in_epoch": ENDLESS, "num_update_steps_per_epoch": ENDLESS})
            trainer.control.should_training_stop = True

        trainer._run_epoch = all_passes

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.run:
            state.global_step = self.run.step       # the Trainer adds 1

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if not self.run:
            return
        before = self.run.step
        _check_stop(self.run, state, control)
        self._batches.look_ahead()
        control.should_save = False                 # the run saves
        control.should_epoch_stop = not self._batches.more
        if not self.run.finished:
            control.should_training_stop = False
        if self.run._local:              # every lane of this process makes every step
            self._loss += self.run.loss / self.run._lanes
        if self.run.step <= before:     # the step has further turns, or another lane makes it
            control.should_log = control.should_evaluate = False
            return
        state.epoch = self.run.step / self.run.steps_of_pass
        if not self.run._local:
            self._loss += self.run.loss             # a sum over steps, and not over turns
        self._trainer._tr_loss.fill_(self._loss)

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
        if not self.run or not logs:
            return
        if "loss" in logs:
            self._loss = 0.0
        if "grad_norm" in logs and not self.run._local:      # the Trainer saw a part of the batch
            logs["grad_norm"] = state.log_history[-1]["grad_norm"] = self.run.grad_norm
        if not self.run.finished:
            self.run.log(**{k: v for k, v in logs.items() if k.startswith("eval_")
                            and not k.endswith(("_runtime", "_per_second"))})

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.run:
            control.should_save = False

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.run:
            del self._trainer._run_epoch, self._trainer._maybe_log_save_evaluate
            vars(self._trainer).pop("training_step", None)
            self.run.leave(**self._export)
