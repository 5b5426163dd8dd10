"""Finds the script behind a command, and describes its training."""
from __future__ import annotations

import contextlib
import dataclasses
import glob
import importlib.util
import os
import re
import shutil
import sys
import sysconfig
from collections.abc import Sequence

from . import huggingface, lightning, options
from .library import Library
from .values import UNKNOWN, Made, Setting, Training, Unreadable, path_of
from .walk import Walk

_LAUNCHER = re.compile(r"python[0-9.]*|torchrun|accelerate(-launch)?|deepspeed|ds|fabric")
_LAUNCHER_MODULES = ("torch.distributed.run", "torch.distributed.launch",
                     "accelerate.commands.launch")
# Of a command without arguments. Any other program may be a LightningCLI.
SUBCOMMANDS = {"trl": "sft", "swift": "sft", "llamafactory-cli": "train", "lmf": "train",
               "litgpt": "pretrain"}
_CONFIGURATIONS = (".yaml", ".yml", ".json")


class Missing(Unreadable):
    """The command names a script or module that is not there."""


def find_module(name: str, first: Sequence[str] = ()) -> str:
    """Returns the file that `python3 -m name` runs, or "". Imports none of its packages."""
    top, *below = name.split(".")
    if not all(part.replace("-", "_").isidentifier() for part in (top, *below)):
        return ""
    roots = [*first, "", *os.environ.get("PYTHONPATH", "").split(":"), *sys.path]
    stems = [os.path.join(root, top) for root in roots]
    if top not in sys.modules and (installed := importlib.util.find_spec(top)):
        stems += installed.submodule_search_locations or []     # an editable install
    paths = (os.path.join(stem, *below) + end for stem in stems for end in ("/__main__.py", ".py"))
    return next(filter(os.path.isfile, paths), "")


def is_standard(path: str) -> bool:
    return path.startswith(sysconfig.get_path("stdlib")) and "-packages/" not in path


def _of_script(path: str, root: str, args: Sequence[str], setting: Setting) -> Training:
    library = Library(args, setting.saved)
    Walk(library, root).module(path)
    if len(library.trainers) != 1:
        raise Unreadable("it has several trainers" if library.trainers else
                         "its text shows no training with a Trainer of Hugging Face or Lightning")
    (trainer, calls), = library.trainers.items()
    if not calls:
        return lightning.of_cli(trainer, args, setting)
    describe = huggingface.of_trainer if calls[0].dotted == "train" else lightning.of_trainer
    return dataclasses.replace(describe(trainer, calls, setting), options=library.options)


def _of_launcher(name: str, args: Sequence[str], setting: Setting) -> Training:
    if name.startswith("accelerate"):   # torchrun/entry/launchers.py sets ACCELERATE_USE_CPU
        setting = dataclasses.replace(setting, on_cpus=False)
    for index, (before, word) in enumerate(zip(["", *args], args)):
        if word in ("-c", "--no-python", "--no_python") or (
                before == "-m" and word.startswith("-")):
            break
        if before == "-m" and word not in _LAUNCHER_MODULES:
            if not (path := find_module(word)):
                raise Missing(f"python3 finds no module {word}; check the name, and activate its "
                              "virtual environment")
            return _of_script(path, ".", args[index + 1:], setting)
        if word.endswith(".py") and not word.startswith("-"):
            if not os.path.exists(word):
                raise Missing(f"there is no {word} in the working folder; check the name, or set "
                              "worker.folder")
            return _of_script(word, os.path.dirname(word), args[index + 1:], setting)
    raise Unreadable(f"the arguments of {name} name no script")


def _of_trl(program: str, args: Sequence[str], setting: Setting) -> Training:
    """Reads the installed script, because some releases ignore --resume_from_checkpoint."""
    home = os.path.dirname(os.path.dirname(os.path.realpath(shutil.which(program) or program)))
    beside = glob.glob(f"{glob.escape(home)}/lib/python*/site-packages")
    if not (path := find_module(f"trl.scripts.{args[0]}", beside)):
        raise Unreadable(f"python3 finds no script for `trl {args[0]}`")
    found = _of_script(path, os.path.dirname(path), args[1:], setting)
    found.remedy = "trl needs --resume_from_checkpoint, and a release that passes it to the Trainer"
    return found


def _of_factory(args: Sequence[str], setting: Setting) -> Training:
    """After a file, LLaMA-Factory takes only key=value."""
    defaults = {**huggingface.FIELDS, "stage": "sft"}
    if has_file := bool(args) and args[0].endswith(_CONFIGURATIONS):
        fields = options.fields([f"--{word}" for word in args[1:]], defaults,
                                options.configuration(args[0]))
    else:
        fields = options.fields(args, defaults, {})
    loads = fields["resume_from_checkpoint"] or UNKNOWN     # some releases find their newest save
    found = huggingface.of_settings(Made("", [], fields), loads, setting)
    found.options = [f"{each[2:]}=" if has_file else each for each in huggingface.OPTIONS]
    if fields["stage"] in ("rm", "ppo"):
        found.obstacle = f"LLaMA-Factory does not resume the stage {fields['stage']}"
    elif has_file and any(word.startswith("--") for word in args):
        found.obstacle = ("after a configuration file, LLaMA-Factory refuses --options. Write "
                          f"key=value, like resume_from_checkpoint={found.saves}")
    return found


def _of_swift(args: Sequence[str], setting: Setting) -> Training:
    file = args[0] if args and args[0].endswith(_CONFIGURATIONS) else dict(
        options.pairs(args)).get("--config")
    fields = options.fields(args, {**huggingface.FIELDS, "add_version": True},
                            options.configuration(str(file)) if file else {})
    found = huggingface.of_settings(Made("", [], fields), None, setting)
    found.loads, found.options = fields["resume_from_checkpoint"], huggingface.OPTIONS
    found.remedy = "swift needs --resume_from_checkpoint"
    if fields["add_version"]:   # each start gets a new folder
        found.saves = f"{found.folder}/v*/{huggingface.SAVES}"
    if found.lacks_folder:      # it is named after the model
        found.folder = ""
    return found


def _of_litgpt(method: str, args: Sequence[str]) -> Training:
    file = dict(options.pairs(args)).get("--config")
    fields = options.fields(args, {"out_dir": f"out/{method.replace('_', '/')}", "resume": False},
                            options.configuration(str(file)) if file else {})
    folder = path_of(fields["out_dir"])
    saves = f"{folder}/step-*/lit_model.pth"
    return Training(folder, saves, saves if fields["resume"] == "auto" else fields["resume"],
                    remedy="litgpt needs --resume", options=["--resume"])


def _of_shell(text: bytes) -> Training:
    if re.search(rb"\$\{?[@*1-9#]|getopts|\bsource\b|^\s*\. ", text, re.MULTILINE):
        raise Unreadable("it is a shell script")
    return Training(drops_args=True)


def uses_torchtitan(program: str, args: Sequence[str]) -> bool:
    """Returns whether the command starts a module of torchtitan, or a script that names it."""
    texts = [os.fsencode(word) for before, word in zip(args, args[1:]) if before == "-m"]
    for path in (shutil.which(program) or program, *(each for each in args if each[-3:] == ".py")):
        with contextlib.suppress(OSError, Unreadable):
            texts.append(options.read(path))
    return any(re.search(rb"\b(import|from) torchtitan\b|\btorchtitan\.train\b", text)
               for text in texts)


def training(program: str, args: Sequence[str], setting: Setting) -> Training:
    """Describes one start of a command.

    Raises:
        Unreadable: Its text does not show how it trains.
    """
    name, method = os.path.basename(program), args[0] if args else ""
    try:
        if name.endswith(".py"):
            return _of_script(program, os.path.dirname(program), args, setting)
        if _LAUNCHER.fullmatch(name):
            return _of_launcher(name, args, setting)
        if name == "trl" and args:
            return _of_trl(program, args, setting)
        if name in ("llamafactory-cli", "lmf") and method == "train":
            return _of_factory(args[1:], setting)
        if name == "swift" and method in ("sft", "pt", "rlhf"):
            return _of_swift(args[1:], setting)
        if name == "litgpt" and method in ("pretrain", "finetune_full"):
            return _of_litgpt(method, args[1:])
        path = shutil.which(program) or program
        if re.match(rb"#!.*\b(ba|da|z)?sh\b", text := options.read(path)):
            return _of_shell(text)
        return _of_script(path, os.path.dirname(path), args, setting)
    except (OSError, RecursionError) as error:
        raise Unreadable(str(error)) from None
