"""`make walk-chat` and `make walk-images` need minutes. This checks their specs and commands."""
import re
import shlex
import shutil
import subprocess
import sys

import pytest


@pytest.mark.parametrize("walk", ["chat", "images"])
def test_the_commands_of_the_page_are_valid(walk, root, program, workspace, tools, frameworks,
                                            monkeypatch):
    tools("llama")
    subprocess.run(["bash", "tests/oracle/compress_tools.sh", "converter"], cwd=root, check=True)
    for name in "VIADUCT_LLAMA_CPP", "PYTHONPATH":
        monkeypatch.setenv(name, str(root / "build/compress/converter"))
    monkeypatch.chdir(shutil.copytree(root / "jobs/examples" / walk, workspace / walk))
    page = (root / f"jobs/examples/{walk}/README.md").read_text()
    commands = "".join(re.findall(r"^```sh\n(.*?)^```$", page, re.DOTALL | re.MULTILINE))
    for script in re.findall(r"^python3 (\S+\.py)", commands, re.MULTILINE):
        assert (workspace / walk / script).exists()
        if script == "make_photos.py":
            subprocess.run([sys.executable, script], check=True)
    lines = re.findall(r"^viaduct (.*?)(?: &)?$", commands, re.MULTILINE)
    assert {"run", "promote", "serve"} <= set(" ".join(lines).split())
    for verb, *words in map(shlex.split, lines):
        if verb == "run":
            at = words.index("--dir")
            subprocess.run([program, "validate", *words[:at], *words[at + 2:]], check=True)
        else:       # understood, and refused only because nothing was trained
            result = subprocess.run([program, verb, *words], capture_output=True, text=True)
            assert result.returncode == 4 and "is not a registry" in result.stderr, result.stderr
