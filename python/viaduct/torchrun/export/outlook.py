"""At a program's first step: whether the export can use the model that the program will save."""
from __future__ import annotations

import gc
import json
import os
import sys
from collections.abc import Collection
from typing import NamedTuple

from .. import channel


class Held(NamedTuple):
    """What the program's process has. models: the names of its classes from transformers."""

    models: Collection[str]
    tokenizer: bool


def lack(formats: Collection[str], has_script: bool, held: Held) -> str:
    """Completes "the export will fail unless". Empty if nothing is missing. No I/O."""
    writes_text = any(name.endswith(("LMHeadModel", "ForCausalLM")) for name in held.models)
    if has_script:      # the trial before the training has called it
        return ""
    if not held.models:
        return ('export.script names a file whose export() returns {"model": MODULE, "eval": '
                "DATA}, because the program has no model of transformers")
    if "gguf" in formats and not (writes_text and held.tokenizer):
        return "the program saves a language model with its tokenizer, which gguf needs"
    if not writes_text and set(formats) != {"huggingface"}:
        return ('export.script names a file whose export() returns {"eval": DATA}, because a '
                f"{min(held.models)} cannot write its own samples")
    return ""


def _held() -> Held:
    kinds = {base for kind in set(map(type, gc.get_objects())) for base in kind.__mro__
             if str(base.__module__).startswith("transformers.")
             } if "transformers" in sys.modules else set()
    return Held([kind.__name__ for kind in kinds if ".models." in kind.__module__
                 and any(base.__name__ == "PreTrainedModel" for base in kind.__mro__)],
                any(kind.__name__ == "PreTrainedTokenizerBase" for kind in kinds))


def tell() -> None:
    """Warns if the export will fail. It is no refusal: a program may convert its model to save."""
    wishes = json.loads(os.environ.get("VIADUCT_LOOP", "{}")).get("torchrun", {}).get("export")
    if wishes and (text := lack(wishes["formats"].split(), wishes["script"], _held())):
        channel.notice("export_will_fail", f"the export will fail unless {text}.")
