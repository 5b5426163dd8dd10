"""Lets a TCPStore listen only on the site's own address. PyTorch would take all of the host's."""
from __future__ import annotations

import contextlib
import errno
import functools
import ipaddress
import os
import socket
from typing import Any, Callable, TypeVar

from . import patches

LOOPBACK = "127.0.0.1"
STORE_ARGUMENTS = ("host_name", "port", "world_size", "is_master", "timeout", "wait_for_workers",
                   "multi_tenant", "master_listen_fd", "use_libuv")
Made = TypeVar("Made")


def _resolved(host: str) -> str:
    """Raises ValueError for a name that only this node takes for loopback, as Debian's own."""
    with contextlib.suppress(ValueError):
        return str(ipaddress.ip_address(host))
    if host == "localhost":
        return LOOPBACK
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except socket.gaierror as why:
        raise ValueError(host) from why
    addresses = (ipaddress.ip_address(each[4][0]) for each in found)
    return str(min((each for each in addresses if not (each.is_loopback or each.is_link_local)),
                   key=lambda each: each.version))


def _source_towards(address: str, family: socket.AddressFamily) -> str:
    """Asks the routing table, and sends nothing."""
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((address, 1))
        return str(probe.getsockname()[0])


def listen_at(host: str, port: int) -> socket.socket:
    """Raises ValueError if the address at which other nodes arrive is unknown.

    create_server sets SO_REUSEADDR, which the launcher's reservation of the port admits.
    """
    address = _resolved(host)
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        return socket.create_server((address, port), family=family, backlog=socket.SOMAXCONN)
    except OSError as why:
        if why.errno != errno.EADDRNOTAVAIL:
            raise
    # A NAT router has that address, and forwards to the one that faces it.
    return socket.create_server((_source_towards(address, family), port), family=family,
                                backlog=socket.SOMAXCONN)


def serve(make_store: Callable[..., Made], listener: socket.socket) -> Made:
    """The store takes over the socket."""
    make = functools.partial(make_store, port=listener.getsockname()[1],
                             master_listen_fd=listener.detach())
    try:
        return make()
    except NotImplementedError:  # in PyTorch 2.4, only the earlier server takes an open socket
        os.environ["USE_LIBUV"] = "0"
        return make(use_libuv=False)


def _new_store(site_host: str, original: Callable[..., None], store: object, *arguments: Any,
               **keywords: Any) -> None:
    """A program that names another host, or brings a socket, has chosen for itself."""
    given = {**dict(zip(STORE_ARGUMENTS, arguments)), **keywords}
    names = (LOOPBACK, "localhost") if site_host == LOOPBACK else (site_host,)
    listener = None
    if given.get("is_master") and given.get("host_name") in names and (
            given.get("master_listen_fd") is None):
        # PyTorch shares a server that has the port already, and reports any other error.
        with contextlib.suppress(OSError, ValueError, TypeError, OverflowError, KeyError):
            listener = listen_at(site_host, given["port"])
    if listener:
        serve(functools.partial(original, store, **given), listener)
    else:
        original(store, *arguments, **keywords)


def install(site_host: str) -> None:
    """site_host: MASTER_ADDR as the launcher has set it, which is loopback for one node."""
    patches.wrap("torch.distributed:TCPStore.__init__", functools.partial(_new_store, site_host),
                 optional=True)
