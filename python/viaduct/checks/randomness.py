"""Finds seeds and orders that the run replaces, and random numbers that depend on restarts."""
from __future__ import annotations

import functools
import random
import sys
from typing import Any, Callable

import torch
from torch.utils.data import DataLoader, DistributedSampler, SequentialSampler

from ..loader import sampler_of
from .base import Check, Tell, Turn

VARY_SEED = "To vary a run, set train.seed in the spec."


def check_order(tell: Tell, given: Any, options: dict[str, Any], seed: int) -> None:
    """given, options: the arguments of run.loader."""
    sampler: Any = sampler_of(given) if isinstance(given, DataLoader) else None
    shared = isinstance(sampler, DistributedSampler)
    in_order = type(sampler) is SequentialSampler or (shared and not sampler.shuffle)
    if not options.get("shuffle", not in_order):
        tell("ignored_order", "the script's loader does not shuffle, but the run always does. A "
             "sorted order is lost, and a state that passes from batch to batch belongs to other "
             "samples. If the order does not matter, pass shuffle=True.")
    if options.get("drop_last", getattr(given, "drop_last", False) is True):
        tell("ignored_drop_last", "drop_last has no effect. The run trains on every sample, and "
             "spreads them evenly over the steps of an epoch, so a batch may be smaller than "
             "batch_size.")
    # Accelerate's subclass has a generator that the script did not ask for.
    generator = options.get("generator") or (type(given) is DataLoader and given.generator)
    own_seed = generator.initial_seed() if generator else (shared and sampler.seed) or seed
    if own_seed != seed:
        tell("ignored_seed", f"the seed of the script's loader has no effect. {VARY_SEED}")


class IgnoredSeed(Check):
    """A seed counts until the loop begins. One from which nothing was drawn by then is idle."""

    def __init__(self, tell: Tell, seed: int) -> None:
        super().__init__(tell)
        self.harmless = {seed}      # a Trainer adds its default

    def before_loop(self) -> None:
        seed = torch.initial_seed()
        fresh = torch.Generator("cpu").manual_seed(seed).get_state()
        if seed in self.harmless or not torch.equal(fresh, torch.get_rng_state()):
            return
        # A model that was built on a GPU has drawn from that generator.
        if torch.cuda.is_initialized() and any(generator.get_offset()
                                               for generator in torch.cuda.default_generators):
            return
        self.tell("ignored_seed", "the script's seed has no effect, because it is set after the "
                  f"model is built. The run seeds order, dropout and augmentation. {VARY_SEED}")


def _states() -> list[Any]:
    """Of the generators that the run seeds for each turn."""
    found: list[Any] = [random.getstate(), bytes(torch.get_rng_state().tolist())]
    numpy = sys.modules.get("numpy")
    found.append(numpy and [bytes(part) if hasattr(part, "shape") else part
                            for part in numpy.random.get_state()])
    on_gpu = torch.cuda.is_initialized()
    return [*found, on_gpu and bytes(torch.cuda.get_rng_state().tolist())]


class EarlyEvaluation(Check):
    """`if run.step >= due: evaluate()` at the top of the loop is true in each process's first
    turn. If it draws random numbers, that turn gets other dropout masks than without a restart.

    No hook tells of model.eval(). So Module.train is wrapped, for two turns."""

    def __init__(self, tell: Tell, model: torch.nn.Module) -> None:
        super().__init__(tell)
        self._model = model
        self._train: Callable[..., Any] | None = None
        self._seeded: list[Any] = []
        self._evaluated: list[Any] = []
        self._evaluates = self._shifted = False
        self._shifted_step: int | None = None    # of the first turn

    def begin(self, turn: Turn) -> None:
        self._shifted = False
        if turn.number > 1 or (turn.number == 1 and self._shifted_step is None):
            return
        self.close()
        self._train = train = torch.nn.Module.train

        @functools.wraps(train)
        def watched(module: torch.nn.Module, mode: bool = True) -> Any:
            if module is self._model:
                if mode and self._evaluates:
                    self._evaluated = _states()
                self._evaluates = not mode
            return train(module, mode)

        torch.nn.Module.train = watched     # type: ignore[method-assign, assignment]
        self.reseeded()

    def reseeded(self) -> None:
        if self._train:
            self._seeded, self._evaluated, self._evaluates = _states(), [], False

    def backward(self, turn: Turn, loss: torch.Tensor) -> None:
        if self._train and self._evaluated:
            self._shifted = any(a != b != c
                                for a, b, c in zip(self._seeded, self._evaluated, _states()))
        self.close()

    def end(self, turn: Turn) -> None:
        self.close()
        if turn.number == 0 and self._shifted:
            self._shifted_step = turn.step
        # `run.step % 100 == 0` is right: it holds in all turns of a step, and so of step 0.
        elif (turn.number == 1 and self._shifted_step is not None and not self._shifted
              and (self._shifted_step or turn.step == 0)):
            self.tell("early_evaluation", "an evaluation at the top of the loop draws random "
                      "numbers. A restarted process evaluates at another step, so dropout and the "
                      "weights depend on restarts. Evaluate at the end of the loop body, or call "
                      "run.seed_turn() after it.")

    def close(self) -> None:
        if self._train:
            torch.nn.Module.train = self._train     # type: ignore[method-assign]
        self._train = None
