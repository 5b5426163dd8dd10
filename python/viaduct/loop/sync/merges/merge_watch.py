"""With local steps: sees from the weights alone what would spoil a merge. It changes no value.

It looks at a few steps. Its measurements stay on their device until the round ends.
"""
from __future__ import annotations

from collections.abc import Collection, Iterable

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from ....common.local_steps.watch import BaseWatch, Measured, norms
from ....common.tensors.likeness import on_host
from ...notices import Notices
from ...progress import Progress
from ..exchange.group import Tensors

FIRST_STEPS = 32        # of a process: it looks at all of these
EVERY_STEPS = 97        # a prime, so it meets what a script does periodically
OUTSIDE = "changed_outside_optimizer"


def _marks(tensors: Tensors) -> Measured:
    """A clamp of a few elements shows only in the largest."""
    return [(names, torch.stack([length, largest]))
            for (names, length), (_, largest) in zip(norms(tensors), norms(tensors, torch.inf))]


class MergeWatch(BaseWatch):
    """Nothing here is collective."""

    def __init__(self, parameters: Tensors, progress: Progress, notices: Notices) -> None:
        super().__init__(lambda kind, text: notices.tell(kind, text))
        self._parameters, self._progress = parameters, progress
        self._names = {id(each): name for name, each in parameters.items()}
        self._steps = 0
        self._stepped: dict[str, Measured] = {}     # the norms after this step's optimizers
        self._changes: Measured = []                # of those norms, until the step's end
        self._hook = register_optimizer_step_post_hook(     # the wrapper cannot take a method
            torch._disable_dynamo(lambda optimizer, *_: self._after_optimizer(optimizer)))

    def close(self) -> None:
        self._hook.remove()

    def _some(self, names: Iterable[str]) -> Tensors:
        return {name: self._parameters[name] for name in names}

    def _after_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        step = self._progress.step
        if OUTSIDE in self._told or not self._progress.averaged or not (
                self._steps < FIRST_STEPS or step % EVERY_STEPS == 0 or step == self.undoing.step):
            return
        names = [self._names[id(each)] for group in optimizer.param_groups
                 for each in group["params"] if id(each) in self._names and each.requires_grad]
        self.constraints.stepped(optimizer, names)
        self._stepped.update(dict.fromkeys(names, _marks(self._some(names))))

    def end_step(self) -> None:
        """After each boundary, and before anything here changes the weights."""
        stepped, self._stepped = self._stepped, {}
        self._steps += bool(stepped)
        for measured in {id(each): each for each in stepped.values()}.values():
            for names, before in measured:
                _, now = _marks(self._some(names))[0]
                if now.shape == before.shape:       # a later optimizer may share some weights
                    own = [name if stepped[name] is measured else "" for name in names]
                    self._changes.append((own, (now.to(before) - before).abs().sum(0)))
        self.undoing.end_step(self._progress.step)

    def end_round(self, wrapped: Collection[str]) -> None:
        """wrapped: these may change after their step."""
        self.end_step()
        changes, self._changes = self._changes, []
        found = iter(on_host([each for _, each in changes]))
        for names, _ in changes:
            self._outside.update(name for name, change in zip(names, next(found).tolist())
                                 if name and change > 0 and name not in wrapped)
        if (weight := self.undoing.verdict()) and weight.is_sure:
            self._tell("merge_undone", (
                f"the step after each merge puts '{weight.name}' back, so the sites train "
                "unrelated models. The script or its optimizer has a copy of the weights that "
                "Viaduct cannot find. Keep it in state= as tensors of the weights' shapes, or "
                "remove `mode: local` from sync.between"))
        elif weight:
            self._tell("merge_reversed", (
                f"the step after most merges puts '{weight.name}' back. A clamp or a large rate "
                "does that without harm. If the script keeps a second copy of the weights, put it "
                "into state=, or the sites train unrelated models"))
        if outside := [name for name in self._outside if self._keeps_changing(name)]:
            self._tell(OUTSIDE, (
                f"the script changes weights outside its optimizer, such as '{outside[0]}'. A "
                "merge of local steps does not keep a clamp, a mask or a norm. Apply it again "
                "before each evaluation, and after the last step's merge at the end of the loop"))
        if text := self.constraints.verdict():
            self._tell(OUTSIDE, text)

    def before_merge(self, trained: Iterable[str]) -> None:
        self.end_step()
        self.undoing.before_merge(weights := self._some(trained), self._progress.step)
        self.constraints.before_merge(weights)
