"""A tool that would start ranks starts only the one that this process stands for.

The tool still reads its arguments and files, and sets its variables. `trl`, `llamafactory-cli`,
`fabric run` and most paths of `accelerate launch` end in PyTorch's launch_agent().
"""
from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from argparse import Namespace
from collections.abc import Mapping, Sequence
from typing import Any, Callable

from ... import patches
from .. import channel
from .command import COPY, fixed_variables

# These have nothing to do after their ranks. Other callers wait for the rank, and go on.
_COMMANDS = ("torchrun", "accelerate", "accelerate-launch", "deepspeed", "ds", "fabric", "trl")
_MODULES = ("torch.distributed.run", "torch.distributed.launch", "accelerate.commands.launch")
_fixed: dict[str, str] = {}


def _is_only_launcher() -> bool:
    module = getattr(sys.modules["__main__"], "__spec__", None)
    return module.name in _MODULES if module else os.path.basename(sys.argv[0]) in _COMMANDS


def _run_rank(argv: Sequence[str], more: Mapping[str, str]) -> None:
    env = {**os.environ, **more, **_fixed}
    sys.stdout.flush()
    sys.stderr.flush()
    if _is_only_launcher():     # frees its memory, and the parent sees how the rank ends
        for ignored in signal.SIGPIPE, signal.SIGXFSZ:
            signal.signal(ignored, signal.SIG_DFL)
        os.execvpe(argv[0], list(argv), env)
    if code := subprocess.call(argv, env=env):
        sys.exit(code if code > 0 else 128 - code)


def _compare_ranks(asked: int) -> None:
    """Warns if a launcher asks for other ranks. Some count this node's devices, or ask for 1."""
    size = int(_fixed["WORLD_SIZE"])
    if asked > 1 and asked not in (size, int(_fixed["LOCAL_WORLD_SIZE"])):
        channel.notice("launcher_ranks", (
            f"the program's launcher asks for {asked} ranks, but the spec decides: WORLD_SIZE is "
            f"{size}. That may change the global batch and the learning rate. "
            "Check that both suit that number"))


def _launch_agent(_original: object, config: Any, entrypoint: str | Callable[..., Any],
                  args: Sequence[Any], *_more: object, **_options: object) -> dict[int, Any]:
    from torch.distributed.elastic.utils import macros
    if getattr(config, "virtual_local_rank", False):
        channel.fail("torchrun's --virtual-local-rank is not supported. Remove it: each rank "
                     "takes the GPU with the number LOCAL_RANK")
    asked, size = config.nproc_per_node * config.max_nodes, _fixed["WORLD_SIZE"]
    _compare_ranks(asked)
    args = macros.substitute(list(args), _fixed["LOCAL_RANK"])
    more = {}
    if os.environ.get("LT_CLI_USED") and asked != int(size):    # `fabric run`
        more = {"LT_DEVICES": size, "LT_NUM_NODES": "1"}
    if callable(entrypoint):
        os.environ.update(_fixed)
        return {int(_fixed["RANK"]): entrypoint(*args)}
    _run_rank([entrypoint, *map(str, args)], more)
    return {int(_fixed["RANK"]): None}


def _has_accelerator() -> bool:
    import torch
    return bool(getattr(torch, "accelerator", torch.cuda).is_available())


def _accelerate(original: Callable[[Namespace], Any], args: Namespace) -> Any:
    """Gives Accelerate this world as one machine, so that it calls neither ssh nor mpirun."""
    _compare_ranks(args.num_processes or 0)
    args.num_processes, args.num_machines, args.machine_rank = int(_fixed["WORLD_SIZE"]), 1, 0
    args.mpirun_hostfile, args.main_process_port = None, 0
    made = original(args)
    env = made if isinstance(made, dict) else made[1]
    env.update(_fixed)
    if not (args.use_deepspeed or args.use_fsdp or _has_accelerator()):
        env["ACCELERATE_USE_CPU"] = "true"  # else each rank would train a model of its own
    return made


def _as_no_rank(original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
    """Hides the rank's variables, or `trl` would become the rank by checking TrainingArguments."""
    hidden = {name: os.environ.pop(name) for name in ("LOCAL_RANK", "WORLD_SIZE")
              if name in os.environ}
    try:
        original(*arguments, **keywords)
    finally:
        os.environ.update(hidden)


def _deepspeed(_original: object, args: Sequence[str] | None = None) -> None:
    given = sys.modules["deepspeed.launcher.runner"].parse_args(args)
    if given.autotuning:
        channel.fail("deepspeed --autotuning starts trainings of its own. Run it without Viaduct, "
                     "and use the configuration that it finds")
    _compare_ranks(given.num_gpus * max(given.num_nodes, 1))
    python = [] if given.no_python else [sys.executable, "-u", *["-m"] * given.module]
    rank = [] if given.no_local_rank else [f"--local_rank={_fixed['LOCAL_RANK']}"]
    _run_rank([*python, given.user_script, *rank, *given.user_args],
              {"LOCAL_SIZE": _fixed["LOCAL_WORLD_SIZE"], "CROSS_RANK": _fixed["GROUP_RANK"],
               "CROSS_SIZE": _fixed["GROUP_WORLD_SIZE"]})


def install() -> None:
    """Patches the launchers before the program runs, and imports none of them."""
    _fixed.update(json.loads(os.environ.get(COPY, "{}")) or fixed_variables(os.environ))
    patches.wrap("torch.distributed.launcher.api:launch_agent", _launch_agent)
    patches.wrap("accelerate.utils.launch:prepare_simple_launcher_cmd_env", _accelerate)
    patches.wrap("accelerate.utils.launch:prepare_multi_gpu_env", _accelerate)
    patches.wrap("accelerate.utils.launch:prepare_deepspeed_cmd_env", _accelerate)
    patches.wrap("deepspeed.launcher.runner:main", _deepspeed)
    if os.path.basename(sys.argv[0]) == "trl":
        patches.wrap("accelerate.state:PartialState.__init__", _as_no_rank)
