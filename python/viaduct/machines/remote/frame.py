"""Calls one function of a script on the machine, and prints its answer for ssh.py."""
from __future__ import annotations

import json
import os
import traceback
from typing import Any, Callable


def serve(function: Callable[..., Any], request: str, mark: str) -> None:
    def send(**answer: Any) -> None:
        print(f"\n{mark}{json.dumps(answer)}", flush=True)

    os.umask(0o022)
    try:
        send(result=function(lambda text: send(say=text), **json.loads(request)))
    except (OSError, RuntimeError) as why:
        send(error=str(why))
    except Exception:
        send(error=" ".join(traceback.format_exc().split())[-700:])
