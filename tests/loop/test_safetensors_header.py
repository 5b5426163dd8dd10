"""The header of safetensors files, against the package of that name and with damaged bytes."""
import io
import os
import random
import sys

import harness
import numpy
import pytest
from safetensors.numpy import load, save

sys.path.insert(0, str(harness.ROOT / "python"))
from viaduct.safetensors_header import decode, encode  # noqa: E402

ARRAYS = {"wide": numpy.arange(6.0).reshape(2, 3), "größe": numpy.array(7, "int32"),
          "empty": numpy.zeros((0, 4), "uint8")}


def test_the_package_reads_what_is_written():
    header = encode([(name, dtype, array.shape, array.nbytes) for (name, array), dtype
                     in zip(ARRAYS.items(), ("F64", "I32", "U8"))], {"format": "np"})
    assert len(header) % 8 == 0
    numpy.testing.assert_equal(load(header + b"".join(a.tobytes() for a in ARRAYS.values())),
                               ARRAYS)


def test_what_the_package_writes_is_read():
    data = save(ARRAYS, {"by": "them"})
    header = decode(io.BytesIO(data).read)
    assert header.metadata == {"by": "them"}
    assert {name: (e.shape, data[e.offset:][:e.size_bytes]) for name, e in header.tensors.items()
            } == {name: (a.shape, a.tobytes()) for name, a in ARRAYS.items()}


@pytest.mark.parametrize("text", [
    "", "[]", pytest.param("[" * 100_000, id="deep"), '{"__metadata__": 3}', '{"a": 1}',
    '{"a": {"dtype": "U8", "shape": [1]}}',
    '{"a": {"dtype": "U8", "shape": [-1], "data_offsets": [0, 1]}}',
    '{"a": {"dtype": "U8", "shape": [1], "data_offsets": [1, 0]}}'])
def test_a_wrong_table_is_refused(text):
    with pytest.raises(ValueError):
        decode(io.BytesIO(len(text).to_bytes(8, "little") + text.encode()).read)


def test_random_damage_gives_a_header_or_a_value_error():
    draw, refused = random.Random(os.environ.get("VIADUCT_TEST_SEED", "1")), 0
    for _ in range(5000):
        data = bytearray(save(ARRAYS))
        data[draw.randrange(len(data))] = draw.choice(b'\0\xff-09.e"[]{},: ')
        try:
            header = decode(io.BytesIO(data).read)
        except ValueError:
            refused += 1
        else:
            assert all(entry.offset >= header.size_bytes and entry.size_bytes >= 0
                       for entry in header.tensors.values())
    assert 0 < refused < 5000
