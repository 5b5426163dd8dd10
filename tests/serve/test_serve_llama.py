"""`viaduct models serve` and `rollout` with llama.cpp's server behind Traefik."""
import math
import os
import shutil
import signal
import socket
import time

import harness
import pytest
from serve_rig import (
    LETTERS,
    Load,
    Models,
    Served,
    bigram_gguf,
    ended,
    exported,
    next_letter_logprobs,
    processes_with,
)

from viaduct.serve import measure
from viaduct.serve.samples import pieces

CHAT = {"messages": [{"role": "user", "content": "the cat"}], "max_tokens": 4, "temperature": 0}
ANY_SPEED = "--max-slowdown", 1e6      # the load of the machine must not decide


@pytest.fixture
def models(workspace, program, tools):
    tools("llama", "traefik")
    return Models(workspace / "models")


def add(models, name, data, **options):
    return models.register(exported(models.root.parent / name, "gguf", {"model.gguf": data},
                                    **options))


def is_chat(version, answer):
    assert version and answer["choices"][0]["message"]["content"].strip()


def test_the_replay_measures_the_perplexity_of_the_model(models, workspace):
    run = exported(workspace / "run", "gguf", {"model.gguf": bigram_gguf(0.1)})
    found = measure(run / "export/gguf", run / "export/evaluation")
    table = next_letter_logprobs(0.1)
    # The first token of a text is <s>, which this model takes for a space.
    logprobs = [table[pair] for text in pieces(run / "export/evaluation", 16)
                for pair in zip("  " + text, " " + text)]
    assert found["score"] == pytest.approx(math.exp(-sum(logprobs) / len(logprobs)), rel=1e-3)
    assert (found["server"], found["stand_in"], found["samples"]) == (
        "llama.cpp", False, len(logprobs))
    assert 0 < found["p50_ms"] <= found["p99_ms"] and found["memory_bytes"] > 1 << 20


def test_no_request_fails_in_promotions_rollbacks_and_bad_canaries(models, workspace):
    add(models, "first", bigram_gguf(0.1))
    second, third = (add(models, f"good{i}", bigram_gguf(0.1 / i)) for i in (2, 3))
    tokenizer = add(models, "tokenizer", bigram_gguf(letters=" " + LETTERS[:0:-1]))
    cut = add(models, "cut", bigram_gguf()[:20000])
    models("promote", "small", 1)
    with Served(models, workspace / "work") as served, Load(
            served, "/v1/chat/completions", CHAT, is_chat) as load:
        load.all_get(1)
        assert b"\nllamacpp:tokens_predicted_total " in served.request("/metrics")[2]   # dashboard
        assert "is loaded at" in models("promote", "small", second).stderr
        assert served.request("/health")[1] == second
        load.all_get(second)
        models("rollback", "small")
        assert served.request("/health")[1] == 1
        assert served.log.read_text().count("loading version 1 ") == 1
        assert [action for action, _ in models.log(2)] == ["rollback", "loaded"]

        assert "cannot load version" in models("promote", "small", cut, code=3).stderr
        assert [action for action, _ in models.log(3)] == ["promote", "unloaded", "rollback"]

        # Its recorded score is fine. Only the real server shows the damage.
        assert "replayed perplexity" in models("rollout", "small", tokenizer, code=3).stderr
        assert load.answers[tokenizer] == 0

        rollout = models.start("rollout", "small", third, "--share", 50, "--watch", 600, *ANY_SPEED)
        harness.wait_for(lambda: load.answers[third] > 10, 300)
        assert "is being rolled out" in models("rollout", "small", second, code=6).stderr
        served.signal_server(str(models.root / f"store/small/{third}/"), signal.SIGKILL)
        assert "is rolled back" in ended(rollout, 3)
        assert models.champion() == 1 and served.status()["canary"] == 0
        assert models.log(1)[0][0] == "withdraw"
        load.all_get(1)

        models("rollout", "small", third, "--share", 50, "--watch", 2, *ANY_SPEED)
        assert [action for action, _ in models.log(5)] == [
            "compare", "rollout", "canary", "promote", "loaded"]
        load.all_get(third)

        # The canary that does not load has taken the memory of version 1.
        forced = "--force", "--reason", "meant so", "--watch", 1, *ANY_SPEED
        models("rollout", "small", cut, *forced, code=3)
        models("rollback", "small")
        assert "answers with version 1" in models("show", "small").stdout
        served.status_when(lambda status: len(status["baseline"]["values"]) > 1)
        load.over.set()
        for thread in load.threads:
            thread.join()
        models("rollout", "small", tokenizer, *forced)
        action, text = models.log(3)[0]
        assert action == "override" and "replayed perplexity" in text
        assert served.request("/health")[1] == tokenizer
    assert not processes_with(str(workspace)) and not list(models.root.glob("live/*/server-*"))
    models("verify")


def test_a_killed_command_leaves_no_canary_and_no_server(models, workspace):
    for i in (1, 2):
        add(models, f"run{i}", bigram_gguf(0.1 / i))
    models("promote", "small", 1)
    with Served(models, workspace / "work") as served:
        rollout = models.start("rollout", "small", 2, "--watch", 600)
        served.status_when(lambda status: status["share"])
        (python,) = set(processes_with(f"--registry={models.root}")) & set(
            processes_with("--verb=canary"))
        os.kill(python, signal.SIGKILL)
        ended(rollout, 1)
        long_ago = time.time() - 31
        os.utime(models.root / "live/small/rollout.json", (long_ago, long_ago))
        served.status_when(lambda status: not status["canary"])
        assert served.request("/health", **{"Viaduct-Version": "2"})[0] == 404

        served.signal_server(str(models.root / "store/small/1/"), signal.SIGKILL)
        harness.wait_for(lambda: "ended" in served.log.read_text(), 300)
        harness.wait_for(lambda: served.request("/health")[:2] == (200, 1), 300, every=0.2)
        served.process.kill()
    harness.wait_for(lambda: not processes_with(str(workspace)), 60, every=0.2)


def test_limits_are_measured_in_the_server(models):
    fits = add(models, "fits", bigram_gguf(),
               serve={"limits": {"max_perplexity": 5, "p99_ms": 1e6}})
    large = add(models, "large", bigram_gguf(0.2), serve={"limits": {"memory_mib": 1}})
    models("promote", "small", fits)
    action, text = models.log(2)[0]
    assert action == "measure" and "in llama.cpp" in text and "(within 5)" in text
    assert "(misses 1)" in models("promote", "small", large, code=3).stderr
    assert models.champion() == fits


def test_mistakes_are_named(models, workspace):
    add(models, "run", bigram_gguf())
    assert "has no champion yet" in models("serve", "small", code=4).stderr
    models("promote", "small", 1)
    assert "no server of model" in models("rollout", "small", 1, code=4).stderr
    assert "--share takes a number" in models("rollout", "small", 1, "--share", 100, code=2).stderr
    assert "HOST:PORT" in models("serve", "small", "--listen", "8000", code=2).stderr
    assert "serve.cpu" in models("serve", "small", "serve.cpu=2", code=2).stderr
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        assert "cannot listen" in models("serve", "small", "--listen", address, code=6).stderr
    serve = ("serve", "small", "--listen", "127.0.0.1:0")
    folder = workspace / "bin"
    folder.mkdir()
    for present in "python3", "traefik":        # this Python is outside the virtual environment
        (folder / present).symlink_to(os.path.realpath(shutil.which(present)))
        result = models(*serve, code=4, env={"PATH": str(folder)})
        assert "llama-server is not on the PATH; conda install" in result.stderr
    (models.root / "store/small/1/model.gguf").write_bytes(bigram_gguf(0.2))
    assert "model.gguf is damaged" in models(*serve, code=3).stderr
