"""The gate and the ONNX files of a script's model."""
import copy
import importlib
import itertools
import json
import math
import os
import random
import shutil

import harness
import onnx
import pytest
import torch
from export_rig import answer_of, fit, published
from torch import nn

from viaduct import compress
from viaduct.compress import calibration, evaluation, memory, onnx_file, onnx_parts, onnx_quantize
from viaduct.compress.batches import Data, Outputs, default_inputs
from viaduct.compress.blind_metric import Probe
from viaduct.compress.layers import Layers
from viaduct.compress.needs import ExportError, missing
from viaduct.compress.questions import Questions
from viaduct.compress.scores import Metric, Question, Scores, decide, evaluate
from viaduct.compress.search import Gate, References, Way

if not harness.FULL:
    importlib.import_module("loop.warm_onnx")

WORDS, WIDTH = 256, 64


class Encoder(nn.Module):
    """Tells by its first token which quarter of the vocabulary a text is from."""

    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(WORDS, WIDTH)
        self.blocks = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(2))
        self.head = nn.Linear(WIDTH, 4)

    def forward(self, tokens):
        x = self.words(tokens)
        for block in self.blocks:
            x = x + block(x).relu()
        return self.head(x[:, 0])


@pytest.fixture(scope="module")
def encoder():
    torch.manual_seed(1)
    model, tokens = Encoder(), torch.randint(WORDS, (400, 6))
    labels = tokens[:, 0] % 4
    fit(model, lambda: nn.functional.cross_entropy(model(tokens), labels), 80, lr=0.02)
    return model, torch.utils.data.TensorDataset(tokens, labels)


@pytest.fixture(scope="module")
def exported(encoder, tmp_path_factory):
    folder = tmp_path_factory.mktemp("auto")
    return folder, answer_of(folder, *encoder, ["onnx"], {"scheme": "auto"})


def quantizer_of(folder, data, **layers):
    batches = data.tensors[0][:32].split(8)
    return onnx_quantize.Quantizer(folder / "float/model.onnx", lambda: ((b,) for b in batches),
                                   Layers(**layers))


def float_matrices(path):
    return {t.name for t in onnx.load(path).graph.initializer
            if t.data_type == onnx.TensorProto.FLOAT and math.prod(t.dims) >= WIDTH * WIDTH}


def test_auto_publishes_the_smallest_that_passes(exported):
    folder, answer = exported
    tried = [m for m in answer["models"] if m["quantized"]]
    assert [m["method"] for m in tried] == ["dynamic, with embeddings",
                                            "weight-only int4, with embeddings"]
    best = published(answer)["quantized"]
    assert best["bytes"] == min(m["bytes"] for m in tried)
    assert best["bytes"] == (folder / "quantized/model.onnx").stat().st_size
    assert best["bytes"] < published(answer)["float"]["bytes"] / 3
    again = compress.score(folder / "quantized", folder / "evaluation")
    assert (again.metric, again.value) == ("accuracy", best["value"])
    assert best["value"] > 0.95
    assert all(m["speed"]["engine"] == "ONNX Runtime" and m["speed"]["ms"] > 0
               for m in answer["models"])


def test_the_float_file_suits_old_servers_and_sends_no_events(exported):
    model = onnx.load(exported[0] / "float/model.onnx")
    assert model.ir_version == 8
    assert {(o.domain, o.version) for o in model.opset_import} == {("", 18)}
    assert os.environ["ORT_DISABLE_TELEMETRY"] == "1"


@pytest.mark.parametrize(("scheme", "bits"), [("static", 8), ("dynamic", 8), ("weight-only", 8),
                                              ("weight-only", 4)])
def test_each_scheme_leaves_named_layers_in_float(exported, encoder, tmp_path, scheme, bits):
    folder, counts = exported[0], []
    for layers in ({}, {"skip": ("blocks.1",)}, {"only": ("blocks.0",)}):
        way = next(quantizer_of(folder, encoder[1], **layers).ways(scheme, bits, "percentile"))
        way.write(tmp_path)
        counts.append(len(float_matrices(tmp_path / "model.onnx")))
        assert compress.score(tmp_path, folder / "evaluation").value > 0.9
    embedding = int(scheme == "weight-only" and bits == 8)
    assert counts == [embedding, embedding + 1, 2]


def test_a_misspelled_layer_is_refused(exported, encoder):
    with pytest.raises(ExportError, match=r"no layer has the name 'block'.*blocks\.1"):
        quantizer_of(exported[0], encoder[1], skip=("block",))


def test_weights_in_a_second_file_and_calibration_in_pieces(encoder, tmp_path, monkeypatch):
    from onnxruntime.quantization.calibrate import HistogramCollector
    monkeypatch.setattr(onnx_file, "ONE_FILE_BYTES", 0)
    monkeypatch.setattr(calibration, "CALIBRATION_BYTES", 1)
    held, collect = [], HistogramCollector.collect
    monkeypatch.setattr(HistogramCollector, "collect", lambda self, values: (
        held.append(max(sum(len(a) for a in each) for each in values.values())),
        collect(self, values)))
    answer = answer_of(tmp_path, *encoder, ["onnx"],
                       {"scheme": "static", "calibration": "percentile"})
    assert len(held) == 16 and max(held) <= 6       # one sample of six tokens at a time
    files = list((tmp_path / "quantized").iterdir())
    assert {f.name for f in files} == {"model.onnx", "model.onnx.data"}
    assert published(answer)["quantized"]["bytes"] == sum(f.stat().st_size for f in files)
    for scheme in ("dynamic", "weight-only"):
        (tmp_path / scheme).mkdir()
        next(quantizer_of(tmp_path, encoder[1]).ways(scheme, 8, "minmax")).write(tmp_path / scheme)
        assert (tmp_path / scheme / "model.onnx.data").exists()
        assert compress.score(tmp_path / scheme, tmp_path / "evaluation").value > 0.9


class Tied(Encoder):
    """Has weights that two nodes read, a Gemm, and an input that two products share."""

    def forward(self, tokens):
        x = self.words(tokens)
        x = self.blocks[0](x) * self.blocks[1](x).sigmoid()
        return self.head(x[:, 0]) + nn.functional.linear(x[:, 1], self.words.weight)[:, :4]


def test_a_large_model_is_quantized_in_parts_to_the_same_answers(encoder, tmp_path, monkeypatch):
    torch.manual_seed(1)
    model, data, tokens = Tied().eval(), encoder[1], encoder[1].tensors[0]
    before = model(tokens)
    answer_of(tmp_path / "whole", model, data, ["onnx"])
    ways = [("dynamic", 8), ("weight-only", 8), ("weight-only", 4)]

    def answers(folder):
        for scheme, bits in ways:
            out = folder / f"{scheme}{bits}"
            out.mkdir()
            next(quantizer_of(folder, data, skip=("blocks.1",)).ways(scheme, bits,
                                                                     "minmax")).write(out)
            assert os.listdir(out) == ["model.onnx"]
            path = out / "model.onnx"
            yield onnx_file.Session(str(path))(tokens)[0], path.stat().st_size

    wanted = list(answers(tmp_path / "whole"))
    monkeypatch.setattr(memory, "LARGE_BYTES", 0)
    monkeypatch.setattr(onnx_parts, "PART_BYTES", 1)
    answer_of(tmp_path / "parts", model, data, ["onnx"])
    for (got, size), (want, want_size) in zip(answers(tmp_path / "parts"), wanted):
        torch.testing.assert_close(got, want, rtol=1e-4, atol=1e-4)
        assert size == pytest.approx(want_size, rel=0.1)
    nodes = onnx.load(tmp_path / "parts/dynamic8/model.onnx").graph.node
    assert len({node.name.partition(".")[0] for node in nodes if node.name.startswith("part")}) > 2
    # The weights are in a file by now, and survive being dropped from memory after a change.
    assert torch.equal(model(tokens), before)
    with torch.no_grad():
        model.head.bias += 1
    memory.release_memory()
    torch.testing.assert_close(model(tokens), before + 1)


def test_a_large_file_is_calibrated_with_its_weights_apart(exported, encoder, tmp_path,
                                                           monkeypatch):
    monkeypatch.setattr(memory, "LARGE_BYTES", 0)
    next(quantizer_of(exported[0], encoder[1]).ways("static", 8, "minmax")).write(tmp_path)
    assert os.listdir(tmp_path) == ["model.onnx"]
    assert compress.score(tmp_path, exported[0] / "evaluation").value > 0.9


def test_a_pruned_model_without_a_metric_stays_unjudged(tmp_path):
    model = nn.Linear(4, 2)
    data = torch.utils.data.TensorDataset(torch.ones(8, 4), torch.ones(8, 2))
    answer = answer_of(tmp_path, model, data, [], trained=model.state_dict(), eval=None)
    (record,) = answer["models"]
    assert record["method"] == "pruned" and "metric" not in record
    assert "metric=" in answer["unjudged"]


def test_a_model_that_pruning_ruined_fails_before_it_is_quantized(exported, encoder, tmp_path):
    model, data = copy.deepcopy(encoder[0]), encoder[1]
    with torch.no_grad():
        model.head.weight.zero_()
    answer = answer_of(tmp_path, model, data, ["onnx"], {}, trained=encoder[0].state_dict())
    (record,) = answer["models"]
    assert not record["published"] and record["value"] < 0.5 < 0.95 < record["trained_value"]
    assert not (tmp_path / "quantized").exists()
    good, stored = exported[0] / "quantized", exported[0] / "evaluation"
    assert not compress.compare(tmp_path / "float", good, stored, 0.02)["passed"]
    assert compress.compare(good, tmp_path / "float", stored, 0.02)["passed"]


def test_a_damaged_evaluation_gives_a_clear_error(exported, tmp_path, seed):
    folder, draw = shutil.copytree(exported[0] / "evaluation", tmp_path / "e"), random.Random(seed)
    refused = 0
    for path in [folder / "evaluation.json", folder / "samples.safetensors"] * 100:
        whole = path.read_bytes()
        at = draw.randrange(len(whole))
        path.write_bytes(whole[:at] + draw.choice([b"", b"9", b"[", b"\xff"]) + whole[at + 1:])
        try:
            assert evaluation.load(folder).questions
        except ExportError:
            refused += 1
        path.write_bytes(whole)
    assert refused > 100
    assert json.loads((folder / "evaluation.json").read_text())["samples"] == 400


@pytest.mark.parametrize("labels", [torch.arange(4000) // 1000, torch.arange(4000) % 4],
                         ids=["sorted", "cycling"])
def test_a_large_evaluation_is_stored_with_all_its_classes(labels, tmp_path, monkeypatch):
    monkeypatch.setattr(evaluation, "STORED_BYTES", 100 * 12)
    data = Data(torch.utils.data.TensorDataset(labels[:, None].float(), labels), 64)
    evaluation.store(Questions(data, lambda batch: batch[:1], None, None, False, 1), ["x"], None,
                     tmp_path)
    stored = evaluation.load(tmp_path).questions
    assert all(torch.equal(q.inputs[0][:, 0], q.target.float()) for q in stored)
    counts = torch.cat([q.target for q in stored]).bincount()
    assert len(counts) == 4 and counts.min() >= 15 and counts.sum() <= 100


# ---- metrics ----
class Wrapped(nn.Module):
    """Scores the token after each token highest; `mixed` lets each position see the later ones."""

    def __init__(self, mixed=0.0):
        super().__init__()
        self.mixed = mixed

    def forward(self, input_ids, attention_mask=None):
        out = 9.0 * nn.functional.one_hot((input_ids + 1) % 16, 16)
        return out + self.mixed * out.mean(1, keepdim=True)


def scores_of(model, samples):
    data = Data(samples, 2)
    call = Outputs(model, default_inputs(model, next(iter(data))))
    questions = Questions(data, lambda batch: default_inputs(model, batch), call, None, False, 1)
    return questions.metric, evaluate(call, questions, questions.metric, "test")


ROWS = list(torch.arange(8) + torch.arange(4)[:, None])
MASK = torch.tensor([1] * 6 + [0] * 2)


@pytest.mark.parametrize(("samples", "shifted"), [
    ([{"input_ids": row, "labels": row} for row in ROWS], True),
    ([{"input_ids": row * MASK, "attention_mask": MASK} for row in ROWS], True),
    ([(row, row + 1) for row in ROWS], False)], ids=["labels", "no labels", "shifted already"])
def test_a_language_model_is_known_by_what_it_computes(samples, shifted):
    metric, scores = scores_of(Wrapped(), samples)
    assert (metric.name, metric.shifted) == ("perplexity", shifted)
    assert scores.value == pytest.approx(1 + 15 * math.exp(-9))


def test_a_model_that_sees_later_tokens_is_not_shifted():
    metric, _ = scores_of(Wrapped(mixed=1), [{"input_ids": row, "labels": row} for row in ROWS])
    assert (metric.name, metric.shifted) == ("loss", False)


def test_the_gate_pairs_the_samples_of_a_loader_that_shuffles(encoder):
    model, data = encoder
    call = Outputs(model, (data.tensors[0],))
    questions = Questions(Data(torch.utils.data.DataLoader(data, 50, shuffle=True)),
                          lambda batch: batch[:1], call, None, False, 1)
    assert torch.equal(*(torch.cat([q.inputs[0] for q in questions]) for _ in range(2)))


def test_nan_never_passes():
    good, bad = (Scores("loss", torch.tensor([-1.0, v]).double(), 1.0) for v in (-1, math.nan))
    assert decide(good, good, 0, 1)["passed"]
    assert not decide(good, bad, 1, 1)["passed"]


def right(output, batch):
    return output.argmax(1) == batch[1]


def only_finite(output, batch):
    assert output.abs().max() < 100
    return torch.ones(len(output))


SAME = nn.Identity()
POINTS = [(torch.eye(3), torch.tensor([0, 1, 0])), (torch.eye(3)[:2], torch.tensor([0, 1]))]
LABELS = itertools.cycle([labels for _, labels in POINTS])


@pytest.mark.parametrize(("metric", "blind"), [
    (right, False),
    (only_finite, False),
    (lambda out, batch: (out.numpy() > 0.5).sum(1), False),
    (lambda out, batch: -(out - SAME(batch[0])).abs().sum(1), False),
    (lambda out, batch: out.argmax(1) == next(LABELS), False),
    (lambda out, batch: right(out, batch) if len(out) == 2 else torch.ones(3), False),
    (lambda out, batch: out[:, 0] == 7, False),     # no sample is right, with any output
    (lambda out, batch: right(SAME(batch[0]), batch), True),
    (lambda out, batch: right(batch[0].to(out.cpu().dtype), batch), True),
    (lambda out, batch: SAME(batch[0]).sum(1) + 0 * out[:, 0], True),
    (lambda out, batch: torch.zeros(len(out), device=out.device), True)])
def test_a_metric_that_ignores_the_output_is_found(metric, blind):
    probe, questions = Probe(), [Question(batch[:1], batch[1], batch) for batch in POINTS]
    scores = evaluate(probe.recording(lambda x: (x,)), questions, Metric("custom", function=metric),
                      "test")
    assert probe.is_blind(metric, questions, scores.values, SAME) == blind


def test_such_a_metric_is_refused_only_where_it_blinds_the_gate(encoder, tmp_path):
    model, data = copy.deepcopy(encoder[0]), encoder[1]

    def of_model(_, batch):
        return right(model(batch[0]), batch)

    answer = answer_of(tmp_path / "a", model, data, ["onnx"], {}, metric=of_model)
    assert "first argument" in answer["failure"] and list(published(answer)) == ["float"]
    assert "failure" not in answer_of(tmp_path / "b", model, data, [], metric=of_model)
    # The weights before and after pruning go into the module that this metric calls.
    pruned = {"trained": encoder[0].state_dict()}
    assert published(answer_of(tmp_path / "c", model, data, [], metric=of_model, **pruned))
    with pytest.raises(ExportError, match="first argument"):
        answer_of(tmp_path / "d", model, data, [], **pruned,
                  metric=lambda _, batch: right(encoder[0](batch[0]), batch))


@pytest.mark.parametrize(("outcomes", "asked", "chosen"), [
    ({8: "passed", 4: "failed", 5: "passed"}, [8, 4, 5], [5]),
    ({8: "failed", 4: "passed"}, [8, 4], [4]),
    (dict.fromkeys((8, 4, 5, 6), "failed"), [8, 4, 5, 6], []),
    ({8: "unknown", 4: "failed", 5: "unknown"}, [4], [5]),
    ({8: "no server"}, [], [4])])
def test_the_next_candidate_follows_one_that_misses_the_limits(tmp_path, monkeypatch, outcomes,
                                                               asked, chosen):
    monkeypatch.setattr("viaduct.compress.search.release_memory", lambda: None)     # it is slow

    def server(folder):
        outcome = outcomes[(folder / "model.gguf").stat().st_size]
        return {} if outcome == "no server" else {"outcome": outcome, "server": "a", "text": "b"}

    gate, scores = Gate(0, 0, 1, {"gguf": server}), Scores("accuracy", torch.ones(4).double())
    ways = [Way(str(bits), bits, lambda to, n=bits: (to / "model.gguf").write_bytes(bytes(n)))
            for bits in (8, 4, 5, 6)]
    gate.search(tmp_path / "gguf", "gguf", ways, lambda _: (scores, References(scores, scores)))
    assert [m["bytes"] for m in gate.records if "server" in m] == asked
    assert [m["bytes"] for m in gate.records if m["published"]] == chosen
    assert [path.stat().st_size for path in tmp_path.glob("*/model.gguf")] == chosen


def test_missing_tools_are_named(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("VIADUCT_LLAMA_CPP", raising=False)
    monkeypatch.setenv("VIADUCT_LLMCOMPRESSOR_PYTHON", str(tmp_path / "python"))
    assert missing(["onnx", "huggingface"]) == []
    text = " ".join(missing(["gguf", "compressed-tensors"]))
    for word in ("llama-quantize", "convert_hf_to_gguf.py", "llmcompressor"):
        assert word in text
    for name in "quantize", "perplexity", "tokenize":
        (tmp_path / f"llama-{name}").touch(0o755)
    (tmp_path / "convert_hf_to_gguf.py").touch()
    assert "imatrix" not in " ".join(missing(["gguf"]))     # a run starts without it
    assert "llama-imatrix" in " ".join(missing(["gguf", "imatrix"]))
