"""`viaduct export` and `viaduct plan` for a script with its own loop."""
import json
import shutil
from pathlib import Path

import harness
import onnxruntime
import own_runs
import phases_script
import pytest
import torch
from safetensors.torch import load_file

from viaduct.export import ExportError
from viaduct.loop.phases.export import check_whole
from viaduct.loop.phases.model_call import Call

SCRIPT = own_runs.HERE / "phases_script.py"
TRAINED = 256 * 256 + 4 * 256 + 256 * 4 + 4 + 5


def spec_in(folder, way, **top):
    spec = own_runs.write_spec(folder, SCRIPT, way, **top)
    said = json.loads(spec.read_text())
    said["worker"]["folder"] = str(folder)
    spec.write_text(json.dumps(said))
    return spec


@pytest.fixture(scope="module")
def trained(forking_path):
    """The folder of a run with FSDP2 over sites of two ranks and one."""
    with harness.workspace() as folder:
        spec = spec_in(Path(folder), "fsdp", ranks=(2, 1), export={"to": ["onnx", "safetensors"]})
        own_runs.completed(spec, EXPORT="eval", PATH=forking_path, VIADUCT_EXPORT_TRIAL="on")
        yield Path(folder)


def test_the_files_have_the_whole_model_and_the_other_modules(trained):
    for name, want in torch.load(trained / "final.pt").items():
        got = load_file(trained / f"run/export/float/{name}.safetensors")
        torch.testing.assert_close(got, want, rtol=0, atol=0)


def test_onnx_computes_what_the_loop_calls(trained):
    net, (x, y) = phases_script.Net().eval(), phases_script.samples().tensors
    net.load_state_dict(torch.load(trained / "final.pt")["model"])
    session = onnxruntime.InferenceSession(trained / "run/export/float/model.onnx")
    got = torch.from_numpy(session.run(None, {"x": x.numpy()})[0])
    torch.testing.assert_close(got, net(x, scale=2.0), rtol=1e-4, atol=1e-4)
    loss = harness.report(trained / "run")["final"]["eval_loss"]
    assert loss == pytest.approx(torch.nn.functional.cross_entropy(got, y).item(), rel=1e-4)


def test_a_module_of_the_state_is_evaluated_with_its_own_weights(trained, tmp_path, forked):
    run = shutil.copytree(trained / "run", tmp_path / "run")
    done = harness.viaduct("export", run, "export.to=[safetensors]", timeout=own_runs.TIMEOUT_S,
                           env=harness.environment(EXPORT="eval ema"))
    assert done.returncode == 0, done.stderr
    ema, (x, y) = phases_script.Net().eval(), phases_script.samples().tensors
    ema.load_state_dict(torch.load(trained / "final.pt")["state-slow-ema"])
    loss = json.loads((run / "export/result.json").read_text())["eval_loss"]
    assert loss == pytest.approx(ema(x, y, scale=2.0).item(), rel=1e-4)
    assert "state-slow-ema.safetensors" in (run / "export/card/model-card.md").read_text()
    assert "warning" not in harness.report(trained / "run")["export"]
    assert (trained / "epochs.txt").read_text() == "x" * 6, "an export ran the end of an epoch"


def test_a_part_of_the_model_is_not_exported_as_the_whole(trained):
    folder, net = trained / "run/ckpt/a/step-00000008", phases_script.Net()
    check_whole(net, folder)
    del net.head
    with pytest.raises(ExportError, match="'head.*whole model"):
        check_whole(net, folder)


def test_plan_counts_steps_and_the_bytes_of_trained_parameters(tmp_path, forked, monkeypatch):
    monkeypatch.setenv("VIADUCT_OVERLAY", "off")        # a fork is outside of its namespace
    spec = spec_in(tmp_path, "ddp", ranks=(2, 2))
    done = harness.viaduct("plan", spec, "--json", "--link", "1Mbit/s,50ms",
                           timeout=own_runs.TIMEOUT_S)
    plan = json.loads(done.stdout)
    assert (plan["steps"], plan["batch"]) == (6, 32), plan["reasons"]
    assert plan["parameters"] == TRAINED + 9 * 256
    assert plan["wan_bytes_per_step"] == pytest.approx(2 * 4 * TRAINED, rel=0.01)
    site = plan["sites"][1]
    assert site["measured_ranks"] == 2
    # Two boxes of about half the sum. Either rank may be the one that needs more memory.
    assert site["rank_memory_bytes"]["boxes"] == pytest.approx(4 * TRAINED, rel=0.01)
    assert site["shared_memory_bytes"] > 2 * 3 * 4 * TRAINED      # two seals with Adam's moments
    assert plan["link"]["synchronous"]["exchange_seconds"] > 4 * TRAINED / 125e3
    assert plan["link"]["proposed"]["every"] in (30, 100)      # measured settings
    assert not (tmp_path / "epochs.txt").exists()


def test_the_plan_of_a_small_run_has_small_units_and_doubts_the_loss(tmp_path, forked):
    text = harness.viaduct("plan", spec_in(tmp_path, "ddp"), "--link", "1Mbit/s,5000ms",
                           timeout=own_runs.TIMEOUT_S).stdout
    assert "kB sums to primaries" in text and "0.00 MB" not in text
    assert "its epochs of 6 steps" in text and "not hold for a run of 12 steps" in text, text


# ---- how the model is called ----
X, Y = torch.randn(2, 8), torch.tensor([0, 1])


def test_a_target_is_left_out_and_a_constant_is_kept():
    call = Call(phases_script.Net(), (X, Y), {"scale": 2.0}, [X, Y])
    assert call.constants == {"scale": 2.0}
    (got,) = call.inputs([X + 1, Y])
    assert torch.equal(got, X + 1)


def test_an_input_may_be_the_last_field_of_a_batch():
    (got,) = Call(torch.nn.Linear(8, 1), (X,), {}, [Y, X]).inputs([Y, X + 1])
    assert torch.equal(got, X + 1)


def test_keywords_follow_their_names():
    class Tokens(torch.nn.Module):
        def forward(self, input_ids=None, past=None, mask=None, labels=None, **_):
            pass

    batch = {"labels": Y, "mask": Y, "input_ids": Y}
    call = Call(Tokens(), (), {**batch, "num_items_in_batch": torch.tensor(2)}, batch)
    got = call.inputs({"labels": Y, "mask": Y + 1, "input_ids": Y + 2})
    torch.testing.assert_close(got, {"mask": Y + 1, "input_ids": Y + 2})


def test_inputs_that_the_loop_changes_serve_as_an_example_only():
    call = Call(phases_script.Net(), (X / 255,), {}, [X, Y])
    assert torch.equal(call.example()[0], X / 255)
    with pytest.raises(ExportError, match=r"input 'x' .* run.export\(inputs="):
        call.inputs([X, Y])


def test_nested_tensors_are_not_taken_for_constants():
    with pytest.raises(ExportError, match="'hx', a tuple"):
        Call(torch.nn.LSTM(8, 2), (X, (X, X)), {}, [X, Y]).example()
