"""No name commands the terminal or forges a line, in the output of any command."""
import json
import os
import re
import subprocess
import sys

import harness
import pytest

from viaduct import console

NAME = "a\x1b[2J\x9b\u202e\r\nFORGED"
SHOWN = "a?[2J???????FORGED"
# These have nothing to refuse and would measure or listen.
ENDLESS = {"bench", "relay"}


def output_of(*words, cwd) -> str:
    result = subprocess.run([harness.PROGRAM, *words], stdin=subprocess.DEVNULL, cwd=cwd,
                            capture_output=True, timeout=60, env=harness.environment(), check=False)
    text = (result.stdout + b"\n" + result.stderr).decode()
    assert 0 <= result.returncode < 128, (words, text)
    assert not re.search("[\x1b\x9b\u202e\r]|^FORGED", text, re.M), (words, text)
    return text


def commands() -> list[list[str]]:
    def listed(*words):
        return re.findall(r"^  ([a-z]+)  +\S", harness.viaduct(*words, "--help").stdout, re.M)
    return [[verb, *below] for verb in listed() if verb not in ENDLESS
            for below in [[name] for name in listed(verb)] or [[]]]


def test_every_command_refuses_a_name_as_text(workspace, program):
    said = [output_of(*words, *rest, cwd=workspace) for words in commands()
            for rest in ([NAME], [NAME, NAME], ["--" + NAME])]
    assert len(said) > 120 and sum(SHOWN in text for text in said) > len(said) / 2


def test_a_run_in_a_folder_with_such_a_name(workspace, program):
    top = workspace / NAME
    top.mkdir()
    job, run = harness.tiny_spec(top, images=256, evaluate=64, sites=harness.one_site(1),
                                 export={"to": ["onnx"], "registry": "models"}), top / "run"
    assert SHOWN in output_of("run", job, "--dir", run, "train.steps=2", cwd=top)
    assert harness.report(run)["status"] == "completed"
    (run / NAME).write_text("a foreign file")
    for words in (["status"], ["top", "--once"], ["logs"], ["report"], ["clean"], ["audit"],
                  ["ckpt", "ls"], ["ckpt", "verify"], ["export"], ["access"], ["stop"]):
        output_of(*words, run, cwd=top)
        output_of(*words, run, "--json", cwd=top)
    for verb in "validate", "plan":
        output_of(verb, job, cwd=top)
    for words in ["ls"], ["promote", "small", "1", "--reason", NAME], ["show", "small"], ["verify"]:
        output_of("models", *words, "--registry", top / "models", cwd=top)


def test_a_list_of_files_shows_text_and_its_json_has_the_exact_name(workspace, program):
    (workspace / "more").mkdir()
    for name in "t.py", f"more/{NAME}.py", "more/größe-猫.py":
        (workspace / name).write_text("")
    (workspace / "job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "t", "parallel": "torchrun", "checkpoint": {"folder": "out"},
        "worker": {"program": "t.py", "resume_args": [], "inputs": ["more"]},
        "coordinator": {"door": "a"},
        "sites": [{"name": "a", "ranks": 1, "door": "127.0.0.1:17999"},
                  {"name": "b", "via": "join", "ranks": 1}]}))
    text = output_of("plan", "job.yaml", cwd=workspace)
    assert SHOWN + ".py" in text and "größe-猫.py" in text
    plan, _ = json.JSONDecoder().raw_decode(output_of("plan", "job.yaml", "--json", cwd=workspace))
    assert json.dumps(f"more/{NAME}.py") in json.dumps(plan)


@pytest.mark.parametrize("codes", [range(1, 0x700), range(0x2000, 0x2070)])
def test_c_and_python_replace_the_same_characters(program, codes):
    for start in codes[::50]:
        name = "x" + "".join(map(chr, range(start, start + 50)))
        assert console.plain(name) in harness.viaduct("status", name).stderr


def test_a_library_in_an_export_cannot_command_the_terminal():
    code = ("import logging, sys; logging.basicConfig(); import viaduct; "
            "logging.error(sys.argv[1]); print(sys.argv[1]); raise KeyError(sys.argv[1])")
    result = subprocess.run([sys.executable, "-c", code, "a\x1b]0;b\x07"], capture_output=True,
                            env={**os.environ, "VIADUCT_PHASE": "export"}, text=True, check=False,
                            cwd=harness.ROOT / "python")
    assert result.stdout == "a?]0;b?\n" and "ERROR:root:a?]0;b?\n" in result.stderr


def test_an_error_of_several_lines_reads_as_one(capsys):
    console.say("cannot load:\n\tsize mismatch\n\nin layer 2\n")
    assert capsys.readouterr().err == "cannot load: size mismatch in layer 2\n"


def test_the_progress_and_the_tables_of_an_export_script_stay_readable():
    code = (r"import csv, sys, viaduct; print('1 %\r', end=''); print('\r2 %', end='\r'); "
            r"csv.writer(sys.stdout).writerow('ab'); print('a\rb')")
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True,
                            env={**os.environ, "VIADUCT_PHASE": "export"},
                            cwd=harness.ROOT / "python")
    assert result.stdout == b"1 %\r\r2 %\ra,b\na?b\n"
