"""torchtitan in a run. A recipe ends with `return viaduct.torchtitan(config)`."""
from __future__ import annotations

import collections
import dataclasses
import os
from collections.abc import Iterable, Iterator
from importlib import metadata
from typing import TYPE_CHECKING, Any

import torch
from torchtitan import trainer, training_engine
from torchtitan.components.data.loader import BaseDataLoader
from torchtitan.distributed.utils import dist_sum

from ... import Run, join
from ...adapter import Hooks, launch
from ..adapt import OR_TORCHRUN, naming_torchrun, refuse_sources
from ..torch_objects import all_to
from ..world import site_of
from .data import Shares
from .model import Loads, joined, place_in_site

if TYPE_CHECKING:
    from torchtitan.components.data.types import TrainingMicrobatch
    from torchtitan.components.optim.ema import EMA

# As torchtitan demands of each Config. It needs Python 3.11, so this file may use newer options.
OPTIONS: dict[str, Any] = {"kw_only": True, "slots": True}
DEGREES = ("data_parallel_replicate", "data_parallel_shard", "tensor_parallel", "pipeline_parallel",
           "context_parallel", "expert_parallel")


def adapt(config: trainer.Trainer.Config) -> trainer.Trainer.Config:
    """The same recipe, trained as torchrun would train it with the data ranks of all sites."""
    refuse_sources()
    version = metadata.version("torchtitan")
    if not version.startswith("0.4."):
        raise RuntimeError(f"viaduct.torchtitan needs torchtitan 0.4, not {version}. Install it."
                           + OR_TORCHRUN)
    if type(config) is not trainer.Trainer.Config:
        raise TypeError(f"viaduct.torchtitan takes a torchtitan.trainer.Trainer.Config, not a "
                        f"{type(config).__qualname__}. For a trainer of your own, call "
                        "viaduct.join and run.average in its loop." + OR_TORCHRUN)
    if config.create_seed_checkpoint:
        return config
    return Trainer.Config(**{field.name: getattr(config, field.name)
                             for field in dataclasses.fields(config)})


@dataclasses.dataclass(**OPTIONS)
class _SharesConfig(BaseDataLoader.Config):
    inner: Any

    def build(self, **options: object) -> Shares:
        return Shares(self.inner, options)


class _Average:
    """torchtitan's EMA poses as an optimizer, but only its state_dict() has the averages."""

    def __init__(self, ema: EMA) -> None:
        self.state_dict, self.load_state_dict = ema.state_dict, ema.load_state_dict


def _averages(config: EMA.Config, ema: EMA | None) -> dict[str, Any]:
    """Each tensor has a name of its own, so that another pipeline finds those of its stages."""
    if ema is None:
        return {}
    if config.offload_to_cpu:       # its state_dict() gives copies
        return {"ema": _Average(ema)}
    return {f"ema.{key}": value for key, value in ema.state_dict().items()
            if isinstance(value, torch.Tensor)}


class Engine(training_engine.TrainingEngine):
    """Averages between the backward passes and the clipping."""

    run: Run
    shares: Shares
    loads: Loads

    def load_checkpoint(self) -> bool:
        """Trainer has called load_weights()."""
        return False

    def load_weights(self) -> None:
        """At each start, because a seal lacks large frozen weights."""
        super().load_checkpoint()

    def forward_backward(self, *, microbatch_groups: list[list[TrainingMicrobatch]],
                         global_loss_token_counts: int | torch.Tensor,
                         global_routing_token_counts: torch.Tensor) -> Any:
        """The counts that come in are those of this site."""
        run, device, hooks = self.run, self.device, Hooks(self.run)
        of_site = torch.as_tensor(global_loss_token_counts).cpu(), global_routing_token_counts.cpu()
        mine: dict[str, Any] = {"reader": hooks.ranks[run.rank], "cursor": self.shares.cursor(),
                                "site": run.site, "counts": [each.tolist() for each in of_site]}
        local = launch().local_steps
        reaches_all = hooks.step_ends_round or run.step + 1 == self.config.training.steps
        heard = run.gather(mine) if reaches_all else [mine]
        sites = {said["site"]: said["counts"] for said in ([mine] if local else heard)}
        totals = [torch.tensor(counts, device="cpu").sum(0) for counts in zip(*sites.values())]
        shares_loads = self.loads.exist and len(sites) > 1
        if shares_loads:
            self.loads.begin()
        # torchtitan adds up the gradients of a site's ranks, where the run expects their mean.
        _, ranks = place_in_site(run)
        divisors = all_to([total * ranks for total in totals], device)
        result = super().forward_backward(microbatch_groups=microbatch_groups,
                                          global_loss_token_counts=divisors[0],
                                          global_routing_token_counts=divisors[1])
        if shares_loads:
            self.loads.share()
        # The parts of all ranks add up to 1, unless a site has just gone.
        part = int(of_site[0].reshape(-1)[0]) / max(int(totals[0].reshape(-1)[0]), 1) / ranks
        loss = result.loss / (part or 1.0)
        weighted = None
        if self.pp_has_last_stage:
            mesh = self.parallelism_context.get_optional_mesh("loss")
            weighted = part * (float(loss) if mesh is None else dist_sum(loss, mesh))
        run.average(loss=weighted, count=part)
        self.shares.commit({said["reader"]: said["cursor"] for said in heard
                            if said["reader"] in hooks.ranks})
        return result._replace(loss=loss)


class Trainer(trainer.Trainer):
    """torchtitan's loop, in which each test for a further step is a boundary."""

    @dataclasses.dataclass(**OPTIONS)
    class Config(trainer.Trainer.Config):
        pass

    engine_cls = Engine

    @naming_torchrun()
    def __init__(self, config: trainer.Trainer.Config) -> None:
        tokens = config.training.num_tokens_per_train_step
        _prepare(config)
        super().__init__(config)
        engine = self.engine
        engine.load_weights()
        model, optim, context = joined(engine.model_parts), engine.optim, engine.parallelism_context
        run = self.run = engine.run = join(
            model, data_mesh=context.get_optional_mesh("dp", include_singleton_axes=True),
            state={"optimizers": list(optim.optimizers), "schedules": optim.lr_schedulers,
                   "engine": engine, **_averages(config.optim.ema, optim.ema)})
        engine.shares, engine.loads = self.dataloader, Loads(model, run, context)
        self.dataloader.divide(_planned_readers(run))
        run.state["data"] = self.dataloader
        if "dp_shard" in config.debug.distinct_seed_mesh_axes:
            torch.manual_seed((torch.initial_seed() + run.rank - place_in_site(run)[0]) % 2**64)
        if sum(map(bool, launch().ranks.values())) > 1 and any(
                type(each).__name__ == "BatchWiseLoadBalanceLoss" for each in model.modules()):
            Hooks(run).notice("loss_spans_site", "BatchWiseLoadBalanceLoss counts the tokens of "
                              "one site only, so it differs from that of one large job.")
        self._tokens, self._steps = tokens, run.steps(config.training.steps)
        self._paused, self._is_short = 0, bool(launch().phase)

    def should_continue_training(self) -> bool:
        if next(self._steps, None) is None:
            return False
        hooks, shares = Hooks(self.run), self.dataloader
        shares.open(hooks.ranks, hooks.ranks[self.run.rank])
        paused, self._paused = self._paused, len(shares.owners) - self.run.world_size
        if self._paused > paused and not self._is_short:
            hooks.notice("samples_missing", f"{self._paused} of {len(shares.owners)} shares of the "
                         "data wait for their site: torchtitan's loader cannot deal them again.")
        if self._tokens >= 0:
            each = (self.config.training.num_tokens_per_microbatch_per_dp_rank
                    * self.num_pp_microbatches * len(shares.owners))
            if (self._tokens % each or not self._tokens) and not self._is_short:
                raise ValueError(f"training.num_tokens_per_train_step is {self._tokens}, but one "
                                 f"pass of all sites has {each} tokens. Make it a multiple."
                                 + OR_TORCHRUN)
            self.gradient_accumulation_steps = max(self._tokens // each, 1)
        return True

    def microbatch_generator(self, data_iterable: Iterable[TrainingMicrobatch]) -> Iterator[Any]:
        for batch in super().microbatch_generator(data_iterable):
            Hooks(self.run).show_batch(batch.as_input_dict())
            yield batch

    @naming_torchrun()
    def train(self) -> None:
        super().train()
        self.run.leave()


def _prepare(config: trainer.Trainer.Config) -> None:
    if config.checkpointer is not None and not config.checkpointer.load_only:
        raise ValueError("the run writes the checkpoints, with the state of all sites. Set "
                         "checkpointer to None, or to load_only=True with an initial_load_path."
                         + OR_TORCHRUN)
    config.training = dataclasses.replace(config.training, num_tokens_per_train_step=-1)
    data = config.dataloader
    config.dataloader = _SharesConfig(inner=data, max_num_documents=data.max_num_documents,
                                      num_mtp_layers=data.num_mtp_layers)
    started = launch()
    if started.site:        # sites may share a file system
        config.dump_folder = os.path.join(started.rehearsal_folder or config.dump_folder,
                                          started.phase or started.site)
    if started.phase == "export":     # which has one rank
        config.parallelism = dataclasses.replace(config.parallelism,
                                                 **{f"{name}_degree": 1 for name in DEGREES})


def _planned_readers(run: Run) -> list[str]:
    """Each rank of a site that has not come yet gets a share too, as its mesh is not known."""
    readers, started = Hooks(run).ranks, launch()
    if not run.site:
        return list(readers)
    if started.phase:       # it has one site, and takes the others to be alike
        count = sum(started.ranks.values()) * len(readers) // torch.distributed.get_world_size()
        return [f"/{i}" for i in range(max(count, len(readers)))]
    present = collections.Counter(map(site_of, readers))
    return [f"{name}/{i}" for name, ranks in started.ranks.items()
            for i in range(present.get(name, ranks))]
