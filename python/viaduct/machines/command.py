"""The calls of machines_relay.c: PROGRAM start|resume RUN, and PROGRAM check|plan ANSWER."""
from __future__ import annotations

import json
import os
import sys
from pathlib import Path

from .. import console
from . import questions, relay
from .records import Given, Start


def main() -> int:
    console.guard()
    program, verb, path = Path(sys.argv[1]), sys.argv[2], sys.argv[3]
    question = os.environ.pop("VIADUCT_QUESTION", "")
    sys.path[:] = map(os.path.abspath, sys.path)        # the relay changes its folder
    if verb in ("start", "resume"):
        return relay.start(path, program, forgives=verb == "resume")
    asked = json.loads(question)
    sites = {name: Given(id="", **given) for name, given in asked["given"].items()
             if asked["site"] in (None, name)}
    ask = questions.check if verb == "check" else questions.plan
    answer = json.dumps(ask(program, Start(id="", **asked["start"]), sites), ensure_ascii=False)
    Path(path).write_text(answer, encoding="utf-8", errors="replace")
    return 0
