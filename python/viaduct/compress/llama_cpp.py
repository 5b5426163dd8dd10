"""GGUF through llama.cpp: its converter, its quantizer, and its perplexity as the gate's metric.

llama-perplexity cuts the evaluation's text into windows as long as a sample, at most 512 tokens,
and scores the second half of each window.
"""
from __future__ import annotations

import functools
import json
import os
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import torch

from .batches import Model
from .evaluation import Text
from .importance import MATRIX_FILE
from .layers import Layers
from .needs import CONVERTER, ExportError, llama
from .progress import run_tool, say
from .scores import IGNORED, Metric, Question, Scores, evaluate
from .search import Way
from .speed import speed

# In the order of `auto`: the likely one, the smallest, then those between.
BITS = {"Q8_0": 8.5, "Q4_K_M": 4.9, "Q5_K_M": 5.7, "Q6_K": 6.6}
SLOW_BUILD = "llama.cpp without AVX2"
SAME_TOKENS = 0.95      # two tokenizers of one model differ in rare characters only
PERPLEXITY_TRIES = 5    # it can end before its logging thread has written the last lines


def convert(source: Path, out: Path) -> None:
    """From a merged folder, with 16 bits."""
    out.parent.mkdir(parents=True, exist_ok=True)
    config = json.loads((source / "config.json").read_bytes())
    kind = "bf16" if "bfloat16" in (config.get("dtype"), config.get("torch_dtype")) else "f16"
    run_tool(CONVERTER, [sys.executable, llama(CONVERTER), str(source), "--outfile", str(out),
                         "--outtype", kind])


def _float_options(source: Path, modules: Sequence[str], layers: Layers) -> list[str]:
    """GGUF has its own names for tensors. The converter's package translates them."""
    sys.path.insert(0, str(Path(llama(CONVERTER)).resolve().with_name("gguf-py")))
    try:
        import gguf
    finally:
        del sys.path[0]
    layers.check(modules)
    reader = gguf.GGUFReader(source)
    family = reader.get_field("general.architecture").contents()
    names = gguf.get_tensor_name_map({v: k for k, v in gguf.MODEL_ARCH_NAMES.items()}[family],
                                     reader.get_field(f"{family}.block_count").contents())
    floats = {names.get_name(module) for module in modules if layers.stays_float([module])}
    if not any(tensor.name == "output.weight" for tensor in reader.tensors):      # a tied head
        floats |= {"output", "token_embd"} if floats & {"output", "token_embd"} else set()
    own = {"output": "--output-tensor-type", "token_embd": "--token-embedding-type"}
    return [word for name in sorted(floats - {None})
            for word in ((own[name], "f16") if name in own
                         else ("--tensor-type", f"^{re.escape(name)}\\.weight$=f16"))]


def ways(source: Path, scheme: str | None, bits: int, modules: Sequence[str],
         layers: Layers, importance: Callable[[], bool] = lambda: False) -> Iterator[Way]:
    """source: the converted file. scheme None: no quantization. modules: those with weights.

    importance: writes MATRIX_FILE beside the source, and returns whether it could.
    """
    if scheme is None:
        yield Way("float", 16, lambda folder: os.rename(source, folder / "model.gguf"))
        return
    options = _float_options(source, modules, layers) if layers else []
    has_matrix, unfinished = functools.cache(importance), set()

    def write(kind: str, more: Sequence[str], folder: Path) -> None:
        unfinished.add(kind)
        run_tool("llama-quantize", [
            llama("llama-quantize"), *options, *more, os.path.abspath(source),
            os.path.abspath(folder / "model.gguf"), kind, str(torch.get_num_threads())],
            folder=source.parent)
        unfinished.remove(kind)

    for kind in BITS if scheme == "auto" and not bits else ["Q4_K_M" if bits == 4 else "Q8_0"]:
        if kind != "Q8_0" and has_matrix():     # Q8_0 ignores it
            yield Way(f"{kind} with importance matrix", BITS[kind],
                      functools.partial(write, kind, ["--imatrix", MATRIX_FILE]))
            if kind not in unfinished:
                continue
            say(f"gguf: trying {kind} without the importance matrix")
        yield Way(kind, BITS[kind], functools.partial(write, kind, []))


def wastes_avx2(log: str, cpu_info: str) -> bool:
    """Whether the program that wrote this log was built without instructions that the CPU has."""
    told = re.search(r"system_info:.*CPU :.*", log)
    return told is not None and "AVX2 = 1" not in told[0] and "avx2" in cpu_info.split()


class Windows:
    """A text as llama-perplexity cuts it: windows of tokens, whose second half is scored.

    Another model is scored on exactly these tokens, so that the gate can pair the two.
    """

    def __init__(self, path: Path, text: Text | None) -> None:
        if text is None:
            raise ExportError("llama.cpp is judged on text, so GGUF needs the model's tokenizer: "
                              "run.export(tokenizer=tokenizer)")
        listed = run_tool("llama-tokenize", [llama("llama-tokenize"), "-m", str(path), "-f",
                                             str(text.path), "--ids", "--no-escape",
                                             "--no-parse-special", "--log-disable"])
        self.path, self.text, self.engine = path, text, "llama.cpp"
        self.tokens = json.loads(listed[listed.rindex("["):])
        shared = sum((Counter(self.tokens) & Counter(text.tokens)).values())
        if shared + 1 < SAME_TOKENS * max(len(self.tokens), len(text.tokens)):
            raise ExportError(f"the tokenizer of {path.name} is not that of the evaluation: only "
                              f"{shared} of {len(text.tokens)} tokens are the same")
        if text.window < 4 or len(self.tokens) < 2 * text.window:
            raise ExportError(f"the evaluation has {len(self.tokens)} tokens of text, and "
                              f"llama.cpp needs {2 * max(text.window, 4)}; give more samples")

    def _notice_slow_build(self, log: str) -> None:
        if self.engine != SLOW_BUILD and wastes_avx2(log, Path("/proc/cpuinfo").read_text()):
            self.engine = SLOW_BUILD
            say("this llama.cpp was built without AVX2, which makes it several times slower. In "
                "$VIADUCT_LLAMA_CPP, run: cmake -B build && cmake --build build -j")

    def speed_of(self, path: Path) -> dict[str, Any] | None:
        """Of generating a token on one thread. The file is no worse if llama-bench is missing."""
        try:
            (told,) = json.loads(run_tool("llama-bench", [
                llama("llama-bench"), "-m", str(path), "-p", "0", "-n", "8", "-r", "3", "-t", "1",
                "-ngl", "0", "-o", "json"]))
            return speed(self.engine, "token", 1e3 / sorted(told["samples_ts"])[1])
        except (ExportError, ValueError, LookupError, ZeroDivisionError) as why:
            say(f"the speed of {path.name} is not measured: {why}")
            return None

    def _mean_losses(self, path: Path, count: int) -> list[str]:
        window = str(self.text.window)
        table = run_tool("llama-perplexity", [
            llama("llama-perplexity"), "-m", str(path), "-f", str(self.text.path), "-c", window,
            "-b", window, "--no-escape", "--ppl-output-type", "1", "--no-warmup",
            "--chunks", str(count), "-t", str(torch.get_num_threads())],
            read_log=self._notice_slow_build)
        # A line for each window: its start, then perplexity, mean loss and error up to its end.
        return re.findall(r"(?m)(?:^|\s)\d+ +\S+ +(-?(?:\d+\.\d{6}|nan|inf)) +\S+$", table)

    def score_file(self, path: Path) -> Scores:
        count = len(self.tokens) // self.text.window
        for _ in range(PERPLEXITY_TRIES):
            rows = self._mean_losses(path, count)
            if len(rows) == count:
                break
        else:
            raise ExportError(f"llama-perplexity reported {len(rows)} of {count} windows")
        sums = torch.tensor([0.0] + [float(mean) * (i + 1) for i, mean in enumerate(rows)],
                            dtype=torch.float64)
        return Scores("perplexity", -sums.diff(), float(rows[-1]))

    def score_model(self, model: Model, names: Sequence[str], what: str) -> Scores:
        """names: of the model's inputs; the first has the tokens."""
        window = self.text.window
        rows = torch.tensor(self.tokens[:len(self.tokens) // window * window]).reshape(-1, window)
        if self.tokens[0] == self.text.bos:     # the text has none, so llama.cpp adds them
            rows[:, 0] = self.tokens[0]
        others = {"attention_mask": torch.ones_like(rows[:1]),
                  "position_ids": torch.arange(window)[None]}
        if len(set(names) - set(others)) != 1:
            raise ExportError(f"a model with the inputs {list(names)} cannot be compared with GGUF")
        targets = rows.clone()
        targets[:, :window // 2 + 1] = IGNORED
        questions = [Question(tuple(others.get(name, row) for name in names), target)
                     for row, target in zip(rows.split(1), targets.split(1))]
        return evaluate(model, questions, Metric("perplexity", shifted=True),
                        f"{what} on plain text")
