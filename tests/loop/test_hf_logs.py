"""A Trainer's log_history in seals: all entries, and few of them as strings."""
from types import SimpleNamespace

from viaduct.integrations.huggingface import state as hf_state


def test_a_seal_has_all_logs(monkeypatch):
    told, logs = [], []
    hooks = SimpleNamespace(notice=lambda kind, _: told.append(kind))
    monkeypatch.setattr(hf_state, "BLOCK_LOGS", 3)
    monkeypatch.setattr(hf_state, "world", lambda: SimpleNamespace(hooks=hooks))
    monkeypatch.setattr(hf_state, "Attributes", lambda _: SimpleNamespace(
        state_dict=dict, load_state_dict=dict))
    state = SimpleNamespace(log_history=logs, max_steps=9, **dict.fromkeys(hf_state.COUNTERS))
    args = SimpleNamespace(num_train_epochs=1)
    progress = hf_state.Progress(SimpleNamespace(state=state, args=args))
    for length in (0, 1, 2, 4, 4, 5, 11, 10, 2, 7):
        logs[:] = [{"step": step} for step in range(length)]
        saved = progress.state_dict()
        assert len(saved["history"]) <= 3
        logs.clear()
        progress.load_state_dict(saved)
        assert (logs, told) == ([{"step": step} for step in range(length)], [])
    progress.load_state_dict({**saved, "runtime_s": 1000.0})
    assert progress.state_dict()["runtime_s"] >= 1000
    of_earlier_release = {key: value for key, value in saved.items()
                          if key not in ("blocks", "block_bytes", "held", "runtime_s")}
    progress.load_state_dict({**of_earlier_release, "lost_logs": 6})
    assert (logs, told) == ([{"step": 6}], ["log_history_cut"])
    monkeypatch.setattr(hf_state, "MAX_BLOCKS", 2)
    for step in range(7, 22):
        logs.append({"step": step})
        saved = progress.state_dict()
    progress.load_state_dict(saved)
    assert (logs, saved["lost_logs"]) == ([{"step": step} for step in range(15, 22)], 15)
