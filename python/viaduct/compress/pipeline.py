"""The steps of one export: reference scores, the float files, then each compressed format."""
from __future__ import annotations

import functools
import math
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from . import blind_metric, evaluation, importance, llama_cpp, memory, offered, pretrained, speed
from .batches import Batch, FirstBatches, Model, forward_names, to_cpu, values_of
from .calibration import Samples
from .layers import Layers
from .llm_compressor import Compressor
from .needs import ExportError, check_packages
from .onnx_file import BOUND, Session, difference, latency_ms, probes_of, signature, write_onnx
from .onnx_quantize import Quantizer
from .progress import say
from .questions import Questions
from .scores import Scores, evaluate
from .search import Gate, References, ask_server
from .sizes import LENGTH, sentence
from .tensor_file import save_file

if TYPE_CHECKING:
    from ..export import Work

JUDGED = 2048                   # training samples for the gate when there is no evaluation data
MERGE_BOUND = 1e-3              # of the merged model's output, as a share of the largest value
SERVED_FIRST = ("gguf", "compressed-tensors", "onnx")       # as export/verdict.c prefers them
NO_TEXT = "gguf needs a language model and its tokenizer: run.export(tokenizer=tokenizer)"


class DivergedError(ExportError):
    """The weights are at fault."""


class Pipeline:
    """`answer` is what export/answer.c reads."""

    onnx_bound = BOUND

    def __init__(self, work: Work) -> None:
        self.work, self.request, self.top = work, work.request, Path(work.request["dir"])
        self.wants = self.request["quantize"] or {}
        self.layers = Layers(tuple(self.wants.get("layers", ())), tuple(self.wants.get("skip", ())))
        self.gate = Gate(self.request["max_drop"], self.request["max_total_drop"],
                         self.request["seed"])
        self.answer: dict[str, Any] = {"float": {}, "models": self.gate.records,
                                       "base_model": pretrained.base_model(work.model)}
        self.questions: Questions | None = None
        self.references: References | None = None
        self.speeds: list[dict[str, Any] | None] = []       # in PyTorch; as trained first
        self._probe, self._blind = blind_metric.Probe(), False
        self._scored: set[int] = set()      # the modules that gave the references

    def run(self) -> dict[str, Any]:
        work, formats = self.work, self.request["formats"]
        check_packages(",".join(formats))       # `viaduct export` may use another Python
        self.example = work.wrap(work.example())
        self._samples = Samples(work, self.example)
        self.inner = pretrained.find(work.model)
        self.dtype = getattr(self.inner, "dtype", torch.float32)
        self._keep_weights()
        work.model.float()           # ONNX Runtime computes bf16 on few machines
        if not (work.offer and self._take_offer()):
            self._score_references()
        if formats:
            self._merge()
            memory.move_to_file(work.model, self.top)
        if self.wants.get("scheme") == "auto" and self.request.get("serve"):
            served = next((each for each in SERVED_FIRST if each in formats), "")
            self.gate.servers[served] = functools.partial(self._in_server, served)
        if self._write_float():
            steps = {"onnx": self._quantize_onnx, "huggingface": self._huggingface,
                     "gguf": self._gguf, "compressed-tensors": self._compressed_tensors}
            for format_ in formats:
                memory.release_memory()
                try:
                    steps[format_]()
                except ExportError as why:      # the other folders are still worth publishing
                    say(str(why))
                    self.answer.setdefault("failure", " ".join(str(why).split()))
        return self.answer

    # ---- the model as trained ----
    def _keep_weights(self) -> None:
        """In their own types, and with adapters apart."""
        if self.request["trained"]:
            self.work.load(self.request["trained"])
            self.answer["trained_pretrained"] = self.work.save_pretrained("trained")
        self.work.load(self.request["checkpoint"])
        if self.request["safetensors"]:
            self.answer["pretrained"] = self.work.save_pretrained()

    def _both(self, score: Callable[[str], Scores]) -> References:
        """Scores the model before and after pruning."""
        if not self.request["trained"]:
            return References(*[score("the trained model")] * 2)
        self.work.load(self.request["trained"])
        trained = score("the trained model")
        self.work.load(self.request["checkpoint"])
        return References(trained, score("the pruned model"))

    def _measure(self, model: Model, what: str) -> Scores:
        assert self.questions
        return evaluate(model, self.questions, self.questions.metric, what)

    def _speed(self, model: Model) -> dict[str, Any] | None:
        """ONNX graphs have no cache, so beside them a language model is timed by samples too."""
        language = self.questions is not None and self.questions.metric.name == "perplexity"
        return speed.in_pytorch(model, self.example,
                                language and "onnx" not in self.request["formats"])

    def _measure_reference(self, model: Model, what: str) -> Scores:
        formats = self.request["formats"]
        if self.request["trained"]:
            self.answer.setdefault("trained_bytes", sum(
                each.nbytes for each in self.work.outputs.model.parameters()))
        if self.request["trained"] or (formats and "onnx" not in formats):
            self.speeds.append(self._speed(model))
        self._scored.add(id(self.work.outputs.model))
        return self._measure(self._probe.recording(model) if self.work.metric else model, what)

    def _check_metric(self, questions: Questions, references: References) -> None:
        """Before the merge, which changes the scores of a metric that calls the model a little."""
        work, (trained, floats) = self.work, references
        unchanged = self.request["trained"] and torch.equal(trained.values, floats.values)
        if work.metric and (unchanged or (self.wants and "onnx" in self.request["formats"])):
            self._blind = self._probe.is_blind(work.metric, questions, floats.values, work.model)
        # A metric that calls the model sees a pruning if both weights were loaded into that module.
        if self._blind and unchanged and not (self._probe.calls_model and len(self._scored) == 1):
            raise ExportError(blind_metric.ADVICE)

    def _judged_data(self) -> Iterable[Batch]:
        work = self.work
        return work.eval or FirstBatches(work.training_data(self.request["seed"] + 1), JUDGED)

    def _questions_of(self, data: Iterable[Batch]) -> Questions:
        work, name = self.work, type(self.inner or self.work.model).__name__
        is_causal = name.endswith(("LMHeadModel", "ForCausalLM")) and (
            self.inner is None or hasattr(work.model, "save_pretrained"))
        return Questions(data, work.inputs, work.call, work.metric, is_causal, self.request["seed"])

    def _take_offer(self) -> bool:
        """The script has not asked for this evaluation, so one that does not fit fails nothing."""
        work, formats = self.work, self.request["formats"]
        has_gate = bool(self.wants or "gguf" in formats or self.request["trained"])
        try:
            work.eval = offered.batches_of(work.offer, JUDGED if has_gate else min(
                JUDGED, offered.affordable_samples(work.model)))
            if not work.eval:
                return False
            if "onnx" in formats:
                offered.check_shapes((values_of(work.inputs(to_cpu(batch)))
                                      for batch in self._judged_data()), self.example)
            self._score_references()
        except Exception as why:        # also of the framework, the collator or the model
            say(f"the trainer's evaluation data is not used: {why}")
            work.eval = self.questions = self.references = None
            self.speeds.clear()
            shutil.rmtree(self.top / "evaluation", ignore_errors=True)
            return False
        self.gate.only_tells = not has_gate
        return True

    def _score_references(self) -> None:
        work = self.work
        needed = work.eval or self.wants or "gguf" in self.request["formats"]
        if not needed and not self.request["trained"]:
            return
        if not work.eval:
            say(f"the script gave no eval=, so the gate uses up to {JUDGED} training samples")
        try:
            self.questions = self._questions_of(self._judged_data())
            self.references = self._both(functools.partial(self._measure_reference, work.call))
        except ExportError as why:
            if needed:
                raise
            self.answer["unjudged"] = str(why)
            work.load(self.request["checkpoint"])
            self.questions = None
            return
        trained, floats = self.references
        if not math.isfinite(trained.value + (trained.loss or 0)):
            raise DivergedError("the trained model returns NaN or infinity for the evaluation "
                                "data; train again with a smaller learning rate")
        self._check_metric(self.questions, self.references)
        self.stored = evaluation.store(self.questions, work.outputs.input_names, work.tokenizer,
                                       self.top / "evaluation")
        if work.eval:       # training samples are not published
            self.answer.update(trained=trained.summary(), eval=floats.summary(),
                               evaluation=self.stored)
        self.answer["on_training_samples"] = not work.eval

    def _merge(self) -> None:
        before = self.work.call(*self.example)
        if pretrained.merge_adapters(self.work.model):
            gap = difference(self.work.call(*self.example), before)
            if gap > MERGE_BOUND:
                raise ExportError(f"merging the adapters changes the model's output by {gap:.1e} "
                                  "of its largest value. Export without: export.to=[safetensors]")

    def _write_float(self) -> bool:
        """Returns whether the model is good enough to compress it further."""
        folder, onnx = Path(self.work.folder("float")), "onnx" in self.request["formats"]
        scores = self.references.floats if self.references else None
        if onnx:
            say("onnx, float: writing")
            path = str(folder / "model.onnx")
            self.answer["float"]["difference"] = write_onnx(self.work.outputs, self.example, path,
                                                            self.onnx_bound)
            memory.release_memory()
            self.speeds.append(told := self._onnx_speed(folder))
            self.answer["float"]["latency_ms"] = told["latency_ms"]
            session = Session(path)
            tensors = self.answer["tensors"] = session.describe()
            self.answer["signature"] = signature(**tensors, ranges=session.ranges)
            self.answer["sizes"] = {"text": sentence(session.ranges),
                                    **{a: r._asdict() for a, r in session.ranges.items()}}
            scores = self._measure(session, "the ONNX file") if self.questions else None
        pruned = bool(self.request["trained"])
        record = self.gate.judge(folder, "onnx" if onnx else "safetensors",
                                 "pruned" if pruned else "float", scores, self.references)
        record["published"] = record["passed"] or not pruned
        record["speed"] = self.speeds[-1] if self.speeds else None
        self.answer["trained_speed"] = self._trained_speed() if pruned and self.references else None
        return bool(record["passed"])

    def _trained_speed(self) -> dict[str, Any] | None:
        """In the engine of the float file. Zeros change no speed, so that file stands for it."""
        return self.speeds[-1] if "onnx" in self.request["formats"] else self.speeds[0]

    # ---- formats ----
    def _quantize_onnx(self) -> None:
        if not self.wants:
            return
        if self._blind:
            raise ExportError(blind_metric.ADVICE)
        folder = self.top / "quantized"
        quantizer = Quantizer(self.top / "float/model.onnx", self._samples, self.layers,
                              self._check_lengths)
        ways = quantizer.ways(self.wants["scheme"], self.wants["bits"], self.wants["calibration"])
        self.gate.search(folder, "onnx", ways, lambda trial: self._with_references(
            self._measure(Session(str(trial / "model.onnx")), "the quantized file")),
            self._onnx_speed)
        self.answer["quantized"] = next((each["speed"] for each in self.gate.records
                                         if each["published"] and each["quantized"]), None)

    def _check_lengths(self, path: Path) -> None:
        quantized = Session(str(path))
        if LENGTH in quantized.ranges:
            probes_of(self.work.outputs, self.example, list(quantized.ranges)).check_lengths(
                quantized, self.work.call, quantized.ranges)

    def _in_server(self, format_: str, folder: Path) -> dict[str, Any]:
        return ask_server(format=format_, serve=self.request["serve"], folder=str(folder),
                          evaluation=str(self.top / "evaluation"),
                          signature=self.answer.get("signature", ""))

    def _onnx_speed(self, folder: Path) -> dict[str, Any]:
        times = latency_ms(str(folder / "model.onnx"), self.example)
        return {**speed.speed("ONNX Runtime", "sample", times["p50"]), "latency_ms": times}

    def _with_references(self, scores: Scores) -> tuple[Scores, References]:
        assert self.references
        return scores, self.references

    def _check_mergeable(self) -> None:
        if self.inner is None:
            raise ExportError("huggingface, gguf and compressed-tensors need a model of "
                              f"transformers, and this is a {type(self.work.model).__name__}. "
                              "Export it as onnx")
        if getattr(getattr(self.work.model, "active_peft_config", None), "is_prompt_learning", 0):
            raise ExportError("a learned prompt cannot be merged into the weights. Export "
                              "without: export.to=[safetensors]")

    @functools.cached_property
    def _merged(self) -> Path:
        """The source of the other formats. The stage publishes it only if the spec names it."""
        self._check_mergeable()
        say("huggingface: writing")
        folder = Path(self.work.folder("huggingface"))
        pretrained.save(self.inner, self.work.tokenizer, self.dtype, folder)
        memory.release_memory()
        return folder

    def _huggingface(self) -> None:
        folder, scores = self._merged, None
        model = pretrained.as_function(pretrained.load(folder), self.work.outputs.input_names)
        if self.questions:
            scores = self._measure(model, "the merged folder")
        record = self.gate.judge(folder, "huggingface", self.gate.records[0]["method"], scores,
                                 self.references)
        record.update(published=record["passed"], speed=self._speed(model))

    def _check_whole(self) -> None:
        """Formats that are scored outside the script see only the model of transformers."""
        if self.inner is not self.work.model:
            inner = pretrained.as_function(self.inner, self.work.outputs.input_names)
            with torch.no_grad():
                if difference(inner(*self.example), self.work.call(*self.example)) > MERGE_BOUND:
                    raise ExportError("the script's model computes more than the model of "
                                      "transformers in it. Export it as onnx")

    def _windows(self, path: Path, text: evaluation.Text) -> llama_cpp.Windows:
        return llama_cpp.Windows(path, text)

    def _gguf(self) -> None:
        source, path = self._merged, self.top / "converted/model.gguf"
        self._check_whole()
        text = evaluation.load(self.top / "evaluation").text
        if text is None:
            raise ExportError(NO_TEXT)
        llama_cpp.convert(source, path)
        windows, names = self._windows(path, text), forward_names(self.inner)[:1]
        references = self._both(lambda what: windows.score_model(
            pretrained.as_function(self.inner, names), names, what))
        modules = [name for name, each in self.inner.named_modules() if hasattr(each, "weight")]
        assert self.questions and self.questions.tokens_at is not None
        rows = functools.partial(self._samples.rows, self.questions.tokens_at)
        ways = llama_cpp.ways(path, self.wants.get("scheme"), self.wants.get("bits", 0), modules,
                              self.layers,
                              lambda: not self.gate.takes_first
                              and importance.measure(path, rows, self.work.tokenizer))
        self.gate.search(self.top / "gguf", "gguf", ways,
                         lambda trial: (windows.score_file(trial / "model.gguf"), references),
                         lambda trial: windows.speed_of(trial / "model.gguf"))
        path.unlink(missing_ok=True)

    def _compressed_tensors(self) -> None:
        source, stored = self._merged, evaluation.load(self.top / "evaluation")
        self._check_whole()
        if stored.metric.name == "custom":
            raise ExportError("compressed-tensors is scored in llm-compressor's Python, which "
                              "cannot call the script's metric=. Remove that, or export as onnx")
        compressor = Compressor(source, self.top / "evaluation", self._stored_samples, self.inner,
                                self.layers)
        assert self.references
        references = self.references
        if self.stored["samples"] < len(references.trained.values):
            references = self._both(functools.partial(evaluate, self.work.call, stored.questions,
                                                      stored.metric))
        self.gate.search(self.top / "compressed-tensors", "compressed-tensors",
                         compressor.ways(self.wants["scheme"], self.wants["bits"]),
                         lambda _: (compressor.scores, references))

    def _stored_samples(self) -> Path:
        path, names = self.top / "calibration.safetensors", self.work.outputs.input_names
        known = forward_names(self.inner)
        names = names if set(names) <= set(known) else known
        save_file({f"{i}.{name}": tensor for i, inputs in enumerate(self._samples())
                   for name, tensor in zip(names, inputs)}, path)
        return path
