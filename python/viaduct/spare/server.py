"""The spare process: imports PyTorch once, and forks a process whenever the agent needs a rank.

run/agent/spare.c starts it with the number of a socket and the script's command line. It answers in
lines: `ready MODULES`, `forked PID`, or `fresh REASON` if ranks need a fresh interpreter.

With `parallel: script` the spare starts with torchrun's variables of the node's first rank. So its
imports may read what all ranks of the node share, such as `WORLD_SIZE`. Each fork gets its own rank
and the port of its incarnation.

Each risk to a fork has a measure:

- The script prepares the import of torch. The spare reads the script. Only constants and known
  imports may precede `import torch` (`spare/script.py`).
- The order of imports matters. The spare runs the script's own statements, up to the first other
  one.
- An import opens a GPU or a file, starts a thread, or draws random numbers. The spare checks after
  each statement (`spare/preload.py`). It starts again and stops before that statement. The thread
  of pyarrow's allocator does not count, because jemalloc supports forks.
- An import reads a variable of the worker. Lookups in `os.environ` are recorded, and each fork
  compares them.
- Thread pools count cores during the import. The spare runs on the first worker's cores. A fork
  needs as many. Variables that make OpenMP bind threads rule out forks.
- Forks share their random numbers. Each fork seeds the generators of Python, NumPy and PyTorch from
  the system, and each `random.Random` that an import has made without a seed.
- The script is edited during the run. Each fork reads it again, and compares its imports.
- Code of the user runs before the script. A `sitecustomize` module other than Viaduct's, or a
  wrapper script as `python3`, rules out forks.
"""
from __future__ import annotations

import gc
import os
import signal
import socket
import sys

from . import own_code
from .orders import inheritable
from .preload import Preloaded, UnfitImport, check_interpreter, check_not_hidden, preload
from .rank import Rank, parse_order, show_command
from .script import COMPILER, LIBRARIES, Unfit, imports_of, variables_named

# A terminal or Slurm sends these to all processes of a run. The spare ends with its agent.
BLOCKED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
ENTRY = "import sys; sys.path[:] = filter(None, sys.path); from viaduct.spare import main; main({})"


def _say(agent: socket.socket, line: str) -> None:
    agent.sendall(os.fsencode(line.replace("\n", " ") + "\n"))


def _prepare(agent: socket.socket, command: list[str], limit: int | None) -> Preloaded:
    """Runs the script's first imports, at most `limit` statements."""
    check_interpreter()
    folder = os.path.dirname(os.path.realpath(command[0]))
    if not getattr(sys.flags, "safe_path", False):
        check_not_hidden(set(sys.modules), folder)
        sys.path.insert(0, folder)
    sys.argv[:] = command
    imports, environment = imports_of(command[0]), dict(os.environ)
    inherited = inheritable()
    gc.disable()  # imports make little garbage
    try:
        done = preload(imports, len(imports.statements) if limit is None else limit,
                       variables_named(command[0]))
    except UnfitImport as why:
        if why.index < imports.required:
            raise
        # An import cannot be undone, so a new process stops before it.
        for fd in inheritable() - inherited:
            os.set_inheritable(fd, False)
        agent.set_inheritable(True)
        os.execve(sys.executable, [sys.executable, "-c", ENTRY.format(why.index),
                                   str(agent.fileno()), *command], environment)
    if os.environ.get("TORCHELASTIC_RUN_ID"):
        own_code.read_loop()
        if COMPILER in sys.modules:  # which has imported the libraries that the loop needs
            own_code.import_loop()
    gc.freeze()  # a collection would write to these objects, and so copy their pages in each rank
    gc.enable()
    return done


def _fork_orphan() -> int:
    """Like os.fork, but the new process becomes a child of the agent, which is a subreaper."""
    answer, answering = os.pipe()
    parent = os.fork()
    if parent == 0:
        pid = -1
        try:
            pid = os.fork()
            if pid:
                os.write(answering, b"%d" % pid)
        finally:
            if pid:
                os._exit(0)
    else:
        os.waitpid(parent, 0)
    os.close(answering)
    with open(answer, "rb", buffering=0) as file:
        return int(file.read(32) or -1) if parent else 0


def _serve(agent: socket.socket) -> bytes:
    """Returns only in a fork, with what the agent sent to it."""
    while True:
        _, sockets, _, _ = socket.recv_fds(agent, 1, 1)
        if not sockets:
            os._exit(0)
        with open(sockets[0], "rb") as orders:
            pid = _fork_orphan()
            if pid == 0:
                agent.close()
                return orders.read()
        _say(agent, f"forked {pid}" if pid > 0 else "fresh the spare process cannot fork")


def main(limit: int | None = None) -> None:
    """Returns only in a rank, when its script has ended."""
    signal.pthread_sigmask(signal.SIG_BLOCK, BLOCKED)
    agent, command = socket.socket(fileno=int(sys.argv[1])), sys.argv[2:]
    agent.set_inheritable(False)
    show_command([sys.executable, "viaduct.spare"])  # `pkill -f train.py` is for the ranks
    try:
        preloaded = _prepare(agent, command, limit)
    except (Unfit, OSError) as why:
        _say(agent, f"fresh {why}")
        os._exit(0)
    loaded = [n for n in (*LIBRARIES, COMPILER) if n in sys.modules and n != "viaduct"]
    _say(agent, f"ready {', '.join(loaded)}")
    order = parse_order(_serve(agent))
    if order is None:
        os._exit(0)
    Rank(preloaded, command, order).run()
