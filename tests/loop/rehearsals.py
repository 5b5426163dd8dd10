"""Starts `viaduct rehearse` on rehearsed_script.py."""
import json

import harness
from loop import own_runs

SCRIPT = own_runs.HERE / "rehearsed_script.py"


def rehearse(folder, words="", *args, ranks=(1,), **top):
    """The finished process. Its temporary folder is in FOLDER/tmp."""
    spec = own_runs.write_spec(folder, SCRIPT, folder, *words.split(), ranks=ranks, **top)
    (folder / "tmp").mkdir()
    (folder / "work").mkdir()
    result = harness.viaduct("rehearse", spec, f"worker.folder={folder / 'work'}", *args,
                             timeout=4 * own_runs.TIMEOUT_S,
                             env=harness.environment(TMPDIR=str(folder / "tmp")))
    assert not (folder / "model.pt").exists(), "the code after the loop has run"
    return result


def verdict(folder, words, wanted, *args, **options):
    result = rehearse(folder, words, "--json", *args, **options)
    assert result.returncode == (wanted != "same"), result.stdout + result.stderr
    said = json.loads(result.stdout)
    assert said["verdict"] == wanted, said
    assert said["torchrun"]["verdict"] == ("same" if len(said["sites"]) > 1 else "skipped"), said
    assert [str(path) for path in (folder / "tmp").resolve().glob("viaduct-rehearse-*")] == (
        [] if wanted == "same" else [said["folder"]])
    return said


def against_torchrun(folder, script, words, ranks=(1, 1), steps=3, **top):
    """The verdict of a script whose restarts are exact."""
    (folder / "work").mkdir()
    spec = own_runs.write_spec(folder, own_runs.HERE / script, *words.split(), ranks=ranks, **top)
    result = harness.viaduct("rehearse", spec, f"worker.folder={folder / 'work'}", "--json",
                             "--steps", steps, "--in-place", timeout=4 * own_runs.TIMEOUT_S,
                             env=harness.environment(TMPDIR=str(folder)))
    assert result.stdout, result.stderr
    said = json.loads(result.stdout)
    assert (said["verdict"], result.returncode) == (
        "same", said["torchrun"]["verdict"] == "differs"), said
    assert [path for path in (folder / "work").rglob("*") if path.is_file()] == []
    return said


def hints(said):
    return [hint["name"] for hint in said["hints"]]
