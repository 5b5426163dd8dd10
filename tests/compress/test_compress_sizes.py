"""An ONNX file takes only the sizes for which it is right, and a transformer all of its own."""
import importlib

import harness
import onnxruntime
import pytest
import torch
from export_rig import answer_of, published
from torch import nn

from viaduct.compress import memory, onnx_guard
from viaduct.compress.batches import Outputs
from viaduct.compress.needs import ExportError
from viaduct.compress.onnx_file import Session, signature, write_onnx
from viaduct.compress.sizes import describe

if not harness.FULL:
    importlib.import_module("loop.warm_onnx")

WORDS = 20


def tokens_of(*shape):
    return torch.randint(1, WORDS, shape, generator=torch.Generator().manual_seed(sum(shape)))


class Net(nn.Module):
    def __init__(self, pool, width=8):
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.head, self.pool = nn.Embedding(WORDS, width), nn.Linear(width, 4), pool

    def forward(self, tokens):
        return self.head(self.pool(self.embed(tokens)))


def written(model, given, folder):
    module = Outputs(model, given)
    example = tuple(given.values()) if isinstance(given, dict) else given
    module(*example)
    write_onnx(module, example, str(folder / "model.onnx"))
    return module, Session(str(folder / "model.onnx"))


def answer(path, *tensors):
    """As any server runs the file. None: it refuses."""
    options = onnxruntime.SessionOptions()
    options.log_severity_level = 4
    session = onnxruntime.InferenceSession(path, options)
    try:
        return torch.from_numpy(session.run(None, {
            value.name: tensor.numpy() for value, tensor in zip(session.get_inputs(), tensors)})[0])
    except onnxruntime.capi.onnxruntime_pybind11_state.Fail as why:
        assert "this file takes only a batch of" in str(why)
        return None


def twice_if(condition):
    return lambda x: (2 * x if condition(x.size(0), x.size(1)) else x).mean(1)


def cut_unless_traced(x):
    return (x if torch.compiler.is_exporting() else x[:, :100]).mean(1)


ANY = "1 or more"


@pytest.mark.parametrize(("pool", "batch", "length"), [
    (lambda x: x[:, -16:].mean(1), ANY, ANY),
    (lambda x: (x[:, -16:] if x.size(1) > 16 else x).mean(1), ANY, "1 to 16"),
    (twice_if(lambda b, n: n > 5000), ANY, "1 to 5000"),
    (twice_if(lambda b, n: n < 5), ANY, "5 or more"),
    (twice_if(lambda b, n: n == 40), ANY, "1 to 39"),
    (twice_if(lambda b, n: n % 4 != 0), ANY, "4 or more in steps of 4"),
    (twice_if(lambda b, n: b > 16), "1 to 16", ANY),
    (twice_if(lambda b, n: b == 1), "2 or more", ANY),
    (twice_if(lambda b, n: b * n > 160), "1 to 4", "1 to 40"),
    (lambda x: x[:, 0] if x.size(1) == 1 else x.mean(1), ANY, ANY),
    (lambda x: sum(x[:, i] for i in range(x.size(1))), ANY, "12"),
    (cut_unless_traced, ANY, "1 to 100")],
    ids=["slice", "cut", "far", "short", "one size", "multiples", "large batch", "single", "both",
         "equal branch", "loop", "untraced"])
def test_a_file_is_right_or_refuses(tmp_path, pool, batch, length):
    module, session = written(Net(pool), (tokens_of(4, 12),), tmp_path)
    assert describe(session.ranges) == f"a batch of {batch} and a length of {length}"
    for rows in 1, 4, 5, 17:
        for columns in [12] if length == "12" else [1, 4, 5, 12, 16, 17, 40, 41, 101, 5000, 5001]:
            given = tokens_of(rows, columns)
            got = answer(tmp_path / "model.onnx", given)
            if session.ranges["batch"].has(rows) and session.ranges["length"].has(columns):
                torch.testing.assert_close(got, module(given)[0], rtol=1e-4, atol=1e-4)
            else:
                assert got is None
    most = {ANY: 64, "1 to 16": 16, "1 to 4": 4, "2 or more": 0}[batch]
    assert signature(**session.describe(), ranges=session.ranges).startswith(
        f"max_batch_size: {most}\n")


def test_a_file_for_one_batch_is_refused(tmp_path):
    with pytest.raises(ExportError, match=r"only for a batch of 4; .*x\.size\(0\)"):
        written(Net(lambda x: x.mean(1) / len(x)), (tokens_of(4, 12),), tmp_path)


@pytest.mark.parametrize(("kind", "head", "more", "length"), [
    ("bert", "SequenceClassification", {}, "1 to 64"),
    ("gpt2", "CausalLM", {}, "1 to 64"),
    ("mistral", "CausalLM", {"sliding_window": 16, "num_key_value_heads": 1}, ANY)])
def test_a_transformer_takes_all_lengths_up_to_its_maximum(tmp_path, kind, head, more, length):
    import transformers
    config = transformers.AutoConfig.for_model(
        kind, vocab_size=WORDS, hidden_size=16, num_hidden_layers=1, num_attention_heads=2,
        intermediate_size=16, max_position_embeddings=64, use_cache=False, **more)
    model = getattr(transformers, f"AutoModelFor{head}").from_config(config)
    mask = (torch.arange(12) < 12 - torch.arange(4)[:, None]).long()
    module, session = written(model, {"input_ids": tokens_of(4, 12), "attention_mask": mask},
                              tmp_path)
    assert describe(session.ranges) == f"a batch of {ANY} and a length of {length}"
    for columns in range(1, 65):
        given = tokens_of(1 + columns % 3, columns)
        given = given, torch.ones_like(given)
        torch.testing.assert_close(session(*given)[0], module(*given)[0], rtol=1e-4, atol=1e-4)
    assert answer(tmp_path / "model.onnx", tokens_of(2, 12), mask[:1]) is None


def data_of(model, length):
    tokens = tokens_of(64, length)
    return torch.utils.data.TensorDataset(tokens, model(tokens).argmax(1))


@pytest.mark.parametrize(("scheme", "large"), [("static", False), ("dynamic", True),
                                               ("weight-only", True)])
def test_a_quantized_file_refuses_the_same_sizes(tmp_path, monkeypatch, scheme, large):
    monkeypatch.setattr(memory, "LARGE_BYTES", 0 if large else memory.LARGE_BYTES)
    model = Net(lambda x: x[:, -1] if x.size(1) > 16 else x[:, 0], width=64)
    told = answer_of(tmp_path, model, data_of(model, 12), ["onnx"], {"scheme": scheme, "bits": 8})
    assert published(told)["quantized"]["method"].startswith(scheme)
    assert told["sizes"]["text"] == ("The ONNX file takes a batch of 1 or more and a length of 1 "
                                     "to 16, and refuses other sizes.")
    for folder in "float", "quantized":
        assert answer(tmp_path / folder / "model.onnx", tokens_of(2, 16)) is not None
        assert answer(tmp_path / folder / "model.onnx", tokens_of(2, 17)) is None
        assert Session(str(tmp_path / folder / "model.onnx")).ranges["length"].most == 16


def test_an_evaluation_with_other_sizes_is_told_the_cause(tmp_path):
    model = Net(twice_if(lambda b, n: n > 16))
    with pytest.raises(ExportError, match=r"length of 1 to 16, .* input of \[8, 20\].* `if`"):
        answer_of(tmp_path, model, data_of(model, 12), ["onnx"], eval=data_of(model, 20))


def test_static_ranges_that_longer_inputs_exceed_are_not_published(tmp_path):
    model = Net(lambda x: x.sum(1), width=64)
    told = answer_of(tmp_path, model, data_of(model, 12), ["onnx"], {"scheme": "static"},
                     request={"max_drop": 1, "max_total_drop": 1})
    assert published(told)["quantized"]["method"].startswith("dynamic")
    given = tokens_of(4, 200)
    got, want = answer(tmp_path / "quantized/model.onnx", given), model(given)
    assert (got - want).norm() < 0.05 * want.norm()


@pytest.mark.parametrize("text", ["", "[]", "3", '{"batch": 1}', '{"batch": {"least": 1}}',
                                  '{"batch": {"least": 1, "most": 2, "step": 0, "compared": 1}}',
                                  pytest.param("[" * 100000, id="nested")])
def test_damaged_metadata_leaves_the_refusal_to_the_graph(text):
    assert onnx_guard.ranges_in({onnx_guard.KEY: text}) == {}


def test_a_file_holds_no_path_and_no_source_line(tmp_path):
    written(Net(lambda x: x.mean(1)), (tokens_of(4, 6),), tmp_path)
    data = (tmp_path / "model.onnx").read_bytes()
    assert b"head" in data
    assert [text for text in (b".py", b"self.embed(tokens)", b"x.mean") if text in data] == []
