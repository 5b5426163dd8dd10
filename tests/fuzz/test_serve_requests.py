"""Damaged requests to the built-in servers: each is refused with a text, or keeps a rule."""
import json

import numpy
import pytest
from fuzz.damage import feed, forms

from viaduct.serve.builtin import number_lists, tensor_protocol, text_protocol
from viaduct.serve.builtin.fields import RequestError, parse
from viaduct.serve.builtin.tensor_protocol import Signature, Slot

SIGNATURE = Signature([Slot("x", "FP32", (-1, 2)), Slot("n", "INT64", (-1,))],
                      [Slot("y", "FP32", (-1, 2))])
TENSORS = {"id": "a", "parameters": {"binary_data_output": False}, "inputs": [
    {"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [[0.5, 2]]},
    {"name": "n", "datatype": "INT64", "shape": [1, 1], "parameters": {"binary_data_size": 8}}],
    "outputs": [{"name": "y", "parameters": {"classification": 1, "binary_data": True}}]}
SHARED = {"model": "m", "max_tokens": 3, "temperature": 0.5, "top_p": 0.9, "top_k": 4, "seed": 1,
          "stop": ["x"], "stream": False, "stream_options": {"include_usage": True}, "n": 1}
MESSAGES = [{"role": "user", "name": "a", "content": [{"type": "text", "text": "x"}]}]


def test_tensors():
    def target(text):
        asked = tensor_protocol.decode(text + bytes(8), str(len(text)), SIGNATURE)
        x, n = asked.inputs["x"], asked.inputs["n"]
        assert (x.dtype, n.dtype, x.shape) == (numpy.float32, numpy.int64, (*n.shape, 2))
        assert tensor_protocol.encode(asked, {"y": x}, SIGNATURE, {}, ["a", "b"])[0]

    feed(forms(TENSORS, 1), target, RequestError)


@pytest.mark.parametrize("data", [[0.5, -2, 1e-3, 4], [[0.5, -2], [1e-3, 4]]])
def test_arrays_give_the_values_and_the_refusals_of_lists(monkeypatch, data):
    request = {"id": "[", "inputs": [
        {"name": "x", "datatype": "FP32", "shape": [2, 2], "data": data},
        {"name": "n", "datatype": "INT64", "shape": [2], "data": [1, 2]}]}
    text = json.dumps(request).encode()
    assert isinstance(number_lists.parse_request(text, len(text))["inputs"][0]["data"],
                      numpy.ndarray)

    def outcome(text, parser):
        monkeypatch.setattr(tensor_protocol, "parse_request", parser)
        try:
            inputs = tensor_protocol.decode(text, None, SIGNATURE).inputs
        except RequestError as why:
            return str(why)
        return {name: each.tolist() for name, each in inputs.items()}

    for each in text, *forms(request, 4):
        assert outcome(each, number_lists.parse_request) == outcome(
            each, lambda body, _: parse(body)), each


@pytest.mark.parametrize(("name", "datatype", "data"), [
    ("a", "FP64", [1, 2, 3, 1e300]), ("\\u005b", "FP32", [1, [2], 3, 4])])
def test_an_overflow_and_a_list_among_numbers_are_refused(name, datatype, data):
    def decoded(data):
        text = json.dumps({"id": "?", "inputs": [
            {"name": "x", "datatype": datatype, "shape": [2, 2], "data": data},
            {"name": "n", "datatype": "INT64", "shape": [2], "data": [1, 2]}]})
        return tensor_protocol.decode(text.replace("?", name).encode(), None, SIGNATURE)

    assert decoded([1, 2, 3, 4]).inputs["x"].tolist() == [[1, 2], [3, 4]]
    with pytest.raises(RequestError, match="must be numbers that fit FP32"):
        decoded(data)


@pytest.mark.parametrize("fields", [{"messages": MESSAGES}, {"prompt": "x", "logprobs": 0}])
def test_texts(fields):
    def target(body):
        asked = text_protocol.decode(body, "m", "messages" in fields)
        texts = ([asked.prompt] if "prompt" in fields else
                 [text for message in asked.prompt for text in message.values()])
        assert all(type(text) is str for text in (*texts, *asked.stops))
        assert asked.max_tokens is None or asked.max_tokens > 0

    feed(forms({**SHARED, **fields}, 2), target, RequestError)


def test_texts_to_classify():
    def target(body):
        assert all(type(text) is str for text in text_protocol.decode_texts(body, "m"))

    feed(forms({"model": "m", "input": ["x", "y"]}, 3), target, RequestError)
