"""viaduct.join inside a run: what a script calls. The work is done in steps.py."""
from __future__ import annotations

import atexit
import functools
import json
import math
import os
import sys
import warnings
from typing import Any, Dict, Iterator, Optional, Tuple

import torch

from .consistency import facts
from . import frozen, gpu, library, parallel
from .checks.randomness import check_order
from .checks.same import SameData
from .checks.runner import Checks
from .errors import (EXIT_AGAIN, JOB_FAILED, OWN_LOOP, Reporter, ends_only_process, exit_now)
from .follow import find_scalers
from .listen import Listener
from .loader import ALL_PASSES, Fetcher, arguments_of, check_dataset
from .local import LocalSteps, Outer, after_step, check_size, moments_of, unused_outer
from .consistency.metric_names import MetricNames
from .optimizer import check_kind, rules_of, take_over, unwrap as unwrap_optimizer
from .parts import steps_of_pass
from .steps import WHOLE_LOOP, Steps
from .sums import SCHEDULE, USED
from .tensors import (DELTA, FROZEN, STATE, Arena, Held, floats, tensors_of, to_bytes, unwrap,
                      with_averages)

STATE_BYTES = 4096
EMPTY_EPOCH = (". This epoch had no batches on purpose: after a restart at the end of an epoch, "
               "run.epochs() repeats it so that the code behind the inner loop runs. Let that code "
               "accept no batches, as in `correct / max(seen, 1)`, and resume. " + OWN_LOOP)


class Loader:
    """Turns of the script's loop. len(): steps of a pass, as schedules count them."""

    def __init__(self, run: "Run", fetcher: Fetcher, size: int, dataset: Any) -> None:
        self._run, self._fetcher, self._size = run, fetcher, size
        self.dataset = dataset

    def __len__(self) -> int:
        return self._run.steps_of_pass

    def __iter__(self) -> Iterator[Any]:
        return self._run.turns(self._fetcher, self._size)


class Run:
    """One process of a run. `site` and `rank` say which; rank counts from 0 in each site."""

    entered = False         # by this process

    def __init__(self, model: torch.nn.Module, optimizer: Any, samples: int,
                 state_bytes: int = STATE_BYTES, ema: Optional[torch.nn.Module] = None,
                 ignore_frozen_params: bool = False, every: Optional[int] = None,
                 outer_lr: Optional[float] = None, outer_momentum: Optional[float] = None
                 ) -> None:
        self.site = os.environ.get("VIADUCT_SITE", "")
        self.rank = int(os.environ.get("VIADUCT_RANK", 0))
        given, optimizer = optimizer, unwrap_optimizer(optimizer)
        self._outer = Outer.of(every, outer_lr, outer_momentum)
        self._local = self._outer is not None       # lanes make steps by themselves
        self._span_epochs = bool(self._outer and self._outer.span_epochs)
        check_kind(optimizer)
        rules = self._outer.rules if self._outer else rules_of(optimizer)
        if ema is not None and ignore_frozen_params:
            raise NotImplementedError("viaduct.join: ema= and ignore_frozen_params=True do not "
                                      "work together in this version. Leave one of them out.")
        if optimizer.state:
            warnings.warn("viaduct.join: the optimizer has moments already. The parameter servers "
                          "begin with none.", stacklevel=3)
        groups = optimizer.param_groups
        fsdp_modules = parallel.fsdp_modules(model, ema)
        parallel.reshard(fsdp_modules)
        ignored = frozen.find(unwrap(model), groups) if ignore_frozen_params else []
        held = tensors_of(unwrap(model), groups, [p for _, p in ignored])
        if ema is not None:
            held = with_averages(held, ema)
        trained = sum(not h.flags and not h.alias for h in held)
        if not trained:
            raise ValueError("viaduct.join: no parameter of the model is in the optimizer and "
                             "requires a gradient.")
        if self._outer:
            held += moments_of(held, optimizer)
        prints = frozen.fingerprints(ignored)
        if ignored:
            held.append(Held(frozen.NAME, tuple(prints.shape), FROZEN, prints.clone()))
        elif frozen.is_large(held):
            warnings.warn("viaduct.join: most of the model is frozen. If every process loads the "
                          "same pretrained weights, ignore_frozen_params=True keeps them out of "
                          "the parameter servers and checkpoints.", stacklevel=3)
        held += [Held(SCHEDULE, (state_bytes + 256 * len(groups),), STATE | DELTA),
                 Held(USED, (trained,), STATE | DELTA)]
        self._arena: Optional[Arena] = None
        self._first: Optional[Dict[int, torch.Tensor]] = parallel.first_weights({
            i: h.tensor if h.tensor.is_floating_point() else to_bytes(h.tensor)
            for i, h in enumerate(held) if h.tensor is not None and not h.alias})
        scales = bool(find_scalers())
        if scales and self._outer:
            raise NotImplementedError("viaduct.join(every=...): a GradScaler is not supported with "
                                      "local steps in this version. Train in bfloat16.")
        sums_on = gpu.choose(held)
        self._joined = library.Rank(
            [library.tensor(h.name, h.dims, h.flags, h.type, h.group, h.alias) for h in held],
            samples, self._fill, optimizer=rules.kind, group_count=len(groups),
            nesterov=rules.nesterov, momentum=rules.momentum, skip_nonfinite=scales,
            kernels=_kernels(held[0].tensor), model_ranks=parallel.model_ranks(),
            every=self._outer.every if self._outer else 0,
            **gpu.join_fields(held, sums_on, self._local),
            model_json=json.dumps({"framework": "pytorch", "torch": torch.__version__}).encode())
        Run.entered = True
        self._empty_epoch = False
        self._reporter = Reporter(self._fail,
                                  lambda why: parallel.lost_rank(why) or ends_only_process(why)
                                  or gpu.makes_room(why, sums_on))
        self._reporter.install()
        atexit.register(self._on_exit, os.getpid())
        self._arena = Arena(held, self._joined.offsets, self._joined.elements, fsdp_modules)
        arguments = (self._joined, self._arena, optimizer, rules, scales, len(held) - 2,
                     len(held) - 1, ignored)
        self._steps = (LocalSteps(*arguments, gpu=sums_on, outer=self._outer) if self._outer
                       else Steps(*arguments, gpu=sums_on))
        if ignored:
            frozen.check(ignored, prints, self._steps.weights.view(len(held) - 3))
        if self._step:
            self._first = None
        self._checks = Checks(self._steps, unwrap(model), ignored, self._local)
        # local steps clip their own gradients
        clipped = [] if self._outer else [p for _, p in self._steps.weights.trained]
        self._listener = Listener(self._heard, clipped, self.clip_grad_norm_,
                                  self._checks.gradients)
        self._give_back = (after_step if self._outer else take_over)(given, self._take_gradient)
        self.steps_of_pass = steps_of_pass(samples, self._joined.batch)
        self._epoch: Optional[int] = None
        self._fetcher: Tuple[Any, ...] = ()
        self._metrics, self._data = MetricNames(self._joined.notice), SameData(self._joined.notice)
        facts.tell_program(self._joined.notice)
        for text in unused_outer(self._outer, outer_lr, outer_momentum):
            self._joined.notice("unused_option", text)

    def _check_epochs(self, epochs: int) -> None:
        """Of viaduct.join. A length in steps is the spec's own wish, and needs no notice."""
        passes, rest = divmod(self.steps, self.steps_of_pass)
        if epochs != 1 and not rest and passes != epochs:
            self._joined.notice("unused_option", f"epochs={epochs} of viaduct.join counts only "
                                f"when the script runs alone. This run trains {passes}, because "
                                "train.epochs or train.steps of the spec set its length.")

    def _heard(self, loss: torch.Tensor) -> None:
        self._steps.heard(loss)
        self._checks.backward(loss)

    def _take_gradient(self) -> None:
        self._checks.step()
        self._steps.take_gradient()

    # ---- where the run stands ----
    @property
    def step(self) -> int:
        """Steps that the run has made: the same on all ranks, and right after a restart. With
        local steps, those of the lane that this process computes."""
        self._checks.counter.step_was_read = True
        return self._step

    @property
    def _step(self) -> int:
        return self._steps.step_name - 1

    @property
    def steps(self) -> int:
        """Steps of the whole run, as the spec says."""
        return self._steps.now.steps

    @property
    def finished(self) -> bool:
        return self._steps.now.finished

    @property
    def grad_norm(self) -> float:
        """Of the whole batch's gradient in the last step, before clipping; nan: not known."""
        return self._steps.now.norm if self._steps.now.norm >= 0 else math.nan

    @property
    def loss(self) -> float:
        """Mean loss of this rank's samples in the last step."""
        return float(self._steps.loss)

    @property
    def _lanes(self) -> int:
        """How many lanes this process computes, one after the other."""
        return max(len(self._steps.now.lanes), 1)

    @property
    def mesh(self) -> Any:
        """The ranks that hold this rank's model together; see viaduct.mesh()."""
        return parallel.mesh()

    # ---- the loop ----
    def loader(self, dataset: Any, batch_size: int = 1, **options: Any) -> Loader:
        """The samples of this rank, `batch_size` of them at most at a time.

        dataset: map-style, or a DataLoader that has one. options: of torch's DataLoader.
        """
        given = dataset, options
        dataset, batch_size, options = arguments_of(dataset, batch_size, options)
        check_dataset(dataset, self._joined.samples)
        if not self.finished:
            check_order(self._checks.tell, *given, self._joined.seed)
            self._data.loader(dataset, options.get("collate_fn"), self._epoch)
        if self._outer:
            check_size(batch_size, self._joined.samples, self._joined.batch, self._joined.lanes,
                       parallel.share()[1])
        made = dataset, batch_size, options
        if not self._fetcher or self._fetcher[0] is not dataset or self._fetcher[1:3] != made[1:]:
            joined = self._joined
            self._fetcher = (*made, Fetcher(
                dataset, joined.seed,
                lambda p: library.order(joined.seed, joined.samples, p.epoch, p.first, p.count),
                lambda: self._steps.plan(batch_size), **options))
        return Loader(self, self._fetcher[3], batch_size, dataset)

    def turns(self, fetcher: Fetcher, size: int) -> Iterator[Any]:
        if self.finished and self._epoch is None and self._steps.started:
            warnings.warn("no samples are left. To evaluate, take torch.utils.data.DataLoader. And "
                          f"{ALL_PASSES}", stacklevel=2)
            return
        if not self._steps.started:
            self._checks.before_loop()
        for batch in self._steps.turns(fetcher, size, self._epoch):
            self._checks.begin(size)
            yield batch
            self._checks.end()
            if self._step:
                self._first = None      # servers that lose all now start this process again

    def epochs(self) -> Iterator[int]:
        """The passes that are left, from 0; run.loader(...) inside ends with each of them.

        What a script does at the end of a pass is done again where a restart has lost it.
        """
        if self._span_epochs:
            raise ValueError("run.epochs: with sync.between.span_epochs, a round does not end with "
                             "its epoch. Loop over run.loader(...) alone, which goes through all "
                             "epochs, or remove span_epochs from the spec.")
        steps = self._steps
        if steps.now.step and steps.now.first == 0 and not steps.started:
            self._epoch = (steps.now.step - 1) // self.steps_of_pass
            self._empty_epoch = True
            yield self._epoch
            self._empty_epoch = False
        while not steps.now.finished:
            self._epoch = steps.now.epoch
            yield self._epoch
            if not steps.now.finished and steps.now.epoch == self._epoch:
                raise RuntimeError("run.epochs: the loop over run.loader(...) was left before the "
                                   f"end of the epoch, at step {self._step} of {self.steps}. "
                                   f"{WHOLE_LOOP}")
        self._epoch = None

    def seed_turn(self) -> None:
        """Random numbers as at the beginning of this turn of the loop."""
        self._steps.seed()
        self._checks.reseeded()

    def clip_grad_norm_(self, max_norm: float) -> torch.Tensor:
        """Clips the gradient of the whole batch in this step. Returns the norm that it had in the
        step before; where that is not known, the norm of the gradient at hand."""
        if self._outer:
            return self._steps.weights.clip_(max_norm)
        self._steps.clip = float(max_norm) if math.isfinite(max_norm) else 0.0
        norm = self.grad_norm
        return torch.tensor(norm if math.isfinite(norm) else self._steps.norm_at_hand())

    def weight(self, amount: float) -> None:
        """The loss of this batch is a mean over `amount` tokens, say, and not over its samples."""
        self._steps.weigh(float(amount))

    def log(self, **values: Any) -> None:
        """Own values for metrics.jsonl, TensorBoard and the run page: the mean over ranks.

        `loss` replaces the loss of the current batch. By default, backward() gives that loss.
        """
        if not self._joined.joined:     # no reason to lose what the script does next
            warnings.warn("run.log was called after run.leave(), when the run is over. Call it "
                          "before run.leave(): after the loop the model has its final weights.",
                          stacklevel=2)
            return
        for name, value in values.items():
            if name == "loss":
                if not self._steps.told(value):
                    text = ("run.log: outside of the loop there is no batch for `loss`. Use "
                            "another name, such as eval_loss.")
                    warnings.warn(text, stacklevel=2)
                    self._joined.notice("metric_dropped", text)
            else:
                self._metrics.record(name, functools.partial(self._joined.value,
                                                             value=float(value)))

    # ---- the end ----
    def export(self, **_options: Any) -> None:
        """Does nothing here: after the run the script is started once more to write the files."""

    def leave(self, **_options: Any) -> None:
        """After the loop. What follows in the script has the trained model."""
        if not self._steps.now.finished:
            if sys.exc_info()[0]:       # `finally: run.leave()`: the exception says what is wrong
                return
            raise RuntimeError(
                f"run.leave() at step {self._step} of {self.steps}: the loop over run.loader(...) "
                "was left before the end of the run. train.steps or train.epochs of the spec say "
                "how long it trains; `viaduct stop` ends it earlier. " + WHOLE_LOOP)
        self._joined.leave()
        self._let_go()

    def _let_go(self) -> None:
        """torch, the optimizer and the interpreter are as before viaduct.join."""
        self._listener.stop()
        self._checks.close()
        self._reporter.remove()
        self._give_back()
        atexit.unregister(self._on_exit)
        if self._fetcher:
            self._fetcher[3].close()

    def _fail(self, text: str, code: int = JOB_FAILED) -> None:
        if self._empty_epoch and self._steps.started:
            text, code = text[:250] + EMPTY_EPOCH, JOB_FAILED
        self._joined.fail(f"worker {self.site}/{self.rank}: {text}", code)

    def _on_exit(self, pid: int) -> None:
        """The interpreter ends: the library's threads must end before it."""
        if os.getpid() != pid:      # a forked child shares its parent's sockets and queue pairs
            return
        if not self._steps.now.finished:
            self._reporter.ended_early(
                f"the script ended at step {self._step} of {self.steps}, before its run.leave(). "
                "train.steps or train.epochs of the spec say how long it trains.")
        self._joined.leave()

    def _fill(self, address: int) -> None:
        """The first weights. Any thread of the library may ask for them."""
        try:
            if self._first is None:
                exit_now(EXIT_AGAIN)        # the run is back at its start, and so is the script
            places = self._arena.slices(floats(address, self._arena.elements))
            own, offsets = self._joined.init_range(), self._joined.offsets
            for i, tensor in self._first.items():
                if offsets[i] < own.stop and own.start < offsets[i] + tensor.numel():
                    places[i].copy_(tensor)
        except BaseException as why:        # ctypes would print it, and the weights stay zero
            print(f"viaduct: first weights: {type(why).__name__}: {why}", flush=True)
            exit_now(1)


def _kernels(sample: torch.Tensor) -> bytes:
    """What gradients are computed with: ranks that differ are reported."""
    if sample.is_cuda:
        return torch.cuda.get_device_name(sample.device).replace(" ", "-").encode()
    return torch.backends.cpu.get_cpu_capability().encode()
