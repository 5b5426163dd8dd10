"""The loss of the recovery: the distance from the teacher, and the loss of the task itself."""
from __future__ import annotations

import torch
from torch.nn import functional

from ..compress import pretrained
from ..compress.batches import Batch, Tensors
from ..compress.needs import ExportError
from ..compress.questions import Questions
from ..compress.scores import IGNORED
from .task import Task, moved
from .wishes import Wishes

CHUNK_ELEMENTS = 1 << 20    # of the logits: their softmax for a batch can be larger than the model


def _classes_last(output: torch.Tensor, target: torch.Tensor | None) -> torch.Tensor | None:
    """None unless the output has a score for each class of each target."""
    if target is None or target.is_floating_point() or output.dim() != target.dim() + 1:
        return None
    if output.shape[:-1] != target.shape:
        output = output.movedim(1, -1)
    fits = output.shape[:-1] == target.shape and output.shape[-1] > max(int(target.max()), 1)
    return output if fits else None


class Loss:
    """Scores of classes are compared by their KL divergence, other outputs by squared error.

    The targets, and whether they are shifted, are those that the gate finds.
    """

    def __init__(self, task: Task, distill: float, temperature: float) -> None:
        self._task, self._distill, self._temperature = task, distill, temperature
        self._batch = [task.samples[0]]
        teacher = task.function(task.teacher)
        name = type(pretrained.find(task.teacher) or task.teacher).__name__
        self._questions = Questions(
            self._batch, task.inputs, lambda *given: teacher(*moved(given, task.device)), None,
            name.endswith(("LMHeadModel", "ForCausalLM"))
            and hasattr(task.teacher, "save_pretrained"), task.seed)
        first = task.answer(task.teacher)
        self._classifies = _classes_last(first[0], self._target(task.samples[0])) is not None
        self._shapes = [each.shape for each in first[:1 if self._classifies else None]]
        if not self._classifies and not task.loss and distill == 0:
            raise ExportError("export.recover.distill is 0, but the batches have no classes as "
                              "targets. Name a loss: run.export(loss=lambda output, batch: ...)")

    def idle_settings(self) -> list[str]:
        """What the spec has changed in vain, for an output that has no classes."""
        found = []
        if not self._classifies and self._temperature != Wishes().temperature:
            found.append("export.recover.temperature has no effect, because the model returns no "
                         "scores of classes")
        if not self._classifies and not self._task.loss and self._distill != Wishes().distill:
            found.append("export.recover.distill has no effect, because only the distance from the "
                         "teacher counts. Name the task's loss with run.export(loss=...)")
        return found

    def check(self, outputs: Tensors) -> None:
        """outputs: of a student, for the first sample."""
        shapes = [each.shape for each in outputs[:len(self._shapes)]]
        if shapes != self._shapes:
            raise ExportError(f"the student returns {[list(each) for each in shapes]}, and the "
                              f"teacher {[list(each) for each in self._shapes]}. Give it the "
                              "teacher's classes, vocabulary or width of output")

    def _target(self, batch: Batch) -> torch.Tensor | None:
        self._batch[0] = batch
        target = next(iter(self._questions)).target
        if target is not None and self._questions.metric.shifted:
            target = functional.pad(target[:, 1:], (0, 1), value=IGNORED)
        return moved(target, self._task.device)

    def distance(self, student: Tensors, teacher: Tensors, batch: Batch) -> float:
        """From the teacher, summed over a batch."""
        if self._classifies:
            return float(self._of_classes(student[0], teacher[0], batch, 1, 0)[0])
        return float(self._squared_error(student, teacher, batch)) * len(student[0])

    def backward(self, student: Tensors, teacher: Tensors, batch: Batch) -> tuple[float, int]:
        """Returns the loss as a sum, and over how many targets or samples."""
        own, share = self._task.loss, self._distill
        roots: list[torch.Tensor] = []
        gradients: list[torch.Tensor | None] = []
        if self._classifies:
            total, count, logits, gradient = self._of_classes(student[0], teacher[0], batch, share,
                                                              0 if own else 1 - share)
            roots, gradients = [logits], [gradient]
        else:
            count = len(student[0])
            total = self._squared_error(student, teacher, batch) * count * (share if own else 1)
            roots, gradients = [total], [None]
        if own and share < 1:
            outputs = tuple(each.float() if each.is_floating_point() else each for each in student)
            value = own(outputs[0] if len(outputs) == 1 else outputs,
                        moved(batch, self._task.device))
            if not isinstance(value, torch.Tensor) or not value.requires_grad:
                raise ExportError("run.export(loss=...) must return a tensor that it computes from "
                                  "the output, as for backward()")
            roots.append(value.mean() * count * (1 - share))
            gradients.append(None)
            total = total + roots[-1]
        torch.autograd.backward(roots, gradients)
        return float(total.detach()), count

    def _of_classes(self, student: torch.Tensor, teacher: torch.Tensor, batch: Batch, soft: float,
                    hard: float) -> tuple[torch.Tensor, int, torch.Tensor, torch.Tensor | None]:
        """The sum, the number of targets, the logits as rows, and the gradient for them."""
        target, heat = self._target(batch), self._temperature
        ours, theirs = _classes_last(student, target), _classes_last(teacher, target)
        if target is None or ours is None or theirs is None:
            raise ExportError("the targets of a batch are no classes of the model, unlike those of "
                              "the first batch")
        ours, theirs, target = ours.flatten(0, -2), theirs.flatten(0, -2), target.flatten().long()
        gradient = torch.zeros_like(ours) if ours.requires_grad else None
        total = ours.new_zeros((), dtype=torch.float32)
        counted = (target != IGNORED).nonzero()[:, 0]
        for rows in counted.split(max(1, CHUNK_ELEMENTS // ours.shape[1])):
            logits = ours.detach()[rows].float().requires_grad_(gradient is not None)
            wanted = (theirs[rows].float() / heat).softmax(1)
            part = soft * heat ** 2 * functional.kl_div((logits / heat).log_softmax(1), wanted,
                                                        reduction="sum")
            if hard:
                part = part + hard * functional.cross_entropy(logits, target[rows], reduction="sum")
            if gradient is not None:
                gradient[rows] = torch.autograd.grad(part, logits)[0].to(gradient.dtype)
            total += part.detach()
        return total, max(len(counted), 1), ours, gradient

    def _squared_error(self, student: Tensors, teacher: Tensors, batch: Batch) -> torch.Tensor:
        mask = batch.get("attention_mask") if hasattr(batch, "get") else None
        errors = []
        for ours, theirs in zip(student, teacher):
            if ours.is_floating_point():
                error = (ours.float() - theirs.float()).square()
                if isinstance(mask, torch.Tensor) and error.shape[:-1] == mask.shape:
                    error = error[mask.to(error.device) != 0]       # not the padding
                errors.append(error.mean())
        return torch.stack(errors).sum()
