"""--help of the program, its commands and their subcommands, and the pages that are made of it."""
import re

import harness
import pytest


def said(*words: str) -> str:
    result = harness.viaduct(*words)
    assert result.returncode == 0, result.stderr
    return result.stdout


def listed(text: str) -> list[str]:
    return re.findall(r"^  ([a-z]+)  +\S", text, re.M)


def test_the_commands_of_a_first_run_are_on_top() -> None:
    first = said("--help").split("A first run:")[1].split("\n\n")[0]
    assert listed(first) == ["init", "doctor", "rehearse", "run", "status", "stop"]
    assert listed(said("--help"))[:6] == listed(first)


def test_each_command_has_its_own_help_in_80_columns() -> None:
    commands = [[name] for name in listed(said("--help"))]
    commands += [[*verb, name] for verb in commands for name in listed(said(*verb, "--help"))]
    assert ["ckpt", "verify"] in commands and ["models", "promote"] in commands
    for words in [[], ["slurm", "render"], *commands]:
        text = said(*words, "--help")
        assert text.startswith(" ".join(["viaduct", *words]))
        assert max(map(len, text.splitlines())) < 80, words


def test_a_subcommand_shows_only_its_own_options() -> None:
    text = said("help", "models", "rollout")
    assert "--share" in text and "--listen" not in text and "replicate" not in text
    assert said("models", "--registry", "sync", "rollout", "chat", "-h") == text


@pytest.mark.parametrize(("words", "error"), [
    ("ckpt verify", "use: viaduct ckpt verify CKPT|RUN|ADDRESS [--json]\n"),
    ("ckpt keep x --und", "the options of this command: --undo\n"),
    ("ckpt verfy x", "unknown command 'ckpt verfy'; use ls, show, verify"),
    ("models", "the subcommand is missing; use ls, show"),
    ("models open chat", "use: viaduct models open MODEL VERSION [--registry DIR]\n"),
])
def test_a_usage_error_is_about_the_subcommand(words: str, error: str) -> None:
    result = harness.viaduct(*words.split())
    assert result.returncode == 2 and error in result.stderr


def test_the_page_of_commands_is_current() -> None:
    page = harness.ROOT / "docs/manual/commands.md"
    assert said("help", "--markdown") == page.read_text(), "run `make reference`"


@pytest.mark.parametrize("words", [
    "schema", "schema --markdown", "schema --man", "complete run job.yaml model.f",
    "complete run job.yaml model.family=", "complete run job.yaml sync.between.mode="])
def test_no_reserved_value_is_offered(words: str) -> None:
    text = said(*words.split())
    assert text and not re.search(r"\b(resnet|jpeg|bce|etcd|ssp|model\.file)\b", text)


def test_a_key_with_one_value_is_accepted_but_not_shown() -> None:
    fixed = {"data.train.format": "idx", "data.eval.format": "idx", "data.augment": "none",
             "train.loss": "cross_entropy", "train.precision": "fp32", "coordinator.log": "sqlite",
             "sync.inside": "allreduce"}
    shown = said("schema", "--markdown")
    assert "| `viaduct` |" in shown and not [key for key in fixed if f"| `{key}` |" in shown]
    result = harness.viaduct("validate", harness.ROOT / "jobs/examples/fashion-mnist.yaml",
                             *(f"{key}={value}" for key, value in fixed.items()))
    assert result.returncode == 0, result.stderr


def test_a_default_that_depends_on_the_mode_says_so() -> None:
    rows = dict(re.findall(r"^\| `(\S+)` .*; (default .*) \|$", said("schema", "--markdown"), re.M))
    assert rows["checkpoint.every"] == "default 1000 steps in the other cases"
    assert rows["checkpoint.keep"] == "default 3"


def test_a_joining_slurm_job_gets_a_patience() -> None:
    words = ("slurm", "render", str(harness.ROOT / "jobs/examples/join.yaml"), "--site", "edge",
             "--token", "edge.token")
    assert said(*words, "--patience", "48") == said(*words).rstrip() + " --patience 48\n"
    assert harness.viaduct(*words, "--patience", "48; true").returncode == 2
