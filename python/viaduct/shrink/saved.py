"""The script of an unchanged program's recovery run. The program itself never starts again.

export() of export.script names the task, and the teacher is the save that the first run exported.
This is the only module that uses both viaduct.torchrun and viaduct.loop, so nothing imports it.

This run keeps the sites, the local steps and the codec, because the links are as slow as before.

export() runs without RANK and WORLD_SIZE, and with the same seed in all ranks. The loader divides
the data, so a part that export() had taken would be divided again. The ranks import the program's
modules from the run's version, because an edit during the training must not change the teacher.
"""
from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader

from ..common.native import encrypted
from ..compress.batches import Data, forward_names, is_indexed
from ..compress.needs import ExportError
from ..compress.progress import say
from ..compress.trial import is_too_large
from ..loop.data.loader import Loader
from ..loop.errors import DataError
from ..loop.phases.export import OneReader
from ..torchrun.export import (
    adapters,
    choice,
    edits,
    files,
    models,
    own_loading,
    sent_script,
    stage,
    work,
)
from ..torchrun.export.one_process import OF_A_RANK, hidden_ranks
from ..torchrun.export.source import Source
from ..torchrun.export.trained import Comparison
from . import wishes
from .channels import size_of
from .export import StudentExport, StudentWork
from .recover import batches_of_pass
from .runs import TRIAL_PARAMETERS, SecondRun, try_lesson
from .script import Script, resized
from .student import cuts_of
from .task import Task, clone

BATCH = 32      # of one rank, if `train` is a data set


class Teacher(NamedTuple):
    model: torch.nn.Module
    sha256: str
    taken: stage.Taken
    uncompared: str


def loader_arguments(options: dict[str, Any], batch: int | None) -> dict[str, Any]:
    """For run.loader, which gives each sample to one rank, also in place of a DistributedSampler.
    """
    if "train" not in options:
        raise ExportError("the recovery run needs the training data. Let export.script return "
                          '{"train": DATA}, with a data set or a DataLoader')
    asked = {"data": options["train"]}
    if not isinstance(options["train"], DataLoader):
        asked.update(batch_size=BATCH, drop_last=True, shuffle=is_indexed(asked["data"]) or None)
    try:
        loader = Loader(OneReader(), **asked)
    except DataError as why:
        raise ExportError(f"the ranks cannot share `train` of export.script: {why}") from None
    if loader.recipe.doubt:
        raise ExportError("`train` of export.script wraps a DataLoader. Return that DataLoader, or "
                          "its data set")
    return resized(asked, loader, batch)


def load_teacher(options: dict[str, Any], opened: set[str], run: Path, scratch: Path) -> Teacher:
    """As the first run's export has loaded it. Its files stay in scratch/saved."""
    source = Source(str(wishes.from_environment().teacher_folder()))
    step = max((each.step for each in source.files.values()), default=0)
    taken = stage.take_weights({"dir": scratch, "step": step}, options, source, opened)
    sha256, lineage = files.sha256_of(taken.weights), run / "lineage.json"
    # A joined site has no lineage. The ranks compare their teachers, and the export checks theirs.
    recovers = json.loads(lineage.read_bytes()).get("recovers") if lineage.exists() else None
    if recovers and recovers["weights_sha256"] != sha256:
        raise ExportError(
            f"export.script now takes other weights ({taken.saved.path}) than in the first run's "
            "export. Undo that change. Or export the first run again with export.shrink=null "
            "export.prune=null export.recover=null export.quantize=null, and then recover it")
    comparison = Comparison.of(source.copy, taken.saved, options)
    model = models.load(taken.saved.kind, taken.weights, options.get("model"), comparison)
    return Teacher(model.cpu().eval(), sha256, taken, comparison.uncompared)


class _Named(Script):
    """Knows from export() what an own loop shows in its first step."""

    def name_task(self, options: dict[str, Any], mark: str = "") -> None:
        self.options, self._mark = {**options, "module": self.model}, mark

    def loader_arguments(self) -> dict[str, Any]:
        return loader_arguments(self.options, self.wishes.batch)

    def load_teacher(self) -> str:
        self._parts.weights.close()
        return self._mark

    def task(self, teacher: torch.nn.Module, batches: Any = None) -> Task:
        task = super().task(teacher, batches)
        if "use_cache" in forward_names(task.teacher):
            task.constants = {"use_cache": False}
        return task


# ---- the trial before the training ----
def _try(request: dict[str, Any], options: dict[str, Any], opened: set[str]) -> dict[str, Any]:
    wanted, model = wishes.parse(json.dumps(request["shrink"])), options.get("model")
    if lacks := wanted.missing():
        raise ExportError(". ".join(lacks))
    if wanted.student and not callable(options.get("student")):
        raise ExportError("export.shrink.student needs a function that makes the student. Let "
                          'export.script return {"student": SmallModel}')
    loader = Loader(OneReader(), **loader_arguments(options, wanted.batch))
    batch = next(iter(loader), None)
    if not wanted.steps:
        batches_of_pass(loader)
    if batch is None or (loader.drop_last and not loader.recipe.is_stream
                         and len(loader) < request["ranks"]):
        raise ExportError("`train` of export.script has no whole batch for each rank. Lower "
                          "export.recover.batch")
    if model is not None:       # else see torchrun/export/first_save.py
        cuts_of(model, wanted, options.get("student"))
        if size_of(model) <= TRIAL_PARAMETERS and not is_too_large(model, request):
            script = _Named(clone(model).cpu())
            script.begin_notes(script._site.model, wanted)
            script.name_task(options)
            try_lesson(script.task(script.model, [batch]), wanted)
    return {} if wanted.student else stage.export_saved(request, options, opened)


def trial() -> int:
    return stage.main(_try)


# ---- the ranks ----
class _Rank(_Named, SecondRun):
    def _take_over(self) -> None:
        try:
            super()._take_over()
        except ExportError as why:
            why.args = (stage.in_these_words(str(why)),)
            raise


def _options(script: str, program: str, run: Path) -> dict[str, Any]:
    """A joined site has the program as it trained, and export.script as the run has just sent it.

    After `viaduct export`, all its files are those just sent.
    """
    has_received, sent = sent_script.has_received(program, str(run.parent)), run / "script"
    if has_received and wishes.from_environment().from_disk:
        program = str(sent / os.path.basename(program))
    first = [os.path.dirname(program)] * has_received
    with hidden_ranks():
        return stage.options_of(sent_script.find(script, program, str(run), str(run.parent)),
                                program, first)


@contextlib.contextmanager
def _room_for_weights(own: Path) -> Iterator[Path]:
    """Plain weights of an encrypted run stay in memory. lib/base/security/crypt_scratch.c removes a
    folder of that name if nobody has locked it, as after a kill."""
    above = (os.environ.get("VIADUCT_SHM_DIR") or "/dev/shm") if encrypted.suffix_in(own) else own
    while True:
        folder = tempfile.mkdtemp(prefix="viaduct.plain.", dir=above)
        with contextlib.suppress(FileNotFoundError):
            lock = os.open(folder, os.O_RDONLY)
            with contextlib.suppress(OSError):      # some file systems have no locks
                fcntl.flock(lock, fcntl.LOCK_EX)
            if os.path.isdir(folder):
                break
            os.close(lock)
    try:
        yield Path(folder)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        os.close(lock)


def _recover(run: Path, program: str, arguments: list[str]) -> None:
    script, device = wishes.from_environment().script, torch.device("cpu")
    assert script
    if torch.cuda.is_available():
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
        torch.cuda.set_device(device)
    # The rank never returns here. Its next start removes what it has left.
    own = run / f"state/rank-{os.environ['VIADUCT_SITE']}-{os.environ['RANK']}"
    shutil.rmtree(own, ignore_errors=True)
    own.mkdir(mode=0o700)
    # The export of the student reads the same files, and warns of edits.
    with edits.handled({"run": str(run.parent), "script": script, "program": program,
                        "is_asked": wishes.from_environment().from_disk,
                        "json_arguments": [each for each in arguments if each.endswith(".json")]},
                       str(own)):
        with own_loading.opened_files() as opened:
            options = _options(script, program, run)
        with _room_for_weights(own) as scratch:
            teacher = load_teacher(options, opened, run, scratch)
        rank = _Rank(teacher.model.to(device), None, {})
        rank.name_task(options, teacher.sha256)
        rank.finish()


# ---- the export of the student ----
class _Work(StudentWork):
    def training_data(self, seed: int) -> Data:
        return work.training_samples(self.run.options, seed, self.request.get("recover_batch"))


class _Export(_Named, StudentExport):
    def _work(self, task: Task, student: torch.nn.Module) -> StudentWork:
        return _Work(self, task, student)


def _export(request: dict[str, Any], options: dict[str, Any], opened: set[str]) -> dict[str, Any]:
    top = Path(request["dir"])
    teacher = load_teacher(options, opened, Path(os.environ["VIADUCT_RUN"]), top)
    saved = teacher.taken.weights.parent
    if "tokenizer" not in options:
        options["tokenizer"] = models.tokenizer_of(saved)
    run = _Export(teacher.model, None, {})
    run.name_task(options, teacher.sha256)
    answer = run._write()
    for name in "float", "huggingface":
        work.copy_processors(saved, top / name)
    if teacher.taken.left_out:
        say("leaves out what the program has saved beside the weights: "
            + choice.counted(teacher.taken.left_out))
    files.add_extras(teacher.taken.weights, top, answer)
    return {**answer, "base_model": adapters.base_name(saved), "uncompared": teacher.uncompared}


def main() -> int:
    """The arguments are the program's command."""
    run, (program, *arguments) = Path(os.environ["VIADUCT_RUN"]).resolve(), sys.argv[1:]
    del sys.argv[1:]        # as in the first run's export
    if os.environ.get("VIADUCT_PHASE") == "export":
        for name in OF_A_RANK:
            os.environ.pop(name, None)
        asked = {"is_asked": True} if wishes.from_environment().from_disk else {}
        return stage.main(_export, run=str(run.parent), **asked)
    if os.environ.get("VIADUCT_PHASE") == "probe":
        sys.exit("`viaduct plan` cannot measure a recovery run. Plan the first run")
    try:
        _recover(run, program, arguments)
    except ExportError as why:
        sys.exit(stage.in_these_words(str(why)))
    return 1        # finish() ends the process
