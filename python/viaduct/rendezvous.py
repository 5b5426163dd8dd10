"""Prepares torch.distributed in a rank of a script with its own loop, when the package is imported.

PyTorch's own store listens on all addresses of the host. So rank 0 starts it here, on loopback if
the site has one node. init_process_group() finds the running server by its port, and shares it.
"""
from __future__ import annotations

import errno
import functools
import os
import resource
import socket
import time

import torch.distributed as dist

LOOPBACK = "127.0.0.1"
WAIT_S = 2.0
LOOK_S = 0.005
FEW_RANKS, FILES_PER_RANK = 64, 16
_store: dist.Store | None = None


def _listen(host: str, port: int) -> socket.socket:
    """create_server sets SO_REUSEADDR, which the launcher's reservation of the port admits."""
    if host != LOOPBACK and socket.has_dualstack_ipv6():
        return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True,
                                    backlog=socket.SOMAXCONN)
    return socket.create_server((host if host == LOOPBACK else "", port), backlog=socket.SOMAXCONN)


def _serve(host: str, port: int) -> dist.Store | None:
    """None in a process that the rank has started: there the store runs already."""
    try:
        listener = _listen(host, port)
    except OSError as why:
        if why.errno != errno.EADDRINUSE:
            raise
        return None
    port = listener.getsockname()[1]
    os.environ["MASTER_PORT"] = str(port)  # a process that is alone is told port 0
    store = functools.partial(dist.TCPStore, LOOPBACK, port, is_master=True, wait_for_workers=False,
                              multi_tenant=True, master_listen_fd=listener.detach())
    try:
        return store()
    except NotImplementedError:  # in PyTorch 2.4, only the earlier server takes an open socket
        os.environ["USE_LIBUV"] = "0"
        return store(use_libuv=False)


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
    """Reads the variables of launch/torchrun.c."""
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
