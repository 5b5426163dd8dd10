"""The command that a failed run prints takes the fix, also if the fix is in the user's spec."""
import shlex
from pathlib import Path

import pytest
from test_init_hub import call

SPEC = """viaduct: v1
name: t
parallel: torchrun
worker: {program: p.sh, args: [bad], resume_args: []}
checkpoint: {folder: out}
export: null
sites: [{name: home, ranks: 1}]
"""
PROGRAM = """#!/bin/sh
eval "$BEFORE"
[ "$1 $WORD" = "good kept" ] || { echo "error: wrong argument $1" >&2; exit 1; }
"""
RUN = "run 'my spec.yaml' --dir r worker.env.WORD=kept"
LACKS_EDIT = "lacks your later edit"


@pytest.fixture
def spec(workspace: Path) -> Path:
    (workspace / "p.sh").write_text(PROGRAM)
    (workspace / "p.sh").chmod(0o755)
    (workspace / "my spec.yaml").write_text(SPEC)
    return workspace / "my spec.yaml"


def hint(said: str) -> str:
    return shlex.join(shlex.split(said.partition("resume with: ")[2].splitlines()[0])[1:])


def test_the_hint_of_a_failure_reads_the_corrected_spec_and_keeps_the_overrides(spec: Path) -> None:
    folder = spec.parent
    failed = call(folder, RUN).stderr
    assert "copy of the spec" not in failed
    with_copy = hint(call(folder, "status r").stdout)
    assert "r/spec.yaml" in with_copy and LACKS_EDIT not in call(folder, "plan r/spec.yaml").stderr
    spec.touch()
    assert LACKS_EDIT not in call(folder, "validate r/spec.yaml").stderr
    spec.write_text(SPEC.replace("bad", "good"))
    again = call(folder, with_copy).stderr
    assert f"{LACKS_EDIT} of '{spec.resolve()}'" in again and "r/spec.yaml" in hint(again)
    assert "if you correct your own spec, name that file" in again
    fixed = call(folder, hint(failed))
    assert fixed.returncode == 0 and LACKS_EDIT not in fixed.stderr, fixed.stderr


@pytest.mark.parametrize("override", [
    "worker.env.HF_TOKEN=hf_abcdefghijklmnop", "worker.env.BEFORE=sed -i s/out/next/ my?spec.yaml"])
def test_the_hint_names_the_copy_after_a_secret_or_an_edit_for_another_run(
        spec: Path, override: str) -> None:
    failed = call(spec.parent, f"{RUN} {shlex.quote(override)}").stderr
    assert hint(failed) == "run r/spec.yaml --resume --dir r" and "hf_abc" not in failed
    assert "hf_abc" not in (spec.parent / "r/state/own-spec").read_text()
