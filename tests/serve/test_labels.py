"""The file of serve.labels is read as it was meant, or refused with the cause."""
import os
import venv

import harness
import pytest
from serve_rig import Models, exported, train

from viaduct.serve.labels import decode

SIGNATURE = ('max_batch_size: 64\ninput [ { name: "x" data_type: TYPE_FP32 dims: [ 4 ] } ]\n'
             'output [ { name: "y" data_type: TYPE_FP32 dims: [ 3 ] } ]\n')
PETS = "cat\ndog\nowl\n"
READ = {
    "windows": (b"\xef\xbb\xbfcat\r\ndog\r\nowl", PETS),
    "utf-16": (PETS.encode("utf-16"), PETS),
    "old mac": (b"cat\rdog\rowl\r", PETS),
    "blanks": (" cat\t\ndog\xa0\nowl\n \n\n".encode(), PETS),
    "cells": (b'"cat"\n"5"" disk"\n"a,b"\n', 'cat\n5" disk\na,b\n'),
    **{name: (text.encode(), text) for name, text in {
        "synonyms": "tench, Tinca tinca\ncrane, bird\ncrane, bird\n",
        "scripts": "猫\nمی\u200cرود\nχοῖρος\n",
        "numbers": "0\n10\n2\n",
        "stars": "2 stars\n1 star\n3 stars\n",
        "numbered": "0 cat\n1 dog\n2 owl\n",
        "one comma": "1,2-diol\nester\nether\n"}.items()}}
REFUSED = {
    "empty": (b"\n \n", "it is empty"),
    "gap": (b"cat\n\nowl\n", "line 2 is empty"),
    "table": (b"0,cat\n1,dog\n2,owl\n", "as in a table"),
    "semicolons": (b"cat;0\ndog;1\nowl;2\n", "as in a table"),
    "tabs": (b"0\tcat\n1\tdog\n2\towl\n", "line 1 has several columns"),
    "list": (b"cat,\ndog,\nowl\n", "line 1 has several columns"),
    "open quote": (b'cat\n"dog\nowl\n', "line 2 has several columns or an open quote"),
    "other order": (b"1: dog\n0: cat\n2: owl\n", "numbers in another order"),
    "escape": (b"cat\n\x1b[2Jdog\nowl\n", "has a control character"),
    "latin-1": ("cat\nbär\nowl\n".encode("latin-1"), "UTF-8"),
    "utf-16 without a mark": (PETS.encode("utf-16-le"), "UTF-8")}


@pytest.fixture
def register(workspace, program):
    def with_labels(data):
        (workspace / "names.txt").write_bytes(data)
        run = exported(workspace / "run", "onnx", {"model.onnx": b"onnx"}, signature=SIGNATURE,
                       serve={"labels": str(workspace / "names.txt")})
        return Models(workspace / "models")("register", run, code=None)
    return with_labels


@pytest.mark.parametrize(("data", "names"), READ.values(), ids=READ)
def test_registry_and_server_read_the_same_names(register, workspace, data, names):
    assert decode(data, 3) == names
    assert register(data).returncode == 0
    models, folder = Models(workspace / "models"), workspace / "models/triton/small"
    models("promote", "small", 1)
    models("verify")
    assert (folder / "labels.txt").read_text() == names
    assert 'dims: [ 3 ] label_filename: "labels.txt" }' in (folder / "config.pbtxt").read_text()


@pytest.mark.parametrize(("data", "cause"), [
    *REFUSED.values(), (b"class\ncat\ndog\nowl\n", "if 'class' is a title"),
    (b"cat\ndog\n", "it has 2 lines, but the model has 3 classes")], ids=[*REFUSED, "title", "few"])
def test_registry_and_server_name_the_same_cause(register, data, cause):
    with pytest.raises(ValueError, match=cause):
        decode(data, 3)
    result = register(data)
    assert result.returncode == 2 and cause in result.stderr and "names.txt" in result.stderr


def test_deploy_has_the_names_and_refuses_another_file(register, workspace):
    assert register(READ["windows"][0]).returncode == 0
    (workspace / "names.txt").write_bytes(REFUSED["table"][0])
    models, words = Models(workspace / "models"), ("deploy", "small", 1, "--out", workspace / "out")
    assert "kubectl apply -k" in models(*words).stdout
    assert any("owl" in path.read_text() for path in workspace.glob("out/**/*.yaml"))
    other = (workspace / "names.txt").rename(workspace / "other.txt")
    assert "as in a table" in models(*words, f"serve.labels={other}", code=2).stderr
    venv.create(workspace / "empty", symlinks=True)
    assert "-m pip install PyYAML\n" in models(*words, code=4, env={
        "PATH": f"{workspace}/empty/bin{os.pathsep}{os.defpath}"}).stderr


def test_a_server_takes_what_an_earlier_release_has_stored():
    assert decode(b"0,cat\n1,dog\n", 2, is_stored=True) == "0,cat\n1,dog\n"


def test_a_wrong_file_costs_no_training(workspace, program):
    names, text = workspace / "names.txt", "".join(f"class {c}\n" for c in "abcdefghij")
    names.write_text(text)
    run = train(workspace / "a", "train.steps=1", serve={"labels": str(names)},
                export={"to": ["onnx", "triton"]})
    served, job = run / "export/triton/small/labels.txt", next((workspace / "a").glob("*.yaml"))
    assert served.read_text() == text

    names.write_text("name\n" + text)
    assert "if 'name' is a title" in harness.viaduct("validate", job).stderr
    for result in harness.run(job, workspace / "b"), harness.viaduct("export", run):
        assert result.returncode != 0 and "if 'name' is a title" in result.stderr
    assert not list((workspace / "b").glob("**/manifest*")) and served.read_text() == text

    names.write_text(text.upper())
    assert harness.viaduct("export", run).returncode == 0 and served.read_text() == text.upper()
