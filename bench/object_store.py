"""What checkpoint.to costs a run, and uploads and downloads against bare rclone.

usage: build/venv-oracle/bin/python bench/object_store.py [--mb 1000] [--only-memory]

The S3 server runs on this machine, at the lowest priority. Steps with and without an upload
alternate in one run. So do the transfers of Viaduct and of rclone.
"""
import argparse
import contextlib
import functools
import importlib
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
sys.path += [str(ROOT / "tests"), str(ROOT / "tests/e2e")]
harness = importlib.import_module("harness")


def extra_mb(secret: str) -> float:
    """Uploader, rclone and age of this benchmark. Shared pages count once."""
    total_kb = 0
    for pid, words in harness.command_lines():
        if os.path.basename(words[0]) in (b"rclone", b"age") or words[1:2] == [b"uploader"]:
            with contextlib.suppress(OSError):
                if words[0].endswith(b"age") or secret in Path(f"/proc/{pid}/environ").read_text():
                    text = Path(f"/proc/{pid}/smaps_rollup").read_text()
                    total_kb += sum(map(int, re.findall(r"^Pss:\s*(\d+)", text, re.MULTILINE)))
    return total_kb * 1024 / 1e6


def rank_growth_mb(folder: Path) -> float:
    """Since its first step, without its seals."""
    try:
        pid, first = json.loads((folder / "rank.json").read_text())
        first_kb, now_kb = re.findall(r"RssAnon:\s*(\d+)",
                                      first + Path(f"/proc/{pid}/status").read_text())
    except (OSError, ValueError):       # it has not begun, or has ended
        return 0
    return max(0, int(now_kb) - int(first_kb)) * 1024 / 1e6


def write_spec(options: argparse.Namespace, folder: Path, address: str) -> Path:
    steps = 2 if options.only_memory else options.every * (options.rounds + 1) - 1
    spec: dict[str, Any] = {
        "viaduct": "v1", "name": "store", "parallel": "script", "export": None,
        "worker": {"program": str(ROOT / "bench/object_store_script.py"), "grace": "30m",
                   "args": [options.mb, steps, str(folder / "ends.json"),
                            "frozen" if options.only_memory else "state"]},
        "sites": [{"name": "a", "threads": 1}],
        "checkpoint": {"every": f"{options.every} steps", "keep": 1, "ram_every": 1000000,
                       "to": [address]}}
    if not options.plain:
        subprocess.run(["age-keygen", "-o", folder / "key"], check=True, capture_output=True)
        spec["encryption"] = {"key": str(folder / "key")}
    (folder / "spec.yaml").write_text(json.dumps(spec))
    return folder / "spec.yaml"


def train(options: argparse.Namespace, folder: Path, s3: Any) -> None:
    run, peak_mb = folder / "run", 0.0
    stored_s: dict[int, float] = {}
    process = harness.start(write_spec(options, folder, s3.address()), run, VIADUCT_SPARE="off")
    while process.poll() is None:
        time.sleep(0.25)
        peak_mb = max(peak_mb, extra_mb(s3.secret) + rank_growth_mb(folder))
        for event in harness.events(run, "stored"):
            stored_s.setdefault(event["step"], time.monotonic())
    if process.returncode or harness.report(run)["checkpoint"]["copies"] != 2:
        sys.exit(process.communicate()[1])
    print(f"extra memory at {options.mb} MB: {peak_mb:.0f} MB", flush=True)
    if options.only_memory:
        return
    ends_s, cpu_ends_s = zip(*json.loads((folder / "ends.json").read_text()))
    times_s: dict[str, list[float]] = {"quiet": [], "busy": [], "seal": []}
    cpu_s = dict.fromkeys(times_s, 0.0)
    for done in range(options.every // 2, len(ends_s)):
        saved = done - done % options.every
        is_busy = saved and ends_s[done - 1] < stored_s.get(saved, ends_s[-1])
        kind = "seal" if done == saved else "busy" if is_busy else "quiet"
        times_s[kind].append(ends_s[done] - ends_s[done - 1])
        cpu_s[kind] += cpu_ends_s[done] - cpu_ends_s[done - 1]
    quiet, busy, seal = (statistics.mean(each) * 1000 for each in times_s.values())
    print(f"mean step: {busy:.1f} ms from a seal to its verified copy ({len(times_s['busy'])} "
          f"steps), else {quiet:.1f} ms ({len(times_s['quiet'])}): {busy / quiet:.3f} times")
    # A change of the CPU's speed cancels out here, but so does the cost of shared caches.
    per_cpu = {kind: sum(times_s[kind]) / cpu_s[kind] for kind in times_s}
    print(f"the same per CPU second of the script: {per_cpu['busy'] / per_cpu['quiet']:.3f} times")
    print(f"the step that seals, as in a run without a store: {seal:.0f} ms", flush=True)


def ckpt(*words: Any) -> None:
    subprocess.run([harness.PROGRAM, "ckpt", *words], check=True, capture_output=True)


def transfer(options: argparse.Namespace, folder: Path, s3: Any) -> None:
    run, got = folder / "run", folder / "got"
    source = run / harness.report(run)["checkpoint"]["path"]
    os.environ["RCLONE_BWLIMIT"] = options.link
    bare = functools.partial(s3.rclone, "copy", f"--bwlimit={options.link}")
    times_s: dict[tuple[str, bool], list[float]] = {}
    for turn in range(options.rounds):
        ours, theirs = s3.address(), s3.remote(s3.address())
        calls: dict[str, Any] = {
            "upload": [(ckpt, "upload", run, ours), (bare, source, theirs)],
            "download": [(ckpt, "download", ours, got), (bare, theirs, got)]}
        for way, pair in calls.items():
            for tool, *words in reversed(pair) if turn % 2 else pair:
                os.sync()
                begin_s = time.monotonic()
                tool(*words)
                times_s.setdefault((way, tool is bare), []).append(time.monotonic() - begin_s)
                shutil.rmtree(got, ignore_errors=True)
    for way in ("upload", "download"):
        ours_s, bare_s = (statistics.median(times_s[way, is_bare]) for is_bare in (False, True))
        print(f"verified {way}: {ours_s:.2f} s, rclone copy {bare_s:.2f} s: "
              f"{bare_s / ours_s:.2f} times its speed")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mb", type=int, default=1000, help="size of a checkpoint")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--every", type=int, default=350, help="steps between checkpoints")
    parser.add_argument("--link", default="off", help="bytes per second of transfers, like 30M")
    parser.add_argument("--plain", action="store_true", help="without encryption")
    parser.add_argument("--only-memory", action="store_true")
    options = parser.parse_args()
    subprocess.run(["bash", ROOT / "tests/oracle/tools.sh", "store"], check=True)
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{ROOT}/build/tools/bin:{os.getenv('PATH')}"
    for name in [name for name in os.environ if name.startswith(("AWS_", "RCLONE_"))]:
        del os.environ[name]
    server = importlib.import_module("store.s3").Server
    with harness.workspace() as folder, server(Path(folder), nice=19) as s3:
        os.environ.update(s3.variables())
        s3.start()
        # Linux can share the cores by session first, and `nice` then has no effect on the run.
        with contextlib.suppress(FileNotFoundError):
            Path(f"/proc/{s3.process.pid}/autogroup").write_text("19")
        train(options, Path(folder), s3)
        if not options.only_memory:
            transfer(options, Path(folder), s3)


if __name__ == "__main__":
    main()
