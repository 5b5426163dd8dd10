"""Prepares torch.distributed in a rank of a script with its own loop, when the package is imported.

Rank 0 starts the site's store here. init_process_group() finds the running server by its port,
and shares it.
"""
from __future__ import annotations

import errno
import functools
import os
import resource
import socket
import time

import torch.distributed as dist

from . import listening
from .listening import LOOPBACK

WAIT_S = 2.0
LOOK_S = 0.005
FEW_RANKS, FILES_PER_RANK = 64, 16
_store: dist.Store | None = None


def _listen(host: str, port: int) -> tuple[socket.socket, str]:
    """Returns the socket, and the address at which this node reaches it."""
    try:
        listener = listening.listen_at(host, port)
        return listener, listener.getsockname()[0]
    except ValueError:
        pass
    except OSError as why:      # no route leads to that address
        if why.errno == errno.EADDRINUSE:
            raise
    has_both = socket.has_dualstack_ipv6()
    return socket.create_server(("", port), family=socket.AF_INET6 if has_both else socket.AF_INET,
                                dualstack_ipv6=has_both, backlog=socket.SOMAXCONN), LOOPBACK


def _serve(host: str, port: int) -> dist.Store | None:
    """None in a process that the rank has started: there the store runs already."""
    try:
        listener, host = _listen(host, port)
    except OSError as why:
        if why.errno != errno.EADDRINUSE:
            raise
        return None
    os.environ["MASTER_PORT"] = str(listener.getsockname()[1])  # a lone process is told port 0
    return listening.serve(functools.partial(
        dist.TCPStore, host, is_master=True, wait_for_workers=False, multi_tenant=True), listener)


def _wait_for_store(host: str, port: int) -> None:
    """After a refused connection PyTorch sleeps for half a second, longer than a restart takes."""
    until = time.monotonic() + WAIT_S
    while time.monotonic() < until:
        try:
            socket.create_connection((host, port), timeout=WAIT_S).close()
        except ConnectionRefusedError:
            time.sleep(LOOK_S)
        except OSError:
            return  # init_process_group() reports it
        else:
            return


def _allow_files(ranks: int) -> None:
    """A rank has connections to each other one: of the store, and of each process group."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if ranks > FEW_RANKS and soft < FILES_PER_RANK * ranks:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(FILES_PER_RANK * ranks, hard), hard))


def prepare() -> None:
    """Reads the variables of jobs/launch/torchrun.c."""
    global _store
    if "MASTER_PORT" not in os.environ or not dist.is_available() or dist.is_initialized():
        return
    host, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    _allow_files(int(os.environ.get("WORLD_SIZE", 1)))
    if os.environ.get("VIADUCT_HOST_INDEX"):
        from .hosts import choose_interface
        choose_interface()
    if os.environ.get("RANK") == "0":
        _store = _serve(host, port)
    else:
        _wait_for_store(host, port)
