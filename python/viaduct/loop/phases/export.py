"""The export of a script with its own loop. viaduct/export.py makes the files.

The stage has written model.safetensors from the checkpoint. The script adds what needs its code:
ONNX, an evaluation, a folder for transformers, and the other modules of its state.
"""
from __future__ import annotations

import re
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any

import torch

from ... import export as files
from ... import safetensors_header
from ...common.native import hdf5
from ...common.record import comparing, matching
from ...common.record.format import decode_settings
from ...common.settings import DataSource
from ...common.tensors.inventory import Inventory
from ...common.tensors.local_shards import canonical_name, local, make_plain, unwrap
from ...compress import finite
from ...compress.batches import is_indexed
from ...compress.needs import outlasts_training
from ...compress.offered import is_offer
from ...compress.pipeline import JUDGED
from ...compress.trial import is_too_large
from ...consistency import facts
from ...errors import describe, exit_now
from ...export import ExportError
from ..checkpoint import origin
from ..checkpoint.storage import Checkpoints
from ..data.loader import Loader
from ..data.options import UNSET
from ..data.shard_formats import Shards
from ..mesh.site import Site
from ..mixture import Mixture, Openers
from ..run import Batch, Samples
from ..state.capture import State
from ..state.reader import Source
from ..state.tensor_file import memory_of, row_major
from .base import ShortRun
from .model_call import Call

NO_RECORD = ("The model's settings were not compared with those of the training, because the "
             "checkpoint has no record of them.")


class OneReader:
    """The host of a loader outside the loop."""

    reader, readers = "export", ["export"]

    def __init__(self, seed: int = 0) -> None:
        self.seed = seed

    def settle(self) -> None: ...

    def boundary(self) -> None: ...

    def notice(self, kind: str, text: str) -> None: ...

    def agree(self, value: object) -> dict[str, Any]:
        return {self.reader: value}


class _StandIn:
    """For restricted sources: the samples of run.export(eval=...), which may be called later."""

    def __init__(self, run: ExportRun) -> None:
        self._run = run

    def __len__(self) -> int:
        return JUDGED

    def __getitem__(self, index: int) -> Any:
        return self._run.data[index % len(self._run.data)]


def set_stance(stance: str) -> None:
    """One step is not worth compiling, and a compiled model would trace the hook."""
    if "torch._dynamo" in sys.modules and hasattr(torch.compiler, "set_stance"):
        torch.compiler.set_stance(stance)


class ExportRun(ShortRun):
    """Ends at the first boundary, or at the first average() if it must see the model's inputs."""

    def __init__(self, model: torch.nn.Module, state: Mapping[str, object] | None,
                 options: Mapping[str, object]) -> None:
        self.request = files.read_request()
        sys.excepthook = self._died
        super().__init__(model, state, options)
        self.model = model
        self.options: dict[str, Any] = {}
        self.call: Call | None = None
        self.source: Any = None         # of training batches
        self.data: Any = None           # its data set, if samples can be drawn from that
        self.batch_size = 1
        self.collate: Any = None
        self._batch: Any = None
        self._hook: Any = None

    def export(self, **options: Any) -> None:
        super().export(**options)
        self.options = options

    def loader(self, data: Samples | Shards, batch_size: int | None = UNSET,
               shuffle: bool | None = None, seed: int | None = None, **options: object) -> Loader:
        loader = super().loader(data, batch_size, shuffle, seed, **options)
        if self.source is None:
            self.source = Loader(OneReader(), data, batch_size, shuffle, seed, **options)
            self.batch_size = loader.batch_size or 1
            self.collate = loader.collate_fn if loader.batch_size else None
            if loader.batch_size and is_indexed(loader.dataset):
                self.data = loader.dataset
        return loader

    def batches(self, loader: Iterable[Batch]) -> Iterator[Batch]:
        if self.source is None:
            self.source = loader
            self.batch_size = getattr(loader, "batch_size", None) or 1
            self.collate = getattr(loader, "collate_fn", None)
        return super().batches(loader)

    def _permits(self, source: DataSource) -> bool:
        """What the export writes goes to registries, stores and servers."""
        return not source.residency

    def _mix(self, openers: Openers, epoch_batches: int | None, **options: object) -> Mixture:
        sources = self._readable()
        mixture = Mixture(self._feeds, sources or [DataSource("eval")],
                          openers if sources else {"eval": lambda: _StandIn(self)}, epoch_batches,
                          **options)
        self.batch_size, self.collate = mixture.batch_size or 1, mixture.collate_fn
        if sources:
            self._draw_from(mixture.data_of(max(sources, key=lambda each: each.share).name))
        return mixture

    def _draw_from(self, data: object) -> None:
        self.source = Loader(OneReader(), data, self.batch_size, collate_fn=self.collate)
        self.data = None if self.source.recipe.is_stream else data

    def _check_sources(self) -> None:
        super()._check_sources()
        if self._mixture is None or self.source is not None:
            return
        if not self.runs_model:
            self.finish()
        if not is_indexed(self.options.get("eval")):
            raise ExportError("all of data.sources are restricted, so the export has no samples. "
                              "Give it a data set that may leave the site: run.export(eval=data). "
                              "Or export only the weights: export.to=[safetensors]")
        self._draw_from(self.options["eval"])

    def delivered(self, batch: object) -> None:
        self._batch = batch

    @property
    def runs_model(self) -> bool:
        return bool(self.request["formats"]) or self.named_eval is not None

    @property
    def named_eval(self) -> object:
        return None if is_offer(self.options.get("eval")) else self.options.get("eval")

    def step_begins(self) -> None:
        if not self.runs_model or (self.options.get("inputs") and self.source is not None):
            self.finish()
        set_stance("force_eager")
        self._hook = unwrap(self.model).register_forward_pre_hook(self._called, prepend=True,
                                                                  with_kwargs=True)

    def _called(self, model: torch.nn.Module, args: tuple[object, ...],
                kwargs: dict[str, object]) -> None:
        if self.call is None and torch.is_grad_enabled():       # else it is an evaluation
            self.call = Call(model, args, kwargs, self._batch)
            if self.request.get("trial") and is_too_large(self.model, self.request):
                self.finish()       # before the step, which may not fit either

    def average(self, *_: object, **__: object) -> None:
        self.finish()

    def finish(self) -> None:
        if self._hook:
            self._hook.remove()
            set_stance("default")
        try:
            with torch.autocast("cpu", enabled=False):
                answer = self._write()
        except ExportError as why:
            answer = {self._key_of(why): str(why)}
        except Exception as why:        # a bug of ours or in the script's functions
            traceback.print_exc()
            answer = {self._key_of(why): f"{type(why).__name__}: {why}"}
        files.write_answer(self.request, answer)
        exit_now(1 if "error" in answer else 0)

    def _key_of(self, why: BaseException, in_script: bool = False) -> str:
        may_pass = self.request.get("trial") and not outlasts_training(why, in_script)
        return "untried" if may_pass else "error"

    def _died(self, kind: type[BaseException], value: BaseException,
              trace: TracebackType | None) -> None:
        traceback.print_exception(kind, value, trace)
        files.write_answer(self.request, {self._key_of(value, in_script=True): (
            f"{describe(kind, value, trace)}. For the export, the script runs once more up to its "
            "first step, as the only rank of its site")})

    def _write(self) -> dict[str, Any]:
        others, folder = other_modules(self.model, self.state), Path(self.request["folder"])
        is_trial = self.request.get("trial")
        is_average = not is_trial and not hdf5.files_of(folder)
        told: dict[str, str] = {}
        if not is_trial and (is_average or others or self.runs_model
                             or hasattr(unwrap(self.model), "save_pretrained")):
            others = restore_modules(self._site, self.model, self.state,
                                     self.options.get("module"), folder,
                                     lambda: told.update(uncompared=NO_RECORD))
        work = OwnWork(self, list(others.values()))
        for name, module in others.items() if self.request["safetensors"] and not is_trial else ():
            _save(module, Path(work.folder("float"), f"state-{name}.safetensors"))
        apart = _exported_apart(work.model, work.trained, others)
        answer = work.run_all() if self.runs_model else work.run_without_samples()
        answer.update(told)
        warnings = []
        if not is_trial and (edited := facts.edited_since_training(self.request.get("run", ""))):
            warnings.append(f"The export ran another version of {edited[0]} than the training. If "
                            "the model's code differs, the exported model and its scores are "
                            "wrong: restore the file, and run `viaduct export RUN`.")
        # export/finite.c checks the joined model.
        if spoiled := finite.warning_for(Path(self.request["dir"]).glob("float/state-*")):
            warnings.append(spoiled)
        if apart and self.runs_model and self.request["safetensors"] and (
                not answer.get("pretrained")):
            warnings.append("model.safetensors has the joined model. The scores and the other "
                            "formats are of run.export(module=...), whose weights are in "
                            f"state-{apart}.safetensors.")
        return {**answer, "warning": " ".join(warnings)} if warnings and not is_trial else answer


def _exported_apart(module: torch.nn.Module, trained: torch.nn.Module,
                    others: Mapping[str, torch.nn.Module]) -> str | None:
    """The one of `others` that is exported in place of the trained model, such as its average."""
    exported = set(map(id, module.parameters()))
    if not exported.isdisjoint(map(id, trained.parameters())):
        return None
    return next((name for name, other in others.items()
                 if not exported.isdisjoint(map(id, other.parameters()))), None)


def restore_modules(site: Site, model: torch.nn.Module, state: Mapping[str, object],
                    module: torch.nn.Module | None, folder: Path,
                    on_no_record: Callable[[], None] = lambda: None) -> dict[str, torch.nn.Module]:
    """The modules only: the state of optimizers would take twice their memory.

    module: that of run.export. Returns the modules of the state that the checkpoint has.
    """
    check_whole(model, folder)
    others = other_modules(model, state)
    if hdf5.files_of(folder):
        source = restore(site, model, {key: value for key, value in state.items()
                                       if other_modules(model, {key: value})}, folder)
        if not take_settings(model, source):
            on_no_record()
        return others
    on_no_record()
    # A checkpoint of `viaduct ckpt merge` has only the model.
    lacking = {id(p) for other in others.values() for p in other.parameters()}
    lacking -= {id(p) for p in model.parameters()}
    if module is not None and any(id(p) in lacking for p in module.parameters()):
        raise ExportError("a merged checkpoint has only the joined model, and run.export("
                          "module=...) needs a module of state=. Export the joined model")
    origin.fill(model, folder)
    return {}


def restore(site: Site, model: torch.nn.Module, named: dict[str, object], folder: Path) -> Source:
    source = Checkpoints(folder.parent, site, "", 0, {}).open(hdf5.script_of(folder)["label"])
    State(site, model, named).restore(source, 0, early=True)
    return source


def take_settings(model: torch.nn.Module, source: Source) -> bool:
    """The script has run only up to its first step. False: the checkpoint has no record."""
    texts = dict.fromkeys(filter(None, (tree.get("settings") for tree in source.trees.values())))
    try:
        for text in texts:
            comparing.take_settings(model, decode_settings(str(text).encode()))
    except ValueError as why:
        raise ExportError(f"cannot read the record of the model that trained: {why}") from None
    except matching.Mismatch as why:
        raise ExportError(f"the script's model is not the one that trained: {why}. Let the script "
                          "set that before its loop if VIADUCT_PHASE is export, and run `viaduct "
                          "export RUN`") from None
    return bool(texts)


def check_whole(model: torch.nn.Module, folder: Path) -> None:
    """A script for a pipeline may build only its first stage."""
    reader = hdf5.Reader(folder)
    reader.close()
    names = {canonical_name(name)
             for name, _ in unwrap(model).named_parameters(remove_duplicate=False)}
    for entry in reader.entries:
        if not entry.is_buffer and entry.name not in names:
            raise ExportError(f"the trained model has '{entry.name}', which the script's lacks. "
                              "For the export it runs with WORLD_SIZE=1, and must build the whole "
                              "model. Or export without: export.to=[safetensors]")


def other_modules(model: torch.nn.Module,
                  state: Mapping[str, object]) -> dict[str, torch.nn.Module]:
    """By names that can be part of a file's, and differ."""
    found = {}
    for prefix, module in Inventory(model, state).modules.items():
        if prefix.endswith("/"):
            name = re.sub(r"[^A-Za-z0-9_.-]", "-", prefix[len("state/"):-1])[:100]
            while name in found:
                name += "_"
            found[name] = module
    return found


def _save(module: torch.nn.Module, path: Path) -> None:
    """As safetensors. Tied weights stand under each of their names."""
    tensors = {canonical_name(name): local(value) for name, value in module.state_dict().items()
               if isinstance(value, torch.Tensor)}
    tensors = dict(sorted(tensors.items(), key=lambda item: -item[1].element_size()))   # aligns
    types, rows = safetensors_header.TYPES, []
    for name, tensor in tensors.items():
        dtype = str(tensor.dtype)[len("torch."):]
        if dtype not in types:
            raise ExportError(f"'{name}' of {path.name} is {dtype}, which safetensors lacks. "
                              "Export without: export.to=[onnx]")
        rows.append((name, types[dtype], tensor.shape, tensor.nbytes))
    with open(path, "wb") as out:
        out.write(safetensors_header.encode(rows, {"format": "pt"}))
        for tensor in tensors.values():
            for part in row_major(tensor) if tensor.numel() else ():
                out.write(memory_of(part))


class OwnWork(files.Work):
    """others: the modules of the state, which are restored like the model."""

    def __init__(self, run: ExportRun, others: list[torch.nn.Module]) -> None:
        options = run.options
        module = options.get("module")
        for other in others:
            make_plain(other)
        super().__init__(run, run.named_eval, options.get("metric"), options.get("inputs"),
                         None if module is None else unwrap(module), options.get("tokenizer"))
        if self.eval is None and self.request["formats"]:
            self.offer = options.get("eval")
        restored = {id(tensor) for each in (self.trained, *others)
                    for tensor in each.state_dict(keep_vars=True).values()}
        self._strangers = {name for name, tensor in self.model.state_dict(keep_vars=True).items()
                           if isinstance(tensor, torch.Tensor) and id(tensor) not in restored}
        self._batches: list[Any] = []
        self._call: Call | None = None
        is_like_model = type(self.model) is type(self.trained)
        if run.call and not options.get("inputs") and is_like_model:
            self._call, self.inputs, self.constants = run.call, run.call.inputs, run.call.constants

    def load(self, path: str) -> None:
        """Only a copy of the model that the state does not name still lacks its weights."""
        if self._strangers and self.request.get("trial"):
            _save(self.trained, Path(path))
        if self._strangers and set(self.model.state_dict()) == set(files.load_file(path)):
            files.load_checkpoint(self.model, path)
        elif any(parameter.requires_grad and name in self._strangers
                 for name, parameter in self.model.named_parameters()):
            raise ExportError("the module of run.export(module=...) has parameters that the run "
                              "did not train, and other names than the model. Build it around the "
                              "model's own modules, or name it in state=.")

    def example(self) -> files.Inputs:
        if self._call:
            given = self._call.example()
        elif self.model is self.trained and not self.run.options.get("inputs"):
            raise ExportError("the first step does not call the model as a whole, so its inputs "
                              "are not known. Say what to export, before the loop: "
                              "run.export(module=..., inputs=...). Or export without: "
                              "export.to=[safetensors]")
        else:
            given = super().example()
        # The exporter takes a dimension of 1 for a constant.
        if all(tensor.shape[:1] == (1,) for tensor in files.values_of(given)):
            doubled = [torch.cat([tensor, tensor]) for tensor in files.values_of(given)]
            return dict(zip(given, doubled)) if isinstance(given, dict) else tuple(doubled)
        return given

    def training_data(self, seed: int) -> files.Data:
        """Of a stream its first batches, which are kept because the gate reads them again."""
        if self.run.data is not None:
            return super().training_data(seed)
        if self.run.source is None:
            raise ExportError("the export needs samples of the training data, but the script reads "
                              "them by neither run.loader(...) nor run.batches(...)")
        if not self._batches:
            wants = self.request["quantize"]
            judged = wants or "gguf" in self.request["formats"]
            left = max(JUDGED, wants["images"] if wants else 0) if judged else 1
            for batch in self.run.source:
                self._batches.append(files.to_cpu(batch))
                left -= len(files.values_of(self.inputs(self._batches[-1]))[0])
                if left <= 0:
                    break
        return files.Data(iter(self._batches))

    def run_without_samples(self) -> dict[str, Any]:
        if self.model is not self.trained:
            self.load(self.request["checkpoint"])
        return {"pretrained": self.save_pretrained()}
