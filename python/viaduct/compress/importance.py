"""llama.cpp's importance matrix: which weights matter for the training text.

The quantizer rounds those more carefully. The tensors keep their types and sizes.
"""
from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import torch

from .evaluation import WINDOW, plain_text
from .needs import IMATRIX, ExportError, llama
from .progress import run_tool, say

MOST_TOKENS, LEAST_TOKENS = 8192, 128
# llama.cpp writes both names into the model, so they have no folder.
MATRIX_FILE, TEXT_FILE = "imatrix.gguf", "training.txt"
Rows = Callable[[], Iterable[torch.Tensor]]


def _text(samples: Rows, tokenizer: Any) -> tuple[str, int]:
    """With the length of a window. The tool needs two, and may count the tokens differently."""
    rows, left = [], MOST_TOKENS
    try:
        for row in samples():
            rows.append(row.tolist()[:MOST_TOKENS])
            left -= len(tokenizer(plain_text(rows[-1:], tokenizer), verbose=False)["input_ids"])
            if left <= 0:
                break
    except Exception as why:        # the training data may be gone by now
        raise ExportError(f"the training data cannot be read ({type(why).__name__}: "
                          f"{why})") from None
    text = plain_text(rows, tokenizer)
    count = len(tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"])
    if count < LEAST_TOKENS:
        raise ExportError(f"the training samples have {count} tokens, and it needs {LEAST_TOKENS}")
    return text, min(WINDOW, max(map(len, rows)), count // 3)


def measure(source: Path, samples: Rows, tokenizer: Any) -> bool:
    """Writes MATRIX_FILE beside the converted file, or says why it cannot.

    samples: gives the token ids of each training sample.
    """
    try:
        program = llama(IMATRIX)
        text, window = _text(samples, tokenizer)
        say("gguf: measuring the importance of the weights on training samples")
        source.with_name(TEXT_FILE).write_bytes(text.encode())
        run_tool(IMATRIX, [program, "-m", os.path.abspath(source), "-f", TEXT_FILE, "-o",
                           MATRIX_FILE, "-c", str(window), "-b", str(window), "--no-ppl",
                           "--no-escape", "-t", str(torch.get_num_threads())], folder=source.parent)
    except ExportError as why:
        say(f"gguf: no importance matrix, so types below 8 bits lose more quality: {why}")
        return False
    return True
