"""The adapter of docs/manual/frameworks.md, as printed there, against plain Ignite."""
import importlib
import re
import shutil

import own_runs
import pytest
import torch
from loop import forks

import viaduct
from viaduct import adapter

KILLS = ("b:ITERATION_COMPLETED:6", "a:EPOCH_COMPLETED:8")


def trained(folder, root, *kills):
    spec = own_runs.write_spec(folder, folder / "ignite_job.py", *kills)
    shutil.copy(own_runs.HERE / "ignite_job.py", folder)
    page = (root / "docs/manual/frameworks.md").read_text().split("## Write an adapter")[1]
    (folder / "ignite_adapter.py").write_text(re.search(r"```python\n(.*?)```", page, re.S)[1])
    report = own_runs.completed(spec)
    assert all((folder / kill).exists() for kill in kills)
    assert (report["steps"], report.get("notices") or []) == (10, [])
    return [torch.load(folder / f"weights-{site}.pt") for site in "ab"]


def test_two_sites_reach_the_same_bits_through_kills(frameworks, workspace, root, monkeypatch):
    with forks.path("ignite.engine") as path:
        monkeypatch.setenv("PATH", path)
        calm, killed = trained(workspace / "calm", root), trained(workspace / "kill", root, *KILLS)
    torch.testing.assert_close([*calm, *killed], [calm[0]] * 4, rtol=0, atol=0)
    job = importlib.import_module("ignite_job")
    engine, model, data, _ = job.build(batch_size=8)
    engine.state.average = lambda loss: None
    engine.run(data, max_epochs=job.EPOCHS)
    torch.testing.assert_close(calm[0], model.state_dict(), rtol=0, atol=1e-6)


def test_hooks_outside_a_run(monkeypatch):
    monkeypatch.setattr("viaduct.adapter.hooks.PIECE_BYTES", 3)
    run = viaduct.join(torch.nn.Linear(1, 1))
    hooks, loader = adapter.Hooks(run), run.loader(range(20), batch_size=4)
    assert (adapter.launch(), hooks.guard, hooks.restoring) == (adapter.Launch(), None, False)
    assert [hooks.pass_length(loader, ranks) for ranks in (1, 2, 5)] == [5, 3, 1]
    assert (hooks.weight(hooks.ranks[0]), hooks.step_ends_round) == (1, True)
    assert hooks.gather_recorded(b"\0\xff") == hooks.gather_in_site(b"\0\xff") == [b"\0\xff"]
    with pytest.raises(ValueError, match="the limit there is 65536"):
        hooks.gather_recorded(bytes(65537))
    run.begin_step()
    assert hooks.gather_recorded(b"") is None
    assert hooks.gather(b"four pieces") == {"/0": b"four pieces"}
    with pytest.warns(UserWarning, match="a text"):
        hooks.notice("a_kind", "a text")
    monkeypatch.setattr(adapter.Hooks, "restoring", True)
    with pytest.raises(RuntimeError, match="no other site answers"):
        hooks.gather(b"")
