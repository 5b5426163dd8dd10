"""Which host of its site this is, and through which interface the others reach it.

The agent says in the environment which host of its site this is, and at which address the others
reach it.
"""
from __future__ import annotations

import array
import fcntl
import os
import socket
import struct
from pathlib import Path
from typing import Iterator, Optional, Tuple

SIOCGIFCONF, IFREQ_BYTES = 0x8912, 40


def index() -> str:
    """Which host of its site this is; empty: the only one."""
    return os.environ.get("VIADUCT_HOST_INDEX", "")


def address() -> str:
    """Where the site's other ranks reach this one."""
    told = os.environ.get("VIADUCT_HOST_ADDRESS") if index() else ""
    return told or "127.0.0.1"


def _interfaces() -> Iterator[Tuple[str, str]]:
    """Name and address of each network interface."""
    room = array.array("B", bytes(256 * IFREQ_BYTES))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as s:
        asked = struct.pack("iP", len(room), room.buffer_info()[0])
        used = struct.unpack("iP", fcntl.ioctl(s, SIOCGIFCONF, asked))[0]
    for at in range(0, used, IFREQ_BYTES):
        name = room[at:at + 16].tobytes().split(b"\0")[0].decode()
        yield name.split(":")[0], socket.inet_ntoa(room[at + 20:at + 24].tobytes())
    six = Path("/proc/net/if_inet6")
    for line in six.read_text().splitlines() if six.exists() else ():
        words = line.split()
        yield words[5], socket.inet_ntop(socket.AF_INET6, bytes.fromhex(words[0]))


def interface(of: str) -> Optional[str]:
    """The interface that has this address; None: no one here, as behind address translation."""
    own = {found[4][0] for found in socket.getaddrinfo(of, None, type=socket.SOCK_STREAM)}
    return next((name for name, has in _interfaces() if has in own), None)


def choose_interface() -> None:
    """gloo and NCCL would guess which of this host's addresses the others can reach."""
    name = interface(address())
    if name:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", name)
    if name and index():
        os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={name}")
