"""Where Lightning saves, and what prevents its resume."""
from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from . import options
from .values import UNKNOWN, Made, Setting, Training, Unreadable, either, is_plain, path_of, truth

TRAINER = re.compile(r"(pytorch_)?lightning\.(.*\.)?Trainer")
CLI = re.compile(r"(pytorch_)?lightning\..*LightningCLI")
CLI_OPTIONS = ("--ckpt_path", "--trainer.devices")
_LOGS = "lightning_logs"


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [] if value is None else [value]


def _place_of_logger(trainer: Made) -> tuple[str, str]:
    """Returns a folder, and the way from there to the saves. Each start gets a new version."""
    root = trainer.get("default_root_dir") or "."
    logger = trainer.get("logger")
    if logger is None or logger is True:
        return path_of(root, _LOGS), "/version_*/checkpoints"
    if not logger:
        return path_of(root, "checkpoints"), ""
    first = _listed(logger)[0]
    if isinstance(first, Made) and first.dotted.endswith(("TensorBoardLogger", "CSVLogger")):
        folder = path_of(first.get("save_dir", position=0), first.get("name", _LOGS, 1) or "")
        version = first.get("version", position=2)
        if version is None:
            return folder, "/version_*/checkpoints"
        name = f"version_{version}" if isinstance(version, int) else version
        return folder and path_of(folder, name), "/checkpoints"
    return "", ""


def _misfit(trainer: Made, setting: Setting) -> str:
    devices, nodes = trainer.get("devices", "auto"), str(trainer.get("num_nodes", 1))
    if devices == "auto" and (setting.on_cpus or trainer.get("accelerator") == "cpu"):
        devices = 1
    count = str(len(devices) if isinstance(devices, list) and is_plain(devices) else devices)
    if not (count.isdecimal() and nodes.isdecimal()) or int(count) * int(nodes) == setting.ranks:
        return ""
    return (f"Lightning has devices={count} and num_nodes={nodes}, but the spec has "
            f"{setting.ranks} ranks. Set devices={setting.ranks} and num_nodes=1")


def of_trainer(trainer: Made, calls: list[Made], setting: Setting) -> Training:
    """Describes a trainer from the calls of its fit()."""
    loads = either([call.get("ckpt_path", position=4) for call in calls])
    found = Training(loads=loads or trainer.fields.get("ckpt_path"),
                     misfit=_misfit(trainer, setting), fitting=(str(setting.ranks),),
                     remedy="Lightning resumes only if the script passes the save on, as in "
                            "trainer.fit(model, ckpt_path=args.ckpt_path)")
    found.fits = not found.misfit and str(trainer.get("devices")) == str(setting.ranks)
    callbacks = _listed(trainer.get("callbacks"))
    if not all(isinstance(each, Made) for each in callbacks):
        return found
    savers = [each for each in callbacks if each.dotted.endswith("ModelCheckpoint")] or [Made("")]
    saver = min(savers, key=lambda each: each.get("monitor") is not None)  # the best may be old
    if not setting.every_s and (trainer.get("enable_checkpointing") is False or (
            saver.get("save_top_k") in (0, "0") and not saver.get("save_last"))):
        found.obstacle = "Lightning makes no saves with these settings. Give it a ModelCheckpoint"
    elif all(truth(each.get("save_weights_only")) for each in savers):
        found.obstacle = "Lightning cannot resume with save_weights_only. Remove that setting"
    dirpath, name = saver.get("dirpath", position=0), saver.get("filename", position=1) or ""
    if not isinstance(name, str) or "/" in name or any(
            each.get("save_weights_only") for each in savers):
        return found
    found.folder, below = _place_of_logger(trainer) if dirpath is None else (path_of(dirpath), "")
    found.saves = f"{found.folder}{below}/*.ckpt"
    if found.loads == "last" and found.folder and "*" in below:
        found.loads = None
        found.remedy = ("ckpt_path `last` looks in the new version's folder, which is empty. Pass "
                        "the path of a save, or give ModelCheckpoint dirpath and save_last")
    elif found.loads == "last" and truth(saver.get("save_last")):
        found.loads = found.saves
    return found


def _made(value: Any) -> Any:
    """Turns jsonargparse's description of an object into that object."""
    if isinstance(value, dict) and isinstance(value.get("class_path"), str):
        return Made(value["class_path"], [], dict(value.get("init_args") or {}))
    if isinstance(value, str):
        return Made(value) if re.fullmatch(r"[\w.]+", value) and ".y" not in value else UNKNOWN
    return value


def _set(trainer: Made, key: str, value: Any) -> None:
    name, _, below = key.replace(".init_args", "").partition(".")
    if name.rstrip("+") not in ("callbacks", "logger") or (
            not below and (value is None or isinstance(value, bool))):
        trainer.fields[key] = value
    elif not below:
        before = _listed(trainer.get(name[:-1])) if name.endswith("+") else []
        trainer.fields[name.rstrip("+")] = before + [_made(each) for each in _listed(value)]
    elif (objects := _listed(trainer.get(name))) and isinstance(objects[-1], Made):
        objects[-1].fields[below] = value
    else:
        trainer.fields[name] = UNKNOWN


def of_cli(cli: Made, args: Sequence[str], setting: Setting) -> Training:
    defaults, parser = cli.get("trainer_defaults") or {}, cli.get("parser_kwargs") or {}
    if (cli.get("run", True) is not True or cli.get("args") or not isinstance(defaults, dict)
            or not isinstance(parser, dict) or parser.keys() - {"parser_mode"}):
        raise Unreadable("the script changes how LightningCLI reads its settings")
    if list(args[:1]) != ["fit"]:
        raise Unreadable("the arguments of LightningCLI do not begin with `fit`")
    trainer, fit = Made("", [], {**defaults, "callbacks": None}), Made("")
    for name, value in options.pairs(args):
        settings = (options.configuration(str(value)) if name in ("-c", "--config")
                    else {name[2:]: options.typed(value)})
        section = settings.pop("trainer", None) or {}
        if not isinstance(section, dict):
            section = options.configuration(str(section))
        settings.update({f"trainer.{key}": each for key, each in section.items()})
        fit.fields.update(settings)
        for key, each in settings.items():
            if str(key).startswith("trainer."):
                _set(trainer, key.removeprefix("trainer."), each)
    _set(trainer, "callbacks+", _listed(defaults.get("callbacks")))
    found = of_trainer(trainer, [fit], setting)
    found.options = CLI_OPTIONS
    if not fit.get("ckpt_path"):
        found.remedy = "LightningCLI needs --ckpt_path"
    logs, below = _place_of_logger(trainer)
    if (logs and "*" not in below and cli.get("save_config_callback", True) is True
            and not cli.get("save_config_kwargs")):
        found.obstacle = ("LightningCLI refuses a restart when it finds the config.yaml of the "
                          'first start. Give it save_config_kwargs={"overwrite": True}')
    return found
