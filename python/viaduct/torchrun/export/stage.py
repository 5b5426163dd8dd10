"""Answers the request of export/script.c from the run's last copy."""
from __future__ import annotations

import ast
import json
import os
import re
import runpy
import shutil
import sys
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Callable, NamedTuple

from ...compress import finite
from ...compress.needs import ExportError, check_packages, outlasts_training, without_nan
from ...compress.progress import say
from . import bases, choice, doubts, edits, files, normalizers, one_process, own_loading
from .saves import entries
from .source import Source
from .trained import Comparison

OPTIONS = ("weights", "model", "eval", "calibration", "metric", "inputs", "tokenizer", "train",
           "loss", "student", "files")
# From the request, the result of export() and the files that it has opened, to the answer.
Export = Callable[[dict[str, Any], dict[str, Any], set[str]], dict[str, Any]]


class Taken(NamedTuple):
    saved: choice.Saved
    weights: Path
    left_out: list[str]


def options_of(script: str | None, program: str = "", first: Sequence[str] = ()) -> dict[str, Any]:
    """Runs export() of the script, and returns its checked options.

    The file is read before it runs, because it could be the training program. first: folders whose
    modules come before those beside the file.
    """
    if script is None:
        return {}
    path = Path(script).absolute()
    if not path.is_file():
        raise ExportError(f"export.script: {path} is no file on this machine")
    if not any(isinstance(node, ast.FunctionDef) and node.name == "export"
               for node in ast.parse(path.read_bytes(), script).body):
        raise ExportError(f"export.script: {script} must define a function export()")
    sys.path[:0] = [*first, str(path.parent)]
    if program.endswith(".py"):     # a joined site has the program's modules in another folder
        sys.path.append(str(Path(program).absolute().parent))
    with one_process.without_ranks():
        options = runpy.run_path(str(path))["export"]()
    if not isinstance(options, dict) or not options.keys() <= set(OPTIONS):
        raise ExportError(f"export() of {script} must return a dict with some of the keys "
                          f"{', '.join(OPTIONS)}")
    if isinstance(options.get("weights"), os.PathLike):
        options["weights"] = os.fspath(options["weights"])
    named = options.get("weights")
    if not (named is None or isinstance(named, str) or (named is False and "model" in options)):
        raise ExportError(f"export() of {script} must return a path for `weights`, or False "
                          "beside a `model` that it has loaded")
    if (paths := options.get("files")) is not None:
        if not isinstance(paths, (list, tuple)) or not all(
                isinstance(each, (str, os.PathLike)) for each in paths):
            raise ExportError(f"export() of {script} must return a list of paths for `files`")
        options["files"] = list(map(os.fspath, paths))
    return {key: value for key, value in options.items() if value is not None}


def _loaded(options: dict[str, Any], source: Source, paths: list[str]) -> choice.Saved:
    """Finds the origin of the weights that export() has loaded."""
    if path := own_loading.origin(options["model"], paths, source):
        return choice.Saved(path, "bare", source.files[path])
    raise ExportError(own_loading.NO_MATCH.format(path=paths[0]))


def take_weights(request: dict[str, Any], options: dict[str, Any], source: Source,
                 opened: set[str]) -> Taken:
    top, named = Path(request["dir"], "saved"), options.get("weights")
    top.mkdir()
    own = options["model"].state_dict() if "model" in options else {}
    has_steps = request["step"] > 0
    wanted = choice.named_files([each for each in options.get("files", ())
                                 if not normalizers.is_entry(each)], source.files)
    read = own_loading.saves_among(opened, source) if own and named is None else []
    # Safetensors are loaded into the model whatever export() has read, such as its settings.
    if named is False or (read and not choice.has_safetensors(source.files, has_steps)):
        saved = _loaded(options, source, read) if read else choice.Saved(
            "export.script", "bare", choice.Written(request["step"], 0))
        from ...compress.tensor_file import save_file
        save_file({name: each.cpu() for name, each in own.items() if hasattr(each, "cpu")},
                  top / "model.safetensors")
        path, beside = top / "model.safetensors", normalizers.Beside({}, [])
        if read:
            shapes = entries.layout_of(options["model"]).shapes
            beside = normalizers.beside(source, saved, {}, shapes, options)._replace(left_out=[])
    else:
        saved = doubts.settled(source, options, has_steps, read)
        weights = doubts.whole_weights(source, saved, options)
        beside = normalizers.beside(source, saved, weights.tensors, weights.shapes, options)
        path = files.unpack(source, saved, weights, top)
    files.unpack_extras(saved, beside.extras, path)
    source.verify(saved)
    files.unpack_named(source, wanted, path)
    return Taken(saved, path, [each for each in beside.left_out if each not in wanted])


def export_saved(request: dict[str, Any], options: dict[str, Any],
                 opened: set[str]) -> dict[str, Any]:
    top = Path(request["dir"])
    if request.get("trial"):
        if "model" not in options:      # only the program has it: see outlook.py
            return {}
        from .work import trial
        return trial(request, options)
    source = Source(request["folder"])
    saved, weights, left_out = take_weights(request, options, source, opened)
    if left_out:
        say(f"leaves out what the program has saved beside the weights: {choice.counted(left_out)}")
    has_diverged = saved.written.step >= source.copy.label.get("nan_step", saved.written.step + 1)
    warning = finite.check(weights, saved.kind == "adapter", has_diverged)
    answer: dict[str, Any] = {"models": [{"folder": "float", "format": "safetensors",
                                          "method": "float", "passed": True, "published": True}]}
    comparison = Comparison.of(source.copy, saved, options)
    is_adapter = saved.kind == "adapter"
    if request["formats"] or options.keys() & {"model", "eval"}:
        from .work import export
        answer = export(request, options, saved.kind, weights, answer, comparison)
    else:
        comparison.of_files(weights)
    if is_adapter and not request["formats"] and "model" not in options:
        bases.compare(weights, comparison, is_loaded="eval" in options)
    if warning:
        answer["warning"] = warning
    answer.update(pretrained=True, uncompared=comparison.uncompared, saved={
        "path": saved.path if saved.entry is None else f"{saved.path}:{saved.entry}",
        "step": saved.written.step, "sha256": files.sha256_of(weights),
        "left_out": choice.counted(left_out)})
    if answer["models"][0]["format"] == "safetensors":
        answer["models"][0].update(file=weights.name, bytes=weights.stat().st_size)
    if request["safetensors"]:
        if is_adapter:
            bases.add_settings(weights, comparison, top / "float")
        files.publish(weights.parent, top / "float")
    files.add_extras(weights, top, answer)
    return answer


def in_these_words(text: str) -> str:
    """Rewords an error for export.script. Those of other modes name a call of their scripts."""
    text = re.sub(r"run\.export\((\w+)=\.\.\.\)(?= (calls|must|gives) )", r"`\1` of export.script",
                  " ".join(text.split()))
    return re.sub(r"(before (the|its) loop: )?run\.export\(",
                  "let export.script return dict(", text.replace("run.loader", "Viaduct's loader"))


def main(export: Export = export_saved, **changes: object) -> int:
    """Runs the export, writes its answer, and returns the exit code. changes: of the request."""
    request = {**json.loads(Path(os.environ["VIADUCT_EXPORT_REQUEST"]).read_bytes()), **changes}
    options = None
    try:
        check_packages(",".join(request["formats"]))
        with edits.handled(request) as warning:
            with own_loading.opened_files() as opened, one_process.watched_arguments(
                    request) as of_arguments:
                options = options_of(request.get("script"), request.get("program", ""))
            if of_arguments():      # at once, because it may explain an error
                say(f"warning: {of_arguments()}")
            answer = export(request, options, opened)
        if text := "; ".join(filter(None, [answer.get("warning"), warning(), of_arguments()])):
            answer["warning"] = text
    except Exception as why:        # also of a library, or of the user's functions
        text = str(why)
        if not isinstance(why, ExportError):
            traceback.print_exc()
            text = f"{type(why).__name__}: {why}"
        may_pass = request.get("trial") and not outlasts_training(why, in_script=options is None)
        answer = {"untried" if may_pass else "error": text}
    # Also after an error, so that a full disk has room for the answer.
    shutil.rmtree(Path(request["dir"], "saved"), ignore_errors=True)
    for key in answer.keys() & {"error", "failure"}:
        answer[key] = in_these_words(answer[key])
    Path(request["answer"]).write_text(json.dumps(without_nan(answer)))
    return 1 if "error" in answer else 0
