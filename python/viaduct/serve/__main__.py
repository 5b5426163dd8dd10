"""For the `viaduct` command: cli/models/models_python.c has the other side."""
from __future__ import annotations

import argparse
import json
import math
import signal
import sys
import tempfile
from pathlib import Path

from .. import console
from . import canary, checks, deploy, supervisor
from .errors import FAILED, USAGE, ServeError
from .judge import Verdict
from .settings import Settings
from .versions import Registry, Version

INTERRUPTED = 130


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="viaduct models")
    for name in ("verb", "program", "registry", "model"):
        parser.add_argument(f"--{name}", required=True)
    for name in ("server", "out", "settings", "changes", "force"):
        parser.add_argument(f"--{name}")
    for name, default in (("share", 10), ("watch", 60), ("timeout", checks.LOAD_S),
                          ("max-drop", 0.02), ("max-slowdown", 2), ("replay-every", 600),
                          ("sync-every", 30)):
        parser.add_argument(f"--{name}", type=float, default=default)
    parser.add_argument("--version", type=int, default=0)
    parser.add_argument("--listen", default="127.0.0.1:8000")
    return parser.parse_args()


def _settings(given: argparse.Namespace, version: Version) -> Settings:
    if given.settings:
        return Settings().changed(json.loads(given.settings))
    return version.settings.changed(json.loads(given.changes or "{}"))


def _serve(registry: Registry, given: argparse.Namespace) -> None:
    if not (1 <= given.timeout < math.inf and 0 <= given.replay_every < math.inf):
        raise ServeError("--timeout takes seconds from 1, and --replay-every from 0", USAGE)
    if not 0 <= given.sync_every <= 1e6:
        raise ServeError("--sync-every takes seconds from 0 to 1000000", USAGE)
    options = supervisor.Options(given.listen, given.timeout, given.replay_every,
                                 lambda version: _settings(given, version), given.sync_every)
    with tempfile.TemporaryDirectory(prefix="viaduct-serve-") as work:
        running = supervisor.Supervisor(registry, options, Path(work))
        supervisor.say(f"the logs of the servers are in {work}")
        try:
            running.run()
        except KeyboardInterrupt:
            supervisor.say("stopping")
        finally:
            running.close()


def _ask(registry: Registry, given: argparse.Namespace) -> Verdict:
    if given.verb == "loaded":
        return checks.loaded(registry, given.version, given.server, given.timeout)
    if given.verb == "limits":
        return checks.limits(registry.read().version(given.version), given.timeout)
    return canary.try_out(registry, given.version, canary.Options(
        given.share, given.watch, given.max_drop, given.max_slowdown, given.timeout,
        bool(given.force)))


def _interrupt_once(*_: object) -> None:
    """A terminal and the parent may both send a signal. The second must not end the clean-up."""
    for signo in signal.SIGINT, signal.SIGTERM:
        signal.signal(signo, signal.SIG_IGN)
    raise KeyboardInterrupt


def main() -> int:
    console.guard()
    given = _parse()
    registry = Registry(given.program, Path(given.registry).resolve(), given.model)
    is_command = given.verb in ("serve", "deploy")      # otherwise the command reads the last line
    for signo in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        if signal.getsignal(signo) is not signal.SIG_IGN:
            signal.signal(signo, _interrupt_once)
    try:
        if given.verb == "serve":
            _serve(registry, given)
        elif given.verb == "deploy":
            version = registry.read().version(given.version)
            deploy.write(version, _settings(given, version), Path(given.out))
        else:
            verdict = _ask(registry, given)
            console.say(" ".join([verdict.outcome, *verdict.text.split()]), sys.stdout)
    except (ServeError, OSError) as why:
        code = why.code if isinstance(why, ServeError) else FAILED
        if is_command:
            supervisor.say(str(why))
        else:
            console.say(" ".join(["error", str(code), *str(why).split()]), sys.stdout)
        return code
    except KeyboardInterrupt:
        return INTERRUPTED
    return 0


if __name__ == "__main__":
    sys.exit(main())
