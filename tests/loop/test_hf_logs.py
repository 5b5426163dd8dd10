"""A Trainer's log_history in seals: the newest entries, and no more."""
import json
from types import SimpleNamespace

from viaduct.integrations.huggingface import state as hf_state


def test_a_seal_has_the_newest_logs(monkeypatch):
    told, logs = [], []
    hooks = SimpleNamespace(notice=lambda kind, _: told.append(kind))
    monkeypatch.setattr(hf_state, "LOGS_KEPT", 3)
    monkeypatch.setattr(hf_state, "world", lambda: SimpleNamespace(hooks=hooks))
    monkeypatch.setattr(hf_state, "Attributes", lambda _: SimpleNamespace(
        state_dict=dict, load_state_dict=dict))
    state = SimpleNamespace(log_history=logs, max_steps=9, **dict.fromkeys(hf_state.COUNTERS))
    progress = hf_state.Progress(SimpleNamespace(state=state))
    for length in (0, 1, 2, 4, 4, 5, 11, 10, 2, 7):
        logs[:] = [{"step": step} for step in range(length)]
        saved = progress.state_dict()
        assert list(map(json.loads, saved["history"])) == logs[-3:]
    progress.load_state_dict(saved)
    assert (logs, told) == ([{"step": 4}, {"step": 5}, {"step": 6}], ["log_history_cut"])
    assert progress.state_dict() == saved
