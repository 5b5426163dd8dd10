"""The export of a recovery run: the usual formats of the student, judged against the teacher."""
from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch

from ..compress import pretrained, speed
from ..compress.batches import Inputs
from ..compress.needs import ExportError
from ..compress.onnx_file import latency_as_onnx
from ..compress.pipeline import Pipeline
from ..compress.scores import Scores
from ..compress.search import References
from ..loop.phases.export import ExportRun, OwnWork, restore, set_stance
from . import wishes
from .channels import size_of
from .recover import Lesson, check_teacher, notes_of
from .script import Script
from .task import Task

TIMED_BYTES = 1 << 30       # a larger teacher is not copied only to time it


class StudentWork(OwnWork):
    """The student has its weights already."""

    def __init__(self, run: ExportRun, task: Task, student: torch.nn.Module) -> None:
        super().__init__(run, [])
        self.model = self.trained = student
        self.inputs, self.constants = task.inputs, task.constants

    def load(self, path: str) -> None: ...

    def example(self) -> Inputs:
        self.run.options = {**self.run.options, "inputs": self.inputs}
        return super().example()


class _Pipeline(Pipeline):
    """The model as trained is another module here, not other weights of the same."""

    def __init__(self, work: StudentWork, teacher: torch.nn.Module) -> None:
        super().__init__(work)
        self._teacher, self.request = teacher, {**self.request, "trained": "the teacher"}

    def _keep_weights(self) -> None:
        """The first run's export has the teacher."""
        if self.request["safetensors"]:
            self.answer["pretrained"] = self.work.save_pretrained()

    def _trained_speed(self) -> dict[str, Any] | None:
        """Only times in one engine show what the student has gained."""
        if "onnx" not in self.request["formats"] or self.answer["trained_bytes"] > TIMED_BYTES:
            return self.speeds[0]
        outputs = self.work.outputs
        student = outputs.model
        try:
            outputs.model = copy.deepcopy(self._teacher).float().eval()
            pretrained.merge_adapters(outputs.model)
            times = latency_as_onnx(outputs, self.example, self.top)
        except Exception:       # the student's files are none the worse
            return self.speeds[0]
        finally:
            outputs.model = student
        return speed.speed("ONNX Runtime", "sample", times["p50"])

    def _both(self, score: Callable[[str], Scores]) -> References:
        outputs = self.work.outputs
        kept = outputs.model, self.inner
        outputs.model, self.inner = self._teacher, pretrained.find(self._teacher) or self._teacher
        try:
            trained = score("the trained model")
        finally:
            outputs.model, self.inner = kept
        # The script's own variable `model` is the teacher here, and its metric= may call that.
        called: set[int] = set()
        hooks = [each.register_forward_pre_hook(lambda module, _: called.add(id(module)))
                 for each in self._teacher.modules()
                 if not isinstance(each, torch.jit.ScriptModule)]
        try:
            recovered = score("the recovered model")
        finally:
            for hook in hooks:
                hook.remove()
        if called and torch.equal(trained.values, recovered.values):
            raise ExportError("run.export(metric=...) calls the script's model, which is the "
                              "teacher, so the gate cannot judge the student. Compute the score "
                              "from the metric's first argument, the output")
        return References(trained, recovered)


class StudentExport(Script, ExportRun):
    def __init__(self, model: torch.nn.Module, state: Mapping[str, Any] | None,
                 options: Mapping[str, Any]) -> None:
        self.begin_notes(model, wishes.from_environment())
        ExportRun.__init__(self, model, state, options)

    def step_begins(self) -> None:
        set_stance("force_eager")
        self.watch()

    def _write(self) -> dict[str, Any]:
        self.stop_watching()
        set_stance("default")
        mark = self.load_teacher()
        dtype = getattr(pretrained.find(self.module), "dtype", torch.float32)
        task = self.task(self.module.cpu())
        lesson, made = Lesson(task, self.wishes), notes_of(self.wishes, "")
        student = lesson.student.eval()
        restore(self._site, student, {"shrink": made}, Path(self.request["folder"]))
        check_teacher(made, mark)
        sparsity = lesson.sparsity.measured()
        student.eval().zero_grad(set_to_none=True)
        for parameter in student.parameters():      # it trained in float32
            if parameter.is_floating_point():
                parameter.data = parameter.data.to(dtype)
        told = {"parameters_before": size_of(task.teacher), "parameters_after": size_of(student),
                "sparsity": sparsity, "summary": made["summary"]}
        return {**_Pipeline(self._work(task, student), task.teacher).run(), "shrink": told}

    def _work(self, task: Task, student: torch.nn.Module) -> StudentWork:
        return StudentWork(self, task, student)
