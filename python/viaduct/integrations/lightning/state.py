"""What a restart in the middle of Trainer.fit needs besides the model and its optimizers.

Lightning's own checkpoints are not enough. They lack the sums of `self.log(on_epoch=True)`, and a
fit that resumes from one skips the first step of a plateau schedule. So a restarted fit begins as
a new one, and gets the counters of the seal. Some of them have no public name.
"""
from __future__ import annotations

import importlib
import operator
import os
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Callable

import torch

from ...adapter import has_state
from ..held import Held, is_meter, numbers_of
from ..torch_objects import is_stateful
from .logs import Logs

if TYPE_CHECKING:
    from types import ModuleType

    from lightning.pytorch import Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from torchmetrics import Metric

SCALARS = (type(None), bool, int, float, str)
MAX_DEPTH = 64
OF_TRAINER = ("should_stop", "accumulate_grad_batches", "fit_loop.epoch_loop._batches_that_stepped",
              *(f"_logger_connector._{name}" for name in (
                  "callback_metrics", "logged_metrics", "progress_bar_metrics", "current_fx",
                  "first_loop_iter")))
OF_CHECKPOINT = ("_last_global_step_saved", "_defer_save_until_validation", "current_score",
                 "_last_checkpoint_saved")
SETTINGS = ("gradient_clip_val", "check_val_every_n_epoch", "log_every_n_steps")
OF_METRIC = ("_update_count", "_computed")
OF_RESULT = (*OF_METRIC, "has_reset", "cumulated_batch_size")
OF_META = ("fx", "name", "prog_bar", "logger", "on_step", "on_epoch", "enable_graph",
           "add_dataloader_idx", "dataloader_idx", "metric_attribute")


def _get(owner: object, names: tuple[str, ...]) -> dict[str, Any]:
    return {name: getattr(owner, name) for name in names if hasattr(owner, name)}


def _set(owner: object, values: Mapping[str, object]) -> None:
    for path, value in values.items():
        before, _, name = path.rpartition(".")
        setattr(operator.attrgetter(before)(owner) if before else owner, name, value)


def _is_plain(value: Any, depth: int = 0) -> bool:
    if type(value) in SCALARS or isinstance(value, torch.Tensor):
        return True
    if type(value).__module__ == "numpy":
        return hasattr(value, "dtype") and not value.dtype.hasobject
    if isinstance(value, dict):
        value = list(value.items())
    return (isinstance(value, (list, tuple, set)) or type(value).__name__ == "deque") and (
        depth < MAX_DEPTH and all(_is_plain(item, depth + 1) for item in value))


def _mark(value: Any, depth: int = 0) -> Any:
    """Differs when the value has changed. A table of more than 64 entries shows only its length."""
    if type(value) in SCALARS:
        return repr(value)
    if isinstance(value, torch.Tensor):
        return id(value), None if value.is_inference() else value._version
    if isinstance(value, (dict, list, tuple, set)) or type(value).__name__ == "deque":
        items = value.values() if isinstance(value, dict) else value
        small = len(value) <= 64 and depth < 3
        return len(value), [_mark(item, depth + 1) for item in items] if small else id(value)
    if type(value).__module__ == "numpy" and getattr(value, "size", 1 << 16) < 1 << 16:
        return value.tobytes()
    if not depth and not has_state(value) and "lightning" not in type(value).__module__:
        return id(value), _mark(getattr(value, "__dict__", None), 2)        # a meter, say
    return id(value)


class Attributes:
    """The attributes of a module or a callback that training has changed, and its helpers."""

    def __init__(self, owner: object, ignored: set[str], tell: Callable[[str], None]) -> None:
        self._owner, self._ignored, self._tell = owner, ignored, tell
        self._first = {name: (value, _mark(value)) for name, value in self._all().items()}
        self._changed: set[str] = set()
        # Held restores the meters.
        self._told = {name for name, value in self._all().items() if is_meter(value)}
        #: Modules, generators and whatever has a state_dict().
        self.helpers = {name: value for name, value in self._all().items() if has_state(value)}

    def kept_objects(self) -> list[object]:
        """A restart need not name their plain attributes."""
        return [self._owner]

    def _all(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self._owner).items()
                if name not in self._ignored and not isinstance(value, torch.utils.data.DataLoader)
                and (is_stateful(value) or not callable(value))}

    def state_dict(self) -> dict[str, Any]:
        found = {}
        for name, value in self._all().items():
            if name in self.helpers or (name not in self._changed and name in self._first
                                        and self._first[name][1] == _mark(value)):
                continue
            self._changed.add(name)
            if _is_plain(value):
                found[name] = value
            elif name not in self._told:
                self._told.add(name)
                self._tell(f"{type(self._owner).__name__}.{name} changes during the fit, and a "
                           f"restart cannot restore a {type(value).__name__}. If training depends "
                           "on it, make it in __init__, with state_dict() and load_state_dict().")
        return found

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        self._changed.update(state)
        vars(self._owner).update(state)


class Loops:
    """The trainer's counters, the values of self.log and of torchmetrics, and the logs."""

    def __init__(self, trainer: Trainer, package: str, metrics: Mapping[str, Metric], held: Held,
                 logs: Logs | None) -> None:
        self._trainer, self._metrics, self._held, self._logs = trainer, metrics, held, logs
        self._accumulation = trainer.accumulate_grad_batches
        self._result: Any = importlib.import_module(
            f"{package}.trainer.connectors.logger_connector.result")

    def kept_objects(self) -> list[object]:
        return [*self._metrics.values(), *self._held.kept_objects()]

    def _collections(self) -> list[Any]:
        loop = self._trainer.fit_loop.epoch_loop
        return [loop._results, loop.val_loop._results]

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        values = {path: operator.attrgetter(path)(trainer) for path in OF_TRAINER}
        if trainer.accumulate_grad_batches == self._accumulation:
            del values["accumulate_grad_batches"]       # a site that takes this state has its own
        return {"progress": {path: value for path, value in trainer.fit_loop.state_dict().items()
                             if not path.endswith("state_dict")},
                "trainer": values,
                "metrics": {name: {**metric.metric_state, **_get(metric, OF_METRIC)}
                            for name, metric in self._metrics.items()},
                "held": self._held.save(), "logs": self._logs.save() if self._logs else {},
                # With their order, in which the ranks reduce them.
                "logged": [{key: self._describe(result) for key, result in results.items()}
                           for results in self._collections()]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for path, value in state["progress"].items():
            operator.attrgetter(path)(self._trainer.fit_loop).load_state_dict(value)
        _set(self._trainer, {"accumulate_grad_batches": self._accumulation, **state["trainer"]})
        self._held.load(state.get("held", {}))
        if self._logs and "logs" in state:
            self._logs.load(state["logs"])
        for name, metric in self._metrics.items():
            _set(metric, state["metrics"].get(name, {}))
        for results, saved in zip(self._collections(), state["logged"]):
            results.clear()
            results.update({key: self._rebuild(**each) for key, each in saved.items()})

    @staticmethod
    def _describe(result: Metric) -> dict[str, Any]:
        meta = result.meta
        return {"meta": {**_get(meta, OF_META), "reduce_fx": meta.reduce_fx.__name__},
                "sync": {"_should": meta.sync.should, "rank_zero_only": meta.sync.rank_zero_only},
                "values": _get(result, (*OF_RESULT, "value") if result.is_tensor else OF_RESULT)}

    def _rebuild(self, meta: dict[str, Any], sync: dict[str, object],
                 values: dict[str, object]) -> Any:
        described = self._result._Metadata(**meta)
        described.sync = self._result._Sync(fn=self._trainer.strategy.reduce, **sync)
        result = self._result._ResultMetric(described, "value" in values)
        if "value" not in values:
            result.value = self._metrics[meta["metric_attribute"]]
        _set(result, values)
        return result


class Saver:
    """A ModelCheckpoint. Its folder outlasts a restart, but each site has its own."""

    def __init__(self, callback: ModelCheckpoint, site: str) -> None:
        self._callback, self._site = callback, site

    def state_dict(self) -> dict[str, Any]:
        folder = self._callback.dirpath
        base = {"cwd": os.getcwd()} if folder and not os.path.isabs(folder) else {}
        return {"site": self._site, "own": self._callback.state_dict(), **base,
                "more": _get(self._callback, OF_CHECKPOINT)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        callback, own = self._callback, dict(state["own"])
        if state["site"] == self._site:
            callback.dirpath = own["dirpath"]
            # Hydra gives each start another working directory.
            if "cwd" in state and not os.path.isdir(callback.dirpath) and os.path.isdir(
                    earlier := os.path.join(state["cwd"], callback.dirpath)):
                callback.dirpath = earlier

        def moved(path: object) -> Any:
            if not isinstance(path, str) or not path.startswith(state["own"]["dirpath"]):
                return path
            return callback.dirpath + path[len(state["own"]["dirpath"]):]

        own["best_k_models"] = {moved(path): score for path, score in own["best_k_models"].items()}
        callback.load_state_dict({key: moved(value) for key, value in own.items()})
        more = {"_last_checkpoint_saved": own["best_model_path"] or own["last_model_path"],
                **state["more"]}        # earlier releases did not save it
        _set(callback, {key: moved(value) for key, value in more.items()})


def state_of(trainer: Trainer, pl: ModuleType, site: str, metrics: Mapping[str, Metric],
             tell: Callable[[str], None], logs: Logs | None) -> dict[str, Any]:
    """The entries of run.state. `pl` is Lightning's package."""
    module = trainer.lightning_module
    state: dict[str, Any]
    state = {"optimizers": list(trainer.optimizers), "precision": trainer.precision_plugin,
             "schedules": [config.scheduler for config in trainer.lr_scheduler_configs],
             "loops": None, "datamodule": trainer.datamodule}
    inherited = {*vars(pl.LightningModule()), "_hparams", "_hparams_name", "_hparams_initial"}
    attributes = {"module": Attributes(module, inherited, tell)}
    owners: dict[str, object] = {"module": module}
    settings: dict[str, tuple[object, list[str]]]
    settings = {"trainer": (trainer, list(SETTINGS)), "hparams": numbers_of(module.hparams)}
    if trainer.datamodule is not None:
        settings["datamodule"] = numbers_of(trainer.datamodule)
    for i, callback in enumerate(trainer.callbacks):
        kind = type(callback)
        name = f"{kind.__name__}-{[type(each) for each in trainer.callbacks[:i]].count(kind)}"
        is_scripts = not (kind.__module__.startswith(pl.__name__)
                          or isinstance(callback, pl.callbacks.ProgressBar))
        if is_scripts:
            owners[name] = callback
        if isinstance(callback, pl.callbacks.ModelCheckpoint):
            settings[name] = numbers_of(callback, but=("_last_time_checked", *OF_CHECKPOINT))
            state[name] = Saver(callback, site)
        elif kind.state_dict is not pl.Callback.state_dict:
            state[name] = callback
        elif is_scripts:
            attributes[name] = Attributes(callback, set(), tell)
    state["loops"] = Loops(trainer, pl.__name__, metrics, Held(owners, settings), logs)
    for name, each in attributes.items():
        state.update({name: each, f"{name}-helpers": each.helpers})
    return state


def modules_of(trainer: Trainer) -> dict[str, torch.nn.Module]:
    """Those that callbacks keep, such as an average of the weights."""
    found: dict[str, torch.nn.Module] = {}
    for callback in trainer.callbacks:
        for name, value in vars(callback).items():
            if isinstance(value, torch.nn.Module) and value is not trainer.lightning_module:
                key = f"{type(callback).__name__}.{name}"
                found[key + "'" * sum(other.startswith(key) for other in found)] = value
    return found
