"""Tries the export's choice of weights on the first save, in a process beside the training.

That process must not harm the training. So it has little memory, no GPU and the lowest priority,
it can change no file, and its model has no storage. Whatever fails for these reasons gives no
notice.
"""
from __future__ import annotations

import contextlib
import ctypes
import importlib.util
import json
import os
import posixpath
import re
import resource
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import Any, BinaryIO, Callable, cast

from ...common import room
from ...shrink import wishes as shrinking
from .. import processes
from . import sandbox, sent_script

MEMORY_BYTES, PATIENCE_S = 3 << 30, 600
# A save in a format that the export does not read. Other files may be data, or the program's notes.
OTHER_SAVE, SAVE_BYTES = re.compile(r"(model|weights|ckpt|checkpoint|snapshot)[^/]*$"), 1 << 20
AGAIN = 75              # the exit code for a copy without a save, or one that was pruned
# With these, export() could join the group that trains.
OF_A_RANK = {"RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT",
             "VIADUCT_LOOP", "VIADUCT_PLACE", "VIADUCT_RUN"}
PR_SET_PDEATHSIG = 1


class Look:
    """Checks the export's prospects from the parent. tell(text) sends the notice."""

    def __init__(self, tell: Callable[[str], None]) -> None:
        torchrun = json.loads(os.environ.get("VIADUCT_LOOP", "{}")).get("torchrun", {})
        is_off = os.environ.get("VIADUCT_EXPORT_TRIAL") == "off"
        self._wishes, self._tell = torchrun.get("export"), tell
        self._is_due = bool(self._wishes) and not is_off
        self._site_is_due = self._is_due
        if self._wishes and self._wishes["file"]:
            self._wishes["file"] = sent_script.find(self._wishes["file"], self._wishes["program"],
                                                    os.environ.get("VIADUCT_RUN", ""))

    def at_site(self) -> None:
        """Tells what this site lacks for a recovery run. The trial saw only the first machine."""
        if self._site_is_due and os.environ.get(shrinking.VARIABLE):
            self._site_is_due = False
            lacks, file = shrinking.from_environment().missing(), self._wishes["file"]
            if not importlib.util.find_spec("torch"):       # the program may be in a container
                lacks.append(f"{sys.executable} lacks PyTorch")
            if not os.path.isfile(file):
                lacks.append(f"export.script is missing. Copy it to {os.path.abspath(file)}")
            if lacks:
                self._tell(f"the recovery run will fail at site {os.environ['VIADUCT_SITE']}: "
                           + ". ".join(lacks))

    def at(self, folder: os.PathLike[str]) -> None:
        if self._is_due:
            self._is_due = False
            threading.Thread(target=self._run, args=[os.fspath(folder)], daemon=True).start()

    def _run(self, folder: str) -> None:
        env = {**os.environ, "CUDA_VISIBLE_DEVICES": "", "WANDB_MODE": "disabled",
               "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
        with contextlib.suppress(OSError), subprocess.Popen(
                [sys.executable, "-m", __name__, folder, json.dumps(self._wishes)],
                env={name: value for name, value in env.items() if name not in OF_A_RANK},
                stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL) as child:
            processes.BESIDE_PROGRAM.add(child.pid)
            text = child.communicate()[0].decode(errors="replace")
            processes.BESIDE_PROGRAM.remove(child.pid)
            self._is_due = child.returncode == AGAIN
            if child.returncode == 0 and text:
                self._tell("unless the program saves another model at its end, the export will "
                           f"fail: {text}")


def _options(wishes: dict[str, Any]) -> dict[str, Any]:
    from . import stage
    if not wishes.get("file"):
        return {}
    import torch
    with torch.device("meta"):
        return stage.options_of(wishes["file"], wishes["program"])


def _described(source: Any, saved: Any) -> Any:
    """Builds the model of transformers that the save's files describe, without storage."""
    import torch
    import transformers

    from ...compress.needs import ExportError
    from . import adapters, models
    if saved.kind == "bare":
        raise ExportError(models.NO_CONFIG)
    if saved.kind == "adapter":
        adapter = source.settings(saved, "adapter_config.json")
        if not (base := adapter.get("base_model_name_or_path")):
            raise ExportError(adapters.NO_BASE)
        config = transformers.AutoConfig.from_pretrained(base, trust_remote_code=False)
        name = adapters.TASKS.get(adapter.get("task_type"), "AutoModel")
    else:
        said = source.settings(saved, "config.json")
        name = models.class_name(said, posixpath.join(saved.folder, "modules.json") in source.files)
        config = transformers.AutoConfig.for_model(**said)
    kind = getattr(transformers, name)
    with torch.device("meta"):
        return getattr(kind, "from_config", kind)(config)


def _try(source: Any, options: dict[str, Any], formats: list[str]) -> None:
    """Raises what the export would raise. The slowest check is the last, since time is limited."""
    from ...compress import finite
    from . import doubts, normalizers
    from .saves import tensors
    from .source import naming
    from .trained import Comparison

    model, shrinks = options.get("model"), os.environ.get(shrinking.VARIABLE)
    saved = doubts.settled(source, options, True, read=[])     # that needs the model's values
    weights = doubts.whole_weights(source, saved, options)
    beside = normalizers.beside(source, saved, weights.tensors, weights.shapes, options)
    if model is not None:       # the trial has tried the rest with it
        if saved.kind != "adapter":
            from .models import try_shapes
            try_shapes(model, weights.tensors)
    elif shrinks:
        from ...shrink.student import cuts_of
        cuts_of(_described(source, saved), shrinking.from_environment(), options.get("student"))
    elif "eval" in options or formats:
        with contextlib.suppress(OSError, ValueError):      # the base may need a download
            _described(source, saved)
    else:
        Comparison.of(source.copy, saved, options).of_shapes(
            weights.shapes, lambda: source.settings(saved, "config.json"))
    readable = {name: each for name, each in weights.tensors.items() if not each.problem}
    with naming(saved.path):
        file = tensors.Stream(tensors.encoded(readable))
        finite.check_file(cast(BinaryIO, file), saved.kind == "adapter", has_diverged=False)
        file.seek(sys.maxsize)
        tensors.Stream(tensors.encoded(beside.extras)).seek(sys.maxsize)
    source.verify(saved)


def problem(folder: str, wishes: dict[str, Any]) -> str | None:
    """Returns why the export would fail. Empty if no cause is known. None: there is no save yet."""
    from ...compress.needs import ExportError
    from . import choice, own_loading
    from .source import Source

    source = Source(folder)
    written = {path: entry for path, entry in source.copy.entries.items()
               if entry.step and entry.kind == "file"}
    try:
        has_tensors = any(path.endswith(choice.SUFFIX) or source.has_tensors(path)
                          for path in written)
    except ExportError:     # the choice decides whether that file matters
        has_tensors = True
    if not has_tensors and not any(entry.size_bytes >= SAVE_BYTES and OTHER_SAVE.search(path)
                                   for path, entry in written.items()):
        return None
    with own_loading.opened_files() as opened:
        options = _options(wishes)
    named = options.get("weights")
    try:
        read = own_loading.saves_among(opened, source) if named is None and (
            "model" in options) else []
        if named is False or (read and not choice.has_safetensors(source.files, True)):
            return ""
        _try(source, options, wishes.get("formats", "").split())
    except choice.NoModel as why:
        # A named file may be one that the program writes at its end.
        return "" if named or has_tensors else str(why)
    except ExportError as why:
        from .stage import in_these_words
        return in_these_words(str(why))
    return ""


def problem_unless_pruned(folder: str, wishes: dict[str, Any]) -> str | None:
    """Calls problem(), but gives None for a failure of a copy that has lost files meanwhile."""
    paths: list[Path] = []

    def is_whole() -> bool:
        return bool(paths) and all(map(os.path.lexists, paths))

    try:
        paths += Path(folder).rglob("*")
        text = problem(folder, wishes)
    except Exception:
        if is_whole():
            raise
        return None
    return text if is_whole() or not text else None


def main() -> int:
    answer = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)       # for what export() prints
    os.nice(19)
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    signal.alarm(PATIENCE_S)
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:
        file.write("1000")
    # At the limit of a container, the kernel may kill all its processes.
    most_bytes = min(MEMORY_BYTES, room.spare_bytes(None, 1))
    resource.setrlimit(resource.RLIMIT_DATA, (most_bytes, most_bytes))
    os.environ["TORCHINDUCTOR_CACHE_DIR"] = tempfile.gettempdir()    # both would write at imports
    wishes = json.loads(sys.argv[2])
    # export() may fill a cache, or import a program that begins to train and to save.
    if not sandbox.forbid_writes() and wishes.get("file"):
        return 0
    text = problem_unless_pruned(sys.argv[1], wishes)
    with answer:
        answer.write(" ".join((text or "").split())[:900])
    return AGAIN if text is None else 0


if __name__ == "__main__":
    sys.exit(main())
