"""Prepares torch.distributed in a rank of a script with its own loop, when the package is imported.

PyTorch's own store listens on all addresses of the host. So at a site of one node, rank 0 starts
it here, on loopback. init_process_group() finds the running server by its port, and shares it.
"""
from __future__ import annotations

import errno
import os
import socket

import torch.distributed as dist

LOOPBACK = "127.0.0.1"
_store: dist.Store | None = None


def _listen(port: int) -> socket.socket | None:
    """None if the store runs already: in this process, or in the rank that started it."""
    try:
        # Sets SO_REUSEADDR, which the launcher's reservation of the port admits.
        return socket.create_server((LOOPBACK, port), backlog=socket.SOMAXCONN)
    except OSError as why:
        if why.errno != errno.EADDRINUSE:
            raise
        return None


def prepare() -> None:
    """Reads the variables of launch/torchrun.c."""
    global _store
    if not dist.is_available() or dist.is_initialized():
        return
    if os.environ.get("VIADUCT_HOST_INDEX"):
        from .hosts import choose_interface
        choose_interface()
    if os.environ.get("RANK") != "0" or os.environ.get("MASTER_ADDR") != LOOPBACK:
        return
    listener = _listen(int(os.environ["MASTER_PORT"]))
    if listener is None:
        return
    port = listener.getsockname()[1]
    os.environ["MASTER_PORT"] = str(port)  # a process that is alone is told port 0
    _store = dist.TCPStore(LOOPBACK, port, is_master=True, wait_for_workers=False,
                           multi_tenant=True, master_listen_fd=listener.detach())
