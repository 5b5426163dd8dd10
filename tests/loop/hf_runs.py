"""Starts the scripts for the Trainer and Accelerate, and compares what they tell."""
import contextlib
import json

import own_runs
import pytest
from loop import forks

PRELOADED = forks.PRELOADED
MODULES = ("transformers.trainer", "transformers.models.bert.modeling_bert",
           "transformers.models.llama.modeling_llama", "trl.trainer.sft_trainer")


@contextlib.contextmanager
def preloading():
    """The path of a socket at which preloaded.py serves."""
    with forks.server(*MODULES, "warm_loop") as socket, pytest.MonkeyPatch.context() as patch:
        patch.setenv("VIADUCT_SPARE", "off")
        yield socket


class Job:
    """One script with its options, in the subfolders of `folder`."""

    def __init__(self, socket, folder, script, **options):
        self.socket, self.folder, self.options = socket, folder, options
        self.script = own_runs.HERE / script

    def words(self, name, options):
        (self.folder / name).mkdir(exist_ok=True)
        return self.socket, self.script, self.folder / name, json.dumps({**self.options, **options})

    def result(self, name, rank="a0"):
        return json.loads((self.folder / name / f"result-{rank}.json").read_text())

    def torchrun(self, ranks, plain=True):
        name = f"torchrun-{plain}"
        own_runs.torchrun(ranks, PRELOADED, *self.words(name, {"plain": plain}),
                          cwd=self.folder / name)
        return self.result(name)

    def spec(self, name, ranks=(1, 1), top=None, **options):
        return own_runs.write_spec(self.folder / name, PRELOADED, *self.words(name, options),
                                   ranks=ranks, **(top or {}))

    def run(self, name, ranks=(1, 1), top=None, **options):
        """The result of the first rank. All sites have the same weights, and all faults came."""
        self.report = own_runs.completed(self.spec(name, ranks, top, **options))
        assert len(list((self.folder / name).glob("fault-*"))) == len(options.get("faults", []))
        assert "weights_drifted" not in self.notices()
        assert self.result(name, "b0")["weights"] == self.result(name)["weights"]
        return self.result(name)

    def notices(self):
        return [notice["kind"] for notice in self.report["notices"]]


def assert_close(found, wanted, path=""):
    if isinstance(wanted, dict):
        assert found.keys() == wanted.keys(), path
        for key in wanted:
            assert_close(found[key], wanted[key], f"{path}/{key}")
    elif wanted is None:
        assert found is None, path
    elif isinstance(wanted, list):
        assert len(found) == len(wanted), path
        for i, (one, other) in enumerate(zip(found, wanted)):
            assert_close(one, other, f"{path}/{i}")
    else:
        assert found == pytest.approx(wanted, rel=1e-5, abs=1e-5, nan_ok=True), path


def assert_same(found, wanted):
    """Bit for bit. As text, since NaN equals nothing."""
    assert {key: repr(value) for key, value in found.items()} == {
        key: repr(value) for key, value in wanted.items()}
