"""What gpu.sh starts: measures the parts within their time limits and writes the table.

Each ratio is the median over pairs of measurements that follow each other directly.
"""
import argparse
import collections
import functools
import json
import os
import re
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path
from statistics import mean, median

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/gpu"))
import machine
from run import BEGAN, ROOT, TOTAL_S, execute, interrupted

PROGRAMS = ROOT / "build/release/tests/gpu"
BLOCKS = 1920  # 126 million floats: the size of GPT-2, and far larger than any cache
# GPT-2's own batch of 524,288 tokens. The vocabulary is padded to a multiple of 64.
GPT2 = dict(device="cuda", layers=12, width=768, vocabulary=50304, context=1024, batch=512,
            micro_batch=8, steps=8)
TINY_GPT2 = dict(device="cpu", layers=1, width=64, vocabulary=64, context=8, batch=4,
                 micro_batch=2, steps=3)
GPT2_TARGET = 0.98
TRY_COMPILE_S = 90
LEGEND = ["- The ratio is Viaduct's rate divided by the rate under `against`. Higher is better.",
          "- In the `hidden` rows, it is the share of the staging time that the backward pass "
          "hides: 1 - added time / time alone.",
          "- A target is the minimum for the median ratio. The range covers all measurements."]
# target None: the figure only informs. No ratios: it was not run, and `ours` says why.
Figure = collections.namedtuple("Figure", "name ours against ratios target")


class Failed(Exception):
    """A part could not measure. The text is the output of its program."""


def output_of(words, until):
    output, code = execute(words, until - time.monotonic())
    if code != 0:
        why = "out of time; try --only and --patience" if code is None else f"exit code {code}"
        raise Failed(f"{output}\n{words[0]}: {why}")
    return output


def records(output):
    found = [json.loads(line) for line in output.splitlines() if line.startswith('{"')]
    if not found:
        raise Failed(f"{output}\nthe program printed no result")
    return found


def records_of_run(program, until, on_gpu=True, **keys):
    """Runs the program as the only worker of a run. keys: of the spec."""
    job = {"viaduct": "v1", "name": "bench", "worker": {"program": str(program)},
           "sites": [{"name": "a", "via": "local", "ranks": 1, "gpus": int(on_gpu)}],
           "checkpoint": {"every": "100000 steps"}, "export": None, **keys}
    with tempfile.TemporaryDirectory(prefix="bench-gpu-") as folder:
        spec, logs = Path(folder, "job.yaml"), Path(folder, "run/log")
        spec.write_text(json.dumps(job))
        output_of([os.environ["VIADUCT_PROGRAM"], "run", spec, "--dir", logs.parent], until)
        log = "".join(path.read_text(errors="replace") for path in sorted(logs.glob("worker-*")))
        if "train" in keys and "over nccl" not in log:
            raise Failed(f"{log}\nthe worker did not keep its gradients on the GPU")
        return records((logs / "worker-a-0.out").read_text(errors="replace"))


def compared(name, pairs, unit, peer, target):
    """pairs: (our rate, the peer's rate)"""
    ours, theirs = (median(column) for column in zip(*pairs))
    return Figure(name, f"{ours:,.1f} {unit}", f"{peer}: {theirs:,.1f} {unit}",
                  [a / b for a, b in pairs], target)


def kernels(until, _rehearsal):
    pairs = collections.defaultdict(list)
    for r in records(output_of([PROGRAMS / "kernels_bench"], until)):
        pairs[r["kernel"]].append((r["rate"] / 1e9, r["copy_rate"] / 1e9))
    return [compared(name, pairs[name], "GB/s", "device copy", 0.85) for name in pairs]


def hidden(name, found):
    added = [(1e3 * (r["both_s"] - r["backward_s"]), 1e3 * r["staging_s"]) for r in found]
    exposed = compared(name, added, "ms", "alone", 0.8)
    return exposed._replace(ours=f"adds {exposed.ours}", ratios=[1 - x for x in exposed.ratios])


def staging(until, _rehearsal):
    # A shard on the GPU would need no staging. The first step warms up.
    os.environ["VIADUCT_GPU_OPTIMIZER"] = "off"
    found = records_of_run(PROGRAMS / "staging_bench", until,
                           train={"steps": 12, "batch": 1, "lanes": 1})[1:]
    rates = [(r["bytes"] / r["staging_s"] / 1e9, r["bytes"] / r["copy_s"] / 1e9) for r in found]
    return [compared("staging", rates, "GB/s", "pinned copy", 0.9),
            hidden("staging hidden behind the backward pass", found)]


def cnn(until, rehearsal):
    os.environ["BENCH_REHEARSAL"] = str(int(rehearsal))
    r = records(output_of(["bash", "bench/train.sh", "cuda:0"], until))[-1]
    pair = r["ours_samples_per_second"], r["peer_samples_per_second"]
    figure = compared("cnn of the demo", [pair], "samples/s", "PyTorch with CUDA graphs", 1.0)
    return [figure._replace(ratios=[r["ratio_min"], r["ratio"], r["ratio_max"]])]


def why_no_compile(until, rehearsal):
    """Returns "" if torch.compile works.

    Its backend Inductor needs Triton, which builds a Python module with a C compiler at its first
    use. A trial also finds missing headers of Python, a missing Triton and a GPU that is too old.
    """
    names = [os.environ["CC"]] if "CC" in os.environ else ["gcc", "clang"]  # as Triton searches
    if not any(map(shutil.which, names)):
        return f"Triton needs a C compiler, and there is no {' or '.join(names)}"
    os.environ["BENCH_GPT2"] = json.dumps(TINY_GPT2 if rehearsal else GPT2)
    output, code = execute([sys.executable, ROOT / "bench/gpt2.py", "--try-compile"],
                           until - time.monotonic())
    if code is None:
        return "a trial of torch.compile ran out of time; try --only and --patience"
    lines = output.strip().splitlines() or [f"exit code {code}"]
    # The first error is the cause, such as the compiler's. PyTorch ends with general advice.
    cause = next((line for line in lines if re.search(r"[Ee]rror: |Missing: ", line)), lines[-1])
    return f"a trial failed: {cause[-200:]}" if code else ""


def gpt2(until, rehearsal, no_compile):
    """no_compile: why both sides must run in eager mode. No other backend fuses kernels."""
    size, script = TINY_GPT2 if rehearsal else GPT2, ROOT / "bench/gpt2.py"
    # Eager mode keeps several copies of the logits in fp32, which may not fit into 16 GB.
    size = dict(size, compile=not no_compile,
                micro_batch=size["micro_batch"] // (2 if no_compile else 1))
    os.environ["BENCH_GPT2"] = json.dumps(size)

    def rate(in_run):
        found = (records_of_run(script, until, not rehearsal, parallel="script")
                 if in_run else records(output_of([sys.executable, script], until)))
        return size["batch"] * size["context"] / mean(found[-1]["step_s"][-3:])

    # The first process fills the compiler's cache. A slow GPU has time for only one pair.
    pairs = []
    for order in ((False, True), (True, False), (False, True)):
        began = time.monotonic()
        rates = {in_run: rate(in_run) for in_run in order}
        pairs.append((rates[True], rates[False]))
        if rehearsal or until - time.monotonic() < 1.3 * (time.monotonic() - began):
            break
    # Eager steps are slower, so Viaduct's share of them is smaller. They cannot show the target.
    mode, target = ("eager", None) if no_compile else ("compiled", GPT2_TARGET)
    figures = [compared(f"GPT-2 124M, {mode}, no checkpoints", pairs, "tokens/s", "without Viaduct",
                        target)]
    if no_compile:
        figures.append(Figure("GPT-2 124M, compiled", no_compile, "", [], GPT2_TARGET))
    return figures


# name: (function, time limit in seconds, needs PyTorch). The last part gets all remaining time.
PARTS = {"kernels": (kernels, 60, False), "staging": (staging, 90, False),
         "cnn": (cnn, 120, True), "gpt2": (gpt2, TOTAL_S, True)}


def row_of(f, rehearsal):
    if not f.ratios:
        return machine.row(f.name, *[""] * 3, f"{f.target:.2f}", f"not run: {f.ours}")
    ratio = median(f.ratios)
    spread = f"{ratio:.3f} ({min(f.ratios):.3f} to {max(f.ratios):.3f})"
    if f.target is None:
        return machine.row(f.name, f.ours, f.against, spread, "", "no target")
    result = "rehearsed" if rehearsal else "reached" if ratio >= f.target else "MISSED"
    return machine.row(f.name, f.ours, f.against, spread, f"{f.target:.2f}", result)


def measure(options):
    """Returns the rows of the table, the lines about failures, and the number of figures."""
    rows, failures, count = [], [], 0
    version, sees_gpu = machine.pytorch()
    has_pytorch, no_compile = version if options.rehearsal else sees_gpu, ""
    if has_pytorch and "gpt2" in options.only:  # first, so that the user need not wait to learn it
        no_compile = why_no_compile(time.monotonic() + TRY_COMPILE_S * options.patience,
                                    options.rehearsal)
    if no_compile:
        print(f"GPT-2 will run without torch.compile: {no_compile}", file=sys.stderr, flush=True)
    for name in options.only:
        part, seconds, needs_pytorch = PARTS[name]
        if part is gpt2:
            part = functools.partial(gpt2, no_compile=no_compile)
        now = time.monotonic()
        until = min(now + seconds * options.patience, BEGAN + TOTAL_S * options.patience)
        if needs_pytorch and not has_pytorch:
            rows.append(machine.row(name, *[""] * 4, "not run: no PyTorch for GPUs; see --python"))
            continue
        print(f"{now - BEGAN:4.0f} s  {name}", file=sys.stderr, flush=True)
        try:
            figures = part(until, options.rehearsal)
        except (Failed, OSError, ValueError) as why:
            rows.append(machine.row(name, *[""] * 4, "failed"))
            failures += ["", f"## {name} failed", "", "```", *str(why).splitlines()[-80:], "```"]
        else:
            rows += [row_of(figure, options.rehearsal) for figure in figures]
            count += len(figures)
    return rows, failures, count


def checked_options():
    parser = argparse.ArgumentParser(prog="bench/gpu.sh")
    parser.add_argument("--out", type=Path, default=ROOT / "build/gpu-bench.md")
    parser.add_argument("--only", type=lambda text: text.split(","), default=list(PARTS))
    parser.add_argument("--patience", type=float, default=1)
    parser.add_argument("--rehearsal", action="store_true")
    options = parser.parse_args()
    if not set(options.only) <= set(PARTS):
        parser.error(f"--only takes some of {','.join(PARTS)}")
    if not machine.doctor()["gpus"]:
        parser.exit(2, f"{parser.prog}: Viaduct sees no GPU: {machine.found('GPU driver')}\n")
    if not (PROGRAMS / "kernels_bench").exists():
        parser.exit(2, f"{parser.prog}: the programs are not built; run `make gpu-programs`\n")
    try:
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.touch()
    except OSError as why:
        parser.error(f"cannot write --out: {why}")
    return options


def main():
    options = checked_options()
    os.environ.pop("VIADUCT_DEVICE", None)
    os.environ.update(BENCH_BLOCKS=str(2 if options.rehearsal else BLOCKS),
                      PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    head = machine.rows()
    for signo in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signo, lambda *_: interrupted.set())
    rows, failures, count = measure(options)
    title = "Rehearsal: these figures mean nothing" if options.rehearsal else "GPU benchmarks"
    text = "\n".join([
        f"# {title}", "", "| | |", "| --- | --- |", *head,
        machine.row("duration", f"{time.monotonic() - BEGAN:.0f} s"), "",
        machine.row("figure", "Viaduct", "against", "ratio (range)", "target", "result"),
        machine.row(*["---"] * 6), *rows, "", *LEGEND, *failures, ""])
    options.out.write_text(text)
    print(text, flush=True)
    print(f"written to {options.out}", file=sys.stderr)
    sys.exit(1 if failures else 0 if count else 2)


if __name__ == "__main__":
    main()
