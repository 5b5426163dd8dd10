"""Lightning's Trainer in a run: `L.Trainer(strategy=viaduct.LightningStrategy())`."""
from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import os
import signal
import sys
import warnings
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import DistributedSampler

from ... import Run, join
from ...adapter import Hooks, launch
from .. import collectives, portion_words
from ..adapt import OR_TORCHRUN, name_torchrun, refuse_sources
from ..export_defaults import of_lightning
from ..torch_objects import nested
from . import state as lightning_state
from .fit import Fit, hooks_of
from .logs import Logs

if TYPE_CHECKING:
    from types import FrameType, ModuleType

    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.strategies import DDPStrategy

PACKAGES = ("lightning.pytorch", "pytorch_lightning")
WORDS = {"in state=": "in a buffer or an attribute of the LightningModule"}
TUNE_BEFORE = "It trains and then rewinds. Find the value without this strategy, and set it."
CALLBACKS = {       # that cannot work, and the way out
    "BatchSizeFinder": TUNE_BEFORE, "LearningRateFinder": TUNE_BEFORE,
    "StochasticWeightAveraging": "It replaces the schedule during the fit. Use WeightAveraging.",
    "ModelPruning": "It replaces parameters during the fit. Prune before or after the fit."}


def strategy(*, state: Mapping[str, object] | None = None,
             export: Mapping[str, object] | None = None, broadcast_buffers: bool = True,
             process_group_backend: str | None = None, package: str | None = None) -> DDPStrategy:
    """Makes a strategy of Lightning that computes what "ddp" would with the ranks of all sites.

    Args:
        state: By name, what a restart must restore besides trainer, module and callbacks.
        export: The arguments of `run.export`.
        broadcast_buffers: Whether all ranks take the first rank's buffers, as in DDP.
        process_group_backend: The backend of `torch.distributed` inside a site.
        package: "lightning.pytorch" or "pytorch_lightning". By default, the first that is imported.

    Returns:
        A strategy for one `Trainer.fit`.

    Example:
        ```python
        L.Trainer(max_epochs=3, strategy=viaduct.LightningStrategy()).fit(module, loader)
        ```
    """
    refuse_sources()
    package = package or next((name for name in PACKAGES if name in sys.modules), PACKAGES[0])
    if package not in PACKAGES:
        raise ValueError(f"LightningStrategy: package must be one of {PACKAGES}.")
    made = _class_for(package)(process_group_backend=process_group_backend)
    made.named, made.export, made.broadcast_buffers = state or {}, export, broadcast_buffers
    if "LOCAL_WORLD_SIZE" in os.environ:
        made.cluster_environment = _launched(made.pl)
    return made


def has_fitted() -> bool:
    """Whether a fit of this process has joined a run."""
    return _Strategy.joined


@functools.cache
def _class_for(package: str) -> Any:
    pl = importlib.import_module(package)
    if not (2, 5) <= tuple(map(int, pl.__version__.split(".")[:2])) < (3, 0):
        raise RuntimeError(f"LightningStrategy needs Lightning 2.5 or a later 2.x, not "
                           f"{pl.__version__}. Install one." + OR_TORCHRUN)
    return type("LightningStrategy", (_Strategy, pl.strategies.DDPStrategy), {"pl": pl})


def _launched(pl: ModuleType) -> Any:
    environments: Any = importlib.import_module(f"{pl.__name__}.plugins.environments")

    class Launched(environments.TorchElasticEnvironment):
        def validate_settings(self, num_devices: int, num_nodes: int) -> None:
            """One script serves sites of any size, so these options do not count."""

    return Launched()


def _check(trainer: Trainer) -> None:
    for callback in trainer.callbacks:
        for kind in type(callback).__mro__:
            if kind.__name__ in CALLBACKS:
                raise ValueError(f"LightningStrategy cannot run {kind.__name__}. "
                                 + CALLBACKS[kind.__name__] + OR_TORCHRUN)
    if not isinstance(getattr(trainer, "val_check_interval", None), (int, float)):
        raise ValueError("val_check_interval is a time, so the sites would validate at different "
                         "steps. Give it in batches." + OR_TORCHRUN)
    if "dataloader_iter" in inspect.signature(trainer.lightning_module.training_step).parameters:
        raise ValueError("LightningStrategy must fetch the batches. Write training_step(self, "
                         "batch, batch_idx) instead of taking dataloader_iter." + OR_TORCHRUN)
    if has_fitted() and not trainer.global_step:
        raise RuntimeError("a run is one fit, and this is the second. Start another run for it."
                           + OR_TORCHRUN)
    if trainer.global_step or trainer.current_epoch:
        raise ValueError("this Trainer has trained before, but a run is one fit. To go on with a "
                         "run, raise max_epochs and use `viaduct run --resume`." + OR_TORCHRUN)


def _default_export(module: LightningModule, pl: ModuleType) -> dict[str, Any]:
    """A module without forward() is often only a shell around the network."""
    children = [child for child in module.children() if any(True for _ in child.parameters())]
    is_shell = type(module).forward is pl.LightningModule.forward and len(children) == 1
    return {"module": children[0]} if is_shell else {}


def _is_trial() -> bool:
    """A plan, an export or a rehearsal must not replace the files of the real run."""
    return bool(launch().phase or launch().rehearsal_folder)


def _is_of_site(group: torch.distributed.ProcessGroup | None) -> bool:
    """Lightning gives WORLD where the script names no group."""
    return group is not None and group is not torch.distributed.group.WORLD


class _Strategy:
    """Stands before DDPStrategy. Outside Trainer.fit, its collectives span one site."""

    pl: Any
    named: Mapping[str, Any]
    export: Mapping[str, Any] | None
    broadcast_buffers: bool
    cluster_environment: Any
    lightning_module: Any
    precision_plugin: Any
    parallel_devices: Any
    run: Run | None = None      #: during the fit
    fit: Fit | None = None
    joined = False
    _exchanges = _averages = True
    _early_broadcast = ""       # a notice, until the join
    _is_zero: bool | None = None        # from the join on

    @property
    def _ddp(self) -> Any:
        return super()

    # ---- ranks ----
    @property
    def global_rank(self) -> int:
        """By the spec, as world_size: what a script derives from them outlasts any change."""
        return int((collectives.planned_ranks() or (0, 0))[0] + self._ddp.global_rank)

    @property
    def is_global_zero(self) -> bool:
        """Of the sites that train, because the spec's first may be away."""
        return self.global_rank == 0 if self._is_zero is None else self._is_zero

    def _set_zero(self, is_zero: bool) -> None:
        self._is_zero = is_zero
        self.pl.utilities.rank_zero_only.rank = 0 if is_zero else self.global_rank or 1

    @property
    def world_size(self) -> int:
        return int((collectives.planned_ranks() or (0, self._ddp.world_size))[1])

    @property
    def distributed_sampler_kwargs(self) -> dict[str, int]:
        if self.run is None:
            return {"num_replicas": self._ddp.world_size, "rank": self._ddp.global_rank}
        if self.lightning_module.trainer.training:      # run.loader divides its order
            return {"num_replicas": 1, "rank": 0}
        return {"num_replicas": self.run.world_size, "rank": self.run.rank}

    def set_world_ranks(self) -> None:
        if "LOCAL_WORLD_SIZE" in os.environ and self.parallel_devices:
            count, given = int(os.environ["LOCAL_WORLD_SIZE"]), self.parallel_devices
            self.parallel_devices = given[:count] if len(given) >= count else [
                torch.device("cpu") if given[0].type == "cpu" else torch.device(given[0].type, i)
                for i in range(count)]
            self.num_nodes = int(os.environ["WORLD_SIZE"]) // count
        self._ddp.set_world_ranks()
        if self._is_zero is not None:
            self._set_zero(self._is_zero)

    # ---- a fit ----
    def configure_ddp(self) -> None:
        """Before configure_optimizers, which may ask for the number of steps."""
        module, trainer = self.lightning_module, self.lightning_module.trainer
        _check(trainer)
        _Strategy.joined = bool(launch().site)
        if folder := launch().rehearsal_folder:
            for callback in trainer.checkpoint_callbacks:
                callback.dirpath = folder
        run = join(module, state={**lightning_state.modules_of(trainer), "script": self.named},
                   broadcast_buffers=self.broadcast_buffers)
        if trainer.ckpt_path and not run.resumed:
            raise ValueError("fit(ckpt_path=...) would begin in the middle of a training. Load "
                             "the weights before the fit, with load_from_checkpoint. To go on "
                             "with a run, use `viaduct run --resume`." + OR_TORCHRUN)
        if trainer.ckpt_path:       # "last", which the first start did not find; the seal is newer
            trainer._checkpoint_connector.resume_end()
        run.export(**{**_default_export(module, self.pl),
                      **of_lightning(module, self.export or {})})
        self.run, self._sigterm = run, signal.getsignal(signal.SIGTERM)
        self._set_zero(run.rank == 0)
        if self._early_broadcast:
            Hooks(run).notice("collective_spans_site", self._early_broadcast)
        for callback in trainer.checkpoint_callbacks if _is_trial() else ():
            callback.save_last = None       # a link is made without the strategy
            callback.dirpath = launch().rehearsal_folder or getattr(callback, "dirpath", None)
        self._hooks = hooks_of(self.pl, self)
        trainer.callbacks.insert(0, self._hooks)
        roots = {"": module, **lightning_state.modules_of(trainer)}
        self._metrics = {name: each for prefix, root in roots.items()
                         for name, each in root.named_modules(prefix=prefix)
                         if isinstance(each, importlib.import_module("torchmetrics").Metric)}
        self._synced = [each for each in self._metrics.values() if each.dist_sync_fn is None]

        def gather(tensor: torch.Tensor,
                   group: torch.distributed.ProcessGroup | None = None) -> list[torch.Tensor]:
            """Each seal would keep what the sanity check gathers, and nobody reads it."""
            return [tensor] if trainer.sanity_checking else collectives.gather_tensors(run, tensor)

        for metric in self._synced:
            metric.dist_sync_fn = gather

    def process_dataloader(self, dataloader: object) -> Any:
        if self.run is None:
            return dataloader
        if not self.lightning_module.trainer.training:
            samplers = nested(getattr(dataloader, "batch_sampler", None)
                              or getattr(dataloader, "sampler", None))
            for sampler in samplers:
                if type(sampler) is DistributedSampler:     # the script's own knows only one site
                    DistributedSampler.__init__(sampler, sampler.dataset, self.run.world_size,
                                                self.run.rank, sampler.shuffle, sampler.seed,
                                                sampler.drop_last)
            return dataloader
        if self.fit is not None and self.fit.reloads(dataloader):
            return self.fit
        if self.fit is not None:
            raise ValueError("LightningStrategy takes one training DataLoader. Join the data sets, "
                             "as torch.utils.data.StackDataset and ConcatDataset do." + OR_TORCHRUN)
        self.fit = Fit(self.lightning_module.trainer, self.run, dataloader, self.world_size)
        return self.fit

    def on_train_start(self) -> None:
        assert self.run and self.fit is not None
        trainer = self.lightning_module.trainer
        if launch().site and self._sigterm is not None:
            # Lightning would end the script in an orderly way, which the run takes for a failure.
            signal.signal(signal.SIGTERM, self._sigterm)
        notice = Hooks(self.run, words={**WORDS, **portion_words.of_lightning(trainer)}).notice
        tell = functools.partial(notice, "state_not_named")
        logs = None if _is_trial() else Logs(trainer, self.pl, self.run.site, notice)
        self.run.state.update(lightning_state.state_of(trainer, self.pl, self.run.site,
                                                       self._metrics, tell, logs))
        self.fit.start()

    @contextlib.contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        before, self._averages = self._averages, False
        try:
            yield
        finally:
            self._averages = before

    def backward(self, closure_loss: torch.Tensor, optimizer: torch.optim.Optimizer | None,
                 *args: object, **kwargs: object) -> Any:
        """Averages where DDP has: before on_after_backward, unscaling and clipping."""
        module, precision = self.lightning_module, self.precision_plugin
        scaled = precision.pre_backward(closure_loss, module)
        precision.backward(scaled, module, optimizer, *args, **kwargs)
        if self.run is not None:
            self.run.log(loss=closure_loss.detach().mean() * module.trainer.accumulate_grad_batches)
            if self._averages:
                self.run.average()
            # No rank becomes the first inside the fit: its callbacks have not opened their files.
            if self._is_zero and self.run.rank:
                self._set_zero(False)
        return precision.post_backward(scaled, module)

    def on_train_end(self) -> None:
        assert self.fit is not None
        self.fit.end()

    def on_exception(self, exception: BaseException) -> None:
        name_torchrun(exception)
        self._ddp.on_exception(exception)

    def teardown(self) -> None:
        run, self.run, self.fit = self.run, None, None
        if run is not None:
            self.lightning_module.trainer.callbacks.remove(self._hooks)
            for metric in self._synced:
                metric.dist_sync_fn = None
            run.leave()
            self._set_zero(run.rank == 0)
        self._ddp.teardown()

    # ---- values ----
    @contextlib.contextmanager
    def without_exchanges(self) -> Iterator[None]:
        """reduce() gives each rank its own value."""
        self._exchanges = False
        try:
            yield
        finally:
            self._exchanges = True

    def _check_joined(self, call: str) -> None:
        trainer = self.lightning_module and self.lightning_module._trainer
        if trainer and trainer.training and self.world_size > self._ddp.world_size and (
                not trainer.global_step):
            raise RuntimeError(f"{call} was called before the sites connect, and would span one "
                               "site only. Move it from setup to on_fit_start." + OR_TORCHRUN)

    def reduce(self, tensor: object, group: torch.distributed.ProcessGroup | None = None,
               reduce_op: torch.distributed.ReduceOp | str | None = "mean") -> Any:
        if not isinstance(tensor, torch.Tensor) or not self._exchanges:
            return tensor
        if self.run is None:
            self._check_joined("reduce")
        if self.run is None or _is_of_site(group):
            return self._ddp.reduce(tensor, group, reduce_op)
        name = str(getattr(reduce_op, "name", reduce_op or "sum")).lower()
        result = collectives.reduce(self.run, tensor, name)
        with torch.no_grad():
            return tensor.copy_(result)     # as all_reduce does

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        if self.run is None:
            votes = self._ddp.all_gather(torch.tensor(int(decision), device=self._ddp.root_device))
            found = votes.reshape(-1).tolist()
        else:
            found = self.run.gather(bool(decision))
        return bool(min(found) if all else max(found))

    def all_gather(self, tensor: torch.Tensor, group: torch.distributed.ProcessGroup | None = None,
                   sync_grads: bool = False) -> Any:
        if self.run is None:
            self._check_joined("all_gather")
        if self.run is None or _is_of_site(group) or (
                sync_grads and self.world_size == self._ddp.world_size):
            return self._ddp.all_gather(tensor, group, sync_grads)
        if sync_grads:
            raise ValueError("all_gather(sync_grads=True) cannot carry gradients between sites. "
                             "Gather without them, or within the site: group=dist.new_group()."
                             + OR_TORCHRUN)
        return torch.stack(collectives.gather_tensors(self.run, tensor))

    def broadcast(self, obj: object, src: int = 0) -> Any:
        if self.world_size > self._ddp.world_size:
            if self.run is not None:
                return collectives.broadcast(self.run, obj, src)
            self._name_broadcast(sys._getframe(1))
        return self._ddp.broadcast(obj, src)

    def _name_broadcast(self, caller: FrameType) -> None:
        """Lightning's own are about folders, of which each site has its own."""
        if caller.f_globals.get("__name__", "").startswith(PACKAGES):
            return
        text = (f"the broadcast at {os.path.basename(caller.f_code.co_filename)}:{caller.f_lineno} "
                "spans one site, so the other sites lack the value of global rank 0. Make it "
                "between on_fit_start and on_train_end." + OR_TORCHRUN)
        if has_fitted():
            warnings.warn(text, stacklevel=3)
        else:
            self._early_broadcast = self._early_broadcast or text

    # ---- files: each site gets them, because it may not see those of another ----
    @property
    def _writes(self) -> bool:
        return self._ddp.global_rank == 0 and not _is_trial()

    def optimizer_state(self, optimizer: torch.optim.Optimizer) -> Any:
        """ZeroRedundancyOptimizer collects it on rank 0 of the site."""
        before, self._is_zero = self._is_zero, self._ddp.global_rank == 0
        try:
            return self._ddp.optimizer_state(optimizer)
        finally:
            self._is_zero = before

    def save_checkpoint(self, checkpoint: dict[str, object], filepath: str | os.PathLike[str],
                        storage_options: object = None) -> None:
        if self._writes:
            self._ddp.checkpoint_io.save_checkpoint(checkpoint, filepath,
                                                    storage_options=storage_options)

    def remove_checkpoint(self, filepath: str | os.PathLike[str]) -> None:
        if self._writes:
            with contextlib.suppress(FileNotFoundError):        # sites may share the folder
                self._ddp.checkpoint_io.remove_checkpoint(filepath)
