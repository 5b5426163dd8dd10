"""What run.sh starts: runs the parts within their time limits and writes the table of results."""
import argparse
import collections
import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import machine

ROOT = Path(__file__).resolve().parents[2]
BEGAN = time.monotonic()
TOTAL_S = 510           # leaves half a minute to start, and to end a part that hangs
PROGRAM_S = 150
# Parts spend most of their time starting processes, so cores limit them, not the GPU.
AT_ONCE = max(2, min(4, len(os.sched_getaffinity(0)) // 3))
PASSED, FAILED, NOT_RUN = "passed", "failed", "not run"
Part = collections.namedtuple("Part", "seconds title command")
interrupted = threading.Event()


def all_parts():
    parts = [Part(PROGRAM_S, source.stem, f"build/release/tests/gpu/{source.stem}")
             for source in sorted(ROOT.glob("tests/gpu/*_test.c"))]
    for line in (ROOT / "tests/gpu/parts.txt").read_text().splitlines():
        if line.strip() and not line.startswith("#"):
            seconds, title, command = (cell.strip() for cell in line.split("|", 2))
            parts.append(Part(float(seconds), title, command))
    return parts


def execute(words, seconds):
    """Returns the output and the exit code, which is None if the time ran out."""
    until = time.monotonic() + seconds
    # A file, not a pipe: a process that outlives the test must not keep us waiting.
    with tempfile.TemporaryFile("a+", errors="replace") as out:
        p = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=out, stderr=out, cwd=ROOT,
                             start_new_session=True)
        while (code := p.poll()) is None and time.monotonic() < until:
            if interrupted.wait(0.05):
                break
        p.terminate()           # the test then ends the runs that it has started
        with contextlib.suppress(subprocess.TimeoutExpired):
            p.wait(10)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(p.pid, signal.SIGKILL)
        out.seek(0)
        return out.read(), code


def results_of(output, code):
    """[name, result, why] of each test in TAP output."""
    found, skipped = [], ""
    for line in output.splitlines():
        if line.startswith("# skipped: "):      # tests/unit/unit.h prints the reason first
            skipped = line[11:]
        elif match := re.match(r"(?:not )?ok \d+ # SKIP (.*)", line):
            found.append([match[1], NOT_RUN, skipped])
        elif match := re.match(r"(not )?ok \d+ - (.*?)(?: # SKIP (.*))?$", line):
            result = FAILED if match[1] else NOT_RUN if match[3] else PASSED
            found.append([match[2], result, match[3] or ""])
    planned = sum(map(int, re.findall(r"^1\.\.(\d+)", output, re.M)))
    explained = code == 0 or any(result == FAILED for _, result, _ in found)
    if code is None:
        found.append(["the rest", FAILED, "out of time; try --only and --patience"])
    elif not explained or not found or planned > len(found) or not planned:
        found.append(["the rest", FAILED, f"ended early, with exit code {code}"])
    return found


def run_part(part, options):
    """Returns the results and the output."""
    words, now = shlex.split(part.command), time.monotonic() - BEGAN
    if not (ROOT / words[0]).exists():
        return [["all", FAILED, "not built; run `make gpu-programs` where nvcc is"]], ""
    seconds = min(part.seconds * options.patience, TOTAL_S * options.patience - now)
    if seconds <= 0 or interrupted.is_set():
        return results_of("", None), ""
    sys.stderr.write(f"{now:4.0f} s  {part.title}\n")
    output, code = execute([sys.executable] * words[0].endswith(".py") + words, seconds)
    return results_of(output, code), output


def section(part, results, output):
    lines = ["", f"## {part.title}", "", f"`{part.command}`", "", "| test | result |",
             "| --- | --- |"]
    lines += [machine.row(name, result + (why and f": {why}")) for name, result, why in results]
    if any(result == FAILED for _, result, _ in results):
        shown = [line for line in output.splitlines() if not line.startswith("ok ")]
        lines += ["", "```", *shown[:100], *shown[100:][-100:], "```"]
    return lines


def give_up(why):
    print(f"tests/gpu/run.sh: {why}. Nothing was run.", file=sys.stderr)
    sys.exit(2)


def main():
    parser = argparse.ArgumentParser(prog="tests/gpu/run.sh")
    parser.add_argument("--out", type=Path, default=ROOT / "build/gpu-tests.md")
    parser.add_argument("--only", default="")
    parser.add_argument("--patience", type=float, default=1)
    options = parser.parse_args()
    os.environ["TEST_FULL"] = "1"
    os.environ.update(VIADUCT_REAL_GPU="1", VIADUCT_TEST_REAL_VERBS="1", CMOCKA_MESSAGE_OUTPUT="TAP")
    if not machine.doctor()["gpus"]:
        give_up(f"Viaduct sees no GPU on this machine: {machine.found('GPU driver')}")
    try:
        parts = [p for p in all_parts() if re.search(options.only, f"{p.title} {p.command}")]
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.touch()
    except (re.error, OSError) as why:
        give_up(f"check --only and --out: {why}")
    if not parts:
        give_up(f"no part matches '{options.only}'")
    head = machine.rows()
    for signo in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signo, lambda *_: interrupted.set())
    with ThreadPoolExecutor(AT_ONCE) as pool:
        done = list(pool.map(lambda part: run_part(part, options), parts))
    counts = collections.Counter(result for results, _ in done for _, result, _ in results)
    total = ", ".join(f"{counts[result]} {result}" for result in (PASSED, FAILED, NOT_RUN))
    lines = ["# GPU tests", "", "| | |", "| --- | --- |",
             machine.row("result", f"{total}, in {time.monotonic() - BEGAN:.0f} s"), *head]
    for part, outcome in zip(parts, done):
        lines += section(part, *outcome)
    options.out.write_text("\n".join(lines) + "\n")
    print("\n".join(lines), flush=True)
    print(f"{total}; written to {options.out}", file=sys.stderr)
    sys.exit(1 if counts[FAILED] else 0 if counts[PASSED] else 2)


if __name__ == "__main__":
    main()
