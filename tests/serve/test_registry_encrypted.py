"""Versions of encrypted runs: in the registry, in its copies, and in a real server."""
import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

import harness
from serve_rig import TEXT, Models, Served, bigram_gguf, exported, train


def new_key(path):
    subprocess.run(["age-keygen", "-o", path], check=True, capture_output=True)
    return path


def files_with(data, folder):
    return [path for path in folder.rglob("*") if path.is_file() and data in path.read_bytes()]


def loaded_files(models):
    lines = ([os.fsdecode(word) for word in words] for _, words in harness.command_lines())
    return {Path(words[words.index("--model") + 1]) for words in lines
            if "--alias" in words and models.model in words}


def test_versions_of_two_keys_are_compared_and_never_stored_in_plain(program, workspace):
    home, cloud = Models(workspace / "home"), Models(workspace / "cloud")
    keys = [new_key(workspace / name) for name in ("old.key", "new.key")]
    home("replicate", workspace / "copy", "--samples")
    for name, key, steps in ("a", keys[0], 40), ("b", keys[1], 120), ("c", keys[1], 2):
        train(workspace / name, f"export.registry={home.root}", f"encryption.key={key}",
              f"train.steps={steps}", "train.optimizer.warmup=0")
    assert home.register(workspace / "a/run") == 1
    home("promote", "small", 1)
    assert "may be worse" in home("promote", "small", 3, code=3).stderr
    for name in "abc":
        shutil.rmtree(workspace / name)

    cloud("clone", workspace / "copy", "--samples")
    for words in ("promote", "small", 2), ("serve", "small"), ("open", "small", 1):
        cloud(*words, code=5, input="")
    cloud("promote", "small", 2, code=5, env=harness.environment(VIADUCT_KEY=str(keys[0])))
    said = cloud("promote", "small", 2, code=5, env=harness.environment(VIADUCT_KEY=str(keys[1])))
    assert "VIADUCT_KEY" in said.stderr and "--force" not in said.stderr
    both = harness.environment(VIADUCT_KEY=f"{keys[1]}:{keys[0]}")
    assert "samples of version 1" in cloud("promote", "small", 2, env=both).stderr
    assert "is encrypted" in cloud("deploy", "small", "--out", workspace / "k8s", code=2).stderr
    cloud("rollback", "small")
    cloud("verify")

    stored = cloud.root / "store/small/1/model.onnx.age"
    plain = subprocess.check_output(["age", "-d", "-i", keys[0], stored])
    assert not files_with(plain[50000:50064], workspace)
    with subprocess.Popen(cloud.words("open", "small", 1), env=both, text=True,
                          stdin=subprocess.PIPE, stdout=subprocess.PIPE) as opened:
        folder = Path(opened.stdout.readline().strip())
        assert folder.is_relative_to("/dev/shm") and (folder / "model.onnx").read_bytes() == plain
        opened.terminate()
        assert opened.wait(60) == 0 and not folder.parent.exists()
    stored.write_bytes(stored.read_bytes()[::-1])
    assert "model.onnx.age is damaged" in cloud("verify", code=3).stdout


def test_an_earlier_plain_version_in_triton_is_reported(program, workspace):
    home, cloud = Models(workspace / "home"), Models(workspace / "cloud")
    home("replicate", workspace / "copy")
    home("promote", "small", home.register(train(workspace / "a")))
    cloud("clone", workspace / "copy")
    home.register(train(workspace / "b", f"encryption.key={new_key(workspace / 'key')}"))
    stale = "triton/small keeps an earlier one"
    for models, *words in (home, "promote", "small", 2), (cloud, "sync"), (cloud, "ls"):
        assert stale in models(*words).stderr
        assert stale in models("verify", code=3).stdout
    shutil.rmtree(cloud.root / "triton/small")
    cloud("verify")
    assert stale not in cloud("rollback", "small").stderr + home("sync").stderr
    for models in home, cloud:
        models("verify")


def test_a_version_keeps_its_key_until_it_enters_a_new_registry(program, workspace):
    home, fresh = Models(workspace / "home"), Models(workspace / "fresh")
    old, new = new_key(workspace / "old.key"), new_key(workspace / "new.key")
    run = train(workspace / "a", f"export.registry={home.root}", f"encryption.key={old}")
    done = harness.viaduct("rekey", run, new)
    assert done.returncode == 6
    assert f"needs an old key: version 1 of 'small' in {home.root}" in done.stderr
    home("open", "small", 1, input="", env=harness.environment(VIADUCT_KEY=str(old)))
    old.unlink()
    home("open", "small", 1, input="", code=5)
    fresh("open", "small", fresh.register(run), input="")
    for key, named in (new, False), (new_key(workspace / "third.key"), True):
        said = harness.viaduct("rekey", run, key, "--registry", fresh.root).stderr
        assert (str(fresh.root) in said) == named


def test_a_signal_leaves_no_plain_files(program, workspace):
    home, key = Models(workspace / "home"), new_key(workspace / "key")
    for name, steps in ("a", 40), ("b", 60):
        run = train(workspace / name, f"export.registry={home.root}", f"encryption.key={key}",
                    f"train.steps={steps}")
    home("promote", "small", 1)
    age, held = workspace / "age", workspace / "age.held"       # it waits once a file is plain
    age.write_text('#!/bin/sh\nif find "$VIADUCT_SHM_DIR" -type f -size +9 | grep -q .\n'
                   f'then touch "{held}"\nwhile [ -e "{held}" ]; do sleep 0.1; done; exit 1; fi\n'
                   f'exec {shutil.which("age")} "$@"\n')
    age.chmod(0o755)
    promote = home.words("promote", "small", 2)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        env = harness.environment(PATH=f"{workspace}:{os.environ['PATH']}", VIADUCT_SHM_DIR=memory)
        for words, signo in ((promote, signal.SIGINT), (promote, signal.SIGTERM),
                             (promote, signal.SIGKILL),
                             ([promote[0], "decrypt", run / "export", f"{memory}/out"],
                              signal.SIGTERM), ([promote[0], "export", run], signal.SIGKILL)):
            with subprocess.Popen(["env", "--default-signal=INT", *words], env=env,
                                  stderr=subprocess.PIPE, start_new_session=True) as process:
                harness.wait_for(lambda: held.exists() or process.poll() is not None)
                assert held.exists(), process.communicate()[1]
                os.killpg(process.pid, signo)
            held.unlink()
            harness.wait_for(lambda: not os.listdir(memory), story=lambda words=words: words)


def test_a_server_has_the_plain_files_only_in_memory(program, workspace, tools, monkeypatch):
    tools("llama", "traefik")
    models, key = Models(workspace / "models", f"m{os.getpid()}"), new_key(workspace / "key")
    monkeypatch.setenv("VIADUCT_KEY", str(key))
    for number in 1, 2:
        run = exported(workspace / f"run{number}", "gguf",
                       {"model.gguf": bigram_gguf(0.1 / number)},
                       serve={"limits": {"max_perplexity": 100}} if number == 1 else None)
        for path in run / "export/gguf/model.gguf", run / "export/evaluation/text.txt":
            subprocess.run(["age", "-e", "-i", key, "-o", f"{path}.age", path], check=True)
            path.unlink()
        models.register(run)
    assert "(within 100)" in models("promote", models.model, 1).stderr
    with Served(models, workspace / "work") as served:
        said = models("rollout", models.model, 2, "--watch", 1, "--max-slowdown", 1e6).stderr
        assert "replayed perplexity" in said
        models("rollback", models.model)
        assert served.complete("the")[:2] == (200, 1)
        assert not files_with(b"GGUF\3\0\0\0", workspace) + files_with(TEXT.encode(), workspace)
        harness.wait_for(lambda: len(loaded_files(models)) == 1, 60, every=0.3)
        loaded, = loaded_files(models)
        assert loaded.is_relative_to("/dev/shm") and loaded.exists()
        served.process.kill()
        harness.wait_for(lambda: not loaded.parent.exists())
