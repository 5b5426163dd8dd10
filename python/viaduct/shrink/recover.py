"""The recovery script: an own loop like any other, which distils the teacher into the student.

Only the student joins the run. The teacher is in no seal, checkpoint or exchange.
"""
from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

import torch

from ..compress.batches import Batch
from ..compress.needs import ExportError
from ..compress.progress import say
from ..loop.run import Run
from ..loop.sync.sites.balance_policy import COUNT, SIZE
from .aware import Rounding
from .losses import Loss
from .sparsity import Sparsity
from .student import Maker
from .task import Task
from .wishes import Wishes

LR_OF_WEIGHTS = 0.005       # the default rate, as a share of the typical size of a weight
WARM_UP = 0.1               # of the steps
MAX_NORM = 1.0


class Lesson:
    """The student, and what one step does with it."""

    def __init__(self, task: Task, wishes: Wishes) -> None:
        self.task, self.maker = task, Maker(task, wishes)
        self.loss = Loss(task, wishes.distill, wishes.temperature)
        self.student = self.maker.build()
        try:
            answer = task.answer(self.student)
        except Exception as why:        # whatever a model raises for inputs that are not its own
            raise ExportError("the student cannot be called like the teacher "
                              f"({type(why).__name__}: {why})") from why
        self.loss.check(answer)
        self.sparsity = Sparsity(self.student, task, wishes.sparsity)
        self.trained = [p for p in self.student.parameters() if p.requires_grad]
        self._teach, function = task.function(task.teacher), task.function(self.student)
        self._answer = Rounding(function, wishes.aware) if wishes.aware else function
        self.student.train()

    def backward(self, batch: Batch) -> tuple[float, int]:
        inputs = self.task.tensors(batch)
        with self.task.precision(), torch.no_grad():
            wanted = self._teach(*(each.clone() for each in inputs))    # it may work in place
        with self.task.precision():
            answer = self._answer(*inputs)
        found = self.loss.backward(answer, wanted, batch)
        if all(p.grad is None for p in self.trained):
            raise ExportError("the student's output does not depend on the weights that train. "
                              "Check export.recover.freeze, and that forward() uses only `self`")
        return found

    def default_lr(self) -> float:
        """Adam moves each weight by about the rate, and models differ tenfold in their weights."""
        sizes = sorted(float(p.detach().square().mean().sqrt()) for p in self.trained
                       if p.dim() > 1) or [0.0]
        return float(f"{LR_OF_WEIGHTS * (sizes[len(sizes) // 2] or 0.02):.1g}")


def lr_at(step: int, steps: int, peak: float) -> float:
    """A linear rise, then a linear fall."""
    rising = math.ceil(WARM_UP * steps)
    return peak * min((step + 1) / rising, (steps - step) / max(steps - rising, 1))


def batches_of_pass(loader: Any) -> int:
    try:
        return len(loader)
    except TypeError:
        raise ExportError("the training data is a stream without a length, so say how long the "
                          "recovery is: export.recover.steps=N") from None


def _endless(loader: Any) -> Iterator[Batch]:
    """The pass that a restart finds may be at its end, but a whole pass must have a batch."""
    empty = 0
    while empty < 3:
        empty += 1
        for batch in loader:
            empty = 0
            yield batch
    raise ExportError("the training data has no batch for each rank. Lower export.recover.batch")


def _agree(run: Run, own: dict[str, Any]) -> dict[str, Any]:
    """The first rank's values. A restart gets those of the first start."""
    found = run.gather(own)
    if any(each["teacher"] != own["teacher"] for each in found):
        raise ExportError("the teacher of this site is not that of the other sites, or not the one "
                          "that the recovery began with. Copy the first run's last checkpoint here")
    if any(each["student"] != own["student"] for each in found):
        raise ExportError("export.shrink or export.prune has changed since the recovery began. "
                          "Resume with the earlier values, or start a new recovery")
    return dict(found[0])


def notes_of(wishes: Wishes, teacher_mark: str) -> dict[str, str]:
    """For the export, in the student's checkpoint. Only export.script can name another teacher."""
    return {"summary": "", **({"teacher": teacher_mark} if wishes.script else {})}


def check_teacher(notes: dict[str, str], teacher_mark: str) -> None:
    if notes.get("teacher", teacher_mark) != teacher_mark:
        raise ExportError("the student has learned from other weights than export.script takes "
                          "now. Rename RUN/recovery, and repeat `viaduct export` with your keys")


def recover(task: Task, wishes: Wishes, join: Callable[..., Run], data: dict[str, Any],
            teacher_mark: str) -> None:
    """data: the arguments of run.loader. teacher_mark: tells one teacher from another."""
    lesson = Lesson(task, wishes)
    fused = task.device.type in ("cpu", "cuda") and all(p.is_contiguous() for p in lesson.trained)
    optimizer = torch.optim.AdamW(lesson.trained, betas=(0.9, 0.98), weight_decay=0, fused=fused)
    made = notes_of(wishes, teacher_mark)
    run = join(lesson.student, state={"optimizer": optimizer, "shrink": made})
    run._parts.notices.words.update({SIZE: "", COUNT: ""})      # the script has no say in this loop
    for text in lesson.loss.idle_settings():
        if wishes.script:
            text = text.replace("run.export(loss=...)", "`loss` of export.script")
        run._parts.notices.tell("unused_option", text)
    torch.manual_seed(task.seed + 1 + run.rank)     # each rank has its own dropout
    loader = run.loader(**data)
    agreed = _agree(run, {"teacher": teacher_mark, "student": wishes.identity(),
                          "lr": lesson.default_lr(),
                          "batches": 0 if wishes.steps else batches_of_pass(loader)})
    per_epoch = 0 if wishes.steps else agreed["batches"] or batches_of_pass(loader)
    steps = wishes.steps or max(1, round(wishes.epochs * per_epoch))
    peak, batches = wishes.lr or agreed["lr"], _endless(loader)
    for step in run.steps(steps):
        if step == 0:
            # One rank measures, because other hardware may choose otherwise.
            choices = run.gather(lesson.maker.choose(lesson.loss) if run.rank == 0 else None)[0]
            if choices is None:
                raise ExportError("the site that chose the student has left. Resume the run")
            lesson.maker.fill(lesson.student, choices)
            made["summary"] = ", ".join(lesson.maker.describe(choices))
            say(f"{made['summary']}; recovers for {steps} steps, with a rate of up to {peak:g}")
        lesson.sparsity.prune(step, steps, gradually=run._settings.local is None)
        optimizer.param_groups[0]["lr"] = lr_at(step, steps, peak)
        loss, count = lesson.backward(next(batches))
        run.average(loss=loss, count=count)
        torch.nn.utils.clip_grad_norm_(lesson.trained, MAX_NORM)
        with lesson.sparsity.held():
            optimizer.step()
        optimizer.zero_grad()
    run.leave()
