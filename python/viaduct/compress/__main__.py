"""For the `viaduct` command, and for steps that run in another Python."""
from __future__ import annotations

import argparse
import contextlib
import json
import sys
from typing import Any

from .. import console
from . import compare
from .needs import ExportError, missing, without_nan


def _answer(given: argparse.Namespace) -> dict[str, Any]:
    if given.verb == "compare":
        return compare(given.candidate, given.champion, given.evaluation, given.max_drop)
    if given.verb == "in-server":
        from . import in_server
        return in_server.measure(json.loads(given.request))
    from . import llm_compressor
    return llm_compressor.serve(json.loads(given.request))


def main() -> int:
    console.guard()
    parser = argparse.ArgumentParser(prog="python -m viaduct.compress")
    verbs = parser.add_subparsers(dest="verb", required=True)
    verbs.add_parser("needs", help="prints what is missing").add_argument("formats")
    verbs.add_parser("llm-compressor").add_argument("request")
    verbs.add_parser("in-server").add_argument("request")
    pair = verbs.add_parser("compare", help="judges one published folder against another")
    for name in ("candidate", "champion", "evaluation"):
        pair.add_argument(name)
    pair.add_argument("--max-drop", type=float, default=0.02)
    given = parser.parse_args()
    if given.verb == "needs":
        for line in missing(given.formats.split(",")):
            console.say(line, sys.stdout)
        return 0
    try:
        with contextlib.redirect_stdout(sys.stderr):
            answer = _answer(given)
    except ExportError as why:
        answer = {"error": str(why)}
    except Exception as why:        # each library has its own classes for a damaged file
        answer = {"error": f"{type(why).__name__}: {why}"}
    console.say(json.dumps(without_nan(answer)), sys.stdout)
    return 1 if "error" in answer else 0


if __name__ == "__main__":
    sys.exit(main())
