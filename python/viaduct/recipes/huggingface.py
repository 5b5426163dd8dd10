"""Where a Hugging Face Trainer saves, and what prevents its resume."""
from __future__ import annotations

import glob
import os
import re
from typing import Any

from .values import UNKNOWN, Made, Setting, Training, Unreadable, either, path_of, truth

FIELDS = {"output_dir": None, "resume_from_checkpoint": None, "use_cpu": False,
          "save_only_model": False, "save_strategy": "steps", "overwrite_output_dir": False}
OPTIONS = ("--output_dir", "--resume_from_checkpoint", "--use_cpu")
SAVES = "checkpoint-*"
TRAINER = re.compile(r"(transformers|trl|sentence_transformers)\..*Trainer")
SETTINGS = re.compile(r"(transformers|sentence_transformers)\..*TrainingArguments"
                      r"|trl\.(?!.*(Model|Dataset)).*Config")


def of_settings(settings: Made, loads: Any, setting: Setting) -> Training:
    named = settings.get("output_dir", position=0)
    folder = path_of("trainer_output" if named is None else named)
    saves = f"{folder}/{SAVES}"
    found = Training(folder, saves, saves if loads is True else loads, lacks_folder=named is None)
    if truth(settings.get("save_only_model")):
        found.obstacle = ("with save_only_model, a save lacks the optimizer and the schedule, so "
                          "a restart would change the training. Remove that setting")
    elif settings.get("save_strategy") in ("no", False) and not setting.every_s:
        found.obstacle = ("with save_strategy `no`, the Trainer makes no save of its own from "
                          "which a restart could continue. Set it to `steps`")
    found.fits = settings.get("use_cpu") is True
    if (setting.on_cpus and truth(settings.get("use_cpu")) is False
            and "ACCELERATE_USE_CPU" not in os.environ and setting.ranks > 1):
        found.misfit = ("without a GPU, each rank of a Trainer trains a model of its own. "
                        "Give the Trainer use_cpu")
    return found


def of_trainer(trainer: Made, calls: list[Made], setting: Setting) -> Training:
    """Describes a trainer from the calls of its train()."""
    settings = [each for each in (*trainer.args, trainer.get("args"))
                if isinstance(each, Made) and SETTINGS.fullmatch(each.dotted)]
    loads = either([call.get("resume_from_checkpoint", position=0) for call in calls])
    if not settings and truth(loads) is not False:
        raise Unreadable("the script does not show the Trainer's arguments")
    found = of_settings(settings[0] if settings else Made("", fields={UNKNOWN: UNKNOWN}),
                        loads, setting)
    if loads is True and found.folder and not setting.saved and not glob.glob(found.saves):
        found.misfit = ("with resume_from_checkpoint=True, the first start fails, because "
                        f"{found.folder} has no save yet. Let an option of the script set it")
    found.remedy = ("the Trainer resumes only if the script passes the save on, as in "
                    "trainer.train(resume_from_checkpoint=args.resume_from_checkpoint)")
    return found
